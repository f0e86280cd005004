//! Converts the client's response types back to API messages, which [`holdfast_proto::json`] encodes
//! for `-o json`. Field names and their order are a stable interface.

use std::time::{Duration, SystemTime};

pub(super) use holdfast_proto::json::{Object, url_safe};
use holdfast_proto::{
    json::{Style, encode},
    v1::{self, watch_event::Target},
};
use serde::Serialize;

use crate::{
    Answer, AtomicRead, ClusterStatus, Done, Event, Found, Incremented, Inspection, LastError,
    NodeStatus, PlacementPlan, PlacementStatus, Preview, Refreshed, Replica, Scanned, Scope,
    ShardMove, Stored, StoredEntry, Subject, Token, Ttl, Watched,
};

/// `inspect`: unlike everywhere else, the answer is nested.
#[derive(Serialize)]
pub(super) struct InspectJson {
    answer: Object,
    #[serde(flatten)]
    rest: Object,
}

/// `watch`: the start of the stream, or progress without changes.
#[derive(Serialize)]
pub(super) struct WatchedJson {
    /// The reader must discard its earlier state.
    begins: bool,
    replica: Object,
    token: Option<String>,
}

/// `watch`: one change.
#[derive(Serialize)]
pub(super) struct EventJson {
    #[serde(flatten)]
    event: Object,
    /// Set only for the last event of a response.
    token: Option<String>,
}

pub(super) fn found(found: &Found) -> Object {
    let message = v1::GetResponse {
        answer: Some(wire_answer(&found.answer)),
        replica: Some(wire_replica(&found.replica)),
        token: found.token.encode(),
        lease: None,
    };
    encode("GetResponse", &message, Style::Cli)
}

pub(super) fn stored(stored: &Stored) -> Object {
    let message = v1::SetResponse {
        version: stored.version,
        replica: Some(wire_replica(&stored.replica)),
        token: stored.token.encode(),
    };
    encode("SetResponse", &message, Style::Cli)
}

pub(super) fn done(done: &Done) -> Object {
    let message = v1::DeleteResponse {
        existed: done.existed,
        replica: Some(wire_replica(&done.replica)),
        token: done.token.encode(),
    };
    encode("DeleteResponse", &message, Style::Cli)
}

pub(super) fn counter(counter: &Incremented) -> Object {
    let message = v1::IncrResponse {
        value: counter.value,
        version: counter.version,
        replica: Some(wire_replica(&counter.replica)),
        token: counter.token.encode(),
    };
    encode("IncrResponse", &message, Style::Cli)
}

pub(super) fn atomic_read(read: &AtomicRead) -> Object {
    let message = v1::AtomicGetResponse {
        answers: read.answers.iter().map(wire_answer).collect(),
        replica: Some(wire_replica(&read.replica)),
        token: read.token.encode(),
    };
    encode("AtomicGetResponse", &message, Style::Cli)
}

pub(super) fn txn(response: &v1::TxnResponse) -> Object {
    encode("TxnResponse", response, Style::Cli)
}

pub(super) fn preview(preview: &Preview) -> Object {
    let message = v1::PreviewResponse {
        entries: preview.entries,
        fresh: preview.fresh,
        size_bytes: preview.size_bytes,
        examples: preview.examples.clone(),
        replica: Some(wire_replica(&preview.replica)),
        token: preview.token.encode(),
    };
    encode("PreviewResponse", &message, Style::Cli)
}

pub(super) fn refreshed(refreshed: &Refreshed) -> Object {
    let message = v1::RefreshResponse {
        keys: refreshed.keys,
        refreshed: refreshed.refreshed,
        failed: refreshed.failed,
        last_error: refreshed.last_error.as_ref().map(wire_last_error),
        replica: Some(wire_replica(&refreshed.replica)),
        token: refreshed.token.encode(),
    };
    encode("RefreshResponse", &message, Style::Cli)
}

pub(super) fn scanned(scanned: &Scanned, keys_only: bool) -> Object {
    let message = v1::ScanEntry {
        key: scanned.key.clone(),
        answer: Some(wire_answer(&scanned.answer)),
        entry: None,
    };
    let mut object = encode("ScanEntry", &message, Style::Cli);
    if keys_only {
        object.remove("value");
    }
    object
}

