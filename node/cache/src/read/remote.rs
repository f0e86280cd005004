//! Reads keys whose shard this node does not hold, and serves such reads for other nodes.
//!
//! A holder runs the whole read path, so it applies the consistency level, failover mode and read
//! tracking, and its response describes its replica. It returns large values only once the receiving
//! node has reserved memory for them, which takes a second round trip. Concurrent Gets first try a shared call.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_error::Error;
use holdfast_proto::{
    Revision, ShardId, Token,
    limits::BATCH_BYTES_MAX,
    peer::{
        RelayedAnswer, RelayedBatchGet, RelayedGet,
        key_call::Request,
        key_reply::Response,
        relayed_answer::{Cause, Fetch},
    },
    reason,
    v1::{self, batch_get_result::Result as KeyResult},
};
use holdfast_raft::{Deadline, Route};
use holdfast_request::Call;
use holdfast_telemetry::metrics::Metrics;

use super::{
    ReadBatch,
    batch_get::slot,
    forward::Hop,
    options::ReadOptions,
    provenance::{FetchStatus, ForwardReason, Provenance},
    unheld::UnheldReads,
};
use crate::{
    UNRESERVED_BYTES,
    relay::{
        Relay,
        coalesce::{HolderAnswer, SharedCalls},
        unexpected_response,
    },
    router::Router,
};

/// The values that all holders together may return to a batch without a reservation.
const UNRESERVED_BATCH_BYTES: usize = 4 * UNRESERVED_BYTES;

/// A Get that a holder answers.
#[derive(Default)]
pub struct RemoteGet {
    /// The revisions of all shards before the Get, if a watch may start from its token.
    revisions: Vec<(ShardId, Revision)>,
    /// The size of the value, once a holder has found it too large to return without a reservation.
    value_bytes: usize,
    /// A shared call would decline it.
    pub(super) is_alone: bool,
}

/// The part of a batch that belongs to one shard that this node does not hold.
pub(super) struct RemoteRead {
    pub(super) shard: ShardId,
    /// The indexes of its keys in the request.
    indexes: Vec<usize>,
    response: Option<Result<Response, Error>>,
    /// The position of the holder's response.
    pub(super) position: Option<(v1::Replica, Token)>,
    /// Why no holder could be read.
    pub(super) failure: Option<Error>,
}

/// The keys and options of a batch read, shared by its requests to remote shards.
pub(crate) struct RemoteBatch<'a> {
    keys: &'a [Bytes],
    options: ReadOptions,
    is_atomic: bool,
    hop: Hop,
    call: &'a Call,
}

part! {
    /// Has holders answer the reads of shards that this node does not hold.
    pub struct RemoteReads {
        router: Router,
        relay: Arc<Relay>,
        shared: Arc<SharedCalls>,
        unheld: Arc<UnheldReads>,
        metrics: Arc<Metrics>,
    }
}

impl RemoteReads {
    pub(crate) async fn get(
        &self,
        mut get: RemoteGet,
        request: &v1::GetRequest,
        call: &Call,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        // The value may grow between two attempts. The deadline limits their number.
        loop {
            if get.value_bytes > 0 {
                call.reserve_response(get.value_bytes).await?;
            }
            if let Some(answer) = self.try_get(&mut get, request, &call.deadline).await? {
                return Ok(answer);
            }
            if call.deadline.has_passed() {
                return Err(Error::deadline());
            }
        }
    }

