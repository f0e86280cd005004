//! Decodes the JSON requests of the REST API and the CLI.
//!
//! Numbers and booleans may be strings, as in a URL query, and durations are written as in the
//! configuration (`60s`). An unknown field or invalid value is rejected with the field's name.

use std::time::SystemTime;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    Cardinality, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _,
    Value as Field,
};
use serde_json::{Map, Value};

use super::{BASE64_SUFFIX, OPAQUE_FIELDS, descriptor, enum_prefix};
use crate::input;

/// The longest duration or time to parse, because parse errors quote their input.
const TIME_BYTES_MAX: usize = 1024;

/// A field of a JSON request that is unknown or has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
#[non_exhaustive]
pub struct InvalidField {
    /// The path of the field, such as `then[2].set.ttl`.
    pub field: String,
    pub problem: String,
}

/// Decodes `object` as the `holdfast.v1` message `name`. Panics if there is no such message.
pub fn decode<M: Message + Default>(
    name: &str,
    object: Map<String, Value>,
) -> Result<M, InvalidField> {
    let encoded = fill(descriptor(name), object, "")?.encode_to_vec();
    M::decode(Bytes::from(encoded)).map_err(|error| invalid_field("body", &error.to_string()))
}

fn fill(
    message_type: MessageDescriptor,
    object: Map<String, Value>,
    path_prefix: &str,
) -> Result<DynamicMessage, InvalidField> {
    let mut message = DynamicMessage::new(message_type);
    for (name, value) in object {
        let path = format!("{path_prefix}{name}");
        let (base_name, is_base64) = match name.strip_suffix(BASE64_SUFFIX) {
            Some(base_name) => (base_name, true),
            None => (name.as_str(), false),
        };
        let field = message.descriptor().get_field_by_name(base_name);
        let field = field.filter(|field| !is_base64 || field.kind() == Kind::Bytes);
        let field = field.ok_or_else(|| invalid_field(&path, "unknown field"))?;
        if value.is_null() {
            continue;
        }
        if message.has_field(&field) {
            return Err(invalid_field(
                &path,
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
            return Err(invalid_field(&path, &both));
        }
        let value = match (field.cardinality(), value) {
            (Cardinality::Repeated, Value::Array(values)) => Field::List(
                values
                    .into_iter()
                    .enumerate()
                    .map(|(index, value)| match field.kind() {
                        Kind::Message(_) => {
                            field_value(&field, value, is_base64, &format!("{path}[{index}]"))
                        }
                        _ => field_value(&field, value, is_base64, &path),
                    })
                    .collect::<Result<_, _>>()?,
            ),
            (Cardinality::Repeated, _) => return Err(invalid_field(&path, "expected a list")),
            (_, value) => field_value(&field, value, is_base64, &path)?,
        };
        let fits = message.try_set_field(&field, value);
        fits.map_err(|_| invalid_field(&path, "invalid value for this field"))?;
    }
    Ok(message)
}

fn field_value(
    field: &FieldDescriptor,
    value: Value,
    is_base64: bool,
    name: &str,
) -> Result<Field, InvalidField> {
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
        Kind::Int64 => value
            .as_i64()
            .or_else(|| text?.parse().ok())
            .map(Field::I64)
            .ok_or("a signed 64-bit integer"),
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
        Kind::Enum(enum_type) => text
            .and_then(|text| {
                let name = enum_prefix(&enum_type) + &text.to_ascii_uppercase();
                Some(Field::EnumNumber(
                    enum_type.get_value_by_name(&name)?.number(),
                ))
            })
            .ok_or("a value that the holdfast.v1 API defines for this enum"),
        Kind::Message(message_type) => match message_type.full_name() {
            "google.protobuf.Duration" => text
                .filter(|text| text.len() <= TIME_BYTES_MAX)
                .map(input::parse_duration)
                .transpose()
                .map_err(unparsed)?
                .and_then(|duration| prost_types::Duration::try_from(duration).ok())
                .map(|duration| message(&duration, message_type))
                .ok_or("a duration with a unit, such as 60s"),
            "google.protobuf.Timestamp" => text
                .filter(|text| text.len() <= TIME_BYTES_MAX)
                .map(parse_time_or_utc)
                .transpose()
                .map_err(unparsed)?
                .map(|at| message(&prost_types::Timestamp::from(at), message_type))
                .ok_or("a time such as 2026-01-31T12:00:00Z"),
            _ => match value {
                Value::Object(object) => {
                    let path_prefix = format!("{name}.");
                    return Ok(Field::Message(fill(message_type, object, &path_prefix)?));
                }
                _ => Err("an object"),
            },
        },
        // No request has a field of another kind.
        _ => Err("nothing"),
    };
    found.map_err(|expected| invalid_field(name, &format!("expected {expected}")))
}

/// Parses a time, taking one without a zone as UTC because existing REST clients may send that form.
fn parse_time_or_utc(text: &str) -> Result<SystemTime, input::ParseError> {
    input::parse_time(text)
        .or_else(|error| input::parse_time(&format!("{text}Z")).map_err(|_| error))
}

fn message(known: &impl Message, message_type: MessageDescriptor) -> Field {
    let mut message = DynamicMessage::new(message_type);
    message.transcode_from(known).ok();
    Field::Message(message)
}

fn invalid_field(field: &str, problem: &str) -> InvalidField {
    InvalidField {
        field: field.to_owned(),
        problem: problem.to_owned(),
    }
}
