//! Checks one key's history against the guarantees P2 to P7 and P9 of `docs/consistency.md`, and
//! against failover mode's.
//!
//! Fencing is judged by revisions, so it is exact at every consistency level. Only `freshness` and the
//! bound on a read's duration need a tolerance.

mod freshness;
mod order;
mod rates;
#[cfg(test)]
mod tests;

use std::time::Duration;

use holdfast_proto::{
    Revision, reason,
    v1::{Answer, Consistency, State},
};

pub(super) use self::rates::RateChecker;
use super::{
    history::{Change, Fetch, KeyHistory, Read, ReadMode, Response, Role, Write},
    profiles::{Profile, SOFT_TIMEOUT},
};
use crate::world::Access;

/// After a fault, the leader may take this long to reconnect to its quorum.
pub(super) const RECONNECT: Duration = Duration::from_secs(1);
/// A leader with a full disk notices free space only after its attempt to hand over has ended.
pub(super) const HAND_OVER: Duration = Duration::from_secs(4);
/// The longest local read.
const DISK_READ: Duration = Duration::from_millis(30);
/// A routed read may connect to a holder whose replica has just left, and then to another.
const ROUTED_MESSAGES: u32 = 8;

pub(super) struct Checker<'a> {
    pub(super) profile: Profile,
    pub(super) history: &'a KeyHistory,
    /// Returns the tolerance for an interval.
    pub(super) tolerance: &'a dyn Fn(Duration, Duration) -> Tolerance,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Tolerance {
    /// The largest error of a reported age.
    pub(super) clock: Duration,
    /// The longest commit of an upstream's response.
    pub(super) commit: Duration,
    /// The longest time that a message takes without faults.
    pub(super) delivery: Duration,
    /// The longest time for a leader to confirm its leadership and deliver an unstored value.
    pub(super) unstored_reply: Duration,
}

/// A fetch or Set that may have produced an answer. A value has several if it was revalidated.
#[derive(Debug, Clone, Copy)]
struct Producer<'a> {
    start: Duration,
    end: Duration,
    /// The earliest and the latest time from which the answer ages.
    born: (Duration, Duration),
    /// It came after the writes up to this revision.
    revision: Revision,
    /// `None` for a Set.
    fetch: Option<&'a Fetch>,
}

