//! Finds where a configuration may rely on behaviour of release 0.1.0 that a setting restores.
//!
//! Only the tree shows whether a setting is written out, which is what ends its note. The tree is
//! also there while a file that it names is pending. `docs/dev/compatibility.md` lists the settings.

use std::collections::BTreeSet;

use holdfast_proto::limits::VALUE_BYTES_DEFAULT;

use super::{
    Config,
    error::{Problem, Problems},
    fields::Fields,
    tree::{Key, Tree, Value},
    upstreams::parse_limit,
};
use crate::upstream::secret::Secret;

/// The settings of an upstream in which a secret keeps the spaces around it.
const PASSWORD_KEYS: [&str; 5] = ["password", "client_secret", "key", "body", "proxy"];

/// A default that differs from 0.1.0.
struct ChangedDefault {
    key: &'static str,
    effect: &'static str,
    /// The value that restores the behaviour of 0.1.0.
    restoring: &'static str,
}

const RETRY_AFTER: ChangedDefault = ChangedDefault {
    key: "retry_after",
    effect: "`Retry-After` with status 429 or 403 delays every key of the upstream",
    restoring: "key",
};
const BURST: ChangedDefault = ChangedDefault {
    key: "burst",
    effect: "the `rate_limit` lets several calls start at once instead of spacing them evenly",
    restoring: "1",
};
const FAIL_IF: ChangedDefault = ChangedDefault {
    key: "fail_if",
    effect: "a response with a non-empty `errors` list fails the fetch",
    restoring: "[]",
};
const SHARE_TOKEN: ChangedDefault = ChangedDefault {
    key: "share_token",
    effect: "all nodes use one token",
    restoring: "false",
};
const CLOSE_TIMEOUT: ChangedDefault = ChangedDefault {
    key: "close_timeout",
    effect: "a file is not read while its writer keeps it open",
    restoring: "0s",
};

/// Returns the notes on `tree`. `config` is the result of loading it, unless that failed.
pub(super) fn notes(tree: Tree, config: Option<&Config>) -> Vec<Problem> {
    // Loading reports the mistakes.
    let ignored = Problems::default();
    let mut top = Fields::open_any("", tree, &ignored);
    let policies: Vec<Fields<'_>> = top
        .list("policies")
        .into_iter()
        .map(|item| Fields::open_any("policies[]", item, &ignored))
        .collect();
    // The others are never called, or only by a proxy, which 0.1.0 lacks.
    let used: BTreeSet<&str> = policies
        .iter()
        .filter_map(|policy| policy.peek_text("upstream"))
        .collect();
    let upstreams: Vec<(Key, Tree)> = section(&mut top, "upstreams")
        .rest()
        .filter(|(key, _)| used.contains(key.name.as_str()))
        .collect();
    let mut notes = match config {
        Some(config) => password_notes(section(&mut top, "secrets"), &upstreams, config),
        None => Vec::new(),
    };
    let is_alone = config.is_some_and(|config| {
        config.cluster.discover.is_empty() && config.listen.peer.ip().is_loopback()
    });
    for (key, tree) in upstreams {
        let mut upstream = Fields::open_any(format!("upstreams.{}", key.name), tree, &ignored);
        upstream.place = key.place;
        notes.extend(upstream_notes(upstream, is_alone));
    }
    notes.extend(value_limit_notes(top, &policies));
    notes
}

impl ChangedDefault {
    /// Returns a note unless `fields` has the setting. `keeping` is a value for the new behaviour.
    fn note(&self, fields: &Fields<'_>, keeping: &str) -> Option<Problem> {
        let Self {
            key,
            effect,
            restoring,
        } = self;
        let reason = format!(
            "`{}`: {effect}; set `{key}: {restoring}` for the behaviour of 0.1.0, or `{key}: {keeping}` to keep this",
            fields.name
        );
        (!fields.has(key)).then(|| Problem::new(fields.place.clone(), reason))
    }
}

/// Opens a section without checking its keys, and locates it at its own key.
fn section<'p>(parent: &mut Fields<'p>, key: &str) -> Fields<'p> {
    let place = parent.place_of(key);
    let tree = parent.take(key);
    let tree = tree.unwrap_or_else(|| Tree::null(place.clone()));
    let mut fields = Fields::open_any(parent.full(key), tree, parent.problems);
    fields.place = place;
    fields
}

