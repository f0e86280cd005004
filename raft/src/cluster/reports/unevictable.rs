//! Measures how much of the shards that this node leads eviction cannot remove.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::peer::ReportResponse;

use crate::{cluster::local::LocalNode, replica::Replica};

/// The time for all shards. The part of a shard that is not read by then is taken to be like the rest.
const SCAN_TIME: Duration = Duration::from_secs(4);

/// Sets the logical bytes in this node's report. Omits the shards that cannot be read.
pub(crate) async fn add_to(report: &mut ReportResponse, local: &LocalNode) {
    let mut led = local.held().to_vec();
    led.retain(|replica| replica.leads().is_some());
    for own in &mut report.shards {
        if let Some(replica) = led.iter().find(|replica| replica.shard() == own.shard) {
            own.unevictable_bytes = of_replica(local, replica, SCAN_TIME / led.len() as u32).await;
        }
    }
}

async fn of_replica(local: &LocalNode, replica: &Replica, time: Duration) -> Option<u64> {
    let may_evict = local.eviction_rule().get()?;
    let deadline = replica.deadline(time);
    let (mut from, mut read, mut kept) = (Bytes::new(), 0, 0);
    loop {
        let page = replica.entry_page(Bytes::new(), from).await.ok()?;
        for entry in &page.entries {
            read += entry.bytes;
            kept += if may_evict(entry) { 0 } else { entry.bytes };
        }
        let Some(next) = page.next else {
            return Some(kept);
        };
        if deadline.has_passed() {
            let total = u128::from(replica.usage()?.total_bytes);
            return u64::try_from(total * u128::from(kept) / u128::from(read.max(1))).ok();
        }
        from = next;
    }
}
