//! Applies the commands that restrict calls to upstreams. An upstream has a record only while its
//! circuit is open, or it is paused or held. A hold that has ended goes with the next such command.

use holdfast_proto::{
    limits::{UPSTREAM_NAME_BYTES_MAX, UPSTREAMS_MAX},
    peer::{
        CallsReserved, HoldUpstream, Outcome, PauseUpstream, RateLimitRecord, ReserveCalls,
        SetBreaker, UpstreamRecord, outcome,
    },
    reason,
    timeline::after,
};

use super::batch::{ApplyBatch, rejected};

impl ApplyBatch<'_> {
    pub(crate) fn set_breaker(&mut self, breaker: &SetBreaker) -> Outcome {
        let now = self.applied.log_time_ms;
        self.change_upstream(&breaker.upstream, |record| match breaker.open_ms {
            0 => closes(record),
            open_ms => {
                if record.probe_at_ms == 0 {
                    record.failing_since_ms = now;
                }
                record.probe_at_ms = after(now, open_ms);
            }
        })
    }

    pub(crate) fn hold_upstream(&mut self, hold: &HoldUpstream) -> Outcome {
        self.change_upstream(&hold.upstream, |record| {
            record.held_until_ms = record.held_until_ms.max(hold.until_ms);
        })
    }

    /// Pauses or resumes an upstream. Resuming also closes its circuit and ends its hold.
    pub(crate) fn pause_upstream(&mut self, pause: &PauseUpstream) -> Outcome {
        self.change_upstream(&pause.upstream, |record| {
            record.paused = pause.paused;
            if !pause.paused {
                closes(record);
                record.held_until_ms = 0;
            }
        })
    }

    /// Grants as many of the wanted calls as the quota allows, and counts them.
    pub(crate) fn reserve_calls(&mut self, reserve: &ReserveCalls) -> Outcome {
        let has_name = (1..=UPSTREAM_NAME_BYTES_MAX).contains(&reserve.upstream.len());
        let Some(quota) = reserve.quota.filter(|_| has_name) else {
            return rejected(
                reason::INVALID_FIELD,
                "a reservation needs an upstream and a quota",
            );
        };
        let now = self.applied.log_time_ms;
        let known = &mut self.applied.rate_limits;
        known.retain(|record| {
            record
                .ledger
                .as_ref()
                .is_some_and(|ledger| !ledger.is_idle(now))
        });
        let is_own = |record: &RateLimitRecord| {
            record.upstream == reserve.upstream && record.node_id == reserve.node_id
        };
        let place = match known.iter().position(is_own) {
            Some(place) => place,
            None if known.len() >= UPSTREAMS_MAX => {
                return rejected(reason::OVERLOADED, "too many rate limits are in use");
            }
            None => {
                known.push(RateLimitRecord {
                    upstream: reserve.upstream.clone(),
                    node_id: reserve.node_id,
                    ledger: None,
                });
                known.len() - 1
            }
        };
        let ledger = known[place].ledger.get_or_insert_default();
        ledger.advance(quota, now);
        if let Some(mut unreserved) = reserve.unreserved.clone() {
            unreserved.advance(quota, now);
            ledger.merge(&unreserved);
        }
        let calls = ledger.available(quota).min(reserve.wanted);
        ledger.charge(calls, after(now, reserve.valid_ms));
        outcome::Result::CallsReserved(CallsReserved { calls }).into()
    }

    fn change_upstream(&mut self, name: &str, change: impl FnOnce(&mut UpstreamRecord)) -> Outcome {
        if !(1..=UPSTREAM_NAME_BYTES_MAX).contains(&name.len()) {
            return rejected(reason::INVALID_FIELD, "upstream: no name of one");
        }
        let now = self.applied.log_time_ms;
        let restricts = |record: &UpstreamRecord| {
            record.paused || record.probe_at_ms != 0 || record.held_until_ms > now
        };
        let known = &mut self.applied.upstreams;
        known.retain(restricts);
        let place = known.binary_search_by(|record| record.name.as_str().cmp(name));
        let mut record = match place {
            Ok(place) => known.remove(place),
            Err(_) if known.len() >= UPSTREAMS_MAX => {
                return rejected(reason::OVERLOADED, "too many upstreams are paused or fail");
            }
            Err(_) => UpstreamRecord {
                name: name.to_owned(),
                ..Default::default()
            },
        };
        change(&mut record);
        if restricts(&record) {
            let place = place.unwrap_or_else(|place| place);
            known.insert(place, record);
        }
        self.unchanged()
    }
}

