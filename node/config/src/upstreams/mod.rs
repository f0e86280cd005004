//! Parses the `upstreams` section. Settings common to all kinds are here, and each kind has its own
//! module.

mod auth;
mod definition;
mod file;
mod grpc;
mod heroku;
mod http;
mod postgres;
mod redis;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use holdfast_policy::{
    Policy, RetryAfterScope,
    proxy::{ExplicitLimits, FetchFrom},
    source::SourceHash,
};
use holdfast_proto::{limits::FETCH_TIMEOUT_MAX, peer::CallQuota};
use holdfast_upstream::{Batch, Bounds, BreakerSettings, Limits, Rate, Spec};

pub(crate) use self::auth::needed;
#[cfg(test)]
pub(crate) use self::{
    auth::{AUTH, HAWK, OAUTH2, aws::AWS},
    file::FILE,
    grpc::GRPC,
    heroku::HEROKU,
    http::{ENDPOINT, HTTP},
    postgres::POSTGRES,
    redis::REDIS,
};
use crate::{
    Upstream,
    error::{Place, Problems},
    fields::{Fields, Located, SectionKeys, check_name},
    quantity::parse_rate,
    secrets::DeclaredSecrets,
    tree::{Key, Tree},
};

pub(crate) const UPSTREAM: SectionKeys = SectionKeys {
    built: &[
        "http",
        "grpc",
        "file",
        "redis",
        "postgres",
        "heroku",
        "source_id",
        "fetch_timeout",
        "connect_timeout",
        "max_body_bytes",
        "max_concurrent",
        "rate_limit",
        "burst",
        "limits_per",
        "fetch_from",
        "max_backlog",
        "breaker",
        "retry_after",
        "batch_size",
        "batch_buffer_timeout",
    ],
    not_built: &["mysql", "sql", "exec"],
};
pub(crate) const BREAKER: SectionKeys =
    SectionKeys::new(&["share", "calls", "window", "open", "probes"]);

/// How to parse one kind of upstream.
struct Kind {
    name: &'static str,
    keys: &'static SectionKeys,
    /// An example of the required settings.
    needs: &'static str,
    /// Whether it can fetch many keys in one call.
    has_batches: bool,
    read: fn(Fields<'_>, &UpstreamContext<'_>) -> Option<Spec>,
}

/// In the order in which errors list them.
const KINDS: &[Kind] = &[
    http::KIND,
    grpc::KIND,
    file::KIND,
    redis::KIND,
    postgres::KIND,
    heroku::KIND,
];

/// The context for parsing a kind's own section.
struct UpstreamContext<'a> {
    upstream: &'a str,
    /// The location of the kind's key.
    place: Place,
    bounds: Bounds,
    batch: Batch,
    /// This node's region.
    region: &'a str,
    secrets: &'a DeclaredSecrets,
}

/// `select` may keep little of a large body, but all of it is in memory once per fetch.
const MAX_BODY_BYTES_MAX: u64 = 64 << 20;
const BREAKER_TIMES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3_600);
/// Each is a connection and a body in memory.
const CONCURRENT_MAX: u64 = 10_000;
/// Each queued fetch holds a key and its waiters.
const BACKLOG_MAX: u64 = 1_000_000;
/// By default, a burst is a tenth of the period's calls, but no fewer than this.
const DEFAULT_BURST_MIN: u64 = 10;
const BURST_MAX: u64 = 1_000_000_000;
const BATCH_KEYS_MAX: u64 = 1_000;
const BATCH_WAIT_MAX: Duration = Duration::from_secs(1);

/// The declared upstreams, including invalid ones, and their positions by name.
#[derive(Default)]
pub(crate) struct DeclaredUpstreams(Vec<DeclaredUpstream>, BTreeMap<String, usize>);

struct DeclaredUpstream {
    name: Located<String>,
    /// `None` if it is invalid.
    spec: Option<Spec>,
    limits: Limits,
    explicit: ExplicitLimits,
    /// Whether the limits apply to each node instead of the cluster.
    is_per_node: bool,
    retry_after: Option<RetryAfterScope>,
    /// The settings that determine the upstream's responses, without credentials and limits.
    definition: String,
}