pub(super) fn inspection(inspection: &Inspection) -> InspectJson {
    let mut answer = encode("Answer", &wire_answer(&inspection.answer), Style::Cli);
    answer.remove("value");
    let message = v1::InspectResponse {
        answer: None,
        replica: Some(wire_replica(&inspection.replica)),
        token: inspection.token.encode(),
        why: inspection.why.clone(),
        shard: inspection.shard,
        slot: inspection.slot,
        now: inspection.now.map(Into::into),
        entry: inspection.entry.as_ref().map(wire_entry),
        tombstone_revision: inspection.tombstone_revision,
        policy: inspection.policy.clone().map(|policy| v1::MatchedPolicy {
            r#match: policy.pattern,
            captures: policy.captures,
            upstream: policy.upstream.unwrap_or_default(),
        }),
    };
    let rest = encode("InspectResponse", &message, Style::Cli);
    InspectJson { answer, rest }
}

pub(super) fn watched(watched: &Watched) -> WatchedJson {
    WatchedJson {
        begins: watched.begins,
        replica: replica(&watched.replica),
        token: watched.token.as_ref().map(token),
    }
}

pub(super) fn event(event: &Event, resume_from: Option<&Token>, keys_only: bool) -> EventJson {
    let cause = event.cause.as_str();
    let message = v1::WatchEvent {
        cause: enum_number(v1::ChangeCause::from_str_name, "CHANGE_CAUSE_", cause),
        target: match event.subject.clone() {
            Subject::Key(key) => Some(Target::Key(key)),
            Subject::Many(Scope::Tag(tag)) => Some(Target::Tag(tag)),
            Subject::Many(Scope::Prefix(prefix)) => Some(Target::Prefix(prefix)),
            Subject::Many(Scope::All) => Some(Target::All(true)),
            Subject::Unnamed => None,
        },
        shard: event.shard,
        revision: event.revision,
        at: event.at.map(Into::into),
        removed: event.removed,
        answer: event.answer.as_ref().map(wire_answer),
        tags: event.tags.clone(),
    };
    let mut object = encode("WatchEvent", &message, Style::Cli);
    // An event carries only a new value, so null would wrongly suggest a miss.
    if keys_only || !event.answer.as_ref().is_some_and(Answer::is_hit) {
        object.remove("value");
    }
    EventJson {
        event: object,
        token: resume_from.map(token),
    }
}

pub(super) fn status(status: &ClusterStatus) -> Object {
    let per_shard = status.per_shard.iter().map(|shard| v1::ShardStatus {
        shard: shard.shard,
        leader: shard.leader.clone().unwrap_or_default(),
        term: shard.term,
        revision: shard.revision,
        voters: shard.voters.clone(),
        learners: shard.learners.clone(),
        log_time_ahead_ms: shard.log_time_ahead_ms,
        stored_bytes: shard.stored_bytes,
        wanted_voters: shard.wanted_voters,
        r#move: shard.moving.as_ref().map(wire_move),
    });
    let message = v1::StatusResponse {
        cluster_id: status.cluster_id.clone(),
        epoch: status.epoch,
        shards: status.shards,
        leader: status.leader.clone().unwrap_or_default(),
        nodes: status.nodes.iter().map(wire_node).collect(),
        per_shard: per_shard.collect(),
        expect: status.expect,
        removed: status.removed.clone(),
        placement: status.placement.as_ref().map(wire_placement),
    };
    encode("StatusResponse", &message, Style::Cli)
}

pub(super) fn plan(plan: &PlacementPlan) -> Object {
    let shards = plan.shards.iter().map(|shard| v1::ShardPlan {
        shard: shard.shard,
        voters: shard.voters.clone(),
        learners: shard.learners.clone(),
    });
    let message = v1::SetPlacementResponse {
        created: plan.created,
        deleted: plan.deleted,
        copied_bytes: plan.copied_bytes,
        shards: shards.collect(),
    };
    encode("SetPlacementResponse", &message, Style::Cli)
}

pub(super) fn node(node: &NodeStatus) -> Object {
    encode("NodeStatus", &wire_node(node), Style::Cli)
}

pub(super) fn replica(replica: &Replica) -> Object {
    encode("Replica", &wire_replica(replica), Style::Cli)
}

