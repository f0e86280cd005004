//! Converts between API messages and REST's JSON, whose format [`holdfast_proto::json`] defines.
//!
//! Requests may give numbers and booleans as strings, as a URL query does, and durations as in the
//! configuration (`60s`). An unknown field or invalid value is rejected with the field's name.

use std::time::SystemTime;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use bytes::Bytes;
use holdfast_proto::{
    input,
    json::{BASE64_SUFFIX, OPAQUE_FIELDS, Style, descriptor, encode, enum_prefix},
    reason,
};
use prost::Message;
use prost_reflect::{
    Cardinality, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _,
    Value as Field,
};
use serde_json::{Map, Value};

use crate::error::Error;

/// Encodes `message`, whose type in `holdfast.v1` is `name`.
pub(super) fn of(name: &str, message: &impl Message) -> Map<String, Value> {
    encode(name, message, Style::Rest).into()
}

/// Like `read`, for a URL query, where a single string stands for a list of one.
pub(super) fn read_query<M: Message + Default>(
    name: &str,
    mut query: Map<String, Value>,
) -> Result<M, Error> {
    for field in descriptor(name).fields().filter(FieldDescriptor::is_list) {
        if let Some(one) = query
            .get_mut(field.name())
            .filter(|value| value.is_string())
        {
            *one = Value::Array(vec![one.take()]);
        }
    }
    read(name, query)
}

/// Decodes `object` as the `holdfast.v1` message `name`.
pub(super) fn read<M: Message + Default>(
    name: &str,
    object: Map<String, Value>,
) -> Result<M, Error> {
    let encoded = fill(descriptor(name), object, "")?.encode_to_vec();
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
        let (own, is_base64) = match name.strip_suffix(BASE64_SUFFIX) {
            Some(own) => (own, true),
            None => (name.as_str(), false),
        };
        let field = message.descriptor().get_field_by_name(own);
        let field = field.filter(|field| !is_base64 || field.kind() == Kind::Bytes);
        let field = field.ok_or_else(|| invalid_field(&full, "unknown field"))?;
        if value.is_null() {
            continue;
        }
        if message.has_field(&field) {
            return Err(invalid_field(
                &full,
                "given both as text and in base64; send only one",
            ));
        }
        let oneof = field.containing_oneof();
        let mut others = oneof.iter().flat_map(|oneof| oneof.fields());
        if let Some(other) = others.find(|other| message.has_field(other)) {
            let both = format!(
                "set at most one of `{}` and `{}`",
                other.name(),
                field.name()
            );
            return Err(invalid_field(&full, &both));
        }
        let value = match (field.cardinality(), value) {
            (Cardinality::Repeated, Value::Array(values)) => Field::List(
                values
                    .into_iter()
                    .map(|value| field_value(&field, value, is_base64, &full))
                    .collect::<Result<_, _>>()?,
            ),
            (Cardinality::Repeated, _) => return Err(invalid_field(&full, "expected a list")),
            (_, value) => field_value(&field, value, is_base64, &full)?,
        };
        let fits = message.try_set_field(&field, value);
        fits.map_err(|_| invalid_field(&full, "invalid value for this field"))?;
    }
    Ok(message)
}

fn field_value(
    field: &FieldDescriptor,
    value: Value,
    is_base64: bool,
    name: &str,
) -> Result<Field, Error> {
    let text = match &value {
        Value::String(text) => Some(text.as_str()),
        _ => None,
    };
    let unparsed = |error: input::ParseError| invalid_field(name, &error.to_string());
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
            .and_then(
                |text| match (is_base64, OPAQUE_FIELDS.contains(&field.name())) {
                    (true, _) => STANDARD.decode(text).ok(),
                    (false, true) => URL_SAFE_NO_PAD.decode(text).ok(),
                    (false, false) => Some(text.as_bytes().to_vec()),
                },
            )
            .map(|bytes| Field::Bytes(bytes.into()))
            .ok_or(if is_base64 {
                "a base64 string"
            } else if OPAQUE_FIELDS.contains(&field.name()) {
                "the unmodified string from an earlier response"
            } else {
                "a string"
            }),
        Kind::Enum(named) => text
            .and_then(|text| {
                let name = enum_prefix(&named) + &text.to_ascii_uppercase();
                Some(Field::EnumNumber(named.get_value_by_name(&name)?.number()))
            })
            .ok_or("a value that the holdfast.v1 API defines for this enum"),
        Kind::Message(described) => match described.full_name() {
            "google.protobuf.Duration" => text
                .map(input::parse_duration)
                .transpose()
                .map_err(unparsed)?
                .and_then(|duration| prost_types::Duration::try_from(duration).ok())
                .map(|duration| message(&duration, described))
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
        // No request has a field of another kind.
        _ => Err("nothing"),
    };
    found.map_err(|wanted| invalid_field(name, &format!("expected {wanted}")))
}

/// Parses a time, taking one without a zone as UTC because existing REST clients may send that form.
fn parse_time_or_utc(text: &str) -> Result<SystemTime, input::ParseError> {
    input::parse_time(text)
        .or_else(|error| input::parse_time(&format!("{text}Z")).map_err(|_| error))
}

fn message(known: &impl Message, described: MessageDescriptor) -> Field {
    let mut message = DynamicMessage::new(described);
    message.transcode_from(known).ok();
    Field::Message(message)
}

fn invalid_field(field: &str, why: &str) -> Error {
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
