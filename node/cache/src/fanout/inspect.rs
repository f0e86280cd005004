//! Inspect: reports and explains the state of a key. It has no side effects: it does not count as a
//! read, send a refresh hint or start a fetch.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_fetch::{Failure, Refresher};
use holdfast_policy::{Eviction, Matched, Policies, Policy, Retention, rules::CurrentRules};
use holdfast_proto::{
    Key,
    peer::{TombstoneRecord, UpstreamRecord},
    timeline::{FOREVER, Millis, Phase, timestamp},
    v1::{self, FailureClass, Origin},
};
use holdfast_raft::{Inspected, KeyLease, Replica, View};

use super::forecast::forecast;
use crate::{
    checked_key,
    fanout::forecast::until,
    read::{
        answer,
        freshness::Evaluator,
        options::ReadOptions,
        session::{key_position, last_change},
    },
    router::{Router, tokens::SessionTokens},
};

/// The input to `explain`.
struct KeyFacts<'a> {
    view: Option<&'a View>,
    tombstone: Option<&'a TombstoneRecord>,
    policy: Option<&'a Policy>,
    /// The record of the policy's upstream.
    upstream: Option<&'a UpstreamRecord>,
    /// The key's own failure, as opposed to its upstream's.
    failure: Option<Failure>,
    /// Why the key will or will not be refreshed.
    refresh: Option<&'a str>,
    refreshing: bool,
    now: Millis,
}

part! {
    /// Explains the state of a key on a replica of this node.
    pub(crate) struct Inspector {
        router: Router,
        tokens: Arc<SessionTokens>,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        evaluator: Arc<Evaluator>,
    }
}

impl Inspector {
    /// Inspects a key on a replica that the caller has waited for.
    pub(crate) async fn inspect(
        &self,
        replica: &Replica,
        key: Bytes,
        options: &ReadOptions,
        stale: bool,
    ) -> Result<v1::InspectResponse, Error> {
        let key = checked_key(key)?;
        let revisions = self.tokens.shard_revisions();
        let read_position = replica.read_position();
        let inspected = replica.inspect(&key).await;
        let Inspected {
            view,
            in_memory,
            tombstone,
        } = inspected.map_err(|error| Error::disk(&error))?;
        let read = read_position.showing(view.as_ref().map_or(0, View::version));
        let now = options.now(replica);
        let rules = self.rules.load_full();
        let is_outdated = view.as_ref().is_some_and(|view| rules.outdates(&key, view));
        let view = view.map(|view| rules.judge(&key, view, now));
        let matched = rules.matched(&key);
        let policy = matched.as_ref().map(|matched| matched.policy);
        let live = view.as_ref().filter(|view| view.is_live(now));
        let (answer, failure) = self.answer(&key, view.as_ref(), policy, now);
        let breakers = self.refresher.breakers();
        let upstream = policy.and_then(|it| breakers.upstream_record(replica, &it.upstream));
        let (times, is_leader) = (self.refresher.access_times(), replica.leads().is_some());
        let forecast = forecast(times, &rules, &key, live, is_leader, now);
        let facts = KeyFacts {
            view: view.as_ref(),
            tombstone: tombstone.as_ref(),
            policy,
            upstream: upstream.as_ref(),
            failure,
            refresh: forecast.as_ref().map(|it| it.reason.as_str()),
            refreshing: answer.refreshing,
            now,
        };
        let lease = replica.lease(&key, live);
        let lease = lease.and_then(|lease| describe_lease(&lease, now));
        let eviction = describe_eviction(rules.policy_set(), &key);
        let outdated = is_outdated.then(|| {
            "the value was fetched with another definition of its upstream or policy than this node has".to_owned()
        });
        let mut why = explain(&facts);
        why.extend([outdated, eviction, lease].into_iter().flatten());
        let changed = last_change(replica, &key, view.as_ref());
        let (position, token) = key_position(&self.router, replica, read, changed, options)?;
        Ok(v1::InspectResponse {
            answer: Some(answer),
            replica: Some(v1::Replica { stale, ..position }),
            token: token.with_other_shards(&revisions).encode(),
            why,
            shard: replica.shard(),
            slot: self.router.slot_of(&key).map_or(0, |slot| slot.0.into()),
            now: timestamp(now),
            entry: view.as_ref().map(|view| stored_entry(view, in_memory)),
            tombstone_revision: tombstone.map(|tombstone| tombstone.revision),
            policy: matched.as_ref().map(matched_policy),
            forecast,
        })
    }

