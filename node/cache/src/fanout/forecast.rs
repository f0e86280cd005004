//! Tells how often a key is read, and why it will or will not be refreshed without another read.

use std::time::Duration;

use holdfast_eviction::access_times::{AccessTimes, KeyHash, ReadRate, ReadScale};
use holdfast_fetch::demand::{goes_by_rate, is_wanted};
use holdfast_policy::{Refresh, rules::Rules};
use holdfast_proto::{
    Key,
    timeline::{FOREVER, Millis, timestamp},
    v1::{self, Origin},
};
use holdfast_raft::View;
use holdfast_upstream::http::reverse::is_copy;

const HOUR_MS: f32 = 3_600_000.0;

/// The inputs of the decision to refresh a stored value.
struct RefreshFacts<'a> {
    view: &'a View,
    refresh: Refresh,
    /// Set under `refresh: by_rate`.
    rate: Option<ReadRate>,
    /// The key has had enough reads.
    is_wanted: bool,
    /// Only a request to a proxy can fetch it.
    needs_caller: bool,
    now: Millis,
}

/// Returns the forecast from this node's records, or `None` for a key without an upstream. `live` is the
/// entry, unless it has expired.
pub(super) fn forecast(
    times: &AccessTimes,
    rules: &Rules,
    key: &Key,
    live: Option<&View>,
    is_leader: bool,
    now: Millis,
) -> Option<v1::RefreshForecast> {
    let policy = rules.policy(key)?;
    let access = times.access(KeyHash::of(key));
    let scale = live.map_or(ReadScale::UNKNOWN, ReadScale::of);
    let rate = access.map_or_else(ReadRate::default, |it| it.rate(scale, now));
    let (will_refresh, mut reason) = match live {
        Some(view) => explain(&RefreshFacts {
            view,
            refresh: policy.refresh,
            rate: goes_by_rate(key, view, rules.policy_set()).then_some(rate),
            is_wanted: is_wanted(times, key, view, rules.policy_set(), now),
            needs_caller: rules.policy_set().is_callers(key) || is_copy(view.content_type()),
            now,
        }),
        None => (
            false,
            "there is no value to refresh: the next read fetches one".into(),
        ),
    };
    if !is_leader {
        reason.push_str(" (judging by the reads on one follower, without the leader's)");
    }
    Some(v1::RefreshForecast {
        reads_per_hour: (rate.per_lifetime * HOUR_MS / rate.lifetime.max(1) as f32).ceil() as u64,
        last_read: access.and_then(|access| timestamp(access.at)),
        will_refresh,
        reason,
        from_leader: is_leader,
    })
}

/// Returns whether the leader refreshes the value unasked, and a sentence that says why.
fn explain(facts: &RefreshFacts<'_>) -> (bool, String) {
    let (view, timeline, now) = (facts.view, facts.view.timeline(), facts.now);
    if view.origin() == Origin::Plain {
        return (false, "not refreshed automatically".into());
    }
    let (will_refresh, cause) = match facts.refresh {
        _ if facts.needs_caller => (false, "only a request to its proxy can fetch it".into()),
        Refresh::Never => (false, "its policy has `refresh: never`".into()),
        _ if timeline.refresh_at == FOREVER => (false, "its value has no refresh point".into()),
        Refresh::Always => (true, "its policy has `refresh: always`".into()),
        Refresh::OnAccess => (facts.is_wanted, demand(facts)),
    };
    let due = until(now, timeline.due_at());
    let depends_on_reads =
        facts.refresh == Refresh::OnAccess && !facts.needs_caller && timeline.refresh_at != FOREVER;
    let outlook = match (view.is_due(now), will_refresh) {
        (true, true) => "past its refresh point, and refreshed as soon as possible".into(),
        (true, false) => "past its refresh point, so the next read triggers a refresh".into(),
        (false, true) => format!("a refresh is due {due}"),
        (false, false) if depends_on_reads => {
            format!("a refresh is due {due}, but will be skipped without more reads")
        }
        (false, false) => format!("not refreshed ahead of time; a read triggers a refresh {due}"),
    };
    (will_refresh, format!("{outlook}: {cause}"))
}

