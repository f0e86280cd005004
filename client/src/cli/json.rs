//! Converts the client's response types back to API messages, which [`holdfast_proto::json`] encodes
//! for `-o json`. Field names and their order are a stable interface.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
pub(super) use holdfast_proto::json::{Object, url_safe};
use holdfast_proto::{
    json::{Style, encode},
    v1::{self, watch_event::Target},
};
use serde::Serialize;

use crate::{
    Answer, AtomicRead, ClusterStatus, Done, Event, Found, HotKey, Incremented, Inspection,
    LastError, LifetimeSuggestion, MatchedPolicy, NodeStatus, PlacementPlan, PlacementStatus,
    Preview, ProxyProtection, RefreshForecast, Refreshed, Replica, Role, Scanned, Scope, ShardMove,
    ShardPlan, ShardStatus, Stored, StoredEntry, Subject, Token, Ttl, UnprotectedCause,
    UpstreamUsage, Watched, ZoneRisk,
};

/// A response type that has an API message.
pub(super) trait Message {
    fn to_object(&self) -> Object;
}

/// Converts a field to its type in the API message.
trait ToWire<W> {
    fn to_wire(&self) -> W;
}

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

/// Maps each type to its message. A field without an expression converts the field of that name.
macro_rules! messages {
    (@field $from:ident.$field:ident) => { $from.$field.to_wire() };
    (@field $from:ident.$field:ident $value:expr) => { $value };
    ($($from:ident: $type:ty => $message:ident { $($field:ident $(: $value:expr)?),+ $(,)? })+) => {$(
        impl ToWire<v1::$message> for $type {
            fn to_wire(&self) -> v1::$message {
                let $from = self;
                v1::$message { $($field: messages!(@field $from.$field $($value)?)),+ }
            }
        }

        impl ToWire<Option<v1::$message>> for $type {
            fn to_wire(&self) -> Option<v1::$message> {
                Some(self.to_wire())
            }
        }

        impl Message for $type {
            fn to_object(&self) -> Object {
                let message: v1::$message = self.to_wire();
                encode(stringify!($message), &message, Style::Cli)
            }
        }
    )+};
}

