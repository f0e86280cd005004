//! The contract's messages as JSON, both ways, by their descriptors: what the command line prints too.
//!
//! ```text
//! names          the .proto's; an answer's fields stand where the answer would
//! bytes          text under their name if they are UTF-8, else base64 under `<name>_base64`
//! token, cursor  base64 without padding, safe in a URL
//! enums          without their prefix: FRESH; roles in lower case: leader
//! integers       numbers, those of 64 bits too
//! times          RFC 3339; durations in milliseconds under `<name>_ms`, and taken as in the configuration: 60s
//! unset          null; of several that exclude each other only the one that is set
//! ```
//! What comes in may have numbers and booleans as text, as a URL's query does. Promises that a field
//! nobody knows, or with what it cannot hold, is refused by name. Must never know what a field means.

use std::{
    fmt::Write as _,
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use bytes::Bytes;
use holdfast_proto::{input, reason};
use prost::Message;
use prost_reflect::{
    Cardinality, DescriptorPool, DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MapKey,
    MessageDescriptor, ReflectMessage as _, Value as Field,
};
use serde_json::{Map, Value};

use crate::error::Error;

const PACKAGE: &str = "holdfast.v1";
/// Opaque: nobody reads them.
const OPAQUE: [&str; 3] = ["token", "cursor", "next_cursor"];
/// Texts that are never empty: that says that there is none.
const UNSET_IF_EMPTY: [&str; 5] = [
    "upstream",
    "content_type",
    "etag",
    "last_modified",
    "leader",
];
/// Left out where they are unset, and not null.
const ABSENT_IF_UNSET: [&str; 3] = [".answer", ".lease", "ScanEntry.entry"];
const DURATION: &str = "google.protobuf.Duration";
const SUFFIX: &str = "_base64";

static CONTRACT: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(holdfast_proto::DESCRIPTORS).expect("the build wrote the descriptors")
});

/// A message of the contract, by its name there.
fn described(name: &str) -> MessageDescriptor {
    let name = format!("{PACKAGE}.{name}");
    let found = CONTRACT.get_message_by_name(&name);
    found.unwrap_or_else(|| panic!("the contract has no {name}"))
}

/// `name` is the message's own.
pub(super) fn of(name: &str, message: &impl Message) -> Map<String, Value> {
    let bytes = message.encode_to_vec();
    let message = DynamicMessage::decode(described(name), bytes.as_slice());
    message.map(|message| object(&message)).unwrap_or_default()
}

fn object(message: &DynamicMessage) -> Map<String, Value> {
    let mut object = Map::new();
    for field in message.descriptor().fields() {
        let is_set = !field.supports_presence() || message.has_field(&field);
        let excludes = field
            .containing_oneof()
            .is_some_and(|oneof| !oneof.is_synthetic());
        if !is_set && (excludes || is_absent(&field)) {
            continue;
        }
        let value = message.get_field(&field);
        match &*value {
            Field::Message(answer) if field.name() == "answer" => {
                object.append(&mut self::object(answer));
            }
            Field::Message(time) if time.descriptor().full_name() == DURATION => {
                let millis = is_set.then(|| millis(time)).flatten();
                object.insert(format!("{}_ms", field.name()), millis.into());
            }
            _ if !is_set => {
                object.insert(field.name().to_owned(), Value::Null);
            }
            Field::Bytes(bytes) => {
                let (name, text) = shown(field.name(), bytes);
                object.insert(name, text.into());
            }
            value => {
                object.insert(field.name().to_owned(), plain(&field, value));
            }
        }
    }
    object
}

/// It was not asked for.
fn is_absent(field: &FieldDescriptor) -> bool {
    ABSENT_IF_UNSET
        .iter()
        .any(|name| field.full_name().ends_with(name))
}

/// Bytes, and the name that they stand under.
fn shown(name: &str, bytes: &[u8]) -> (String, String) {
    if OPAQUE.contains(&name) {
        return (name.to_owned(), URL_SAFE_NO_PAD.encode(bytes));
    }
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.to_owned()),
        Err(_) => (format!("{name}{SUFFIX}"), STANDARD.encode(bytes)),
    }
}

