//! Converts `holdfast.v1` messages to and from JSON by their descriptors, for REST and the CLI.
//!
//! The format is a stable interface, and is not canonical ProtoJSON:
//!
//! ```text
//! names          as in the .proto; the fields of `answer` are flattened into its parent
//! bytes          a string if they are UTF-8, otherwise base64 under `<name>_base64`
//! token, cursor  URL-safe base64 without padding
//! enums          without their prefix (FRESH); roles in lower case (leader)
//! integers       numbers, including 64-bit integers
//! times          RFC 3339; durations in milliseconds under `<name>_ms`
//! unset          null; the unset members of a oneof are omitted
//! ```

mod decode;

use std::{
    fmt::Write as _,
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MapKey,
    MessageDescriptor, ReflectMessage as _, Value as Field,
};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

pub use self::decode::{InvalidField, decode};

/// Bytes fields that are always URL-safe base64, under their own name.
pub const OPAQUE_FIELDS: [&str; 3] = ["token", "cursor", "next_cursor"];
/// The suffix of a bytes field whose value is standard base64.
pub const BASE64_SUFFIX: &str = "_base64";
/// String fields in which the empty string means unset.
const UNSET_IF_EMPTY: [&str; 5] = [
    "upstream",
    "content_type",
    "etag",
    "last_modified",
    "leader",
];
/// Fields that are omitted instead of null when unset, because they were not requested.
const OMITTED_IF_UNSET: [&str; 3] = [".answer", ".lease", "ScanEntry.entry"];
/// Fields of a status, its nodes and its shards that appear only in a cluster with placement.
const PLACEMENT_FIELDS: [&str; 6] = [
    "placement",
    "replicas",
    "stored_bytes",
    "capacity_bytes",
    "wanted_voters",
    "move",
];

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(crate::DESCRIPTORS).expect("the build wrote the descriptors")
});

/// Selects between the two published variants of the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Rest,
    /// Unlike REST, prints an origin in upper case, an unspecified role, state or cause as unknown,
    /// an upstream status of 0 as null, and each key in a list as an object.
    Cli,
}

/// A JSON object that serializes its fields in order. Converting it to a [`Map`] sorts them by name.
#[derive(Debug, Default)]
pub struct Object(Vec<(String, JsonValue)>);

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum JsonValue {
    Scalar(Value),
    List(Vec<JsonValue>),
    Object(Object),
}

impl Object {
    /// Creates an object with a single bytes field.
    pub fn from_bytes(name: &str, bytes: &[u8]) -> Self {
        let (name, text) = bytes_field(name, bytes);
        Self(vec![(name, JsonValue::Scalar(text.into()))])
    }

    /// Removes a top-level field, in its text or base64 form.
    pub fn remove(&mut self, name: &str) {
        self.0
            .retain(|(field, _)| field.trim_end_matches(BASE64_SUFFIX) != name);
    }

    /// Removes the [`PLACEMENT_FIELDS`], also from the objects in lists.
    fn remove_placement(&mut self) {
        self.0
            .retain(|(name, _)| !PLACEMENT_FIELDS.contains(&name.as_str()));
        for (_, value) in &mut self.0 {
            let JsonValue::List(items) = value else {
                continue;
            };
            for item in items {
                if let JsonValue::Object(object) = item {
                    object.remove_placement();
                }
            }
        }
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|field| (&field.0, &field.1)))
    }
}

impl From<Object> for Map<String, Value> {
    fn from(object: Object) -> Self {
        let fields = object.0.into_iter();
        fields.map(|(name, node)| (name, to_value(node))).collect()
    }
}

/// Encodes `message`, whose type in `holdfast.v1` is `name`. Panics if there is no such type.
pub fn encode(name: &str, message: &impl Message, style: Style) -> Object {
    let bytes = message.encode_to_vec();
    let Ok(message) = DynamicMessage::decode(descriptor(name), bytes.as_slice()) else {
        return Object::default();
    };
    let mut encoded = object(&message, style);
    if matches!(name, "StatusResponse" | "NodeStatus") && !message.has_field_by_name("placement") {
        encoded.remove_placement();
    }
    encoded
}

/// Returns the descriptor of a `holdfast.v1` message. Panics if there is no such message.
pub fn descriptor(name: &str) -> MessageDescriptor {
    let name = format!("holdfast.v1.{name}");
    let found = POOL.get_message_by_name(&name);
    found.unwrap_or_else(|| panic!("unknown message type {name}"))
}

/// Returns the prefix of an enum's value names: `FAILURE_CLASS_` for `FailureClass`.
pub fn enum_prefix(descriptor: &EnumDescriptor) -> String {
    let mut prefix = String::new();
    for letter in descriptor.name().chars() {
        if letter.is_ascii_uppercase() && !prefix.is_empty() {
            prefix.push('_');
        }
        prefix.push(letter.to_ascii_uppercase());
    }
    prefix + "_"
}