impl Checker<'_> {
    /// Returns the first violation.
    pub(super) fn check(&self) -> Result<(), String> {
        self.check_fetches()?;
        self.history.reads.iter().try_for_each(|read| {
            let checked = self
                .check_availability(read)
                .and_then(|()| self.check_answer(read));
            checked.map_err(|violation| format!("{violation}; {read}"))
        })?;
        self.check_order()
    }

    /// Counts the successful fetches that a write overtook, which is when fencing matters.
    pub(super) fn raced_fetches(&self) -> u64 {
        let is_raced = |fetch: &&Fetch| {
            let overtakes = |write: &Write| {
                write.revision > Some(fetch.revision) && Some(write.end) < fetch.end
            };
            fetch.response != Response::Failed && self.history.writes.iter().any(overtakes)
        };
        self.history.fetches.iter().filter(is_raced).count() as u64
    }

    /// Returns a counter for each read that must get a stored value, or is exempt from that.
    pub(super) fn stored_reads(&self) -> impl Iterator<Item = &'static str> {
        let reads = self.history.reads.iter();
        let first = self.first_value();
        let counter = move |read: &Read| match read.access {
            Access::NotReady => "stored_reads.exempt.not_ready",
            Access::StalledNode => "stored_reads.exempt.stalled_node",
            Access::NoHolder => "routed_reads.exempt.no_holder",
            _ if first.is_none_or(|first| read.applied < first) => "stored_reads.exempt.not_stored",
            Access::DisturbedHolder => "routed_reads.exempt.disturbed_holder",
            Access::Routed => "routed_reads.checked",
            Access::Local => "stored_reads.local",
        };
        reads.filter(|it| self.accepts_stored(it)).map(counter)
    }

    /// P5: one fetch at a time per term, or per node in failover mode, and none by any other node.
    fn check_fetches(&self) -> Result<(), String> {
        let fetches = &self.history.fetches;
        for (index, fetch) in fetches.iter().enumerate() {
            let (node, role, start) = (fetch.node, fetch.role, fetch.start);
            if role == Role::Follower {
                return Err(format!(
                    "n{node} fetched at {start:?}, neither as leader nor in failover mode"
                ));
            }
            let overlaps = |earlier: &&Fetch| {
                earlier.role == role
                    && (role != Role::Failover || earlier.node == node)
                    && earlier.end.is_none_or(|end| end > start)
            };
            if let Some(earlier) = fetches[..index].iter().find(overlaps) {
                return Err(format!(
                    "n{node} fetched at {start:?} as {role:?}, during the fetch that n{} started at {:?}",
                    earlier.node, earlier.start
                ));
            }
        }
        Ok(())
    }

    /// P2, P3 and P7: a replica that has a value serves it without delay, whatever else has failed, and
    /// also through a node that reaches it.
    fn check_availability(&self, read: &Read) -> Result<(), String> {
        if read.consistency != Consistency::Local {
            return Ok(());
        }
        let lacks_leader = read
            .result
            .as_ref()
            .is_err_and(|why| why == reason::NO_LEADER);
        if read.is_failing_over && lacks_leader {
            return Err("a node in failover mode did not fetch for itself".to_owned());
        }
        let has_value = self.first_value().is_some_and(|at| at <= read.applied);
        if !has_value || !self.accepts_stored(read) {
            return Ok(());
        }
        let may_wait = self.profile.stale_while_revalidate < self.profile.stale_if_error;
        let has_timed_out = read.result.as_ref().is_err_and(|it| it == reason::DEADLINE);
        let limit = match read.access {
            Access::Local => DISK_READ + SOFT_TIMEOUT * u32::from(may_wait),
            // The wait for the upstream begins again if the replica leaves.
            Access::Routed => {
                let delivery = (self.tolerance)(read.start, read.end).delivery;
                DISK_READ + 2 * SOFT_TIMEOUT + ROUTED_MESSAGES * delivery
            }
            Access::DisturbedHolder if !has_timed_out => Duration::MAX,
            _ => return Ok(()),
        };
        if read.answer().is_none_or(|answer| answer.value.is_none()) {
            return Err("a stored value was not served".to_owned());
        }
        if read.end - read.start > limit {
            return Err(format!("a read of a stored value took more than {limit:?}"));
        }
        Ok(())
    }

    /// Returns true if any value that the key has had answers the read.
    fn accepts_stored(&self, read: &Read) -> bool {
        self.profile.retains_values()
            && read.consistency == Consistency::Local
            && !matches!(read.mode, ReadMode::NoCache | ReadMode::MaxAge(_))
    }

    /// Returns the earliest revision at which the key is known to have had a value.
    fn first_value(&self) -> Option<Revision> {
        let answers = self.history.reads.iter().filter_map(Read::answer);
        let stored = answers.filter(|answer| answer.stored && answer.value.is_some());
        stored.map(|answer| answer.version).min()
    }

    fn check_answer(&self, read: &Read) -> Result<(), String> {
        let Ok((answer, position)) = &read.result else {
            return Ok(());
        };
        if matches!(answer.state(), State::Miss | State::Placeholder) {
            return Ok(());
        }
        let mut producers = self.producers(read, answer);
        if producers.is_empty() {
            return Err("no fetch or Set that this read may see produced its answer".to_owned());
        }
        if let Some((write, revision)) = self.fence(read, answer, *position) {
            producers.retain(|producer| producer.revision >= revision);
            if producers.is_empty() {
                return Err(format!(
                    "the answer was fetched or set before {} at revision {revision}",
                    write.change
                ));
            }
        }
        // Any one producer may explain the answer. Report why the latest does not.
        let mut result = Ok(());
        for producer in producers {
            result = self.check_freshness(read, answer, producer);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn producers(&self, read: &Read, answer: &Answer) -> Vec<Producer<'_>> {
        let response = answer
            .value
            .clone()
            .map_or(Response::NotFound, Response::Value);
        // What failover mode fetches serves only its node's weaker reads, until it is handed back.
        let sees_overlay = !answer.stored && read.consistency == Consistency::Local;
        let fetches = self.history.fetches.iter().filter_map(|fetch| {
            let end = fetch.end.filter(|&end| end <= read.end)?;
            let is_handed_back = answer.stored && answer.value.is_some();
            let is_visible = fetch.role != Role::Failover
                || is_handed_back
                || sees_overlay && fetch.node == read.node;
            let born = match &response {
                response if fetch.response == *response => (fetch.start, end),
                Response::NotFound => self.repeated_denial(fetch)?,
                _ => return None,
            };
            is_visible.then_some(Producer {
                start: fetch.start,
                end,
                born,
                revision: fetch.revision,
                fetch: Some(fetch),
            })
        });
        let sets = self.history.writes.iter().filter(|write| {
            matches!(&write.change, Change::Set(value) if answer.value.as_ref() == Some(value))
                && write
                    .revision
                    .is_none_or(|revision| revision == answer.version)
        });
        let sets = sets.map(|write| {
            // A Set with an unknown outcome may take effect at any time.
            let end = write.revision.map_or(read.end, |_| write.end);
            Producer {
                start: write.start,
                end,
                born: (write.start, end),
                revision: answer.version,
                fetch: None,
            }
        });
        fetches.chain(sets).collect()
    }

    /// If a fetch has failed while the upstream's last answer is "not found", its readers get that answer in place
    /// of the denied value. Returns the start of the first such answer, and the end of the last.
    fn repeated_denial(&self, fetch: &Fetch) -> Option<(Duration, Duration)> {
        // Without a leader, a node learns only what was committed up to its revision.
        let is_known = |other: &Fetch| {
            fetch.role != Role::Failover
                || other.node == fetch.node
                || other.revision < fetch.revision
        };
        let mut earlier = self
            .history
            .fetches
            .iter()
            .rev()
            .filter(|other| other.start < fetch.start && is_known(other));
        let last = earlier.find(|other| other.response != Response::Failed)?;
        let denials = earlier.filter(|other| other.response == Response::NotFound);
        let first_start = denials
            .map(|other| other.start)
            .fold(last.start, Duration::min);
        let is_repeated = fetch.response == Response::Failed
            && self.profile.demotes_denied_values()
            && last.response == Response::NotFound;
        is_repeated.then_some((first_start, last.end.or(fetch.end)?))
    }

    /// P4: returns the latest write that the answer's producer must not predate.
    fn fence(
        &self,
        read: &Read,
        answer: &Answer,
        position: Revision,
    ) -> Option<(&Write, Revision)> {
        let is_fresh = is_unstored(answer)
            || answer.state() == State::Fresh
            || answer.ttl_ms.is_some_and(|ttl| ttl > 0);
        let fences = self.history.writes.iter().filter_map(|write| {
            let revision = write.revision?;
            let is_reflected = revision <= position
                || read.consistency == Consistency::Linearizable && write.end < read.start;
            // An invalidated value is still served, and an overtaken one stored, but not as fresh.
            let hides_older = is_fresh || write.change != Change::Invalidate;
            ((revision <= answer.version || is_reflected) && hides_older)
                .then_some((write, revision))
        });
        fences.max_by_key(|&(_, revision)| revision)
    }
}

/// Returns whether the answer is a response that was not stored, and so has no lifetime.
fn is_unstored(answer: &Answer) -> bool {
    let is_response = matches!(answer.state(), State::Fresh | State::Negative);
    is_response && !answer.stored && answer.ttl_ms == Some(0)
}
