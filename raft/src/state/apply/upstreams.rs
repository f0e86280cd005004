//! Applies the commands that open circuit breakers and pause upstreams. An upstream has a record
//! only while its circuit is open or it is paused.

use holdfast_proto::{
    limits::{UPSTREAM_NAME_BYTES_MAX, UPSTREAMS_MAX},
    peer::{Outcome, PauseUpstream, SetBreaker, UpstreamRecord},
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

    /// Pauses or resumes an upstream. Resuming also closes its circuit.
    pub(crate) fn pause_upstream(&mut self, pause: &PauseUpstream) -> Outcome {
        self.change_upstream(&pause.upstream, |record| {
            record.paused = pause.paused;
            if !pause.paused {
                closes(record);
            }
        })
    }

    fn change_upstream(&mut self, name: &str, change: impl FnOnce(&mut UpstreamRecord)) -> Outcome {
        if !(1..=UPSTREAM_NAME_BYTES_MAX).contains(&name.len()) {
            return rejected(reason::INVALID_FIELD, "upstream: no name of one");
        }
        let known = &mut self.applied.upstreams;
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
        if record.paused || record.probe_at_ms != 0 {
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
    use holdfast_proto::peer::command::Op;

    use super::*;
    use crate::state::tests::{applied, empty};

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
        assert!(matches!(
            refused,
            Some(holdfast_proto::peer::outcome::Result::Rejected(_))
        ));
        for n in 0..=UPSTREAMS_MAX {
            applied(&state, 1, 3_000, pause(&format!("u{n}"), true));
        }
        assert_eq!(known().len(), UPSTREAMS_MAX);
    }
}
