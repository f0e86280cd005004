//! Renders the merged configuration with credentials redacted, for debug bundles.
//!
//! A string that could hold a credential is always redacted, since its content cannot be judged.

use holdfast_telemetry::masking::mask_parameters;
use serde_json::{Value as Json, json};

use crate::tree::{Tree, Value};

/// The replacement for redacted text.
const HIDDEN: &str = "[redacted]";
/// Settings whose texts may hold a credential, or a value.
const HIDDEN_KEYS: [&str; 4] = ["headers", "body", "token_sha256", "placeholder"];
/// How a text names a secret (`template`).
const SECRET: &str = "${secret:";

/// Renders the tree as JSON, which is also YAML.
pub(crate) fn shown(tree: &Tree) -> String {
    format!("{:#}\n", json(tree, false))
}

fn json(tree: &Tree, is_hidden: bool) -> Json {
    match &tree.value {
        Value::Null => Json::Null,
        Value::Map(entries) => {
            let used = entries
                .iter()
                .filter(|(key, _)| !key.name.starts_with("x-"));
            let shown = used.map(|(key, tree)| {
                let name = key.name.clone();
                let shown = match &tree.value {
                    Value::Text(url) if name.ends_with("url") => without_query(url).into(),
                    _ => json(tree, is_hidden || HIDDEN_KEYS.contains(&&*name)),
                };
                (name, shown)
            });
            Json::Object(shown.collect())
        }
        Value::List(items) => items.iter().map(|item| json(item, is_hidden)).collect(),
        Value::Text(text) if is_hidden => secrets_named(text).into(),
        _ if is_hidden => HIDDEN.into(),
        Value::Text(text) => json!(String::from_utf8_lossy(&mask_parameters(text.as_bytes()))),
        Value::Bool(yes) => json!(yes),
        Value::Float(number) => json!(number),
        Value::Integer(number) => match i64::try_from(*number) {
            Ok(number) => json!(number),
            Err(_) => json!(number.to_string()),
        },
    }
}

/// Redacts a URL's query, which often holds an API key.
fn without_query(url: &str) -> String {
    match url.split_once('?') {
        Some((url, _)) => format!("{url}?{HIDDEN}"),
        None => url.to_owned(),
    }
}

/// Only the names of secrets, if there are any: `Bearer ${secret:token}` is `${secret:token}`.
fn secrets_named(text: &str) -> String {
    let names = text.split(SECRET).skip(1);
    let named = names.filter_map(|rest| Some(format!("{SECRET}{}}}", rest.split_once('}')?.0)));
    let named: String = named.collect();
    if named.is_empty() {
        HIDDEN.to_owned()
    } else {
        named
    }
}