fn upstream_notes(mut upstream: Fields<'_>, is_alone: bool) -> Vec<Problem> {
    let mut notes = Vec::new();
    if upstream.has("http") || upstream.has("heroku") || upstream.has("grpc") {
        notes.extend(RETRY_AFTER.note(&upstream, "upstream"));
    }
    if let Some(rate) = upstream.parsed("rate_limit", parse_limit)
        && let Some(quota) = &rate.value.quota
        && quota.burst > 1
    {
        notes.extend(BURST.note(&upstream, &quota.burst.to_string()));
    }
    if upstream.has("file") {
        notes.extend(CLOSE_TIMEOUT.note(&section(&mut upstream, "file"), "1min"));
    }
    let mut http = section(&mut upstream, "http");
    if http.peek_text("method") == Some("POST") {
        notes.extend(FAIL_IF.note(&http, "[/errors]"));
    }
    let mut auth = section(&mut http, "auth");
    if auth.has("oauth2") && !is_alone {
        notes.extend(SHARE_TOKEN.note(&section(&mut auth, "oauth2"), "true"));
    }
    notes
}

/// Finds the keys without an upstream whose writes `policy_defaults` limits to less than 0.1.0 did.
fn value_limit_notes(mut top: Fields<'_>, policies: &[Fields<'_>]) -> Vec<Problem> {
    const KEY: &str = "max_value_bytes";
    let mut defaults = section(&mut top, "policy_defaults");
    let place = defaults.place_of(KEY);
    let bytes = defaults.size(KEY, 1..=u64::MAX);
    let Some(bytes) = bytes.filter(|bytes| *bytes < VALUE_BYTES_DEFAULT as u64) else {
        return Vec::new();
    };
    let proxy_prefixes: Vec<String> = section(&mut top, "proxies")
        .rest()
        .map(|(key, _)| format!("{}/", key.name))
        .collect();
    let has_databases = section(&mut top, "listen").has("resp");
    let effect = format!("`policy_defaults.{KEY}` refuses writes of more than {bytes} bytes to");
    let mut notes = Vec::new();
    let mut covers_all_keys = false;
    for policy in policies {
        let pattern = policy.peek_text("match").unwrap_or_default();
        let is_proxied = proxy_prefixes.iter().any(|it| pattern.starts_with(it));
        let is_fetched = policy.has("upstream") || is_proxied;
        // A policy with an upstream leaves Redis's other databases to the defaults.
        covers_all_keys |= pattern == "*" && !(is_fetched && has_databases);
        if !is_fetched && !policy.has(KEY) {
            let reason = format!(
                "{effect} `{pattern}`; set `{KEY}: 1MiB` in this policy for the limit of 0.1.0, or `{KEY}: {bytes}B` to keep this"
            );
            notes.push(Problem::new(policy.place_of("match"), reason));
        }
    }
    if !covers_all_keys {
        let reason = format!(
            "{effect} keys without a policy; end `policies` with `{{match: \"*\", databases: all, {KEY}: 1MiB}}` for the limit of 0.1.0, or with `{bytes}B` in it to keep this"
        );
        notes.push(Problem::new(place, reason));
    }
    notes
}

/// Finds the passwords in files that have spaces around them, which 0.1.0 removed.
fn password_notes(secrets: Fields<'_>, upstreams: &[(Key, Tree)], config: &Config) -> Vec<Problem> {
    let mut notes = Vec::new();
    for (Key { name, place }, _) in secrets.rest() {
        let secret = config.secrets.get(&name);
        let reference = format!("${{secret:{name}}}");
        if secret.is_some_and(Secret::is_padded)
            && upstreams.iter().any(|it| has_password(&it.1, &reference))
        {
            let reason = format!(
                "secret `{name}`: the spaces around it are part of the password; remove them from its file for the behaviour of 0.1.0, or read it from `env` to keep this"
            );
            notes.push(Problem::new(place, reason));
        }
    }
    notes
}

fn has_password(tree: &Tree, reference: &str) -> bool {
    let Value::Map(entries) = &tree.value else {
        return false;
    };
    entries.iter().any(|(key, child)| {
        let name = key.name.as_str();
        match &child.value {
            Value::Text(text) => PASSWORD_KEYS.contains(&name) && text.contains(reference),
            _ => !matches!(name, "headers" | "metadata") && has_password(child, reference),
        }
    })
}
