//! BatchGet, and the reads that other nodes forward to the leader. Each key has its own result.

use bytes::Bytes;
use futures::future::join;
use holdfast_error::Error;
use holdfast_proto::{
    Key,
    limits::BATCH_BYTES_MAX,
    v1::{self, batch_get_result::Result as KeyResult},
};
use holdfast_request::{Call, auth::Principal};

use super::{
    PendingKey, ReadBatch, ReadPath, Stage,
    forward::Hop,
    hits::STAGED_KEYS,
    options::{ConsistencyParams, ReadOptions},
};
use crate::{
    UNRESERVED_BYTES,
    read::{options::check, storage::response_is_full},
};

impl ReadPath {
    pub(crate) async fn batch_get(
        &self,
        request: v1::BatchGetRequest,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let options = check(&request.keys, ConsistencyParams::from(&request))?;
        let mut batch = self.read_batch();
        self.read_keys(&mut batch, &request.keys, options, call)
            .await
    }

    pub(super) async fn read_keys(
        &self,
        batch: &mut ReadBatch,
        keys: &[Bytes],
        options: ReadOptions,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        batch.set_options(options);
        let results = self.lookup_keys(batch, keys, call.principal())?;
        self.resume_keys(batch, keys, results, Hop::Allowed, call)
            .await
    }

    /// Looks up keys in memory. A pending key has no result yet.
    pub(super) fn lookup_keys(
        &self,
        batch: &mut ReadBatch,
        keys: &[Bytes],
        principal: &Principal,
    ) -> Result<Vec<v1::BatchGetResult>, Error> {
        let mut results = Vec::with_capacity(keys.len());
        for (index, key) in keys.iter().enumerate() {
            if index.is_multiple_of(STAGED_KEYS) && index + 1 < keys.len() {
                self.hits
                    .prefetch(keys[index..].iter().take(STAGED_KEYS).map(|key| &key[..]));
            }
            let key = principal.check_read(key).and_then(|()| {
                Key::new(key.clone()).map_err(|invalid| Error::key("keys", invalid))
            });
            let result = match key {
                Ok(key) => {
                    let route = self.router.route_of(&key)?;
                    if let Some(replica) = route.local() {
                        self.lookup(batch, &replica, index, key, false)
                            .map(KeyResult::Answer)
                    } else {
                        batch.push_remote(route.shard(), index);
                        None
                    }
                }
                Err(error) => Some(KeyResult::Error(error.into())),
            };
            results.push(v1::BatchGetResult { result });
        }
        Ok(results)
    }

    /// Completes the results of [`Self::lookup_keys`], and builds the response.
    pub(super) async fn resume_keys(
        &self,
        batch: &mut ReadBatch,
        keys: &[Bytes],
        mut results: Vec<v1::BatchGetResult>,
        hop: Hop,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        if results.iter().any(|result| result.result.is_none()) {
            let is_large = self.release_hits(batch, keys, &mut results)?;
            let mut remote = std::mem::take(&mut batch.remote);
            let shared = (!remote.is_empty()).then(|| batch.for_holders(keys, hop, call));
            let local = Box::pin(self.resume(batch, keys, hop, is_large, call));
            let resumed = match &shared {
                Some(shared) => {
                    let holders = Box::pin(self.remote.ask_holders(&mut remote, shared));
                    join(local, holders).await.0
                }
                None => local.await,
            };
            // The keys of the replicas that were withdrawn meanwhile.
            remote.append(&mut batch.remote);
            if !remote.is_empty() {
                let shared = shared.unwrap_or_else(|| batch.for_holders(keys, hop, call));
                Box::pin(
                    self.remote
                        .finish_remote(&mut remote, &shared, &mut results),
                )
                .await;
                batch.remote = remote;
            }
            for (index, result) in resumed {
                results[index] = slot(match result {
                    Ok((answer, _)) => KeyResult::Answer(answer),
                    Err(error) => KeyResult::Error(error.into()),
                });
            }
        }
        limit_size(&mut results);
        let (replica, token) = self.batch_position(batch)?;
        Ok(v1::BatchGetResponse {
            results,
            replica: Some(replica),
            token,
        })
    }

