//! P6: an answer's age, lifetime and state agree with true time, the policy and the request.

use std::time::Duration;

use holdfast_proto::v1::{Answer, State};

use super::{Checker, Producer, is_unstored};
use crate::workloads::upstream::{
    history::{Change, Fetch, Read, ReadMode, Response, Role},
    profiles::{MIN_REFRESH_INTERVAL, TTL_JITTER},
};

/// The error of a lifetime that is computed from whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(3);
/// Nodes compare ages in whole milliseconds of log time.
const AGE_RESOLUTION: Duration = Duration::from_millis(1);

impl Checker<'_> {
    /// Checks an answer on the assumption that it comes from `producer`.
    pub(super) fn check_freshness(
        &self,
        read: &Read,
        answer: &Answer,
        producer: Producer<'_>,
    ) -> Result<(), String> {
        let tolerance = (self.tolerance)(producer.born.0, read.end);
        let age = Duration::from_millis(answer.age_ms);
        let age_min = read.start.saturating_sub(producer.born.1);
        let age_max = read.end.saturating_sub(producer.born.0);
        let is_accepted = match read.mode {
            ReadMode::NoCache => false,
            // A read that waits may fall back to the value that was young enough when it began.
            ReadMode::MaxAge(max_age) => {
                age <= max_age + (read.end - read.start)
                    || read.end > read.start && age_min <= max_age + AGE_RESOLUTION
            }
            ReadMode::Plain | ReadMode::OnlyIfCached | ReadMode::AsyncMiss => true,
        };
        // On another node, a commit ends when its result arrives there. A read that accepts the
        // value may join that node's request for as long as the leader's reply is outstanding.
        let transit = if is_accepted {
            tolerance.unstored_reply
        } else {
            tolerance.delivery
        };
        let commit_end = match producer.fetch {
            Some(fetch) if fetch.node == read.node => fetch.commit_end,
            Some(fetch) => fetch.commit_end.map(|end| end + transit),
            None => Some(producer.end),
        };
        let was_awaited = commit_end.is_none_or(|end| read.start <= end)
            && read.start <= producer.end + tolerance.commit;
        let is_unstored = is_unstored(answer);
        if (is_unstored || !is_accepted) && !was_awaited {
            return Err(format!(
                "the read needs a new value, and got one from {age_min:?} earlier"
            ));
        }
        let is_handed_back = answer.stored
            && producer
                .fetch
                .is_some_and(|fetch| fetch.role == Role::Failover);
        // The leader cannot tell how long a handed back value was on its way.
        let uncounted = if is_handed_back {
            tolerance.commit
        } else {
            Duration::ZERO
        };
        if age + tolerance.clock + uncounted < age_min || age > age_max + tolerance.clock {
            return Err(format!(
                "the true age is between {age_min:?} and {age_max:?}"
            ));
        }
        if is_unstored {
            return Ok(());
        }
        let ttl_ms = answer.ttl_ms.ok_or("the value never becomes stale")?;
        let is_deletion = answer.state() == State::Negative && self.had_value_before(producer);
        // A deletion that no second fetch has confirmed is committed late, and only for outages.
        let is_late_deletion = is_deletion && self.profile.demotes_denied_values() && ttl_ms <= 0;
        let is_demoted = match answer.state() {
            State::StaleOnError => self.is_denied_within(producer.start, read.end),
            // A read gets the value that it has waited for, even if that is denied before it returns.
            State::Stale => self.is_denied_within(producer.start.max(read.start), read.end),
            _ => is_late_deletion,
        };
        if is_handed_back || is_demoted {
            // It is stale from that commit on, which may be ahead of a follower's time.
            if Duration::from_millis(ttl_ms.max(0).unsigned_abs()) > tolerance.clock {
                return Err("a handed back or demoted value is stored as fresh".to_owned());
            }
            let window = self
                .profile
                .stale_while_revalidate
                .max(self.profile.stale_if_error);
            let slack = read.end - read.start + tolerance.commit + tolerance.clock;
            if age.saturating_sub(self.longest_lifetime(read, producer) + slack) >= window {
                return Err("an expired value was served".to_owned());
            }
            if (answer.state() == State::Fresh) != (ttl_ms > 0) {
                return Err("the state contradicts the time to live".to_owned());
            }
            return Ok(());
        }
        self.check_lifetime(read, answer.age_ms.saturating_add_signed(ttl_ms), producer)?;

        let (while_revalidate, if_error) = match answer.state() {
            State::Negative if is_deletion => (self.profile.ttl, self.profile.stale_if_error),
            State::Negative => (self.profile.ttl, Duration::ZERO),
            _ => (
                self.profile.stale_while_revalidate,
                self.profile.stale_if_error,
            ),
        };
        let overdue = Duration::from_millis(ttl_ms.min(0).unsigned_abs());
        // A read that waits may get a value that has expired in the meantime.
        let has_waited = read.end > read.start;
        let grace = if has_waited {
            read.end - read.start + tolerance.commit + tolerance.clock
        } else {
            Duration::ZERO
        };
        if overdue.saturating_sub(grace) >= while_revalidate.max(if_error) {
            return Err("an expired value was served".to_owned());
        }
        let is_true = match answer.state() {
            State::Fresh => ttl_ms > 0,
            State::Stale => ttl_ms <= 0 && (overdue < while_revalidate || has_waited),
            State::StaleOnError => ttl_ms <= 0 && overdue >= while_revalidate,
            state => state == State::Negative,
        };
        if !is_true {
            return Err("the state contradicts the time to live".to_owned());
        }
        Ok(())
    }

    /// Returns whether a "not found" has arrived in this time, and may have ended a value's stale window.
    fn is_denied_within(&self, from: Duration, to: Duration) -> bool {
        let denies = |fetch: &Fetch| {
            fetch.response == Response::NotFound
                && fetch.end.is_some_and(|end| (from..=to).contains(&end))
        };
        self.profile.demotes_denied_values() && self.history.fetches.iter().any(denies)
    }

    /// Returns whether a "not found" may have replaced a value.
    fn had_value_before(&self, producer: Producer<'_>) -> bool {
        let fetched = |fetch: &Fetch| {
            matches!(fetch.response, Response::Value(_)) && fetch.start <= producer.end
        };
        let mut writes = self.history.writes.iter();
        self.history.fetches.iter().any(fetched)
            || writes
                .any(|write| matches!(write.change, Change::Set(..)) && write.start <= producer.end)
    }

    /// After a slow fetch or commit, a value stays fresh until it may be refreshed.
    fn longest_lifetime(&self, read: &Read, producer: Producer<'_>) -> Duration {
        let took = producer
            .fetch
            .map_or(Duration::ZERO, |_| producer.end - producer.start);
        let commit = (self.tolerance)(producer.start, read.end).commit;
        self.profile.ttl.max(took + commit + MIN_REFRESH_INTERVAL) + ROUNDING
    }

    /// Checks the time from a value's fetch until it becomes stale.
    fn check_lifetime(
        &self,
        read: &Read,
        lifetime_ms: u64,
        producer: Producer<'_>,
    ) -> Result<(), String> {
        let lifetime = Duration::from_millis(lifetime_ms);
        let longest = self.longest_lifetime(read, producer);
        // A node invalidates a value that it saw replaced in failover mode, but never a later one.
        let clock = (self.tolerance)(producer.start, read.end).clock;
        let supersedes = |fetch: &Fetch| {
            fetch.role == Role::Failover
                && fetch
                    .end
                    .is_some_and(|end| end <= read.end && producer.start <= end + clock)
                && match producer.fetch {
                    Some(own) => !std::ptr::eq(own, fetch),
                    None => producer.revision <= fetch.revision,
                }
        };
        let may_be_superseded = self.history.fetches.iter().any(supersedes);
        let may_be_invalidated = self.history.writes.iter().any(|write| {
            // A flight notes its revision before it calls, and the origin only sees the call.
            let overlaps_call = producer.fetch.is_some() && producer.start <= write.end;
            write.change == Change::Invalidate
                && write.start <= read.end
                && write
                    .revision
                    .is_none_or(|revision| revision > producer.revision || overlaps_call)
        });
        let ttl = self.profile.ttl;
        let shortest = ttl.mul_f64(1.0 - TTL_JITTER) - ROUNDING;
        if lifetime > longest || lifetime < shortest && !may_be_invalidated && !may_be_superseded {
            return Err(format!(
                "the value is fresh for {lifetime:?}, but the TTL is {ttl:?}"
            ));
        }
        Ok(())
    }
}
