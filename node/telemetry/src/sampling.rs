//! Head sampling: decides on arrival whether to trace a request, so that the others create no
//! spans.
//!
//! `OTEL_TRACES_SAMPLER` and its argument configure it. As in OpenTelemetry's own samplers,
//! services with the same ratio record the same traces.

use std::ops::Range;

use http::HeaderValue;

/// A sampler that records `share` of every 2⁶³ traces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sampling {
    share: u64,
    /// Whether the sampled flag of an incoming trace decides.
    follows_caller: bool,
}

/// Fields of a `traceparent`: `00-<trace id>-<span id>-<flags>` (W3C Trace Context §3.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TraceParent {
    /// The random half of the trace ID (§2.2.2 of level 2).
    id_low: u64,
    pub(crate) is_recorded: bool,
}

const ALL: u64 = 1 << 63;

impl Default for Sampling {
    fn default() -> Self {
        Self {
            share: ALL,
            follows_caller: true,
        }
    }
}

impl Sampling {
    /// Returns `None` for an invalid or unsupported sampler.
    pub(crate) fn parse(sampler: &str, argument: Option<&str>) -> Option<Self> {
        let (follows_caller, sampler) = match sampler.strip_prefix("parentbased_") {
            Some(of_roots) => (true, of_roots),
            None => (false, sampler),
        };
        let share = match (sampler, argument) {
            ("always_on", _) | ("traceidratio", None) => ALL,
            ("always_off", _) => 0,
            ("traceidratio", Some(share)) => {
                let share: f64 = share.trim().parse().ok()?;
                let is_share = (0.0..=1.0).contains(&share);
                is_share.then_some((share * ALL as f64) as u64)?
            }
            _ => return None,
        };
        Some(Self {
            share,
            follows_caller,
        })
    }

    pub(crate) fn takes(self, caller: Option<TraceParent>) -> bool {
        match caller {
            Some(caller) if self.follows_caller => caller.is_recorded,
            Some(caller) => caller.id_low >> 1 < self.share,
            None => rand::random::<u64>() >> 1 < self.share,
        }
    }
}

impl TraceParent {
    /// Parses only the fields that sampling needs. Propagation parses the whole header.
    pub(crate) fn of(traceparent: &HeaderValue) -> Option<Self> {
        let number = |digits: Range<usize>| {
            let digits = traceparent.as_bytes().get(digits)?;
            u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
        };
        Some(Self {
            id_low: number(19..35)?,
            is_recorded: number(53..55)? & 1 == 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parent_of(traceparent: &'static str) -> Option<TraceParent> {
        TraceParent::of(&HeaderValue::from_static(traceparent))
    }

    #[test]
    fn sampling_follows_the_traceparent_flag() {
        let recorded = parent_of("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
        let not = parent_of("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00");
        assert_eq!(recorded.unwrap().id_low, 0x8448_eb21_1c80_319c);
        assert!(recorded.unwrap().is_recorded && !not.unwrap().is_recorded);
        for nothing in ["", "made up", "00-0af7651916cd43dd8448eb211c80319c"] {
            assert_eq!(parent_of(nothing), None, "{nothing}");
        }
        let sampling = Sampling::default();
        assert!(sampling.takes(recorded) && !sampling.takes(not) && sampling.takes(None));
        let none_of_ours = Sampling::parse("parentbased_always_off", None).unwrap();
        assert!(none_of_ours.takes(recorded) && !none_of_ours.takes(None));
        let all = Sampling::parse("always_on", None).unwrap();
        assert!(all.takes(not) && all.takes(None));
    }

    #[test]
    fn a_share_of_traces_is_recorded() {
        let tenth = Sampling::parse("parentbased_traceidratio", Some("0.1")).unwrap();
        let taken = (0..100_000).filter(|_| tenth.takes(None)).count();
        assert!((9_000..11_000).contains(&taken), "{taken}");
        // The trace's id decides where its caller does not: for all alike.
        let half = Sampling::parse("traceidratio", Some("0.5")).unwrap();
        let of = |id_low| {
            Some(TraceParent {
                id_low,
                is_recorded: false,
            })
        };
        assert!(half.takes(of(0)) && !half.takes(of(u64::MAX)));
        for unknown in ["", "often", "parentbased_", "jaeger_remote"] {
            assert_eq!(Sampling::parse(unknown, None), None, "{unknown}");
        }
        for no_share in ["", "2", "-1", "NaN", "10%"] {
            assert_eq!(Sampling::parse("traceidratio", Some(no_share)), None);
        }
    }
}