pub(super) fn last_error(error: &LastError) -> Object {
    encode("LastError", &wire_last_error(error), Style::Cli)
}

pub(super) fn token(token: &Token) -> String {
    url_safe(&token.encode())
}

pub(super) fn instant(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at).to_string()
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn wire_answer(answer: &Answer) -> v1::Answer {
    let last_error = answer.last_error.as_ref().map(wire_last_error);
    v1::Answer {
        value: answer.value.clone(),
        state: enum_number(v1::State::from_str_name, "STATE_", answer.state.as_str()),
        version: answer.version,
        age_ms: millis(answer.age),
        ttl_ms: answer.ttl.map(signed_millis),
        expires_in_ms: answer.expires_in.map(millis),
        refresh_due: answer.refresh_due,
        refreshing: answer.refreshing,
        stored: answer.stored,
        upstream: answer.upstream.clone().unwrap_or_default(),
        last_error: last_error.map(Box::new),
        content_type: answer.content_type.clone().unwrap_or_default(),
    }
}

fn wire_last_error(error: &LastError) -> v1::LastError {
    v1::LastError {
        class: enum_number(
            v1::FailureClass::from_str_name,
            "FAILURE_CLASS_",
            &error.class,
        ),
        status: error.status.map_or(0, u32::from),
        at: error.at.map(Into::into),
        count: error.count,
        next_attempt: error.next_attempt.map(Into::into),
    }
}

fn wire_replica(replica: &Replica) -> v1::Replica {
    v1::Replica {
        node_id: replica.node_id,
        region: replica.region.clone(),
        role: enum_number(v1::Role::from_str_name, "ROLE_", replica.role.as_str()),
        revision: replica.revision,
        replica_lag_ms: replica.lag.map(millis),
        stale: replica.stale,
    }
}

fn wire_entry(entry: &StoredEntry) -> v1::StoredEntry {
    v1::StoredEntry {
        version: entry.version,
        changed: entry.changed,
        origin: enum_number(v1::Origin::from_str_name, "ORIGIN_", &entry.origin),
        size_bytes: entry.size_bytes,
        tags: entry.tags.clone(),
        fetched_at: entry.fetched_at.map(Into::into),
        refresh_at: entry.refresh_at.map(Into::into),
        fresh_until: entry.fresh_until.map(Into::into),
        stale_until: entry.stale_until.map(Into::into),
        expires_at: entry.expires_at.map(Into::into),
        content_hash: entry.content_hash,
        in_memory: entry.in_memory,
        etag: entry.etag.clone().unwrap_or_default(),
        last_modified: entry.last_modified.clone().unwrap_or_default(),
        kept_until: entry.kept_until.map(Into::into),
        fetched_by: entry.fetched_by,
    }
}

fn wire_node(node: &NodeStatus) -> v1::NodeStatus {
    v1::NodeStatus {
        name: node.name.clone(),
        id: node.id,
        role: enum_number(v1::Role::from_str_name, "ROLE_", node.role.as_str()),
        region: node.region.clone(),
        zone: node.zone.clone(),
        revision: node.revision,
        lag: node.lag,
        replica_lag_ms: node.replica_lag.map(millis),
        version: node.version.clone(),
        healthy: node.healthy,
        client_address: node.client_address.clone(),
        peer_address: node.peer_address.clone(),
        problems: node.problems.clone(),
        policy_hash: node.policy_hash,
        policies_differ: node.policies_differ,
        learner_only: node.learner_only,
        replicas: node.replicas,
        stored_bytes: node.stored_bytes,
        capacity_bytes: node.capacity_bytes,
    }
}

fn wire_placement(placement: &PlacementStatus) -> v1::PlacementStatus {
    let zone_risks = placement.zone_risks.iter().map(|risk| v1::ZoneRisk {
        region: risk.region.clone(),
        zone: risk.zone.clone(),
        shards: risk.shards.clone(),
    });
    v1::PlacementStatus {
        replicas: placement.replicas.unwrap_or(0),
        region_copies: placement.region_copies,
        paused: placement.paused,
        leaving: placement.leaving.clone(),
        limiting_node: placement.limiting_node.clone().unwrap_or_default(),
        capacity_bytes: placement.capacity_bytes,
        zone_risks: zone_risks.collect(),
        is_balanced: placement.is_balanced,
    }
}