fn plain(field: &FieldDescriptor, value: &Field) -> Value {
    match value {
        Field::Bool(value) => (*value).into(),
        Field::I32(value) => (*value).into(),
        Field::I64(value) => (*value).into(),
        Field::U32(value) => (*value).into(),
        Field::U64(value) => (*value).into(),
        Field::F32(value) => (*value).into(),
        Field::F64(value) => (*value).into(),
        Field::String(text) if text.is_empty() && UNSET_IF_EMPTY.contains(&field.name()) => {
            Value::Null
        }
        Field::String(text) => text.as_str().into(),
        // Of a list; one that stands alone has a name to say how it is written.
        Field::Bytes(bytes) => shown(field.name(), bytes).1.into(),
        Field::EnumNumber(number) => match field.kind() {
            Kind::Enum(named) => word(&named, *number),
            _ => (*number).into(),
        },
        Field::Message(message) => match message.descriptor().full_name() {
            "google.protobuf.Timestamp" => instant(message),
            _ => object(message).into(),
        },
        Field::List(values) => values.iter().map(|value| plain(field, value)).collect(),
        Field::Map(values) => {
            let entry = |(key, value): (&MapKey, &Field)| {
                let key = match key {
                    MapKey::String(key) => key.clone(),
                    other => format!("{other:?}"),
                };
                (key, plain(field, value))
            };
            Value::Object(values.iter().map(entry).collect())
        }
    }
}

fn word(named: &EnumDescriptor, number: i32) -> Value {
    let Some(value) = named.get_value(number) else {
        return number.into();
    };
    let word = value
        .name()
        .strip_prefix(&prefix(named))
        .unwrap_or(value.name());
    match named.name() {
        "Role" | "Origin" => word.to_ascii_lowercase().into(),
        _ => word.into(),
    }
}

/// `FailureClass` is `FAILURE_CLASS_`.
fn prefix(named: &EnumDescriptor) -> String {
    let mut prefix = String::new();
    for letter in named.name().chars() {
        if letter.is_ascii_uppercase() && !prefix.is_empty() {
            prefix.push('_');
        }
        prefix.push(letter.to_ascii_uppercase());
    }
    prefix + "_"
}

fn millis(message: &DynamicMessage) -> Option<u64> {
    let time = message.transcode_to::<prost_types::Duration>().ok()?;
    u64::try_from(Duration::try_from(time).ok()?.as_millis()).ok()
}

fn instant(message: &DynamicMessage) -> Value {
    let at = message.transcode_to::<prost_types::Timestamp>();
    let at = at.ok().and_then(|at| SystemTime::try_from(at).ok());
    let text = at.and_then(|at| {
        // Beyond the year 9999 it has no words.
        let mut text = String::new();
        write!(text, "{}", humantime::format_rfc3339_millis(at)).ok()?;
        Some(text)
    });
    text.into()
}

/// As `read`, of a URL's query: there a list of one is that one.
pub(super) fn read_query<M: Message + Default>(
    name: &str,
    mut query: Map<String, Value>,
) -> Result<M, Error> {
    for field in described(name).fields().filter(FieldDescriptor::is_list) {
        if let Some(one) = query
            .get_mut(field.name())
            .filter(|value| value.is_string())
        {
            *one = Value::Array(vec![one.take()]);
        }
    }
    read(name, query)
}

/// The message of that name that an object stands for.
pub(super) fn read<M: Message + Default>(
    name: &str,
    object: Map<String, Value>,
) -> Result<M, Error> {
    let encoded = fill(described(name), object, "")?.encode_to_vec();
    M::decode(Bytes::from(encoded))
        .map_err(|error| Error::internal("failed to decode the request", error))
}

fn fill(
    described: MessageDescriptor,
    object: Map<String, Value>,
    within: &str,
) -> Result<DynamicMessage, Error> {
    let mut message = DynamicMessage::new(described);
    for (name, value) in object {
        let full = format!("{within}{name}");
        let (own, is_base64) = match name.strip_suffix(SUFFIX) {
            Some(own) => (own, true),
            None => (name.as_str(), false),
        };
        let field = message.descriptor().get_field_by_name(own);
        let field = field.filter(|field| !is_base64 || field.kind() == Kind::Bytes);
        let field = field.ok_or_else(|| wrong(&full, "unknown field"))?;
        if value.is_null() {
            continue;
        }
        if message.has_field(&field) {
            return Err(wrong(
                &full,
                "given both as text and in base64; send only one",
            ));
        }
        let mut others = field.containing_oneof().into_iter().flat_map(|oneof| {
            let fields: Vec<_> = oneof.fields().collect();
            fields
        });
        if let Some(other) = others.find(|other| message.has_field(other)) {
            let both = format!(
                "set at most one of `{}` and `{}`",
                other.name(),
                field.name()
            );
            return Err(wrong(&full, &both));
        }
        let value = match (field.cardinality(), value) {
            (Cardinality::Repeated, Value::Array(values)) => Field::List(
                values
                    .into_iter()
                    .map(|value| taken(&field, value, is_base64, &full))
                    .collect::<Result<_, _>>()?,
            ),
            (Cardinality::Repeated, _) => return Err(wrong(&full, "expected a list")),
            (_, value) => taken(&field, value, is_base64, &full)?,
        };
        let fits = message.try_set_field(&field, value);
        fits.map_err(|_| wrong(&full, "invalid value for this field"))?;
    }
    Ok(message)
}

