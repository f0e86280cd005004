//! Checks that a key has one lease at a time, that an expired or voided lease cannot write, and that an
//! overtaken one writes only a stale value. That includes an invalidation of a tag that only its result has.

use std::collections::BTreeSet;

use holdfast_proto::{Revision, limits::FETCH_TIMEOUT_MAX};

use crate::workloads::key_group::{ClusterTime, Span};

#[derive(Default)]
pub(super) struct History {
    pub(super) grants: Vec<Grant>,
    pub(super) changes: Vec<Change>,
    /// The values of completions that were not applied.
    pub(super) rejected: BTreeSet<u64>,
    pub(super) served: BTreeSet<u64>,
    pub(super) served_fresh: BTreeSet<u64>,
}

pub(super) struct Grant {
    pub(super) key: usize,
    pub(super) id: u64,
    /// From the first attempt to the response.
    pub(super) span: Span,
    pub(super) timeout_ms: u64,
    pub(super) renewal: Option<Renewal>,
    /// Its value has the tag that only some results have.
    pub(super) has_result_tag: bool,
    pub(super) ending: Option<Ending>,
}

#[derive(Clone, Copy)]
pub(super) struct Renewal {
    pub(super) period_ms: u64,
    /// The last renewal that succeeded, or else the grant.
    pub(super) last: Span,
}

#[derive(Clone, Copy)]
pub(super) enum Ending {
    /// Also has the value.
    Completed(Span, Revision, u64),
    /// Any other request that may have ended the lease.
    Released(Span),
}

/// A Set or Delete, which voids the key's leases, or an Invalidate, which frees the lease for another holder.
#[derive(Clone, Copy)]
pub(super) struct Change {
    pub(super) key: usize,
    pub(super) is_invalidation: bool,
    /// It targets the tag that only some results have. It must affect their leases, and may affect others.
    pub(super) is_of_result_tag: bool,
    pub(super) span: Span,
    /// `None` if the outcome is unknown.
    pub(super) revision: Option<Revision>,
}

impl History {
    pub(super) fn check(&self, time: &ClusterTime) -> Result<(), String> {
        if let Some(value) = self.rejected.intersection(&self.served).next() {
            return Err(format!("value {value} was rejected, and yet served"));
        }
        for (index, grant) in self.grants.iter().enumerate() {
            self.check_completion(grant, time)?;
            let mut rivals = self.grants[..index].iter();
            if let Some(rival) = rivals.find(|rival| {
                rival.key == grant.key
                    && !self.may_end_before(rival, grant, time)
                    && !self.may_end_before(grant, rival, time)
            }) {
                return Err(format!("{rival} and {grant} were held at the same time"));
            }
        }
        Ok(())
    }

    fn check_completion(&self, grant: &Grant, time: &ClusterTime) -> Result<(), String> {
        let Some(Ending::Completed(span, revision, value)) = grant.ending else {
            return Ok(());
        };
        let limit_ms = grant
            .renewal
            .map_or(grant.timeout_ms, |_| FETCH_TIMEOUT_MAX.as_millis() as u64);
        if *time.elapsed(grant.span, span).start() >= limit_ms.cast_signed() {
            return Err(format!("{grant} had expired when it wrote at {span}"));
        }
        let of_key = self.changes.iter().filter(|change| change.key == grant.key);
        let is_fresh = self.served_fresh.contains(&value);
        let mut later = of_key.filter(|change| {
            grant.span.precedes(change.span)
                && (is_fresh || !change.is_invalidation)
                && (grant.has_result_tag || !change.is_of_result_tag)
        });
        if let Some(change) = later.find(|change| change.revision.is_some_and(|at| at < revision)) {
            return Err(format!(
                "{grant} overwrote the change at {} with revision {revision}",
                change.span
            ));
        }
        // A lease that writes was valid from its grant until then. One that an invalidation has passed on
        // writes a stale value, and only before its successor does. One that has lapsed also writes only before that.
        let interrupts = |other: &&Grant| {
            let has_written =
                matches!(other.ending, Some(Ending::Completed(_, at, _)) if at < revision);
            let passes_on = |change: &Change| {
                change.key == grant.key
                    && change.is_invalidation
                    && !change.span.precedes(grant.span)
                    && !other.span.precedes(change.span)
            };
            other.key == grant.key
                && grant.span.precedes(other.span)
                && other.span.precedes(span)
                && (has_written
                    || grant.renewal.is_none() && (is_fresh || !self.changes.iter().any(passes_on)))
        };
        match self.grants.iter().find(interrupts) {
            Some(other) => Err(format!("{grant} wrote at {span}, after {other}")),
            None => Ok(()),
        }
    }

