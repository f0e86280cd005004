//! Remembers the nodes of unrelated clusters with which this node has been in contact.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;

/// A foreign node that has been silent for this long has stopped, or is no longer listed.
const SILENT_AFTER: Duration = Duration::from_secs(12);
const REMEMBERED_MAX: usize = 64;

/// The cluster ID at each foreign node's address, and the monotonic time of the last contact.
#[derive(Default)]
pub(crate) struct ForeignNodes(Mutex<BTreeMap<String, (String, Duration)>>);

impl ForeignNodes {
    /// Returns the addresses of each cluster with which this node is in contact.
    pub(crate) fn clusters(&self, now: Duration) -> BTreeMap<String, Vec<String>> {
        let mut clusters = BTreeMap::<_, Vec<_>>::new();
        for (address, (cluster_id, at)) in self.0.lock().iter() {
            if now < *at + SILENT_AFTER {
                let addresses = clusters.entry(cluster_id.clone()).or_default();
                addresses.push(address.clone());
            }
        }
        clusters
    }

    pub(crate) fn note(&self, address: &str, cluster_id: &str, now: Duration) {
        let mut nodes = self.0.lock();
        nodes.retain(|known, (_, at)| known != address && now < *at + SILENT_AFTER);
        if nodes.len() < REMEMBERED_MAX {
            nodes.insert(address.to_owned(), (cluster_id.to_owned(), now));
        }
    }
}