    /// Returns the key's answer without its value, and the key's own failure.
    fn answer(
        &self,
        key: &Key,
        view: Option<&View>,
        policy: Option<&Policy>,
        now: Millis,
    ) -> (v1::Answer, Option<Failure>) {
        // An expired entry may still record why it was not refreshed.
        let logged = view.and_then(View::failure).map(Failure::from);
        let Some(view) = view.filter(|view| view.is_live(now)) else {
            let status = self.evaluator.absent_upstream_status(key, policy);
            let failure = status.failure.filter(|failure| failure.count > 0);
            return (answer::miss(status), failure.or(logged));
        };
        let mut status = self.evaluator.upstream_status(key, true, policy);
        status.failure = status.failure.filter(|_| view.is_due(now));
        let mut answer = answer::stored(view, now, status);
        answer.value = None;
        (answer, logged)
    }
}

fn matched_policy(matched: &Matched<'_>) -> v1::MatchedPolicy {
    let captures = matched.captures.as_slice().iter();
    let captures = captures.map(|capture| String::from_utf8_lossy(capture).into_owned());
    v1::MatchedPolicy {
        r#match: matched.policy.pattern.as_str().to_owned(),
        captures: captures.collect(),
        upstream: matched.policy.upstream.to_string(),
    }
}

pub(crate) fn stored_entry(view: &View, in_memory: bool) -> v1::StoredEntry {
    let timeline = view.timeline();
    let (etag, last_modified) = view
        .validators()
        .map(|validators| (validators.etag, validators.last_modified))
        .unwrap_or_default();
    v1::StoredEntry {
        version: view.version(),
        changed: view.changed(),
        origin: view.origin().into(),
        size_bytes: view.size_bytes(),
        tags: view.tags().to_vec(),
        fetched_at: timestamp(timeline.fetched_at),
        refresh_at: timestamp(timeline.refresh_at),
        fresh_until: timestamp(timeline.fresh_until),
        stale_until: timestamp(timeline.stale_until()),
        expires_at: timestamp(timeline.expires_at()),
        content_hash: view.content_hash(),
        in_memory,
        etag,
        last_modified,
        kept_until: timestamp(timeline.kept_until()),
        fetched_by: view.fetched_by(),
    }
}

/// Explains a key's state in sentences, the most important first.
fn explain(facts: &KeyFacts<'_>) -> Vec<String> {
    let mut why = Vec::new();
    match facts.view {
        Some(view) => {
            why.push(phase(view, facts.now));
            why.push(origin(view, facts.policy.is_some()).to_owned());
        }
        None => why.push("nothing is stored".into()),
    }
    why.extend(facts.refresh.map(str::to_owned));
    why.extend(facts.failure.map(|failure| {
        let class = class_name(failure.class);
        let status = match failure.status {
            0 => String::new(),
            404 => " 404 (not found)".to_owned(),
            status => format!(" {status}"),
        };
        let next = until(facts.now, failure.next_attempt_ms);
        format!("the last {} fetches failed, most recently with {class}{status}; the next attempt is due {next}", failure.count)
    }));
    if let Some(tombstone) = facts.tombstone {
        let kept = until(facts.now, tombstone.expires_at_ms);
        why.push(format!(
            "deleted or invalidated at revision {}; fetches that started earlier cannot restore it (the tombstone expires {kept})",
            tombstone.revision
        ));
    }
    why.push(match (facts.policy, facts.refreshing) {
        (Some(policy), false) => format!(
            "policy `{}` fetches this key from upstream `{}`",
            policy.pattern.as_str(),
            policy.upstream
        ),
        (Some(policy), true) => format!(
            "policy `{}`: a fetch from upstream `{}` is in flight",
            policy.pattern.as_str(),
            policy.upstream
        ),
        (None, _) => "the key has no upstream: only clients change it".into(),
    });
    why.extend(
        facts
            .upstream
            .and_then(|record| describe_upstream(record, facts.now)),
    );
    why
}