fn wire_move(moving: &ShardMove) -> v1::ShardMove {
    v1::ShardMove {
        to: moving.to.clone(),
        from: moving.from.clone(),
        step: moving.step.clone(),
        received_bytes: moving.received_bytes,
        entries_behind: moving.entries_behind,
        obstacle: moving.obstacle.clone().unwrap_or_default(),
    }
}

/// Returns the number of the enum value `name`, or 0 (unspecified) if `parse` does not know it.
fn enum_number<E: Into<i32>>(parse: impl Fn(&str) -> Option<E>, prefix: &str, name: &str) -> i32 {
    parse(&format!("{prefix}{}", name.to_ascii_uppercase())).map_or(0, Into::into)
}

fn signed_millis(ttl: Ttl) -> i64 {
    match ttl {
        Ttl::Left(left) => i64::try_from(left.as_millis()).unwrap_or(i64::MAX),
        Ttl::Past(past) => i64::try_from(past.as_millis()).map_or(i64::MIN, |past| -past),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(value: Option<&'static [u8]>) -> Answer {
        let last_error = v1::LastError {
            class: v1::FailureClass::Status as i32,
            status: 503,
            at: Some(prost_types::Timestamp {
                seconds: 1_700_000_000,
                nanos: 0,
            }),
            count: 2,
            next_attempt: None,
        };
        let answer = v1::Answer {
            value: value.map(Into::into),
            state: v1::State::StaleOnError as i32,
            version: u64::MAX,
            age_ms: 7,
            ttl_ms: Some(-3),
            stored: true,
            upstream: "profiles".into(),
            last_error: Some(last_error.into()),
            ..Default::default()
        };
        answer.into()
    }

    fn get(answer: &Answer) -> serde_json::Value {
        let replica = Replica::from(v1::Replica {
            node_id: 2,
            role: v1::Role::Voter as i32,
            revision: 9,
            ..Default::default()
        });
        serde_json::to_value(found(&Found {
            answer: answer.clone(),
            replica,
            token: Token::new(1),
        }))
        .unwrap()
    }

    #[test]
    fn get_is_one_flat_object() {
        let expected = serde_json::json!({
            "value": "hello", "state": "STALE_ON_ERROR", "version": u64::MAX, "age_ms": 7, "ttl_ms": -3, "expires_in_ms": null,
            "refresh_due": false, "refreshing": false, "stored": true, "upstream": "profiles",
            "last_error": {"class": "STATUS", "status": 503, "at": "2023-11-14T22:13:20.000Z", "count": 2, "next_attempt": null},
            "content_type": null,
            "replica": {"node_id": 2, "region": "", "role": "voter", "revision": 9, "replica_lag_ms": null, "stale": false},
            "token": "AQE",
        });
        assert_eq!(get(&answer(Some(b"hello"))), expected);
    }

    #[test]
    fn value_is_text_base64_or_null() {
        let binary = get(&answer(Some(b"\xff\xfe")));
        assert_eq!(
            (binary.get("value"), &binary["value_base64"]),
            (None, &"//4=".into())
        );
        let miss = get(&answer(None));
        assert_eq!(
            (&miss["value"], miss.get("value_base64")),
            (&serde_json::Value::Null, None)
        );
        let scanned = Scanned {
            key: b"\xff".as_slice().into(),
            answer: answer(None),
            entry: None,
        };
        let scanned = serde_json::to_value(super::scanned(&scanned, true)).unwrap();
        assert_eq!(
            (
                &scanned["key_base64"],
                scanned.get("key"),
                scanned.get("value")
            ),
            (&"/w==".into(), None, None)
        );
    }

    #[test]
    fn status_keeps_field_names_and_order() {
        let node = v1::NodeStatus {
            name: "a".into(),
            id: 1,
            role: v1::Role::Leader as i32,
            healthy: true,
            replica_lag_ms: Some(20),
            ..Default::default()
        };
        let shard = v1::ShardStatus {
            voters: vec!["a".into()],
            term: 4,
            ..Default::default()
        };
        let status = v1::StatusResponse {
            cluster_id: "c".into(),
            shards: 1,
            nodes: vec![node],
            per_shard: vec![shard],
            expect: 3,
            removed: vec!["b".into()],
            ..Default::default()
        };
        assert_eq!(
            serde_json::to_string(&super::status(&ClusterStatus::from(status))).unwrap(),
            concat!(
                r#"{"cluster_id":"c","epoch":0,"shards":1,"leader":null,"nodes":[{"name":"a","id":1,"role":"leader","region":"","zone":"","#,
                r#""revision":0,"lag":0,"replica_lag_ms":20,"version":"","healthy":true,"client_address":"","peer_address":"","problems":[],"#,
                r#""policy_hash":0,"policies_differ":false,"learner_only":false}],"#,
                r#""per_shard":[{"shard":0,"leader":null,"term":4,"revision":0,"voters":["a"],"learners":[],"log_time_ahead_ms":0}],"expect":3,"removed":["b"]}"#
            )
        );
    }

    #[test]
    fn inspect_nests_the_answer_and_keeps_field_order() {
        let response = v1::InspectResponse {
            answer: Some(v1::Answer {
                state: 99,
                last_error: Some(Box::default()),
                ..Default::default()
            }),
            replica: Some(v1::Replica::default()),
            token: Token::new(1).encode(),
            entry: Some(v1::StoredEntry {
                origin: v1::Origin::Fetched as i32,
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(
            serde_json::to_string(&inspection(&Inspection::from_wire(response).unwrap())).unwrap(),
            concat!(
                r#"{"answer":{"state":"UNKNOWN","version":0,"age_ms":0,"ttl_ms":null,"expires_in_ms":null,"refresh_due":false,"refreshing":false,"#,
                r#""stored":false,"upstream":null,"last_error":{"class":"UNSPECIFIED","status":null,"at":null,"count":0,"next_attempt":null},"content_type":null},"#,
                r#""replica":{"node_id":0,"region":"","role":"unknown","revision":0,"replica_lag_ms":null,"stale":false},"#,
                r#""token":"AQE","why":[],"shard":0,"slot":0,"now":null,"entry":{"version":0,"changed":0,"origin":"FETCHED","size_bytes":0,"tags":[],"#,
                r#""fetched_at":null,"refresh_at":null,"fresh_until":null,"stale_until":null,"expires_at":null,"content_hash":0,"in_memory":false,"#,
                r#""etag":null,"last_modified":null,"kept_until":null,"fetched_by":null},"tombstone_revision":null,"policy":null}"#
            )
        );
    }

    #[test]
    fn event_has_one_target_and_ends_with_the_token() {
        let barrier = Event::from(v1::WatchEvent {
            cause: v1::ChangeCause::Barrier as i32,
            target: Some(Target::Prefix(b"\xff".as_slice().into())),
            ..Default::default()
        });
        assert_eq!(
            serde_json::to_string(&event(&barrier, Some(&Token::new(1)), false)).unwrap(),
            r#"{"cause":"BARRIER","prefix_base64":"/w==","shard":0,"revision":0,"at":null,"removed":false,"tags":[],"token":"AQE"}"#
        );
    }

    #[test]
    fn preview_examples_are_objects() {
        let json = serde_json::to_value(preview(&Preview {
            entries: 2,
            fresh: 0,
            size_bytes: 0,
            examples: vec!["a".into(), b"\xff".as_slice().into()],
            replica: v1::Replica::default().into(),
            token: Token::new(1),
        }));
        let expected = serde_json::json!([{"key": "a"}, {"key_base64": "/w=="}]);
        assert_eq!(json.unwrap()["examples"], expected);
    }

    #[test]
    fn every_other_message_name_resolves() {
        let (replica, token) = (Replica::from(v1::Replica::default()), Token::new(1));
        let last = answer(None).last_error.unwrap();
        let objects = [
            stored(&Stored {
                version: 1,
                replica: replica.clone(),
                token: token.clone(),
            }),
            done(&Done {
                existed: true,
                replica: replica.clone(),
                token: token.clone(),
            }),
            refreshed(&Refreshed {
                keys: 1,
                refreshed: 1,
                failed: 0,
                last_error: None,
                replica: replica.clone(),
                token,
            }),
            super::replica(&replica),
            node(&NodeStatus::from(v1::NodeStatus::default())),
            last_error(&last),
        ];
        let fields = objects.map(|object| serde_json::Map::from(object).len());
        assert_eq!(fields, [3, 3, 6, 6, 16, 5]);
    }
}