    /// Returns `None` if the value needs a reservation. [`Self::get`] continues that Get.
    pub(crate) async fn try_get(
        &self,
        get: &mut RemoteGet,
        request: &v1::GetRequest,
        deadline: &Deadline,
    ) -> Result<Option<(v1::GetResponse, Provenance)>, Error> {
        let route = self.router.route_of(&request.key)?;
        if self.unheld.skips_holders(route) {
            let read = Box::pin(self.unheld.get(route, request, deadline)).await;
            // A holder that has returned in the meantime answers instead.
            if route.unserved_since().is_some() {
                let (response, provenance) = read?;
                return Ok(Some((get.complete(response)?, provenance)));
            }
        }
        // A large value is requested twice, and counts once.
        if get.value_bytes == 0 {
            self.metrics.reads_routed.inc();
        }
        let routed = self.shared.begin();
        let shared = if get.value_bytes == 0 && !get.is_alone {
            routed.get(route, request, deadline).await?
        } else {
            None
        };
        // Boxed, because its future would be most of a shared read's.
        let alone = |bytes_max| Box::pin(self.get_alone(route, request, bytes_max, deadline));
        let (answer, provenance) = match shared {
            // Only the shared reply lacked room. A higher limit tells the holder not to count it again.
            Some(HolderAnswer::ValueBytes(bytes)) if response_bytes(bytes) <= UNRESERVED_BYTES => {
                alone(UNRESERVED_BYTES + 1).await?
            }
            Some(answer) => (answer, Provenance::Cache),
            None => alone(get.value_bytes + UNRESERVED_BYTES).await?,
        };
        match answer {
            HolderAnswer::Response(mut response) => {
                if let Some(answer) = &mut response.answer {
                    detach_value(answer);
                }
                Ok(Some((get.complete(response)?, provenance)))
            }
            HolderAnswer::ValueBytes(bytes) => {
                get.value_bytes = response_bytes(bytes);
                Ok(None)
            }
        }
    }

    /// Has a holder run both stages of a Get.
    async fn get_alone(
        &self,
        route: &Route,
        request: &v1::GetRequest,
        value_bytes_max: usize,
        deadline: &Deadline,
    ) -> Result<(HolderAnswer, Provenance), Error> {
        let relayed = Request::Get(RelayedGet {
            request: Some(request.clone()),
            value_bytes_max: value_bytes_max as u64,
            proxy_request: Bytes::new(),
        });
        self.metrics.routed_calls.inc();
        match self.relay.call(route, relayed, deadline).await? {
            Response::Get(answer) => {
                let provenance = provenance_of(&answer);
                let response = answer.response.ok_or_else(unexpected_response)?;
                Ok((HolderAnswer::Response(response), provenance))
            }
            Response::ValueBytes(bytes) => Ok((HolderAnswer::ValueBytes(bytes), Provenance::Cache)),
            _ => Err(unexpected_response()),
        }
    }

    /// Asks for the parts that have no response yet, all at once.
    pub(super) async fn ask_holders(&self, parts: &mut [RemoteRead], batch: &RemoteBatch<'_>) {
        let bytes_max = UNRESERVED_BYTES.min(UNRESERVED_BATCH_BYTES / parts.len().max(1));
        let mut reads = Vec::with_capacity(parts.len());
        for part in parts.iter_mut().filter(|part| part.response.is_none()) {
            reads.push(self.read_part(part, batch, bytes_max, false));
        }
        join_all(reads).await;
    }

    /// Completes the parts, and puts their results in place. Call it after the local part has ended,
    /// because a disk read gives up the response's reservation.
    pub(super) async fn finish_remote(
        &self,
        parts: &mut [RemoteRead],
        batch: &RemoteBatch<'_>,
        results: &mut [v1::BatchGetResult],
    ) {
        self.ask_holders(parts, batch).await;
        // One reservation for all shards, so that two batches cannot each hold a part of the budget.
        let total: usize = parts.iter().filter_map(RemoteRead::unread_bytes).sum();
        if total > 0 {
            let bytes = total.min(2 * BATCH_BYTES_MAX);
            let reserved = batch.call.reserve_response(bytes).await;
            let mut reads = Vec::new();
            for part in parts.iter_mut() {
                let bytes_max = match part.unread_bytes() {
                    Some(own) if total > BATCH_BYTES_MAX => own * BATCH_BYTES_MAX / total,
                    Some(_) => BATCH_BYTES_MAX,
                    None => continue,
                };
                match &reserved {
                    Ok(()) => reads.push(self.read_part(part, batch, bytes_max, true)),
                    Err(error) => part.response = Some(Err(error.clone())),
                }
            }
            join_all(reads).await;
        }
        for part in parts {
            if let Err(error) = part.take_results(results) {
                for &index in &part.indexes {
                    results[index] = slot(KeyResult::Error(error.clone().into()));
                }
                // An upstream's failure concerns its keys, not the shard.
                part.failure = Some(error).filter(|it| it.metadata(reason::UPSTREAM).is_none());
            }
        }
    }

