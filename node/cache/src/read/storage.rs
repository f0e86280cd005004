//! Reads the stored entries of a batch, reserving the bytes of large values before it reads them.
//!
//! A batch reserves once for all its shards. If each shard reserved its own bytes, two batches could
//! each hold a part of the budget and wait for the rest.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_error::Error;
use holdfast_proto::{Key, limits::BATCH_BYTES_MAX};
use holdfast_raft::{InMemory, Preloaded, ReadManyError, Replica, View};
use holdfast_request::Call;
use tokio::sync::OnceCell;

use super::ShardRead;
use crate::{UNRESERVED_BYTES, router::Router};

/// The entries that one trip to the disk has read for several requests. Each request still looks up its
/// keys in its turn, and sees the changes since.
#[derive(Default)]
pub struct PreloadedKeys(VecDeque<Preloaded>);

impl PreloadedKeys {
    /// Reads as many of the first keys from disk as need no reservation.
    pub async fn load(router: &Router, keys: Vec<Bytes>) -> Self {
        let locate = |key: Bytes| {
            let replica = router.route(&key)?.local()?.into_owned();
            Some((replica, Key::new(key).ok()?))
        };
        let (replicas, keys): (Vec<_>, Vec<_>) = keys.into_iter().filter_map(locate).unzip();
        let keys = replicas.iter().map(Arc::as_ref).zip(keys).collect();
        Self(Replica::preload(keys, UNRESERVED_BYTES).await.into())
    }

    /// Looks up a key among these entries, and otherwise in memory.
    #[inline]
    pub(super) fn read(&mut self, replica: &Replica, key: &Key) -> InMemory {
        let index = self.0.iter().position(|loaded| loaded.key() == key);
        match index.and_then(|index| self.0.remove(index)) {
            Some(loaded) => replica.read_preloaded(loaded),
            None => replica.read_in_memory(key),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The storage stage of one batch.
pub(super) struct StorageRead<'a> {
    call: &'a Call,
    /// The keys that may reach the storage stage, by shard.
    shards: Vec<(Arc<Replica>, Vec<Key>)>,
    /// The batch is known to exceed [`UNRESERVED_BYTES`].
    is_large: bool,
    /// The bytes of each shard's values, once they are reserved.
    reserved: OnceCell<Result<Vec<usize>, Error>>,
}

impl<'a> StorageRead<'a> {
    pub(super) fn new(shards: &[ShardRead], is_large: bool, call: &'a Call) -> Self {
        let unread = |shard: &ShardRead| {
            let pending = shard.pending.iter();
            let keys = pending.filter(|key| !key.needs_upstream());
            let keys: Vec<Key> = keys.map(|pending| pending.key.clone()).collect();
            (!keys.is_empty()).then(|| (shard.replica.clone(), keys))
        };
        Self {
            call,
            shards: shards.iter().filter_map(unread).collect(),
            is_large,
            reserved: OnceCell::new(),
        }
    }

    /// Waits for the reservation if the batch is known to need one. [`Self::read`] reports a failure.
    pub(super) async fn reserve_early(&self) {
        if self.is_large && !self.shards.is_empty() {
            Box::pin(self.reserved.get_or_init(|| self.reserve())).await;
        }
    }

    /// Returns the entries of one shard's keys, in order.
    pub(super) async fn read(
        &self,
        replica: &Replica,
        keys: &[Key],
    ) -> Vec<Result<Option<View>, Error>> {
        let mut views = None;
        if !self.is_large {
            let bytes_max = UNRESERVED_BYTES / self.shards.len().max(1);
            views = replica.read_within(keys, bytes_max).await;
        }
        let views = match views {
            Some(views) => views,
            None => match Box::pin(self.allowance(replica)).await {
                Ok(bytes_max) => replica.read_many(keys, bytes_max).await,
                Err(error) => return vec![Err(error); keys.len()],
            },
        };
        let convert = |error: ReadManyError| match error {
            ReadManyError::OverBound => response_is_full(),
            ReadManyError::Disk(error) => Error::disk(&error),
        };
        views
            .into_iter()
            .map(|view| view.map_err(convert))
            .collect()
    }

    /// Waits for the batch's reservation, and returns how many bytes a shard may read. If the values do
    /// not fit into one response, each shard gets its proportion of it.
    async fn allowance(&self, replica: &Replica) -> Result<usize, Error> {
        let reserved = self.reserved.get_or_init(|| self.reserve()).await;
        let sizes = reserved.as_ref().map_err(Error::clone)?;
        let total: usize = sizes.iter().sum();
        let mut shards = self.shards.iter();
        let own = shards.position(|(of, _)| of.shard() == replica.shard());
        Ok(match own {
            Some(own) if total > BATCH_BYTES_MAX => {
                sizes[own].saturating_mul(BATCH_BYTES_MAX) / total
            }
            _ => BATCH_BYTES_MAX,
        })
    }

    async fn reserve(&self) -> Result<Vec<usize>, Error> {
        let mut sizes = Vec::with_capacity(self.shards.len());
        for (replica, keys) in &self.shards {
            sizes.push(replica.value_bytes(keys));
        }
        let sizes = join_all(sizes).await;
        // A shard stops only after the value that exceeds its allowance.
        let bytes = sizes.iter().sum::<usize>().min(2 * BATCH_BYTES_MAX);
        self.call.reserve_read(bytes).await?;
        Ok(sizes)
    }
}

pub(super) fn response_is_full() -> Error {
    let message = format_args!(
        "the response reached its limit of {BATCH_BYTES_MAX} bytes before this key; request the key again"
    );
    Error::too_large("keys", message)
}
