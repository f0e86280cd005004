//! The options of a read that apply once it has its reply: `track` and `value_bytes_max`.

use bytes::Bytes;
use holdfast_cache::{Cache, dispatch::value_len};
use holdfast_proto::v1::{self, batch_get_result, exchange_reply::Reply};
use smallvec::SmallVec;

pub(super) type ReadKeys = SmallVec<Bytes, 1>;

pub(super) struct ReadTerms {
    keys: ReadKeys,
    is_tracked: bool,
    /// 0 means no limit.
    value_bytes_max: u32,
}

impl ReadTerms {
    #[inline]
    pub(super) fn of_get(request: &v1::GetRequest, track: bool, bytes_max: u32) -> Option<Self> {
        let may_fetch = request.no_cache || request.max_age.is_some();
        let bytes_max = if may_fetch { 0 } else { bytes_max };
        // The reply may have no value to keep.
        let track = track && request.if_version_not.is_none();
        Self::new(std::slice::from_ref(&request.key), track, bytes_max)
    }

    pub(super) fn of_batch(
        request: &v1::BatchGetRequest,
        track: bool,
        bytes_max: u32,
    ) -> Option<Self> {
        Self::new(&request.keys, track, bytes_max)
    }

    #[inline]
    fn new(keys: &[Bytes], is_tracked: bool, value_bytes_max: u32) -> Option<Self> {
        (is_tracked || value_bytes_max > 0).then(|| Self {
            keys: keys.iter().cloned().collect(),
            is_tracked,
            value_bytes_max,
        })
    }

    /// Returns whether the client should repeat the read elsewhere, instead of getting this reply.
    #[inline]
    pub(super) fn declines(&self, cache: &Cache, reply: &Reply, value_bytes: usize) -> bool {
        let may_fetch = |key: &Bytes| cache.hits().may_wait_for_upstream(key);
        self.value_bytes_max > 0
            && value_bytes > self.value_bytes_max as usize
            && !matches!(reply, Reply::Get(get) if get.lease.is_some())
            && !self.keys.iter().any(may_fetch)
    }

    #[inline]
    pub(super) fn into_tracked_keys(self) -> Option<ReadKeys> {
        self.is_tracked.then_some(self.keys)
    }
}

/// Returns the answer for each key of a read, or `None` for a key that has failed.
#[inline]
pub(super) fn answers(reply: &Reply) -> impl Iterator<Item = Option<&v1::Answer>> {
    let (sole, results) = match reply {
        Reply::Answer(answer) => (Some(answer), &[][..]),
        Reply::Get(get) => (get.answer.as_ref(), &[][..]),
        Reply::BatchGet(batch) => (None, &batch.results[..]),
        _ => (None, &[][..]),
    };
    let of_batch = results.iter().map(|result| match &result.result {
        Some(batch_get_result::Result::Answer(answer)) => Some(answer),
        Some(batch_get_result::Result::Error(_)) | None => None,
    });
    sole.into_iter().map(Some).chain(of_batch)
}

#[inline]
pub(super) fn value_bytes(reply: &Reply) -> usize {
    answers(reply).flatten().map(value_len).sum()
}