    async fn read_part(
        &self,
        part: &mut RemoteRead,
        batch: &RemoteBatch<'_>,
        bytes_max: usize,
        is_reserved: bool,
    ) {
        let route = self.router.route_to(part.shard);
        let Some(route) = route.filter(|_| batch.hop == Hop::Allowed) else {
            part.response = Some(Err(Error::not_here(part.shard)));
            return;
        };
        let keys = part.indexes.iter().map(|&index| batch.keys[index].clone());
        let (keys, deadline) = (Vec::from_iter(keys), &batch.call.deadline);
        if self.unheld.skips_holders(route) {
            let read = Box::pin(
                self.unheld
                    .batch_get(route, &keys, &batch.options, deadline),
            )
            .await;
            if route.unserved_since().is_some() {
                part.response = Some(read.map(Response::BatchGet));
                return;
            }
        }
        if !is_reserved {
            self.metrics.reads_routed.inc_by(keys.len() as u64);
        }
        let request = Request::BatchGet(RelayedBatchGet {
            read: Some(batch.options.peer_request(keys)),
            is_atomic: batch.is_atomic,
            allows_overlay: batch.options.fetch.allows_overlay,
            value_bytes_max: bytes_max as u64,
            is_reserved,
        });
        self.metrics.routed_calls.inc();
        part.response = Some(self.relay.call(route, request, deadline).await);
    }

    pub(super) fn shared(&self) -> &Arc<SharedCalls> {
        &self.shared
    }

    /// Counts answers that holders gave as served.
    pub fn count_routed(&self, keys: usize) {
        self.metrics.reads_routed.inc_by(keys as u64);
    }
}

impl RemoteGet {
    pub(super) fn after(revisions: Vec<(ShardId, Revision)>) -> Self {
        Self {
            revisions,
            ..Self::default()
        }
    }

    /// Adds the other shards' watch positions to the response's token.
    fn complete(&self, mut response: v1::GetResponse) -> Result<v1::GetResponse, Error> {
        if !self.revisions.is_empty() {
            let token = Token::decode(&response.token)?.unwrap_or_default();
            response.token = token.with_other_shards(&self.revisions).encode();
        }
        Ok(response)
    }
}

impl ReadBatch {
    /// Leaves a key to a holder of its shard.
    pub(super) fn push_remote(&mut self, shard: ShardId, index: usize) {
        match self.remote.iter_mut().find(|part| part.shard == shard) {
            Some(part) => part.indexes.push(index),
            None => self.remote.push(RemoteRead {
                shard,
                indexes: vec![index],
                response: None,
                position: None,
                failure: None,
            }),
        }
    }

    pub(super) fn for_holders<'a>(
        &self,
        keys: &'a [Bytes],
        hop: Hop,
        call: &'a Call,
    ) -> RemoteBatch<'a> {
        RemoteBatch {
            keys,
            options: self.options.clone(),
            is_atomic: self.is_atomic,
            hop,
            call,
        }
    }
}

impl RemoteRead {
    /// Returns the size of the values, if the holder has held them back.
    fn unread_bytes(&self) -> Option<usize> {
        match self.response {
            Some(Ok(Response::ValueBytes(bytes))) => Some(response_bytes(bytes)),
            _ => None,
        }
    }

    fn take_results(&mut self, results: &mut [v1::BatchGetResult]) -> Result<(), Error> {
        let response = match self.response.take().transpose()? {
            Some(Response::BatchGet(read)) if read.results.len() == self.indexes.len() => read,
            _ => return Err(unexpected_response()),
        };
        let token = Token::decode(&response.token)?.unwrap_or_default();
        self.position = Some((response.replica.unwrap_or_default(), token));
        for (&index, mut result) in self.indexes.iter().zip(response.results) {
            if let Some(KeyResult::Answer(answer)) = &mut result.result {
                detach_value(answer);
            }
            results[index] = result;
        }
        Ok(())
    }
}