/// Encodes a session token or a cursor.
pub fn url_safe(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn object(message: &DynamicMessage, style: Style) -> Object {
    let mut fields: Vec<FieldDescriptor> = message.descriptor().fields().collect();
    // Fields are in field number order, except two that follow `region` and `lag`.
    fields.sort_by_key(|field| match field.full_name() {
        "holdfast.v1.NodeStatus.zone" => (4, 1),
        "holdfast.v1.NodeStatus.replica_lag_ms" => (6, 1),
        _ => (field.number(), 0),
    });
    let mut entries = Vec::new();
    for field in fields {
        let is_set = !field.supports_presence() || message.has_field(&field);
        let in_oneof = field
            .containing_oneof()
            .is_some_and(|oneof| !oneof.is_synthetic());
        let is_omitted = |suffix: &&str| field.full_name().ends_with(*suffix);
        if !is_set && (in_oneof || OMITTED_IF_UNSET.iter().any(is_omitted)) {
            continue;
        }
        let (name, value) = (field.name(), message.get_field(&field));
        match &*value {
            Field::Message(answer) if name == "answer" => entries.extend(object(answer, style).0),
            Field::Message(time) if time.descriptor().full_name() == "google.protobuf.Duration" => {
                let millis = is_set.then(|| millis(time)).flatten();
                entries.push((format!("{name}_ms"), JsonValue::Scalar(millis.into())));
            }
            _ if !is_set => entries.push((name.to_owned(), JsonValue::Scalar(Value::Null))),
            Field::Bytes(bytes) => entries.extend(Object::from_bytes(name, bytes).0),
            value => entries.push((name.to_owned(), node(&field, value, style))),
        }
    }
    Object(entries)
}

/// Returns the JSON name and value of a bytes field.
fn bytes_field(name: &str, bytes: &[u8]) -> (String, String) {
    if OPAQUE_FIELDS.contains(&name) {
        return (name.to_owned(), url_safe(bytes));
    }
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.to_owned()),
        Err(_) => (format!("{name}{BASE64_SUFFIX}"), STANDARD.encode(bytes)),
    }
}

fn node(field: &FieldDescriptor, value: &Field, style: Style) -> JsonValue {
    let scalar: Value = match value {
        Field::U32(0) if style == Style::Cli && field.name() == "status" => Value::Null,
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
        // Only list elements get here. They have no name of their own that could mark base64.
        Field::Bytes(bytes) => match style {
            Style::Rest => bytes_field(field.name(), bytes).1.into(),
            Style::Cli => return JsonValue::Object(Object::from_bytes("key", bytes)),
        },
        Field::EnumNumber(number) => match field.kind() {
            Kind::Enum(descriptor) => enum_value(&descriptor, *number, style),
            _ => (*number).into(),
        },
        Field::Message(message) => match message.descriptor().full_name() {
            "google.protobuf.Timestamp" => rfc3339(message).into(),
            _ => return JsonValue::Object(object(message, style)),
        },
        Field::List(values) => {
            let nodes = values.iter().map(|value| node(field, value, style));
            return JsonValue::List(nodes.collect());
        }
        Field::Map(values) => {
            let entry = |(key, value): (&MapKey, &Field)| {
                let key = match key {
                    MapKey::String(key) => key.clone(),
                    other => format!("{other:?}"),
                };
                (key, node(field, value, style))
            };
            let mut entries = Vec::from_iter(values.iter().map(entry));
            entries.sort_by(|(one, _), (other, _)| one.cmp(other));
            return JsonValue::Object(Object(entries));
        }
    };
    JsonValue::Scalar(scalar)
}

fn enum_value(descriptor: &EnumDescriptor, number: i32, style: Style) -> Value {
    let Some(value) = descriptor.get_value(number) else {
        return number.into();
    };
    let prefix = enum_prefix(descriptor);
    let name = value.name().strip_prefix(&prefix).unwrap_or(value.name());
    match (style, descriptor.name(), number) {
        (Style::Cli, "Role", 0) => "unknown".into(),
        (Style::Cli, "State" | "ChangeCause", 0) => "UNKNOWN".into(),
        (_, "Role", _) | (Style::Rest, "Origin", _) => name.to_ascii_lowercase().into(),
        _ => name.into(),
    }
}

fn millis(message: &DynamicMessage) -> Option<u64> {
    let time = message.transcode_to::<prost_types::Duration>().ok()?;
    u64::try_from(Duration::try_from(time).ok()?.as_millis()).ok()
}

fn rfc3339(message: &DynamicMessage) -> Option<String> {
    let at = message.transcode_to::<prost_types::Timestamp>().ok()?;
    let at = SystemTime::try_from(at).ok()?;
    // Formatting fails after the year 9999, where `to_string` would panic.
    let mut text = String::new();
    write!(text, "{}", humantime::format_rfc3339_millis(at)).ok()?;
    Some(text)
}

fn to_value(node: JsonValue) -> Value {
    match node {
        JsonValue::Scalar(value) => value,
        JsonValue::List(nodes) => Value::Array(nodes.into_iter().map(to_value).collect()),
        JsonValue::Object(object) => Value::Object(object.into()),
    }
}