impl UpstreamContext<'_> {
    /// Reports `key` if the kind's section does not set it.
    fn require(&self, fields: &Fields<'_>, key: &str) {
        if !fields.has(key) {
            let reason = format!("upstream `{}` has no `{key}`", self.upstream);
            fields.problems.add(&self.place, reason);
        }
    }
}

impl DeclaredUpstreams {
    /// Certificates and keys.
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        let specs = self.0.iter().filter_map(|declared| declared.spec.as_ref());
        specs.flat_map(|spec| spec.kind().files())
    }

    /// Returns `None` if it is not declared. The spec is `None` if it is invalid.
    pub(crate) fn get(&self, name: &str) -> Option<(&Place, Option<&Spec>)> {
        let declared = &self.0[*self.1.get(name)?];
        Some((&declared.name.place, declared.spec.as_ref()))
    }

    /// Returns the fingerprint of what a policy fetches.
    pub(crate) fn source_of(&self, policy: &Policy) -> SourceHash {
        let Some(&position) = self.1.get(&*policy.upstream) else {
            return SourceHash::default();
        };
        let declared = &self.0[position];
        // The pattern decides what a key's captures are. A loader receives all of them.
        let uses_captures = declared.spec.as_ref().is_some_and(|spec| {
            let captures = spec.kind().captures();
            matches!(spec, Spec::Grpc(_)) || captures.iter().any(|(_, highest)| *highest > 0)
        });
        let pattern = if uses_captures {
            policy.pattern.as_str()
        } else {
            ""
        };
        SourceHash::of(&format!("{pattern}\0{}", declared.definition))
    }

    pub(crate) fn explicit_limits(&self, name: &str) -> ExplicitLimits {
        let position = self.1.get(name);
        position.map_or_else(ExplicitLimits::default, |&at| self.0[at].explicit)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|declared| declared.name.value.as_str())
    }

    /// Returns the names of the upstreams with `limits_per: node`.
    pub(crate) fn per_node(&self) -> BTreeSet<String> {
        let per_node = self.0.iter().filter(|declared| declared.is_per_node);
        per_node
            .map(|declared| declared.name.value.clone())
            .collect()
    }

    /// Returns the `retry_after` of each upstream that sets it.
    pub(crate) fn retry_after(&self) -> BTreeMap<String, RetryAfterScope> {
        self.0
            .iter()
            .filter_map(|declared| Some((declared.name.value.clone(), declared.retry_after?)))
            .collect()
    }

    pub(crate) fn into_upstreams(self) -> Vec<Upstream> {
        self.0
            .into_iter()
            .filter_map(
                |DeclaredUpstream {
                     name, spec, limits, ..
                 }| {
                    Some(Upstream {
                        name: name.value,
                        spec: spec?,
                        limits,
                        place: name.place,
                    })
                },
            )
            .collect()
    }
}

/// Parses the upstreams for a node in `region`.
pub(crate) fn upstreams(
    tree: Option<Tree>,
    region: &str,
    secrets: &DeclaredSecrets,
    problems: &Problems,
) -> DeclaredUpstreams {
    let mut declared = DeclaredUpstreams::default();
    let Some(tree) = tree else { return declared };
    for (Key { name, place }, tree) in Fields::open_any("upstreams", tree, problems).rest() {
        if let Err(reason) = check_name(&name) {
            problems.add(&place, reason);
        }
        let definition = definition::describe(&tree);
        let mut fields = Fields::open(format!("upstreams.{name}"), tree, &UPSTREAM, problems);
        if let Some(id) = fields.text("source_id")
            && id.value.is_empty()
        {
            fields.report(
                &id.place,
                "source_id",
                "is empty; name the data, or remove it",
            );
        }
        let scopes = [("cluster", false), ("node", true)];
        let is_per_node = fields.choice("limits_per", &scopes).unwrap_or(false);
        let scopes = [
            ("upstream", RetryAfterScope::Upstream),
            ("key", RetryAfterScope::Key),
        ];
        let retry_after = fields.choice("retry_after", &scopes);
        let places = [("leader", FetchFrom::Leader), ("region", FetchFrom::Region)];
        let fetch_from = fields.choice("fetch_from", &places);
        let has_timeout = fields.has("fetch_timeout");
        let has_max_concurrent = fields.has("max_concurrent");
        let has_breaker = fields.has("breaker");
        let (spec, limits) = upstream(&name, &place, fields, region, secrets, problems);
        let bounds = spec.as_ref().filter(|_| has_timeout);
        let explicit = ExplicitLimits {
            fetch_timeout: bounds.map(|spec| spec.kind().bounds().fetch_timeout),
            has_max_concurrent,
            has_rate_limit: limits.rate.is_some(),
            has_breaker,
            retry_after,
            fetch_from,
        };
        declared.1.insert(name.clone(), declared.0.len());
        let name = Located { value: name, place };
        declared.0.push(DeclaredUpstream {
            name,
            spec,
            limits,
            explicit,
            is_per_node,
            retry_after,
            definition,
        });
    }
    declared
}