fn closes(record: &mut UpstreamRecord) {
    (record.probe_at_ms, record.failing_since_ms) = (0, 0);
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{CallLedger, CallQuota, command::Op};

    use super::*;
    use crate::state::tests::{applied, empty};

    #[tokio::test]
    async fn reservations_and_unreserved_calls_share_the_quota() {
        let state = empty();
        let quota = CallQuota {
            calls: 10,
            period_ms: 60_000,
            burst: 10,
        };
        let reserve = |now, node_id, wanted, unreserved| {
            let op = Op::ReserveCalls(ReserveCalls {
                upstream: "u".into(),
                node_id,
                quota: Some(quota),
                wanted,
                valid_ms: 1_000,
                unreserved,
            });
            match applied(&state, 1, now, op) {
                Some(outcome::Result::CallsReserved(reserved)) => reserved.calls,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(reserve(1_000, 0, 4, None), 4);
        let mut cut_off = CallLedger::default();
        cut_off.charge(5, 2_000);
        assert_eq!(reserve(50_000, 0, 4, Some(cut_off)), 1);
        assert_eq!(reserve(50_000, 7, 20, None), 10, "a node's own limit");
        assert_eq!(reserve(61_999, 0, 20, None), 0);
        assert_eq!(reserve(62_000, 0, 20, None), 9);
        assert_eq!(reserve(200_000, 0, 20, None), 10);
        assert_eq!(state.applied_record().rate_limits.len(), 1);
    }

    #[tokio::test]
    async fn hold_only_grows_and_is_removed_after_its_end() {
        let state = empty();
        let hold = |now, upstream: &str, until_ms| {
            let upstream = upstream.into();
            let op = Op::HoldUpstream(HoldUpstream { upstream, until_ms });
            applied(&state, 1, now, op);
            let known = state.applied_record().upstreams.clone();
            Vec::from_iter(known.iter().map(|record| record.held_until_ms))
        };
        assert_eq!(hold(1_000, "a", 5_000), [5_000]);
        assert_eq!(hold(2_000, "a", 3_000), [5_000]);
        assert_eq!(hold(5_000, "b", 9_000), [9_000]);
    }

    #[tokio::test]
    async fn only_paused_or_tripped_upstreams_are_stored() {
        let state = empty();
        let breaker = |upstream: &str, open_ms| {
            Op::SetBreaker(SetBreaker {
                upstream: upstream.into(),
                open_ms,
            })
        };
        let pause = |upstream: &str, paused| {
            Op::PauseUpstream(PauseUpstream {
                upstream: upstream.into(),
                paused,
            })
        };
        let known = || state.applied_record().upstreams.clone();
        let record = |name: &str, paused, (failing_since_ms, probe_at_ms)| UpstreamRecord {
            name: name.into(),
            paused,
            probe_at_ms,
            failing_since_ms,
            held_until_ms: 0,
        };
        applied(&state, 1, 1_000, breaker("b", 500));
        applied(&state, 1, 2_000, pause("a", true));
        assert_eq!(
            known(),
            [
                record("a", true, (0, 0)),
                record("b", false, (1_000, 1_500))
            ]
        );
        applied(&state, 1, 3_000, pause("b", true));
        applied(&state, 1, 3_000, breaker("b", 500));
        assert_eq!(known()[1], record("b", true, (1_000, 3_500)));
        applied(&state, 1, 3_000, pause("a", false));
        applied(&state, 1, 3_000, pause("b", false));
        assert_eq!(known(), []);
        applied(&state, 1, 3_000, breaker("c", 0));
        assert_eq!((known(), state.applied().revision), (Vec::new(), 0));

        let refused = applied(&state, 1, 3_000, pause("", true));
        assert!(matches!(refused, Some(outcome::Result::Rejected(_))));
        for n in 0..=UPSTREAMS_MAX {
            applied(&state, 1, 3_000, pause(&format!("u{n}"), true));
        }
        assert_eq!(known().len(), UPSTREAMS_MAX);
    }
}
