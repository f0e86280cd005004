//! Finds what adding `version: 2` would change for a configuration.
//!
//! `docs/guarantees.md` lists the main changes. A proxy reports the patterns that would be refused
//! among its own warnings.

use super::{
    error::{Place, Problem},
    quantity::parse_duration,
    tree::{Key, Tree, Value},
};
use crate::policy::refresh_point::RATED_LIFETIME_MIN;

/// How many policies or proxies a note names.
const NAMES_SHOWN_MAX: usize = 3;

/// A rule that differs under version 2.
struct VersionChange {
    effect: &'static str,
    /// The setting that overrides the rule, and its value without the version.
    kept_by: Option<(&'static str, &'static str)>,
    applies: fn(&FetchedKeys<'_>) -> bool,
}

/// The keys of one policy or proxy, with the sections that govern them.
struct FetchedKeys<'t> {
    name: String,
    place: &'t Place,
    /// The policy or the proxy, and what it inherits from.
    sections: [Option<&'t Tree>; 2],
    upstream: &'t Tree,
    is_proxied: bool,
}

const POLICY_CHANGES: &[VersionChange] = &[
    VersionChange {
        effect: "`refresh: by_rate` refreshes only the keys that are likely to be read again",
        kept_by: Some(("refresh", "on_access")),
        applies: |keys| keys.setting("eager_refresh_threshold").is_none(),
    },
    VersionChange {
        effect: "\"no row\" from a PostgreSQL primary removes the value",
        kept_by: Some(("on_not_found", "keep_old")),
        applies: |keys| {
            let postgres = keys.upstream.get("postgres");
            postgres.is_some_and(|tree| tree.get("result").and_then(Tree::as_text) != Some("rows"))
        },
    },
    VersionChange {
        effect: "a value with a lifetime below 2 s is refreshed much as under `on_access`",
        kept_by: None,
        applies: |keys| keys.says("refresh", "by_rate") && keys.is_short_lived(),
    },
    VersionChange {
        effect: "refreshes may be less than 1 s apart, if readers would otherwise wait",
        kept_by: Some(("min_refresh_interval", "1s")),
        applies: |keys| {
            keys.is_short_lived()
                && !keys.says("refresh", "never")
                && (keys.is_proxied || keys.is_short("stale_while_revalidate"))
        },
    },
    VersionChange {
        effect: "a response that states a lifetime gets no stale window but its own while the origin works",
        kept_by: Some(("stale_while_revalidate", "10min")),
        applies: |keys| keys.is_proxied && !keys.says("origin", "ignore"),
    },
    VersionChange {
        effect: "a read beyond the stale window waits for its fetch",
        kept_by: Some(("soft_timeout", "100ms")),
        applies: |keys| {
            !keys.says("stale_while_revalidate", "forever")
                && !keys.says("read", "network_first")
                && !keys.says("fetch_on_miss", "async")
        },
    },
    VersionChange {
        effect: "a failed fetch beyond the stale window is retried within 10 s",
        kept_by: Some(("retry_cap", "60s")),
        applies: |keys| !keys.says("stale_while_revalidate", "forever"),
    },
    VersionChange {
        effect: "only the first `network_first` reads wait for an origin that hangs",
        kept_by: None,
        applies: |keys| keys.says("read", "network_first"),
    },
    VersionChange {
        effect: "an open breaker refuses only the keys that the outage hits",
        kept_by: None,
        applies: |keys| !keys.is_proxied && keys.has_breaker(),
    },
];

const PROXY_CHANGES: &[VersionChange] = &[
    VersionChange {
        effect: "`fallback: public` serves the last public response in an outage, whatever its cache headers say",
        kept_by: Some(("fallback", "none")),
        applies: |_| true,
    },
    VersionChange {
        effect: "`per_caller: true` stores the responses to callers' own credentials, encrypted",
        kept_by: Some(("per_caller", "false")),
        applies: |_| true,
    },
    VersionChange {
        effect: "`vary_headers: all` makes every request header that may select a response part of the key",
        kept_by: Some(("vary_headers", "[]")),
        applies: |_| true,
    },
    VersionChange {
        effect: "a temporary redirect or a 4xx is relayed in place of a stored response, and a failure is shared only among equal requests",
        kept_by: None,
        applies: |_| true,
    },
    VersionChange {
        effect: "watches and consistent reads pass through, and Vault's `LIST` is a read",
        kept_by: None,
        applies: |_| true,
    },
    VersionChange {
        effect: "a request with a cookie or a paging token also gets any credential of the upstream",
        kept_by: None,
        applies: |keys| keys.may_have_credential(),
    },
    VersionChange {
        effect: "a session header is treated as a cookie is, and paging headers point at the proxy",
        kept_by: None,
        applies: |_| true,
    },
    VersionChange {
        effect: "a POST keeps its URL's responses for an outage, and a write reuses a connection",
        kept_by: None,
        applies: |keys| {
            let allowed = keys.setting("allow_writes");
            allowed.is_some_and(|tree| matches!(tree.value, Value::Bool(true)))
        },
    },
    VersionChange {
        effect: "earlier failures refuse no miss or write, unless `breaker` or `error_ttl` is set, and `Retry-After` first holds only its endpoint",
        kept_by: None,
        applies: |_| true,
    },
    VersionChange {
        effect: "a HEAD is sent as a HEAD, a range of items is cached, and a node without a leader keeps caching",
        kept_by: None,
        applies: |_| true,
    },
    VersionChange {
        effect: "requests pass through without a limit on their number, unless the upstream sets `max_concurrent`",
        kept_by: None,
        applies: |keys| !keys.upstream_has("max_concurrent"),
    },
];

/// Returns one note for each change that applies and that no setting overrides.
pub(super) fn notes(top: &Tree) -> Vec<Problem> {
    let mut notes = Vec::new();
    for (changes, all) in [
        (POLICY_CHANGES, policies(top)),
        (PROXY_CHANGES, proxies(top)),
    ] {
        notes.extend(changes.iter().filter_map(|change| change.note(&all)));
    }
    notes
}

impl VersionChange {
    fn note(&self, all: &[FetchedKeys<'_>]) -> Option<Problem> {
        let affected: Vec<_> = all
            .iter()
            .filter(|keys| {
                self.kept_by
                    .is_none_or(|(key, _)| keys.setting(key).is_none())
            })
            .filter(|keys| (self.applies)(keys))
            .collect();
        let place = affected.first()?.place.clone();
        let shown = affected.iter().take(NAMES_SHOWN_MAX);
        let names = Vec::from_iter(shown.map(|keys| format!("`{}`", keys.name))).join(", ");
        let others = match affected.len().saturating_sub(NAMES_SHOWN_MAX) {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let remedy = match self.kept_by {
            Some((key, value)) => format!("; `{key}: {value}` prevents that"),
            None => String::new(),
        };
        let effect = self.effect;
        let reason = format!("{names}{others}: with `version: 2`, {effect}{remedy}");
        Some(Problem::new(place, reason))
    }
}

impl FetchedKeys<'_> {
    fn setting(&self, key: &str) -> Option<&Tree> {
        self.sections
            .iter()
            .flatten()
            .find_map(|tree| tree.get(key))
    }

    fn says(&self, key: &str, word: &str) -> bool {
        self.setting(key).and_then(Tree::as_text) == Some(word)
    }

    fn is_short(&self, key: &str) -> bool {
        let text = self.setting(key).and_then(Tree::as_text);
        text.is_some_and(|text| parse_duration(text).is_ok_and(|time| time < RATED_LIFETIME_MIN))
    }

    /// Goes by the configuration, which cannot show the lifetimes that an origin states.
    fn is_short_lived(&self) -> bool {
        self.is_short("ttl") || self.is_short("max_ttl")
    }

    fn upstream_has(&self, key: &str) -> bool {
        self.upstream.get(key).is_some()
    }

    fn has_breaker(&self) -> bool {
        let breaker = self.upstream.get("breaker");
        breaker.is_none_or(|tree| matches!(tree.value, Value::Map(_)))
    }

    fn may_have_credential(&self) -> bool {
        self.upstream.get("http").is_some_and(|http| {
            let url = http.get("url").and_then(Tree::as_text);
            http.get("auth").or(http.get("headers")).is_some()
                || url.is_none_or(|url| url.contains(['?', '@', '$']))
        })
    }
}

/// Returns the policies that have an upstream, including those that proxies get by default.
fn policies(top: &Tree) -> Vec<FetchedKeys<'_>> {
    let defaults = top.get("policy_defaults");
    let mut all = Vec::new();
    let mut covered = Vec::new();
    let declared = match top.get("policies").map(|tree| &tree.value) {
        Some(Value::List(items)) => items.as_slice(),
        _ => &[],
    };
    for policy in declared {
        let pattern = policy.get("match").and_then(Tree::as_text);
        let pattern = pattern.unwrap_or_default();
        let mut owner = None;
        for (key, proxy) in proxy_sections(top) {
            let prefix = format!("{}/", key.name);
            let is_within = pattern.starts_with(&prefix);
            let start = pattern.strip_suffix('*');
            let covers = start.is_some_and(|start| prefix.starts_with(start));
            if is_within || (covers && upstream_name(policy) == upstream_name(proxy)) {
                owner = Some(proxy);
                covered.extend(covers.then_some(&key.name));
            }
        }
        let upstream = upstream_of(top, owner.unwrap_or(policy));
        all.extend(upstream.map(|upstream| FetchedKeys {
            name: pattern.to_owned(),
            place: &policy.place,
            sections: [Some(policy), defaults],
            upstream,
            is_proxied: owner.is_some(),
        }));
    }
    for (key, proxy) in proxy_sections(top) {
        let upstream = upstream_of(top, proxy).filter(|_| !covered.contains(&&key.name));
        all.extend(upstream.map(|upstream| FetchedKeys {
            name: format!("{}/*", key.name),
            place: &key.place,
            sections: [None, defaults],
            upstream,
            is_proxied: true,
        }));
    }
    all
}

fn proxies(top: &Tree) -> Vec<FetchedKeys<'_>> {
    let all = proxy_sections(top).iter().filter_map(|(key, proxy)| {
        Some(FetchedKeys {
            name: format!("proxies.{}", key.name),
            place: &key.place,
            sections: [Some(proxy), None],
            upstream: upstream_of(top, proxy)?,
            is_proxied: true,
        })
    });
    all.collect()
}

fn proxy_sections(top: &Tree) -> &[(Key, Tree)] {
    match top.get("proxies").map(|tree| &tree.value) {
        Some(Value::Map(entries)) => entries,
        _ => &[],
    }
}

fn upstream_name(section: &Tree) -> Option<&str> {
    section.get("upstream")?.as_text()
}

fn upstream_of<'t>(top: &'t Tree, section: &Tree) -> Option<&'t Tree> {
    top.get("upstreams")?.get(upstream_name(section)?)
}