/// Describes the key's eviction setting and quota, unless both are the defaults.
fn describe_eviction(policies: &Policies, key: &[u8]) -> Option<String> {
    let Retention {
        eviction,
        max_bytes,
        ..
    } = policies.retention(key);
    let setting = format!("`eviction: {}`", eviction.as_str());
    let is_set = eviction != Eviction::default();
    let Some(policy) = policies.storing(key) else {
        return is_set.then(|| format!("`policy_defaults` has {setting}"));
    };
    let text = format!("policy `{}` has {setting}", policy.pattern);
    match max_bytes {
        Some(bytes) => Some(format!("{text} and a quota of {bytes} bytes")),
        None => is_set.then_some(text),
    }
}

/// Describes a lease, unless it has ended.
fn describe_lease(lease: &KeyLease, now: Millis) -> Option<String> {
    let ends = until(now, lease.until());
    let text = match lease.failure() {
        None => {
            format!("a client holds the lease to compute the next value; the lease ends {ends}")
        }
        Some(_) => format!(
            "the lease holder failed to compute a value; another client can take the lease {ends}"
        ),
    };
    (now < lease.until()).then_some(text)
}

/// Describes why the upstream is not being called.
fn describe_upstream(record: &UpstreamRecord, now: Millis) -> Option<String> {
    let name = &record.name;
    Some(match record.probe_at_ms {
        _ if record.paused => {
            format!("upstream `{name}` is paused: it receives no calls until it is resumed")
        }
        _ if now < record.held_until_ms => format!(
            "upstream `{name}` sent Retry-After: calls resume {}",
            until(now, record.held_until_ms)
        ),
        0 => return None,
        at if now < at => format!(
            "upstream `{name}` is failing: its circuit breaker is open, and the next probe is due {}",
            until(now, at)
        ),
        _ => format!("upstream `{name}` failed: probe calls are checking whether it has recovered"),
    })
}

fn phase(view: &View, now: Millis) -> String {
    let timeline = view.timeline();
    match view.phase(now) {
        Phase::Fresh if timeline.fresh_until == FOREVER => "fresh; never expires".into(),
        Phase::Fresh => format!("fresh; the TTL ends {}", until(now, timeline.fresh_until)),
        Phase::Stale => format!(
            "stale; still served until stale_while_revalidate ends {}",
            until(now, timeline.stale_until())
        ),
        Phase::StaleOnError => {
            format!(
                "past stale_while_revalidate; served only if the upstream fails, and expires {}",
                until(now, timeline.expires_at())
            )
        }
        Phase::Expired if now < timeline.kept_until() => format!(
            "expired; no longer served, but kept for revalidation (retention ends {})",
            until(now, timeline.kept_until())
        ),
        Phase::Expired => "expired; no longer served, and will be removed by a later sweep".into(),
    }
}

fn origin(view: &View, has_upstream: bool) -> &'static str {
    match (view.origin(), has_upstream) {
        _ if view.is_negative() => {
            "negative entry: the upstream or a loader reported that the key does not exist"
        }
        (Origin::Fetched, false) if view.fetched_by().is_none() => {
            "an application computed the value under a lease"
        }
        (Origin::Fetched, _) => "the value was fetched from the upstream",
        (Origin::Set, _) => {
            "a client set the value; it will be refreshed from the upstream when due"
        }
        (Origin::Plain, true) => "a client set the value before the key had an upstream",
        (Origin::Plain | Origin::Unspecified, _) => "a client set the value",
    }
}