fn upstream(
    name: &str,
    place: &Place,
    mut fields: Fields<'_>,
    region: &str,
    secrets: &DeclaredSecrets,
    problems: &Problems,
) -> (Option<Spec>, Limits) {
    let batch_place = fields.value_place("batch_size");
    let (bounds, limits) = (bounds(&mut fields), limits(&mut fields));
    if !fields.is_section {
        return (None, limits);
    }
    let mut named = KINDS.iter().filter(|kind| fields.has(kind.name));
    let Some(kind) = named.next() else {
        let needs: Vec<String> = KINDS
            .iter()
            .map(|kind| format!("`{}`", kind.needs))
            .collect();
        let reason = format!("upstream `{name}` has no kind: add {}", needs.join(" or "));
        problems.add(place, reason);
        return (None, limits);
    };
    if let Some(other) = named.next() {
        let reason = format!(
            "upstream `{name}` is both `{}` and `{}`: keep only one of them",
            kind.name, other.name
        );
        problems.add(&fields.place_of(other.name), reason);
        return (None, limits);
    }
    if limits.batch.keys > 1 && !kind.has_batches {
        let reason = format!(
            "upstream `{name}`: `{}` upstreams do not support batching; remove `batch_size`",
            kind.name
        );
        problems.add(&batch_place, reason);
    }
    let context = UpstreamContext {
        upstream: name,
        place: fields.place_of(kind.name),
        bounds,
        batch: limits.batch,
        region,
        secrets,
    };
    let spec = (kind.read)(fields.section(kind.name, kind.keys), &context);
    (spec, limits)
}

fn limits(fields: &mut Fields<'_>) -> Limits {
    let default = Limits::default();
    let max_concurrent = fields.count("max_concurrent", CONCURRENT_MAX);
    let max_backlog = fields.count("max_backlog", BACKLOG_MAX);
    Limits {
        max_concurrent: max_concurrent.unwrap_or(default.max_concurrent),
        max_backlog: max_backlog.unwrap_or(default.max_backlog),
        rate: rate(fields),
        breaker: breaker(fields),
        batch: batch(fields),
    }
}

fn rate(fields: &mut Fields<'_>) -> Option<Rate> {
    let (place, has_limit) = (fields.value_place("burst"), fields.has("rate_limit"));
    let burst: Option<u64> = fields.count("burst", BURST_MAX);
    let mut rate = fields
        .parsed("rate_limit", parse_limit)
        .map(|rate| rate.value);
    // An invalid limit has been reported already.
    let is_valid = rate.is_some() || !has_limit;
    match (burst, rate.as_mut().and_then(|rate| rate.quota.as_mut())) {
        (Some(burst), Some(quota)) if burst > quota.calls => {
            let reason = format!(
                "is {burst}, more than `rate_limit` allows in its period; set it to at most {}",
                quota.calls
            );
            fields.report(&place, "burst", &reason);
        }
        (Some(burst), Some(quota)) => quota.burst = burst,
        (Some(_), None) if is_valid => {
            let reason = "needs a `rate_limit` per minute or hour, such as `600/min`";
            fields.report(&place, "burst", reason);
        }
        _ => {}
    }
    rate
}

