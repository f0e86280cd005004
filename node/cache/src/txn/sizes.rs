//! Looks up the sizes of stored values, with one call for many keys of a shard.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_proto::{ShardId, Token, limits::VALUE_BYTES_MAX};
use holdfast_raft::Deadline;

use super::{EntryLoader, MEASURE_TIMEOUT};

const CALL_KEYS_MAX: usize = 256;
const CALLS_IN_FLIGHT_MAX: usize = 64;

pub struct StoredSizes {
    /// In the order of the keys. A size is `None` if the deadline came first, and 0 if the key's shard cannot be
    /// read, which the key's command reports.
    pub sizes: Vec<Option<usize>>,
    /// Covers the revisions at which the keys were looked up.
    pub token: Token,
}

impl EntryLoader {
    /// Returns the sizes of the values of keys in any shards, without reading the values.
    pub async fn stored_sizes(&self, keys: &[Bytes], deadline: &Deadline) -> StoredSizes {
        let mut by_shard = BTreeMap::<Option<ShardId>, Vec<usize>>::new();
        for (index, key) in keys.iter().enumerate() {
            let shard = self.router.route(key).map(|route| route.shard());
            by_shard.entry(shard).or_default().push(index);
        }
        let mut calls = Vec::new();
        for indexes in by_shard.values().flat_map(|all| all.chunks(CALL_KEYS_MAX)) {
            calls.push(async move {
                if deadline.has_passed() {
                    return None;
                }
                let keys = indexes.iter().map(|index| keys[*index].clone()).collect();
                let patience = self.router.clock().deadline(MEASURE_TIMEOUT);
                let measured = deadline.limit(self.measure(keys, Bytes::new(), &patience));
                Some((indexes, measured.await.ok()?.unwrap_or_default()))
            });
        }
        let mut stored = StoredSizes {
            sizes: vec![None; keys.len()],
            token: Token::default(),
        };
        let epoch = self.router.peers().map(|peers| peers.identity().epoch);
        let mut results = stream::iter(calls).buffer_unordered(CALLS_IN_FLIGHT_MAX);
        while let Some(result) = results.next().await {
            let Some((indexes, measured)) = result else {
                continue;
            };
            for (index, size) in indexes.iter().zip(&measured.sizes) {
                stored.sizes[*index] = Some(*size.min(&(VALUE_BYTES_MAX as u64)) as usize);
            }
            if let Some((epoch, route)) = epoch.zip(self.router.route(&keys[indexes[0]])) {
                let mut token = Token::new(epoch);
                token.see(route.shard(), measured.revision);
                stored.token.merge(&token);
            }
        }
        stored
    }
}