fn taken(
    field: &FieldDescriptor,
    value: Value,
    is_base64: bool,
    name: &str,
) -> Result<Field, Error> {
    let text = match &value {
        Value::String(text) => Some(text.as_str()),
        _ => None,
    };
    let unparsed = |error: input::ParseError| wrong(name, &error.to_string());
    let found = match field.kind() {
        Kind::Bool => value
            .as_bool()
            .or_else(|| text?.parse().ok())
            .map(Field::Bool)
            .ok_or("true or false"),
        Kind::Uint32 | Kind::Uint64 | Kind::Fixed64 => {
            let number = value.as_u64().or_else(|| text?.parse().ok());
            let field = number.and_then(|number| match field.kind() {
                Kind::Uint32 => u32::try_from(number).ok().map(Field::U32),
                _ => Some(Field::U64(number)),
            });
            field.ok_or("a non-negative integer")
        }
        Kind::String => text
            .map(|text| Field::String(text.to_owned()))
            .ok_or("a string"),
        Kind::Bytes => text
            .and_then(|text| match (is_base64, OPAQUE.contains(&field.name())) {
                (true, _) => STANDARD.decode(text).ok(),
                (false, true) => URL_SAFE_NO_PAD.decode(text).ok(),
                (false, false) => Some(text.as_bytes().to_vec()),
            })
            .map(|bytes| Field::Bytes(bytes.into()))
            .ok_or(match is_base64 {
                true => "a base64 string",
                false if OPAQUE.contains(&field.name()) => {
                    "the unmodified string from an earlier response"
                }
                false => "a string",
            }),
        Kind::Enum(named) => text
            .and_then(|text| {
                let name = prefix(&named) + &text.to_ascii_uppercase();
                Some(Field::EnumNumber(named.get_value_by_name(&name)?.number()))
            })
            .ok_or("a value that the holdfast.v1 API defines for this enum"),
        Kind::Message(described) => match described.full_name() {
            DURATION => text
                .map(input::parse_duration)
                .transpose()
                .map_err(unparsed)?
                .and_then(duration)
                .ok_or("a duration with a unit, such as 60s"),
            "google.protobuf.Timestamp" => text
                .map(parse_time_or_utc)
                .transpose()
                .map_err(unparsed)?
                .map(|at| message(&prost_types::Timestamp::from(at), described))
                .ok_or("a time such as 2026-01-31T12:00:00Z"),
            _ => match value {
                Value::Object(object) => {
                    let within = format!("{name}.");
                    return Ok(Field::Message(fill(described, object, &within)?));
                }
                _ => Err("an object"),
            },
        },
        // The contract's requests have no others.
        _ => Err("nothing"),
    };
    found.map_err(|wanted| wrong(name, &format!("expected {wanted}")))
}

/// Parses a time, taking one without a zone as UTC because existing REST clients may send that form.
fn parse_time_or_utc(text: &str) -> Result<SystemTime, input::ParseError> {
    input::parse_time(text)
        .or_else(|error| input::parse_time(&format!("{text}Z")).map_err(|_| error))
}

fn duration(duration: Duration) -> Option<Field> {
    let duration = prost_types::Duration::try_from(duration).ok()?;
    let described = CONTRACT.get_message_by_name(DURATION)?;
    Some(message(&duration, described))
}

fn message(known: &impl Message, described: MessageDescriptor) -> Field {
    let mut message = DynamicMessage::new(described);
    message.transcode_from(known).ok();
    Field::Message(message)
}