fn class_name(class: FailureClass) -> &'static str {
    let name = class.as_str_name();
    name.strip_prefix("FAILURE_CLASS_").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{EntryRecord, FailureRecord};

    use super::*;

    fn explained(record: &EntryRecord, now: Millis) -> Vec<String> {
        let view = View::from(record.clone());
        explain(&KeyFacts {
            view: Some(&view),
            tombstone: None,
            policy: None,
            upstream: None,
            failure: view.failure().map(Failure::from),
            refresh: None,
            refreshing: false,
            now,
        })
    }

    #[test]
    fn explanation_describes_the_lifetime_phase() {
        let record = EntryRecord {
            fetched_at_ms: 1_000,
            refresh_at_ms: 1_800,
            fresh_until_ms: 2_000,
            stale_while_revalidate_ms: 1_000,
            stale_if_error_ms: 3_000,
            origin: Origin::Fetched.into(),
            ..Default::default()
        };
        assert_eq!(explained(&record, 1_500)[0], "fresh; the TTL ends in 500ms");
        assert_eq!(
            explained(&record, 2_500)[0],
            "stale; still served until stale_while_revalidate ends in 500ms"
        );
        assert!(explained(&record, 3_500)[0].starts_with("past stale_while_revalidate"));
        assert!(explained(&record, 5_000)[0].ends_with("removed by a later sweep"));
        let kept = EntryRecord {
            keep_ms: 2_000,
            ..record.clone()
        };
        assert!(explained(&kept, 5_000)[0].contains("retention ends in 2s"));
        let negative = EntryRecord {
            is_negative: true,
            ..record
        };
        assert!(explained(&negative, 1_500)[1].contains("does not exist"));
        let plain = EntryRecord {
            fresh_until_ms: FOREVER,
            refresh_at_ms: FOREVER,
            origin: Origin::Plain.into(),
            ..Default::default()
        };
        assert_eq!(
            explained(&plain, 1),
            [
                "fresh; never expires",
                "a client set the value",
                "the key has no upstream: only clients change it"
            ]
        );
    }

    #[test]
    fn explanation_covers_failures_and_tombstones() {
        let failure = FailureRecord {
            class: FailureClass::Status.into(),
            status: 503,
            count: 4,
            at_ms: 1,
            next_attempt_ms: 3_000,
        };
        let record = EntryRecord {
            fresh_until_ms: 2_000,
            failure: Some(failure),
            ..Default::default()
        };
        let lines = explained(&record, 1_000);
        assert!(
            lines.contains(&"the last 4 fetches failed, most recently with STATUS 503; the next attempt is due in 2s".to_owned()),
            "{lines:?}"
        );

        let tombstone = TombstoneRecord {
            revision: 12,
            expires_at_ms: 601_000,
            written_revision: None,
        };
        let lines = explain(&KeyFacts {
            view: None,
            tombstone: Some(&tombstone),
            policy: None,
            upstream: None,
            failure: None,
            refresh: None,
            refreshing: false,
            now: 1_000,
        });
        assert_eq!(lines[0], "nothing is stored");
        assert!(
            lines[1].contains("at revision 12") && lines[1].contains("in 10m"),
            "{lines:?}"
        );
    }

    #[test]
    fn stored_entry_reports_its_timestamps() {
        let record = EntryRecord {
            version: 3,
            changed: 5,
            fetched_at_ms: 1_000,
            refresh_at_ms: FOREVER,
            fresh_until_ms: 2_000,
            stale_if_error_ms: 1_000,
            ..Default::default()
        };
        let entry = stored_entry(&View::from(record), true);
        assert_eq!(
            (entry.version, entry.changed, entry.in_memory),
            (3, 5, true)
        );
        assert_eq!(entry.refresh_at, None);
        assert_eq!(
            (entry.stale_until, entry.expires_at),
            (timestamp(2_000), timestamp(3_000))
        );
    }
}