/// Parses a rate. One per minute or hour gets a quota with the default burst.
pub(crate) fn parse_limit(text: &str) -> Result<Rate, String> {
    let per_second = parse_rate(text)?;
    let mut rate = Rate::per_second(per_second);
    let seconds = match text.rsplit('/').next().map(str::trim) {
        Some("min") => 60.0,
        Some("h") => 3_600.0,
        _ => return Ok(rate),
    };
    // A limit below one call per period is one call in a longer period.
    let period: f64 = per_second.recip().max(seconds);
    // The addend makes up for the rounding error of the division in `parse_rate`.
    let calls = ((per_second * seconds + 1e-6) as u64).max(1);
    rate.quota = Some(CallQuota {
        calls,
        period_ms: (period * 1_000.0).round() as u64,
        burst: (calls / 10).max(DEFAULT_BURST_MIN).min(calls),
    });
    Ok(rate)
}

fn batch(fields: &mut Fields<'_>) -> Batch {
    let place = fields.value_place("batch_buffer_timeout");
    let has_size = fields.has("batch_size");
    let keys: usize = fields.count("batch_size", BATCH_KEYS_MAX).unwrap_or(1);
    let wait = fields.duration("batch_buffer_timeout", Duration::ZERO..=BATCH_WAIT_MAX);
    if wait.is_some() && keys == 1 {
        let reason = "has no effect without `batch_size`";
        fields.report(&place, "batch_buffer_timeout", reason);
    }
    match keys {
        1 if has_size => Batch::OF_ONE,
        1 => Batch::NONE,
        keys => Batch {
            keys,
            wait: wait.unwrap_or(Batch::WAIT),
        },
    }
}

/// A section, or `off`.
fn breaker(fields: &mut Fields<'_>) -> Option<BreakerSettings> {
    if fields.take_off("breaker") {
        return None;
    }
    let default = BreakerSettings::DEFAULT;
    let mut breaker = fields.section("breaker", &BREAKER);
    Some(BreakerSettings {
        share: breaker.number("share", 0.01..=1.0).unwrap_or(default.share),
        calls: breaker.count("calls", 1_000_000).unwrap_or(default.calls),
        window: breaker
            .duration("window", BREAKER_TIMES)
            .unwrap_or(default.window),
        open: breaker
            .duration("open", BREAKER_TIMES)
            .unwrap_or(default.open),
        probes: breaker.count("probes", 1_000).unwrap_or(default.probes),
    })
}

fn bounds(fields: &mut Fields<'_>) -> Bounds {
    let default = Bounds::default();
    let range = Duration::from_millis(1)..=FETCH_TIMEOUT_MAX;
    let place = fields.place_of("connect_timeout");
    let explicit = fields.duration("fetch_timeout", range.clone());
    let fetch = explicit.unwrap_or(default.time_limit());
    let connect = fields.duration("connect_timeout", range);
    if connect.is_some_and(|connect| connect > fetch) {
        let reason = "is longer than `fetch_timeout`, which limits the whole fetch";
        fields.report(&place, "connect_timeout", reason);
    }
    Bounds {
        fetch_timeout: explicit.unwrap_or(default.fetch_timeout),
        late_timeout: default.late_timeout.filter(|_| explicit.is_none()),
        connect_timeout: connect.unwrap_or(default.connect_timeout).min(fetch),
        is_connect_timeout_explicit: connect.is_some(),
        max_body_bytes: fields
            .size("max_body_bytes", 1..=MAX_BODY_BYTES_MAX)
            .unwrap_or(default.max_body_bytes),
    }
}

/// How many upstreams an error lists.
pub(crate) const NAMES_SHOWN_MAX: usize = 20;

pub(crate) fn find_upstream(name: &str, upstreams: &DeclaredUpstreams) -> Result<Arc<str>, String> {
    if upstreams.get(name).is_some() {
        return Ok(name.into());
    }
    let declared = upstreams
        .names()
        .take(NAMES_SHOWN_MAX)
        .map(|name| format!("`{name}`"))
        .collect::<Vec<_>>()
        .join(", ");
    let declared = if declared.is_empty() {
        "no upstream is declared".to_owned()
    } else if upstreams.names().nth(NAMES_SHOWN_MAX).is_some() {
        format!("the declared upstreams include {declared}")
    } else {
        format!("the declared upstreams are {declared}")
    };
    Err(format!("unknown upstream `{name}`: {declared}"))
}