fn wrong(field: &str, why: &str) -> Error {
    Error::new(reason::INVALID_FIELD, format!("{field}: {why}")).with(reason::FIELD, field)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;
    use serde_json::json;

    use super::*;

    fn object(value: Value) -> Map<String, Value> {
        match value {
            Value::Object(object) => object,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn a_get_is_one_flat_object_as_the_command_line_prints_it() {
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
            value: Some("hello".into()),
            state: v1::State::StaleOnError as i32,
            version: u64::MAX,
            age_ms: 7,
            ttl_ms: Some(-3),
            stored: true,
            upstream: "profiles".into(),
            last_error: Some(last_error.into()),
            ..Default::default()
        };
        let response = v1::GetResponse {
            answer: Some(answer),
            replica: Some(v1::Replica {
                node_id: 2,
                role: v1::Role::Voter as i32,
                revision: 9,
                ..Default::default()
            }),
            token: vec![1, 1].into(),
            lease: None,
        };
        let expected = json!({
            "value": "hello", "state": "STALE_ON_ERROR", "version": u64::MAX, "age_ms": 7, "ttl_ms": -3, "expires_in_ms": null,
            "refresh_due": false, "refreshing": false, "stored": true, "upstream": "profiles",
            "last_error": {"class": "STATUS", "status": 503, "at": "2023-11-14T22:13:20.000Z", "count": 2, "next_attempt": null},
            "content_type": null,
            "replica": {"node_id": 2, "region": "", "role": "voter", "revision": 9, "replica_lag_ms": null, "stale": false},
            "token": "AQE",
        });
        assert_eq!(Value::Object(of("GetResponse", &response)), expected);
    }

    #[test]
    fn bytes_that_are_no_text_are_base64_under_their_own_name() {
        let entry = v1::ScanEntry {
            key: b"\xff".as_slice().into(),
            answer: Some(v1::Answer {
                value: Some(b"\xff\xfe".as_slice().into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        let shown = of("ScanEntry", &entry);
        assert_eq!(
            (&shown["key_base64"], &shown["value_base64"]),
            (&json!("/w=="), &json!("//4="))
        );
        assert!(!shown.contains_key("key") && !shown.contains_key("value"));
    }

    #[test]
    fn what_is_shown_is_read_again() {
        let request = v1::SetRequest {
            key: b"\xff\0".as_slice().into(),
            value: "value".into(),
            ttl: Some(prost_types::Duration {
                seconds: 90,
                nanos: 0,
            }),
            tags: vec!["a".into(), "b".into()],
            if_version: Some(u64::MAX),
            ..Default::default()
        };
        let written = json!({"key_base64": "/wA=", "value": "value", "ttl": "1m 30s", "tags": ["a", "b"], "if_version": u64::MAX});
        assert_eq!(
            read::<v1::SetRequest>("SetRequest", object(written)).unwrap(),
            request
        );
        // As a URL's query has it.
        let written = json!({"key_base64": "/wA=", "value": "value", "ttl": "90s", "tags": ["a", "b"], "if_version": "18446744073709551615"});
        assert_eq!(
            read::<v1::SetRequest>("SetRequest", object(written)).unwrap(),
            request
        );
    }

    #[test]
    fn postgres_timestamps_are_accepted() {
        let expiry = |text: &str| {
            let request = read::<v1::SetRequest>("SetRequest", object(json!({"expires_at": text})));
            request.unwrap().expires_at.unwrap().seconds
        };
        assert_eq!(expiry("2030-01-31T12:00:00Z"), 1_896_091_200);
        assert_eq!(expiry("2030-01-31 13:00:00+01"), 1_896_091_200);
        assert_eq!(expiry("2030-01-31 12:00:00"), 1_896_091_200);
    }

    #[test]
    fn invalid_session_token_is_not_echoed() {
        let written = object(json!({"token": "hunter2!"}));
        let refused = read::<v1::GetRequest>("GetRequest", written).unwrap_err();
        assert_eq!(refused.metadata(reason::FIELD), Some("token"));
        assert!(!refused.to_string().contains("hunter2"), "{refused}");
    }

    #[test]
    fn what_a_field_cannot_hold_is_refused_by_name() {
        for (written, field) in [
            (json!({"kye": "a"}), "kye"),
            (json!({"key": 1}), "key"),
            (json!({"key_base64": "%"}), "key_base64"),
            (json!({"ttl": "60"}), "ttl"),
            (json!({"ttl": 60}), "ttl"),
            (json!({"ttl": "10M"}), "ttl"),
            (json!({"expires_at": "soon"}), "expires_at"),
            (json!({"if_absent": "yes"}), "if_absent"),
            (json!({"if_version": -1}), "if_version"),
            (json!({"tags": [1]}), "tags"),
            (json!({"tags_base64": ["a"]}), "tags_base64"),
            (json!({"request_id": {"sqe": 1}}), "request_id.sqe"),
            (json!({"request_id": "a"}), "request_id"),
        ] {
            let refused = read::<v1::SetRequest>("SetRequest", object(written.clone()));
            let refused = refused.unwrap_err();
            assert_eq!(refused.metadata(reason::FIELD), Some(field), "{written}");
            assert_eq!(refused.reason(), reason::INVALID_FIELD);
        }
        let both = json!({"key": "a", "tag": "b"});
        let both = read::<v1::DeleteRequest>("DeleteRequest", object(both)).unwrap_err();
        assert!(both.to_string().contains("at most one of"), "{both}");
    }
}
