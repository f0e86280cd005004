//! Describes what an upstream fetches, as text that changes only if its values may.
//!
//! The text comes from the settings as they are written, so it never contains a secret's value. Its
//! hash is stored with each value: a change to the format invalidates them all on upgrade.

use crate::tree::{Tree, Value};

/// The settings of any kind that say where the upstream is. `source_id` takes their place.
const LOCATION: [&str; 4] = ["url", "unix", "path", "api"];
/// The other settings that decide the request or shape the value, with the text of their defaults.
const REQUEST: [(&str, &str); 15] = [
    ("method", "GET"),
    ("body", ""),
    ("pointer", ""),
    ("select", "[]"),
    ("fail_if", ""),
    ("content_type", ""),
    ("key", "{key}"),
    ("ttl", "keep"),
    ("query", ""),
    ("params", ""),
    ("result", "rows"),
    ("tags_column", ""),
    ("overflow_tags", "[]"),
    ("app", ""),
    ("config_vars", ""),
];
/// The settings of `auth.oauth2` that decide what a token may see.
const GRANT: [&str; 3] = ["scope", "audience", "resource"];
/// Headers that hold a credential, even if it is written inline.
const CREDENTIAL_HEADERS: [&str; 3] = ["authorization", "proxy-authorization", "x-api-key"];
/// The options of a PostgreSQL URL that choose the data. The others tune the connection.
const POSTGRES_OPTIONS: [&str; 6] = ["host", "hostaddr", "port", "dbname", "user", "options"];
const SECRET: &str = "${secret:";

/// Describes the upstream whose section is `tree`.
pub(super) fn describe(tree: &Tree) -> String {
    let mut kinds = super::KINDS.iter();
    let kind = kinds.find_map(|kind| Some((kind.name, tree.get(kind.name)?)));
    let Some((kind, section)) = kind else {
        return String::new();
    };
    let mut lines = match tree.get("source_id") {
        Some(id) => vec![location(&text(id))],
        None => locations(section),
    };
    lines.push(format!("kind {kind}"));
    for (name, default) in REQUEST {
        let value = section.get(name).map(text);
        let value = value.filter(|value| value.as_str() != default);
        lines.extend(value.map(|value| format!("{name} {value}")));
    }
    if let Some(oauth2) = section.get("auth").and_then(|auth| auth.get("oauth2")) {
        for name in GRANT {
            lines.extend(
                oauth2
                    .get(name)
                    .map(|value| format!("{name} {}", text(value))),
            );
        }
    }
    let headers = section.get("headers").or_else(|| section.get("metadata"));
    if let Some(Value::Map(headers)) = headers.map(|headers| &headers.value) {
        for (key, value) in headers {
            let name = key.name.to_ascii_lowercase();
            if !CREDENTIAL_HEADERS.contains(&name.as_str()) {
                lines.push(format!("header {name} {}", text(value)));
            }
        }
    }
    // Neither the order of the settings nor that of the endpoints matters.
    lines.sort_unstable();
    lines.join("\0\n")
}

fn locations(section: &Tree) -> Vec<String> {
    let mut found: Vec<&Tree> = LOCATION
        .iter()
        .filter_map(|name| section.get(name))
        .collect();
    if let Some(Value::List(endpoints)) = section.get("endpoints").map(|list| &list.value) {
        found.extend(endpoints.iter().filter_map(|endpoint| endpoint.get("url")));
    }
    found
        .into_iter()
        .map(|tree| location(&text(tree)))
        .collect()
}

fn location(address: &str) -> String {
    let is_postgres = address.starts_with("postgres://") || address.starts_with("postgresql://");
    if !is_postgres {
        return format!("at {address}");
    }
    let (server, options) = address.split_once('?').unwrap_or((address, ""));
    let chooses_data = |option: &&str| {
        let (name, _) = option.split_once('=').unwrap_or_default();
        POSTGRES_OPTIONS.contains(&name)
    };
    let options: Vec<&str> = options.split('&').filter(chooses_data).collect();
    format!("at {server}?{}", options.join("&"))
}

fn text(tree: &Tree) -> String {
    match &tree.value {
        Value::Text(text) => without_secret_names(text),
        Value::Bool(value) => value.to_string(),
        Value::Integer(value) => value.to_string(),
        Value::Float(value) => value.to_string(),
        Value::List(items) => {
            let items: Vec<String> = items.iter().map(text).collect();
            format!("[{}]", items.join("\0"))
        }
        Value::Null | Value::Map(_) => String::new(),
    }
}

/// A rotation may declare the new secret under another name.
fn without_secret_names(text: &str) -> String {
    let mut parts = text.split(SECRET);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        plain.push_str(SECRET);
        plain.push_str(part.find('}').map_or(part, |end| &part[end..]));
    }
    plain
}

#[cfg(test)]
mod tests {
    use crate::{Config, layers::Overrides};

    /// The fingerprints that release 0.1.4 stores. Any other would outdate every fetched value.
    #[test]
    fn stored_fingerprints_do_not_change() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("holdfastd.yaml");
        for (upstream, expected) in [
            ("http: {url: 'http://127.0.0.1:18471/{1}'}", 0x9a5a_1ce7),
            (
                "http: {endpoints: [{url: 'http://b/{1}', region: us}, {url: 'http://a/{1}'}], proxy: 'http://p:1', fail_if: [/error], select: [a, b], headers: {X-Key: '${secret:s}'}}",
                0x956b_193e,
            ),
            (
                "http: {url: 'http://h/{key}', auth: {oauth2: {token_url: 'http://i/', client_id: c, client_secret: '${secret:s}', scope: read, resource: [r], share_token: false}}}",
                0x83c1_9708,
            ),
            (
                "http: {url: 'http://h/{1}', auth: {aws: {region: eu-west-1, access_key_id: id, secret_access_key: '${secret:s}'}}}",
                0x79f3_6921,
            ),
            ("source_id: users, http: {url: 'http://h/{1}'}", 0x92d5_1c7d),
            (
                "grpc: {url: 'http://h:1', metadata: {tenant: a}}",
                0xfe00_85be,
            ),
            (
                "file: {path: '/srv/flags/{1}', content_type: text/plain, close_timeout: 5s}",
                0x384b_e1ef,
            ),
            ("redis: {url: 'redis://h/0', ttl: ignore}", 0x3949_1643),
            (
                "postgres: {url: 'postgres://u@localhost/db?port=1&connect_timeout=1', query: 'SELECT $1', tags_column: t, listen_tags: c}",
                0x292a_a212,
            ),
            (
                "heroku: {app: '{1}', token: '${secret:s}', config_vars: [A]}",
                0x6471_28b3,
            ),
        ] {
            let yaml = format!(
                "secrets: {{s: {{env: S}}}}\nupstreams: {{u: {{{upstream}}}}}\npolicies: [{{match: 'k/*', upstream: u}}]\n"
            );
            std::fs::write(&file, yaml).unwrap();
            let environment = [("S".into(), "secret".into())];
            let config = Config::load(Some(&file), environment, &Overrides::default()).unwrap();
            let (_, source) = config.policies.sourced(b"k/7");
            let expected: u32 = expected;
            assert_eq!(
                format!("{source:?}"),
                format!("SourceHash({expected})"),
                "{upstream}"
            );
        }
    }
}