messages! {
    found: Found => GetResponse { answer, replica, token, lease: None }
    stored: Stored => SetResponse { version, replica, token }
    done: Done => DeleteResponse { existed, replica, token }
    counter: Incremented => IncrResponse { value, version, replica, token }
    read: AtomicRead => AtomicGetResponse { answers, replica, token }
    preview: Preview => PreviewResponse { entries, fresh, size_bytes, examples, replica, token }
    refresh: Refreshed => RefreshResponse { keys, refreshed, failed, last_error, replica, token }
    scanned: Scanned => ScanEntry { key, answer, entry: None }
    inspection: Inspection => InspectResponse {
        replica, token, why, shard, slot, now, entry, tombstone_revision, policy, forecast,
        answer: None,
    }
    forecast: RefreshForecast => RefreshForecast {
        reads_per_hour, last_read, will_refresh, reason, from_leader,
    }
    policy: MatchedPolicy => MatchedPolicy { captures, upstream, r#match: policy.pattern.clone() }
    answer: Answer => Answer {
        value, version, refresh_due, refreshing, stored, upstream, content_type,
        state: enum_number(v1::State::from_str_name, "STATE_", answer.state.as_str()),
        age_ms: millis(answer.age),
        ttl_ms: answer.ttl.map(signed_millis),
        expires_in_ms: answer.expires_in.map(millis),
        last_error: answer.last_error.as_ref().map(|error| Box::new(error.to_wire())),
    }
    error: LastError => LastError {
        at, count, next_attempt,
        class: enum_number(v1::FailureClass::from_str_name, "FAILURE_CLASS_", &error.class),
        status: error.status.map_or(0, u32::from),
    }
    replica: Replica => Replica {
        node_id, region, role, revision, stale, replica_lag_ms: replica.lag.map(millis),
    }
    entry: StoredEntry => StoredEntry {
        version, changed, size_bytes, tags, fetched_at, refresh_at, fresh_until, stale_until,
        expires_at, content_hash, in_memory, etag, last_modified, kept_until, fetched_by,
        origin: enum_number(v1::Origin::from_str_name, "ORIGIN_", &entry.origin),
    }
    event: Event => WatchEvent {
        shard, revision, at, removed, answer, tags,
        cause: enum_number(v1::ChangeCause::from_str_name, "CHANGE_CAUSE_", event.cause.as_str()),
        target: match event.subject.clone() {
            Subject::Key(key) => Some(Target::Key(key)),
            Subject::Many(Scope::Tag(tag)) => Some(Target::Tag(tag)),
            Subject::Many(Scope::Prefix(prefix)) => Some(Target::Prefix(prefix)),
            Subject::Many(Scope::All) => Some(Target::All(true)),
            Subject::Unnamed => None,
        },
    }
    status: ClusterStatus => StatusResponse {
        cluster_id, epoch, shards, leader, nodes, per_shard, expect, removed, placement,
        feature_level,
    }
    node: NodeStatus => NodeStatus {
        name, id, role, region, zone, revision, lag, version, healthy, client_address, peer_address,
        problems, policy_hash, policies_differ, learner_only, replicas, stored_bytes,
        capacity_bytes, replica_lag_ms: node.replica_lag.map(millis), supported_feature_level,
        max_feature_level: node.max_feature_level, problem_details: node.problem_details.clone(),
    }
    shard: ShardStatus => ShardStatus {
        shard, leader, term, revision, voters, learners, log_time_ahead_ms, stored_bytes,
        wanted_voters, r#move: shard.moving.to_wire(),
    }
    moving: ShardMove => ShardMove { to, from, step, received_bytes, entries_behind, obstacle }
    placement: PlacementStatus => PlacementStatus {
        region_copies, paused, leaving, limiting_node, capacity_bytes, zone_risks, is_balanced,
        replicas: placement.replicas.unwrap_or(0),
    }
    risk: ZoneRisk => ZoneRisk { region, zone, shards }
    plan: PlacementPlan => SetPlacementResponse { created, deleted, copied_bytes, shards }
    shard: ShardPlan => ShardPlan { shard, voters, learners }
    proxy: ProxyProtection => ProxyProtection {
        name, responses, unprotected, causes,
        idle: proxy.idle.and_then(|idle| idle.try_into().ok()),
    }
    cause: UnprotectedCause => UnprotectedCause { cause, responses, explanation, remedy }
    usage: UpstreamUsage => UpstreamUsage {
        calls, calls_saved, refreshes_unused, nodes_missing,
        reads: usage.reads.clone().into_iter().collect(),
        fetches: usage.fetches.clone().into_iter().collect(),
    }
    hot: HotKey => HotKey { key, reads_per_second: hot.reads_per_second }
    suggestion: LifetimeSuggestion => LifetimeSuggestion {
        upstream, endpoint, reads, calls_saved, reads_outdated, ttl_ms: millis(suggestion.ttl),
    }
}

/// Implements [`ToWire`] for the types of fields.
macro_rules! fields {
    ($($type:ty => $wire:ty: $convert:expr;)+) => {$(
        impl ToWire<$wire> for $type {
            fn to_wire(&self) -> $wire {
                let convert: fn(&Self) -> $wire = $convert;
                convert(self)
            }
        }
    )+};
}

fields! {
    bool => bool: Clone::clone;
    u32 => u32: Clone::clone;
    u64 => u64: Clone::clone;
    i64 => i64: Clone::clone;
    Bytes => Bytes: Clone::clone;
    String => String: Clone::clone;
    Option<String> => String: |text| text.clone().unwrap_or_default();
    SystemTime => prost_types::Timestamp: |at| (*at).into();
    Token => Bytes: Token::encode;
    Role => i32: |role| enum_number(v1::Role::from_str_name, "ROLE_", role.as_str());
}

impl<T: ToWire<W>, W> ToWire<Option<W>> for Option<T> {
    fn to_wire(&self) -> Option<W> {
        self.as_ref().map(T::to_wire)
    }
}

impl<T: ToWire<W>, W> ToWire<Vec<W>> for Vec<T> {
    fn to_wire(&self) -> Vec<W> {
        self.iter().map(T::to_wire).collect()
    }
}

pub(super) fn object(response: &impl Message) -> Object {
    response.to_object()
}

pub(super) fn txn(response: &v1::TxnResponse) -> Object {
    encode("TxnResponse", response, Style::Cli)
}

pub(super) fn scanned(scanned: &Scanned, keys_only: bool) -> Object {
    let mut object = object(scanned);
    if keys_only {
        object.remove("value");
    }
    object
}

pub(super) fn inspection(inspection: &Inspection) -> InspectJson {
    let (mut answer, rest) = (object(&inspection.answer), object(inspection));
    answer.remove("value");
    InspectJson { answer, rest }
}

pub(super) fn watched(watched: &Watched) -> WatchedJson {
    WatchedJson {
        begins: watched.begins,
        replica: object(&watched.replica),
        token: watched.token.as_ref().map(token),
    }
}

pub(super) fn event(event: &Event, resume_from: Option<&Token>, keys_only: bool) -> EventJson {
    let mut object = object(event);
    // An event carries only a new value, so null would wrongly suggest a miss.
    if keys_only || !event.answer.as_ref().is_some_and(Answer::is_hit) {
        object.remove("value");
    }
    EventJson {
        event: object,
        token: resume_from.map(token),
    }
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
        serde_json::to_value(object(&Found {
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
            serde_json::to_string(&object(&ClusterStatus::from(status))).unwrap(),
            concat!(
                r#"{"cluster_id":"c","epoch":0,"shards":1,"leader":null,"nodes":[{"name":"a","id":1,"role":"leader","region":"","zone":"","#,
                r#""revision":0,"lag":0,"replica_lag_ms":20,"version":"","healthy":true,"client_address":"","peer_address":"","problems":[],"#,
                r#""policy_hash":0,"policies_differ":false,"learner_only":false,"problem_details":[],"supported_feature_level":0,"max_feature_level":null}],"#,
                r#""per_shard":[{"shard":0,"leader":null,"term":4,"revision":0,"voters":["a"],"learners":[],"log_time_ahead_ms":0}],"expect":3,"removed":["b"],"feature_level":0}"#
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
                r#""etag":null,"last_modified":null,"kept_until":null,"fetched_by":null},"tombstone_revision":null,"policy":null,"forecast":null}"#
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
        let json = serde_json::to_value(object(&Preview {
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
            object(&Stored {
                stale: false,
                version: 1,
                replica: replica.clone(),
                token: token.clone(),
            }),
            object(&Done {
                stale: false,
                existed: true,
                replica: replica.clone(),
                token: token.clone(),
            }),
            object(&Refreshed {
                keys: 1,
                refreshed: 1,
                failed: 0,
                last_error: None,
                replica: replica.clone(),
                token,
            }),
            object(&replica),
            object(&NodeStatus::from(v1::NodeStatus::default())),
            object(&last),
        ];
        let fields = objects.map(|object| serde_json::Map::from(object).len());
        assert_eq!(fields, [3, 3, 6, 6, 19, 5]);
    }
}
