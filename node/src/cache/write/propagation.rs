//! Waits until the members have applied a write, for clients that carry no session token.
//!
//! This is best effort. A member that does not confirm in time is not waited for during the next few
//! seconds, so a frozen or distant one delays few writes.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::{Token, peer::ReadRequest, v1};
use holdfast_raft::CallError;
use parking_lot::Mutex;

use crate::cache::Cache;

const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);
const SKIPPED_FOR: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Far more keys than it takes to hit each of 256 shards.
const PROBE_KEYS_MAX: u32 = 1 << 16;

/// The members that are not waited for, and until when on the monotonic clock.
#[derive(Default)]
pub(in crate::cache) struct LaggingMembers(Mutex<HashMap<u64, Duration>>);

impl Cache {
    /// Returns whether this node has applied what `token` requires.
    pub(crate) async fn wait_until_applied_everywhere(&self, token: &Token) -> bool {
        let Ok(peers) = self.peers() else {
            return false;
        };
        let clock = self.replicas.clock();
        let deadline = clock.deadline(CONFIRM_TIMEOUT);
        // A member answers a session read only once it has reached the token.
        let read = ReadRequest {
            keys: self.key_of_each_shard(),
            consistency: v1::Consistency::Session.into(),
            on_behind: v1::OnBehind::Error.into(),
            token: token.encode(),
            only_if_cached: true,
            ..Default::default()
        };
        let mut others: Vec<u64> = peers.members().iter().map(|member| member.id).collect();
        {
            let mut lagging = self.lagging.0.lock();
            lagging.retain(|_, until| clock.monotonic() < *until);
            others.retain(|id| *id != peers.identity().node_id && !lagging.contains_key(id));
        }
        let (peers, deadline, read) = (&peers, &deadline, &read);
        let confirmations = others.into_iter().map(|id| async move {
            loop {
                match peers
                    .call(peers.header(id, 0), deadline, read.clone())
                    .await
                {
                    Ok(_) => return,
                    Err(CallError::Refused(_)) if !deadline.has_passed() => {
                        tokio::time::sleep(RETRY_PAUSE).await
                    }
                    Err(_) => break,
                }
            }
            self.lagging
                .0
                .lock()
                .insert(id, clock.monotonic() + SKIPPED_FOR);
        });
        join_all(confirmations).await;
        for replica in self.all_replicas().unwrap_or_default() {
            if replica
                .wait_for_revision(token.revision(replica.shard()), deadline)
                .await
                .is_err()
            {
                return false;
            }
        }
        true
    }

    fn key_of_each_shard(&self) -> Vec<Bytes> {
        let mut keys = BTreeMap::new();
        for number in 0..PROBE_KEYS_MAX {
            let key = Bytes::from(format!("holdfast-probe-{number}"));
            keys.extend(
                self.replicas
                    .of_key(&key)
                    .map(|replica| (replica.shard(), key)),
            );
            if keys.len() == self.replicas.data_shards().len() {
                break;
            }
        }
        keys.into_values().collect()
    }
}