    /// Returns whether `first` can have been granted and have ended before `second` was granted.
    fn may_end_before(&self, first: &Grant, second: &Grant, time: &ClusterTime) -> bool {
        let is_between = |span: Span| !span.precedes(first.span) && !second.span.precedes(span);
        let is_voided = |change: &Change| change.key == first.key && is_between(change.span);
        let is_ended = |(Ending::Completed(span, ..) | Ending::Released(span))| is_between(span);
        let has_lapsed = |renewal: Renewal| {
            *time.elapsed(renewal.last, second.span).end() >= renewal.period_ms.cast_signed()
        };
        // The value of a holder whose lease has lapsed makes its successor's needless.
        let is_preempted = |earlier: &Grant| {
            earlier.key == first.key
                && earlier.id != second.id
                && earlier.renewal.is_some()
                && !first.span.precedes(earlier.span)
                && earlier.ending.is_some_and(is_ended)
        };
        !second.span.precedes(first.span)
            && (first.ending.is_some_and(is_ended)
                || self.grants.iter().any(is_preempted)
                || first.renewal.is_some_and(has_lapsed)
                || self.changes.iter().any(is_voided)
                || *time.elapsed(first.span, second.span).end() >= first.timeout_ms.cast_signed())
    }
}

impl std::fmt::Display for Grant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "lease {} (key {}, {} ms, won at {})",
            self.id, self.key, self.timeout_ms, self.span
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Span {
        Span::between(ms, ms + 5)
    }

    /// Returns a lease of one second that is completed with revision 5, if at all.
    fn grant(won: u64, completed: Option<u64>) -> Grant {
        Grant {
            key: 0,
            id: won,
            span: at(won),
            timeout_ms: 1_000,
            renewal: None,
            has_result_tag: false,
            ending: completed.map(|ms| Ending::Completed(at(ms), 5, won)),
        }
    }

    fn is_accepted(grants: Vec<Grant>, changes: &[(u64, Revision)]) -> bool {
        let change = |&(ms, revision): &(u64, Revision)| Change {
            key: 0,
            is_invalidation: false,
            is_of_result_tag: false,
            span: at(ms),
            revision: Some(revision),
        };
        let history = History {
            grants,
            changes: changes.iter().map(change).collect(),
            ..History::default()
        };
        history.check(&ClusterTime::default()).is_ok()
    }

    #[test]
    fn a_second_lease_needs_the_end_of_the_first() {
        assert!(!is_accepted(vec![grant(0, None), grant(500, None)], &[]));
        assert!(!is_accepted(vec![grant(0, None), grant(2, None)], &[]));
        assert!(is_accepted(vec![grant(0, None), grant(1_000, None)], &[]));
        assert!(is_accepted(vec![grant(0, Some(99)), grant(500, None)], &[]));
        assert!(is_accepted(
            vec![grant(0, None), grant(500, None)],
            &[(99, 1)]
        ));
    }

    #[test]
    fn an_overtaken_lease_writes_only_a_stale_value() {
        let mut history = History {
            grants: vec![grant(0, Some(200)), grant(100, None)],
            changes: vec![Change {
                key: 0,
                is_invalidation: true,
                is_of_result_tag: false,
                span: at(50),
                revision: Some(1),
            }],
            ..History::default()
        };
        let is_accepted = |history: &History| history.check(&ClusterTime::default()).is_ok();
        assert!(is_accepted(&history));
        history.served_fresh.insert(0);
        assert!(!is_accepted(&history));
        history.served_fresh.clear();
        history.grants[1].ending = Some(Ending::Completed(at(150), 4, 100));
        assert!(!is_accepted(&history));
    }

    #[test]
    fn a_renewed_lease_passes_on_only_after_a_lapse() {
        let renewed = |last| Grant {
            renewal: Some(Renewal {
                period_ms: 300,
                last: at(last),
            }),
            ..grant(0, Some(2_000))
        };
        assert!(is_accepted(vec![renewed(100), grant(500, None)], &[]));
        assert!(!is_accepted(vec![renewed(400), grant(500, None)], &[]));
    }

    #[test]
    fn an_expired_or_voided_lease_cannot_write() {
        assert!(!is_accepted(vec![grant(0, Some(1_100))], &[]));
        assert!(!is_accepted(vec![grant(0, Some(200))], &[(199, 4)]));
        assert!(is_accepted(vec![grant(0, Some(200))], &[(199, 6)]));
        assert!(is_accepted(vec![grant(100, Some(200))], &[(99, 4)]));
    }
}
