//! Records the cluster's ID in the state, so that another cluster's directory is detected before it
//! serves anything. Snapshots carry the record too.

use std::io;

use holdfast_proto::peer::ClusterRecord;

use super::record;
use crate::storage::{Family, StateBatch, StateStore, invalid_data};

/// Durably records that the state belongs to this cluster. Fails if it belongs to another.
pub fn claim(store: &dyn StateStore, cluster_id: &str) -> io::Result<()> {
    if let Some(bytes) = store.get(Family::System, record::CLUSTER)? {
        return check(bytes, cluster_id);
    }
    let owner = ClusterRecord {
        cluster_id: cluster_id.to_owned(),
        ..Default::default()
    };
    let mut batch = StateBatch::default();
    batch.put(Family::System, record::CLUSTER, record::encode(&owner));
    store.write(batch)?;
    store.flush()
}

/// Fails unless the encoded `CLUSTER` record names this cluster.
pub fn check(bytes: bytes::Bytes, cluster_id: &str) -> io::Result<()> {
    let owner: ClusterRecord = record::decode("cluster", &bytes)?;
    if owner.cluster_id == cluster_id {
        return Ok(());
    }
    Err(invalid_data(format!(
        "the state belongs to cluster {}, but this is cluster {cluster_id}; check `node.data_dir`",
        owner.cluster_id
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Stores;

    #[test]
    fn a_state_belongs_to_one_cluster() {
        let stores = Stores::memory();
        let state = stores.open_state(0).expect("a state");
        claim(state.as_ref(), "a").expect("nobody's");
        drop(state);
        let state = stores.open_state(0).expect("a state");
        claim(state.as_ref(), "a").expect("its own");
        let refused = claim(state.as_ref(), "b").expect_err("another's");
        assert!(
            refused.to_string().contains("belongs to cluster a"),
            "{refused}"
        );
    }
}