fn response_bytes(reported: u64) -> usize {
    usize::try_from(reported).map_or(BATCH_BYTES_MAX, |bytes| bytes.min(BATCH_BYTES_MAX))
}

/// Copies a small value, so that a client that does not read cannot keep a whole message of other
/// clients' replies in memory.
fn detach_value(answer: &mut v1::Answer) {
    let value = answer.value.as_mut();
    if let Some(value) = value.filter(|value| value.len() <= UNRESERVED_BYTES) {
        *value = Bytes::copy_from_slice(value);
    }
}

fn provenance_of(answer: &RelayedAnswer) -> Provenance {
    let reason = match answer.cause() {
        Cause::Unspecified => return Provenance::Cache,
        Cause::Unknown => return Provenance::Unknown,
        Cause::Miss => ForwardReason::Miss,
        Cause::Stale => ForwardReason::Stale,
        Cause::Request => ForwardReason::Request,
        Cause::Policy => ForwardReason::Policy,
    };
    let status = match answer.fetch() {
        Fetch::Unspecified => FetchStatus::Skipped,
        Fetch::Succeeded => FetchStatus::Succeeded,
        Fetch::Failed => FetchStatus::Failed {
            status: answer.status,
        },
    };
    Provenance::Upstream(reason, status)
}

/// Builds a holder's response to a Get. A large value is held back only if reading it again has no effect.
pub(crate) fn relayed_answer(
    get: &RelayedGet,
    response: v1::GetResponse,
    provenance: Provenance,
) -> Response {
    let value = response.answer.as_ref().and_then(|it| it.value.as_ref());
    let bytes = value.map_or(0, Bytes::len) as u64;
    if bytes > get.value_bytes_max && provenance == Provenance::Cache && response.lease.is_none() {
        return Response::ValueBytes(bytes);
    }
    let (cause, status) = match provenance {
        Provenance::Cache => (Cause::Unspecified, FetchStatus::Skipped),
        Provenance::Unknown => (Cause::Unknown, FetchStatus::Skipped),
        Provenance::Upstream(ForwardReason::Miss, status) => (Cause::Miss, status),
        Provenance::Upstream(ForwardReason::Stale, status) => (Cause::Stale, status),
        Provenance::Upstream(ForwardReason::Request, status) => (Cause::Request, status),
        Provenance::Upstream(ForwardReason::Policy, status) => (Cause::Policy, status),
    };
    let (fetch, status) = match status {
        FetchStatus::Skipped => (Fetch::Unspecified, None),
        FetchStatus::Succeeded => (Fetch::Succeeded, None),
        FetchStatus::Failed { status } => (Fetch::Failed, status),
    };
    Response::Get(RelayedAnswer {
        response: Some(response),
        cause: cause.into(),
        fetch: fetch.into(),
        status,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer_of(value_bytes_max: u64, provenance: Provenance) -> Response {
        let get = RelayedGet {
            value_bytes_max,
            ..RelayedGet::default()
        };
        let response = v1::GetResponse {
            answer: Some(v1::Answer {
                value: Some("value".into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        relayed_answer(&get, response, provenance)
    }

    #[test]
    fn provenance_survives_the_relay() {
        let failed = FetchStatus::Failed { status: Some(503) };
        for provenance in [
            Provenance::Cache,
            Provenance::Unknown,
            Provenance::Upstream(ForwardReason::Miss, FetchStatus::Succeeded),
            Provenance::Upstream(ForwardReason::Stale, failed),
            Provenance::Upstream(ForwardReason::Request, FetchStatus::Skipped),
            Provenance::Upstream(ForwardReason::Policy, FetchStatus::Failed { status: None }),
        ] {
            let Response::Get(answer) = answer_of(5, provenance) else {
                panic!("no answer for {provenance:?}");
            };
            assert_eq!(provenance_of(&answer), provenance);
        }
    }

    #[test]
    fn large_value_is_held_back_unless_it_was_fetched() {
        assert_eq!(answer_of(4, Provenance::Cache), Response::ValueBytes(5));
        let fetched = Provenance::Upstream(ForwardReason::Miss, FetchStatus::Succeeded);
        assert!(matches!(answer_of(4, fetched), Response::Get(_)));
    }
}