/// Describes the reads that `on_access` or `by_rate` goes by.
fn demand(facts: &RefreshFacts<'_>) -> String {
    let needed = ReadRate::EXPECTED_MIN;
    match facts.rate {
        None if facts.is_wanted => "the key was read since the last fetch".into(),
        None => "the key was not read since the last fetch".into(),
        Some(rate) if !facts.is_wanted && rate.expected >= needed => {
            "the key was read often, but its reads have stopped".into()
        }
        // Rounded down, so that too few reads never look like enough.
        Some(rate) => format!(
            "{:.1} reads are expected in its next lifetime, and `refresh: by_rate` needs {needed}",
            (rate.expected * 10.0).floor() / 10.0
        ),
    }
}

pub(super) fn until(now: Millis, instant: Millis) -> String {
    match instant {
        FOREVER => "at no set time".into(),
        instant if instant <= now => "now".into(),
        instant => format!(
            "in {}",
            humantime::format_duration(Duration::from_millis(instant - now))
        ),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_policy::{Policies, Policy, glob::Glob};
    use holdfast_proto::peer::EntryRecord;
    use holdfast_upstream::Upstreams;

    use super::*;

    const FETCHED_AT: Millis = 1_800_000_000_000;
    const NOW: Millis = FETCHED_AT + 40_000;

    /// Returns the leader's forecast for a value with a TTL of a minute, after reads this many seconds ago.
    fn after(refresh: Refresh, by_rate: bool, reads: &[u64]) -> v1::RefreshForecast {
        let mut policy = Policy {
            refresh,
            ..Policy::new(Glob::default(), "db")
        };
        policy.explicit.refreshes_by_rate = by_rate;
        let policies = Policies::from_iter([policy]);
        let rules = Rules::new(policies, Upstreams::default());
        let view = View::from(EntryRecord {
            fetched_at_ms: FETCHED_AT,
            refresh_at_ms: FETCHED_AT + 50_000,
            fresh_until_ms: FETCHED_AT + 60_000,
            origin: Origin::Fetched.into(),
            ..Default::default()
        });
        let (times, key) = (AccessTimes::new(1 << 20), Key::new("k").unwrap());
        for ago in reads {
            times.record(KeyHash::of(&key), NOW - ago * 1_000, ReadScale::of(&view));
        }
        forecast(&times, &rules, &key, Some(&view), true, NOW).unwrap()
    }

    #[test]
    fn each_refresh_mode_gives_its_reason() {
        let steady = Vec::from_iter((0..600).rev().step_by(10));
        let check = |refresh, by_rate, reads: &[u64], will_refresh, reason: &str| {
            let found = after(refresh, by_rate, reads);
            assert_eq!(found.will_refresh, will_refresh, "{found:?}");
            assert!(found.reason.contains(reason), "{found:?}");
        };
        let on_access = Refresh::OnAccess;
        check(
            on_access,
            false,
            &[5],
            true,
            "in 10s: the key was read since",
        );
        check(on_access, false, &[45], false, "was not read since");
        check(on_access, true, &[5], false, "without more reads: 0.");
        check(on_access, true, &steady, true, "`refresh: by_rate` needs 1");
        check(on_access, true, &steady[..50], false, "have stopped");
        check(Refresh::Always, false, &[], true, "`refresh: always`");
        check(Refresh::Never, false, &steady, false, "`refresh: never`");
    }

    #[test]
    fn read_rate_is_per_hour() {
        let every_20_s = Vec::from_iter((0..=2_000).rev().step_by(20));
        let found = after(Refresh::OnAccess, false, &every_20_s);
        assert!((160..210).contains(&found.reads_per_hour), "{found:?}");
        assert_eq!(found.last_read, timestamp(NOW));
        assert_eq!(after(Refresh::OnAccess, false, &[]).reads_per_hour, 0);
    }
}
