//! Sets of one stream that need nothing but the log: those of one message are written together and answered
//! together.
//!
//! ```text
//! Sets ─► gathered ─► one write ─► next message
//!                        └─ not applied ─► each by itself
//! ```
//! Promises that none is lost, and that none has less time than it was given by more than an eighth.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use holdfast_proto::{
    limits::DEADLINE_DEFAULT,
    v1::{self, exchange_call::Call, exchange_reply::Reply},
};
use prost::Message as _;

use super::{Done, Gathered};
use crate::{
    cache::Cache,
    error::Code,
    request::{ClientSession, Operations, Together},
    telemetry::methods::Method,
};

/// A larger one goes by itself.
const SMALL_BYTES: usize = 16 << 10;
/// Of those that are written together.
const TOGETHER_BYTES: usize = 256 << 10;

type Set = Gathered<v1::SetRequest>;

#[derive(Default)]
pub(super) struct Sets {
    gathered: Vec<Set>,
    /// Of those.
    bytes: usize,
    under_way: FuturesUnordered<BoxFuture<'static, Written>>,
    answered: std::vec::IntoIter<Done>,
    /// To be asked by themselves.
    alone: Vec<v1::ExchangeCall>,
    /// In any of these.
    sets: usize,
}

/// What became of some that were written together.
struct Written {
    answered: Vec<Done>,
    alone: Vec<v1::ExchangeCall>,
}

impl Sets {
    /// Whether it goes with those that are gathered, if it may at all.
    pub(super) fn takes(&self, request: &v1::SetRequest, timeout_ms: u32) -> bool {
        let is_near = |first: &Set| {
            let (first, other) = (given(first.timeout_ms), given(timeout_ms));
            first.abs_diff(other) <= first.min(other) / 8
        };
        request.value.len() <= SMALL_BYTES
            && self.bytes < TOGETHER_BYTES
            && self.gathered.first().is_none_or(is_near)
    }

    pub(super) fn gather(&mut self, set: Set) {
        self.sets += 1;
        self.bytes += set.request.encoded_len();
        self.gathered.push(set);
    }

    /// Sets that are not answered yet.
    pub(super) fn len(&self) -> usize {
        self.sets
    }

    /// One that is to be asked as any other call.
    pub(super) fn next_alone(&mut self) -> Option<v1::ExchangeCall> {
        let call = self.alone.pop()?;
        self.sets -= 1;
        Some(call)
    }

    /// Writes what is gathered; false if that is nothing.
    pub(super) fn write(
        &mut self,
        cache: &Arc<Cache>,
        operations: &Operations,
        asker: &ClientSession,
    ) -> bool {
        let (sets, bytes) = (
            std::mem::take(&mut self.gathered),
            std::mem::take(&mut self.bytes),
        );
        let Some(timeout) = sets.iter().map(|set| given(set.timeout_ms)).min() else {
            return false;
        };
        let method = Method::of("/holdfast.v1.CacheService/Set");
        match operations.together(asker, method, (sets.len(), bytes), timeout) {
            Some(together) => {
                let written = write(cache.clone(), together, sets);
                self.under_way.push(written.boxed());
            }
            None => {
                let alone = sets.into_iter();
                self.alone
                    .extend(alone.map(|set| set.alone(Duration::ZERO, Call::Set)));
            }
        }
        true
    }

    pub(super) fn poll_done(&mut self, context: &mut Context<'_>) -> Option<Done> {
        loop {
            if let Some(done) = self.answered.next() {
                self.sets -= 1;
                return Some(done);
            }
            if self.under_way.is_empty() {
                return None;
            }
            let Poll::Ready(Some(written)) = self.under_way.poll_next_unpin(context) else {
                return None;
            };
            self.answered = written.answered.into_iter();
            self.alone.extend(written.alone);
        }
    }
}

fn given(timeout_ms: u32) -> Duration {
    Set::time(timeout_ms).unwrap_or(DEADLINE_DEFAULT)
}

async fn write(cache: Arc<Cache>, together: Together, sets: Vec<Set>) -> Written {
    let requests = (0..sets.len()).map(|place| sets[place].request.clone());
    let outcomes = cache.set_together(requests, together.deadline()).await;
    let waited = together.took();
    let codes = sets.iter().zip(&outcomes).filter_map(|(set, outcome)| {
        let code = match outcome.as_ref()? {
            Ok(_) => Code::Ok,
            Err(error) => error.code(),
        };
        Some((&set.request.key, code))
    });
    together.answered(codes);
    let mut written = Written {
        answered: Vec::with_capacity(sets.len()),
        alone: Vec::new(),
    };
    for (set, outcome) in sets.into_iter().zip(outcomes) {
        match outcome {
            Some(outcome) => {
                let done = Done::acknowledged(set.id, outcome, Reply::Set);
                written.answered.push(done);
            }
            None => written.alone.push(set.alone(waited, Call::Set)),
        }
    }
    written
}
