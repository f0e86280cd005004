//! A kept result, and the conditions under which it is served.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{Revision, ShardId, Token, limits::EXCHANGE_KEYS_MAX};
use parking_lot::Mutex;

use super::instant::{Instant, SharedInstant};
use crate::{
    Answer, Replica, State, Ttl,
    session::{Session, SharedToken, StreamPosition},
};

/// The memory overhead of an entry, including its share of the table and of the allocator's.
pub(super) const ENTRY_BYTES: usize = size_of::<Entry>() + size_of::<Origin>() + 192;
/// An entry's hits are reported at most this often, or eight times in a shorter life.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(60);

pub(super) struct Entry {
    answer: Answer,
    pub(super) origin: Arc<Origin>,
    /// An instant before the read was sent.
    pub(super) sent_at: Instant,
    /// `None` if no node would report a change. The entry is then only a fallback for an outage.
    pub(super) tracking: Option<Tracking>,
    reported_at: SharedInstant,
    is_used: AtomicBool,
}

/// The parts of a response that all its results share.
pub(super) struct Origin {
    pub(super) replica: Replica,
    pub(super) token: SharedToken,
}

/// A node's promise to report the next change of a key.
pub(super) struct Tracking {
    pub(super) stream: Arc<StreamState>,
    /// Counts from when the read was sent.
    pub(super) keep: Duration,
}

/// The state that the entries of one stream share.
#[derive(Default)]
pub(super) struct StreamState {
    /// The entries reflect every write that was acknowledged by this instant.
    pub(super) current_at: SharedInstant,
    pub(super) position: StreamPosition,
    /// The keys for the next sync.
    pub(super) read_keys: Mutex<Vec<Bytes>>,
}

impl Entry {
    pub(super) fn new(
        mut answer: Answer,
        origin: Arc<Origin>,
        sent_at: Instant,
        tracking: Option<Tracking>,
    ) -> Self {
        // A slice would keep its whole message in memory.
        answer.value = answer.value.as_deref().map(Bytes::copy_from_slice);
        Self {
            answer,
            origin,
            sent_at,
            tracking,
            reported_at: SharedInstant::default(),
            is_used: AtomicBool::new(false),
        }
    }

    /// Returns the result if it is proven current, and is not behind the session.
    #[inline]
    pub(super) fn hit(
        &self,
        key: &Bytes,
        session: &Session,
        staleness_max: Duration,
        now: Instant,
    ) -> Option<Answer> {
        let tracking = self.tracking.as_ref()?;
        // This also covers the proof, whose call was sent no earlier than the entry's.
        let held_for = now.proven_since(self.sent_at)?;
        let within = tracking.stream.current_at.age(now)?;
        if held_for >= tracking.keep
            || within > staleness_max
            || !session.is_reached_by(&tracking.stream.position)
        {
            return None;
        }
        self.report_hit(key, tracking, now);
        Some(self.serve(held_for, Some(within)))
    }

    /// Returns the result without a proof, unless it has expired.
    pub(super) fn fallback(&self, now: Instant) -> Option<Answer> {
        let held_for = now.since(self.sent_at);
        if self.answer.expires_in.is_some_and(|left| left <= held_for) {
            return None;
        }
        let mut answer = self.serve(held_for, None);
        let is_fresh = self.tracking.is_some() && !matches!(answer.ttl, Some(Ttl::Past(_)));
        if !is_fresh && answer.state == State::Fresh {
            answer.state = State::Stale;
        }
        Some(answer)
    }

    pub(super) fn belongs_to(&self, stream: &Arc<StreamState>) -> bool {
        let tracking = self.tracking.as_ref();
        tracking.is_some_and(|tracking| Arc::ptr_eq(&tracking.stream, stream))
    }

    /// Returns whether the entry was served since the last call.
    pub(super) fn take_used(&mut self) -> bool {
        std::mem::take(self.is_used.get_mut())
    }

    /// Returns the approximate memory use, without the key.
    pub(super) fn bytes(&self) -> usize {
        let answer = &self.answer;
        let texts = answer.content_type.iter().chain(&answer.upstream);
        // The token has about as many watch positions as shards.
        let token = 2 * self.origin.token.get().seen().count() * size_of::<(ShardId, Revision)>();
        let value = answer.value.as_ref().map_or(0, Bytes::len);
        ENTRY_BYTES + value + texts.map(String::len).sum::<usize>() + token
    }

    #[inline]
    fn serve(&self, held_for: Duration, verified_within: Option<Duration>) -> Answer {
        // Most hits only read the flag, so threads do not contend for it.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
        let mut answer = self.answer.clone();
        grow_older(&mut answer, held_for);
        answer.verified_within = verified_within;
        answer.is_near = true;
        answer
    }

    #[inline]
    fn report_hit(&self, key: &Bytes, tracking: &Tracking, now: Instant) {
        let interval = (tracking.keep / 8).min(REPORT_INTERVAL_MAX);
        let is_due = || self.reported_at.age(now).is_none_or(|age| age >= interval);
        if is_due() {
            let mut read_keys = tracking.stream.read_keys.lock();
            if read_keys.len() < EXCHANGE_KEYS_MAX && is_due() {
                self.reported_at.set(Some(now));
                read_keys.push(key.clone());
            }
        }
    }
}

impl Origin {
    pub(super) fn new(replica: Replica, token: Token) -> Arc<Self> {
        let token = SharedToken::new(token);
        Arc::new(Self { replica, token })
    }

    /// Returns the replica, with the lag of a result that is served now.
    pub(super) fn replica_of(&self, answer: &Answer) -> Replica {
        Replica {
            lag: answer.verified_within,
            ..self.replica.clone()
        }
    }
}

/// Adjusts a result's age and lifetime to a later time.
#[inline]
pub(super) fn grow_older(answer: &mut Answer, by: Duration) {
    answer.age += by;
    answer.expires_in = answer.expires_in.map(|left| left.saturating_sub(by));
    answer.ttl = answer.ttl.map(|ttl| match ttl {
        Ttl::Left(left) if left > by => Ttl::Left(left - by),
        Ttl::Left(left) => Ttl::Past(by - left),
        Ttl::Past(past) => Ttl::Past(past + by),
    });
}