    /// Makes the large memory hits of a batch that needs the disk pending again, and returns whether
    /// there were any. A batch that waits would otherwise keep them in memory after their eviction.
    fn release_hits(
        &self,
        batch: &mut ReadBatch,
        keys: &[Bytes],
        results: &mut [v1::BatchGetResult],
    ) -> Result<bool, Error> {
        if !batch.pending().any(PendingKey::needs_storage) {
            return Ok(false);
        }
        let (mut kept, mut is_large) = (0, false);
        for (index, result) in results.iter_mut().enumerate() {
            let bytes = match &result.result {
                Some(KeyResult::Answer(answer)) if answer.stored => {
                    answer.value.as_ref().map_or(0, Bytes::len)
                }
                _ => 0,
            };
            if kept + bytes <= UNRESERVED_BYTES {
                kept += bytes;
                continue;
            }
            let key =
                Key::new(keys[index].clone()).map_err(|invalid| Error::key("keys", invalid))?;
            let id = self.router.route_of(&key)?.shard();
            let mut shards = batch.shards.iter_mut();
            if let Some(shard) = shards.find(|shard| shard.replica.shard() == id) {
                shard.local_keys -= 1;
                shard.pending.push(PendingKey {
                    index,
                    key,
                    stage: Stage::Storage,
                });
                (result.result, is_large) = (None, true);
            }
        }
        Ok(is_large)
    }
}

pub(super) fn slot(result: KeyResult) -> v1::BatchGetResult {
    v1::BatchGetResult {
        result: Some(result),
    }
}

/// Replaces each value that no longer fits into the response with an error.
pub(super) fn limit_size(results: &mut [v1::BatchGetResult]) {
    let mut total = 0;
    for result in results {
        let Some(KeyResult::Answer(answer)) = &result.result else {
            continue;
        };
        let size = answer.value.as_ref().map_or(0, Bytes::len);
        if total + size > BATCH_BYTES_MAX {
            *result = slot(KeyResult::Error(response_is_full().into()));
        } else {
            total += size;
        }
    }
}

#[cfg(test)]
mod tests {

    use holdfast_error::Code;
    use holdfast_proto::reason;

    use super::*;

    #[test]
    fn a_batch_has_1_to_1000_keys() {
        let checked = |count: usize| {
            check(&vec!["k".into(); count], ConsistencyParams::default())
                .err()
                .map(|error| (error.code(), error.metadata("field").map(str::to_owned)))
        };
        let invalid = Some((Code::InvalidArgument, Some("keys".to_owned())));
        assert_eq!(checked(0), invalid);
        assert_eq!(checked(1), None);
        assert_eq!(checked(1000), None);
        assert_eq!(checked(1001), invalid);
    }

    #[test]
    fn oversized_batch_results_fail_individually() {
        let of = |size: usize| {
            KeyResult::Answer(v1::Answer {
                value: Some(vec![0; size].into()),
                ..Default::default()
            })
        };
        let mut results = [of(BATCH_BYTES_MAX - 10), of(11), of(10), of(1), of(0)].map(slot);
        limit_size(&mut results);
        let by_place: Vec<_> = results
            .into_iter()
            .map(|result| match result.result.unwrap() {
                KeyResult::Answer(answer) => Ok(answer.value.unwrap().len()),
                KeyResult::Error(error) => Err((error.code, error.reason)),
            })
            .collect();
        let refused = Err((Code::ResourceExhausted as i32, reason::TOO_LARGE.to_owned()));
        assert_eq!(
            by_place,
            [
                Ok(BATCH_BYTES_MAX - 10),
                refused.clone(),
                Ok(10),
                refused,
                Ok(0)
            ]
        );
    }
}
