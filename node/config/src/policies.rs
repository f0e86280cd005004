//! Parses `policies`, the key patterns and their caching rules, and `policy_defaults`, which
//! applies where a policy omits a setting.

use std::{sync::Arc, time::Duration};

use holdfast_policy::{
    Eviction, FetchOnMiss, OnNotFound, OriginHeaders, Policies, Policy, Priority, Read, Refresh,
    Retention,
    accept::{AcceptRules, MediaRange, OnEmpty},
    cover_index::CoverIndex,
    default_retry_base,
    glob::Glob,
    proxy::ProxySettings,
};
use holdfast_proto::{
    Key,
    limits::{TAGS_MAX, VALUE_BYTES_MAX},
};
use holdfast_upstream::{
    Spec, directives::ExplicitSettings, redis::TimeToLive, template::TextTemplate,
};

use crate::{
    error::{Place, Problems},
    fields::{Fields, Located, SectionKeys, WAIT_MAX, YEAR, closest},
    proxies::{OwnLifetimes, add_default_policy, apply_default_ttl},
    tree::Tree,
    upstreams::{DeclaredUpstreams, NAMES_SHOWN_MAX, find_upstream},
};

pub(crate) const POLICY: SectionKeys = SectionKeys::new(&[
    "match",
    "upstream",
    "leases",
    "warm",
    "tags",
    "max_bytes",
    "ttl",
    "min_ttl",
    "max_ttl",
    "origin",
    "ttl_jitter",
    "eager_refresh_threshold",
    "min_refresh_interval",
    "refresh",
    "priority",
    "read",
    "min_recheck_interval",
    "fetch_on_miss",
    "placeholder",
    "stale_while_revalidate",
    "stale_if_error",
    "keep",
    "soft_timeout",
    "hard_timeout",
    "negative_ttl",
    "on_not_found",
    "error_ttl",
    "retry_base",
    "retry_multiplier",
    "retry_cap",
    "max_value_bytes",
    "redact_keys",
    "accept",
    "on_empty",
    "eviction",
    "databases",
]);

/// A policy's keys except the first six, which have no defaults.
pub(crate) const POLICY_DEFAULTS: SectionKeys = SectionKeys::new(POLICY.built.split_at(6).1);

/// Keys that apply only to a policy with an upstream.
const OF_UPSTREAMS: [&str; 11] = [
    "warm",
    "origin",
    "refresh",
    "priority",
    "read",
    "min_recheck_interval",
    "keep",
    "negative_ttl",
    "on_not_found",
    "accept",
    "on_empty",
];

/// Keys that govern storage. A policy with one of them needs neither an upstream nor leases.
const OF_STORAGE: [&str; 4] = ["eviction", "max_bytes", "max_value_bytes", "tags"];
/// The other keys that such a policy may have.
const OF_EVERY_POLICY: [&str; 4] = ["match", "leases", "databases", "redact_keys"];

/// The values of `databases`, and whether they reach beyond database 0.
const DATABASES: &[(&str, bool)] = &[("default", false), ("all", true)];
const EVICTIONS: &[(&str, Eviction)] = &[
    (Eviction::Refetchable.as_str(), Eviction::Refetchable),
    (Eviction::All.as_str(), Eviction::All),
    (Eviction::Never.as_str(), Eviction::Never),
];
const PRIORITIES: &[(&str, Priority)] = &[
    ("high", Priority::High),
    ("normal", Priority::Normal),
    ("low", Priority::Low),
];
const ORIGINS: &[(&str, OriginHeaders)] = &[
    ("honour", OriginHeaders::Honour),
    ("ignore", OriginHeaders::Ignore),
];
const ON_NOT_FOUND: &[(&str, OnNotFound)] = &[
    ("keep_old", OnNotFound::KeepOld),
    ("negative", OnNotFound::Negative),
];
const READS: &[(&str, Read)] = &[
    ("refresh_ahead", Read::RefreshAhead),
    ("network_first", Read::NetworkFirst),
];
const FETCH_ON_MISS: &[(&str, FetchOnMiss)] =
    &[("sync", FetchOnMiss::Sync), ("async", FetchOnMiss::Async)];

const DAY: Duration = Duration::from_secs(86_400);
const MILLISECOND: Duration = Duration::from_millis(1);
const RETRY_MULTIPLIER_MAX: f64 = 100.0;
/// A read tries the policies that share a literal prefix one by one.
const POLICIES_MAX: usize = 10_000;
/// More are not kept in a configuration.
const WARM_MAX: usize = 10_000;
/// A smaller quota holds hardly an entry, and is probably a size with the wrong unit.
const QUOTA_BYTES_MIN: u64 = 1 << 10;

pub(crate) fn policies(
    items: Vec<Tree>,
    defaults: Fields<'_>,
    redact_keys: bool,
    upstreams: &DeclaredUpstreams,
    proxies: &[ProxySettings],
    problems: &Problems,
) -> Policies {
    let mut built_in = Policy::new(Glob::default(), "");
    built_in.explicit.refreshes_by_rate = true;
    let default_lifetimes = OwnLifetimes::of(&defaults);
    let mut defaults = parameters(defaults, &built_in);
    defaults.redact_keys |= redact_keys;
    if let Some(item) = items.get(POLICIES_MAX) {
        problems.add(
            &item.place,
            format!("there are more than {POLICIES_MAX} policies"),
        );
    }
    let mut read: Vec<(Policy, Place, OwnLifetimes)> = items
        .into_iter()
        .filter_map(|item| {
            let fields = Fields::open("policies[]", item, &POLICY, problems);
            let lifetimes = OwnLifetimes::of(&fields);
            let (policy, place) = policy(fields, &defaults, upstreams, proxies)?;
            Some((policy, place, lifetimes))
        })
        .collect();
    let index = CoverIndex::of(read.iter().map(|(policy, ..)| &policy.pattern));
    for (at, (policy, place, _)) in read.iter().enumerate() {
        let counts = |earlier: usize| {
            let (earlier, place, _) = &read[earlier];
            // Policies from the command line are meant to shadow the file's.
            !matches!(place, Place::Flag(_))
                && (earlier.retention.in_all_databases || !policy.retention.in_all_databases)
        };
        if let Some(covering) = index.first_covering(at, counts) {
            let (earlier, earlier_place, _) = &read[covering];
            let reason = format!(
                "`{}` can never match: the earlier policy `{}` ({earlier_place}) matches all of its keys; put the more specific policy first",
                policy.pattern, earlier.pattern
            );
            problems.add(place, reason);
        }
    }
    for proxy in proxies {
        add_default_policy(proxy, &defaults, &mut read, problems);
    }
    let policies = read.into_iter().map(|(mut policy, place, lifetimes)| {
        if let Err(reason) = apply_default_ttl(&mut policy, lifetimes, default_lifetimes, proxies) {
            problems.add(&place, reason);
        }
        policy.redact_keys |= redact_keys;
        policy
    });
    Policies::new(policies.collect(), defaults).with_sources(|policy| upstreams.source_of(policy))
}

fn retention(fields: &mut Fields<'_>, default: Retention) -> Retention {
    let eviction = fields.choice("eviction", EVICTIONS);
    let in_all_databases = fields.choice("databases", DATABASES);
    Retention {
        eviction: eviction.unwrap_or(default.eviction),
        max_bytes: fields.size("max_bytes", QUOTA_BYTES_MIN..=u64::MAX),
        in_all_databases: in_all_databases.unwrap_or(default.in_all_databases),
    }
}

fn explicit_settings(fields: &mut Fields<'_>, inherited: ExplicitSettings) -> ExplicitSettings {
    let recheck_interval = fields.duration("min_recheck_interval", Duration::ZERO..=DAY);
    ExplicitSettings {
        stale_while_revalidate: inherited.stale_while_revalidate
            || fields.has("stale_while_revalidate"),
        stale_if_error: inherited.stale_if_error || fields.has("stale_if_error"),
        on_not_found: inherited.on_not_found || fields.has("on_not_found"),
        max_value_bytes: inherited.max_value_bytes || fields.has("max_value_bytes"),
        soft_timeout: inherited.soft_timeout || fields.has("soft_timeout"),
        hard_timeout: inherited.hard_timeout || fields.has("hard_timeout"),
        error_ttl: inherited.error_ttl || fields.has("error_ttl"),
        retry_cap: inherited.retry_cap || fields.has("retry_cap"),
        refresh: inherited.refresh || fields.has("refresh"),
        min_refresh_interval: inherited.min_refresh_interval || fields.has("min_refresh_interval"),
        min_recheck_interval: recheck_interval.unwrap_or(inherited.min_recheck_interval),
        ..inherited
    }
}

/// Adjusts the defaults to the kind of upstream that a policy uses.
fn defaults_for(spec: Option<&Spec>, defaults: &Policy) -> Policy {
    let mut defaults = defaults.clone();
    match spec {
        // Heroku's API sends `no-cache`, and the preset exists to cache it through outages.
        Some(spec) if spec.kind().name() == "heroku" => defaults.origin = OriginHeaders::Ignore,
        // An expiry that was set or shortened after the fetch shows only as a missing key.
        Some(Spec::Redis(redis))
            if redis.time_to_live == TimeToLive::Keep && !defaults.explicit.on_not_found =>
        {
            defaults.on_not_found = OnNotFound::Negative;
        }
        _ => {}
    }
    defaults
}

/// A policy's durations, which are validated against each other.
struct PolicyDurations {
    ttl: Located<Duration>,
    min_ttl: Located<Duration>,
    max_ttl: Located<Duration>,
    min_refresh_interval: Located<Duration>,
    soft_timeout: Located<Duration>,
    hard_timeout: Located<Duration>,
    retry_base: Located<Duration>,
    retry_cap: Located<Duration>,
}

impl PolicyDurations {
    fn read(fields: &mut Fields<'_>, default: &Policy) -> Self {
        let mut one = |key, range, default| fields.duration_or(key, range, default);
        let ttl = one("ttl", Duration::ZERO..=YEAR, default.ttl);
        let retry_cap = one("retry_cap", MILLISECOND..=DAY, default.retry_cap);
        let retry_base = default.retry_base;
        let retry_base = retry_base.unwrap_or(default_retry_base(ttl.value));
        let retry_base = retry_base.min(retry_cap.value);
        let at_rest = default.min_refresh_interval;
        Self {
            min_ttl: one("min_ttl", Duration::ZERO..=YEAR, default.min_ttl),
            max_ttl: one("max_ttl", Duration::ZERO..=YEAR, default.max_ttl),
            min_refresh_interval: one("min_refresh_interval", MILLISECOND..=YEAR, at_rest),
            soft_timeout: one(
                "soft_timeout",
                Duration::ZERO..=WAIT_MAX,
                default.soft_timeout,
            ),
            hard_timeout: one("hard_timeout", MILLISECOND..=WAIT_MAX, default.hard_timeout),
            retry_base: one("retry_base", MILLISECOND..=DAY, retry_base),
            ttl,
            retry_cap,
        }
    }

    fn check(&self, problems: &Problems) {
        let ordered = |(small_name, small): (&str, &Located<Duration>),
                       (large_name, large): (&str, &Located<Duration>),
                       why: &str| {
            if small.value <= large.value {
                return;
            }
            let shown = |set: &Located<Duration>| {
                let default = if set.is_default() { " (default)" } else { "" };
                format!("{}{default}", humantime::format_duration(set.value))
            };
            let place = if small.is_default() {
                &large.place
            } else {
                &small.place
            };
            let reason = format!(
                "`{small_name}` {} is longer than `{large_name}` {}: {why}",
                shown(small),
                shown(large)
            );
            problems.add(place, reason);
        };
        ordered(
            ("soft_timeout", &self.soft_timeout),
            ("hard_timeout", &self.hard_timeout),
            "a read with a stale value to return must not wait longer than a read without one",
        );
        ordered(
            ("min_ttl", &self.min_ttl),
            ("max_ttl", &self.max_ttl),
            "the minimum must not exceed the maximum",
        );
        // The default is clamped to the bounds, like an origin's TTL.
        if !self.ttl.is_default() {
            let why = "`ttl` must be between `min_ttl` and `max_ttl`";
            ordered(("min_ttl", &self.min_ttl), ("ttl", &self.ttl), why);
            ordered(("ttl", &self.ttl), ("max_ttl", &self.max_ttl), why);
        }
        ordered(
            ("retry_base", &self.retry_base),
            ("retry_cap", &self.retry_cap),
            "the first retry delay must not exceed the maximum delay",
        );
        // A short ttl alone is refreshed as often as the default interval allows.
        if !self.min_refresh_interval.is_default() {
            ordered(
                ("min_refresh_interval", &self.min_refresh_interval),
                ("ttl", &self.ttl),
                "values would always become stale before they can be refreshed",
            );
        }
    }
}

fn policy(
    mut fields: Fields<'_>,
    defaults: &Policy,
    upstreams: &DeclaredUpstreams,
    proxies: &[ProxySettings],
) -> Option<(Policy, Place)> {
    if !fields.is_section {
        return None;
    }
    let pattern = required(&mut fields, "match", Glob::parse);
    let prefix = pattern
        .as_ref()
        .map(|it| it.value.literal_prefix())
        .unwrap_or_default();
    let upstream = match proxies.iter().find(|proxy| proxy.owns(&prefix)) {
        Some(proxy) if !fields.has("upstream") && !fields.has("leases") => {
            Some(Located::new(proxy.upstream.clone(), fields.place.clone()))
        }
        _ => source(&mut fields, pattern.as_ref(), upstreams, proxies),
    };
    let tags = tags(&mut fields, pattern.as_ref());
    if let (Some(pattern), Some(upstream)) = (&pattern, &upstream) {
        check_captures(pattern, &upstream.value, upstreams, fields.problems);
    }
    let warm = warm(&mut fields, pattern.as_ref());
    let (value_place, problems) = (fields.value_place("max_value_bytes"), fields.problems);
    let is_own_maximum = fields.has("max_value_bytes");
    let spec = upstream
        .as_ref()
        .and_then(|name| upstreams.get(&name.value)?.1);
    let threshold_place = fields.place_of("eager_refresh_threshold");
    let has_threshold = fields.has("eager_refresh_threshold");
    let parameters = parameters(fields, &defaults_for(spec, defaults));
    let is_fetched = upstream.as_ref().is_some_and(|it| !it.value.is_empty());
    if is_fetched && has_threshold && parameters.explicit.refreshes_by_rate {
        let reason = "`eager_refresh_threshold` cannot be combined with `refresh: by_rate`, which refreshes as late as is safe; remove it, or set `refresh: on_access`";
        problems.add(&threshold_place, reason);
    }
    if let Some(upstream) = upstream.as_ref().filter(|_| is_own_maximum) {
        let bytes = parameters.max_value_bytes;
        check_max_value_bytes(bytes, &value_place, upstream, upstreams, problems);
    }
    let pattern = pattern?;
    let policy = Policy {
        warm,
        tags,
        upstream: upstream?.value,
        pattern: pattern.value,
        // Makes the policy the same whether or not the default is written out.
        retry_base: Some(parameters.retry_base()),
        ..parameters
    };
    Some((policy, pattern.place))
}

/// Parses the settings that `policy_defaults` also accepts, falling back to `default`.
fn parameters(mut fields: Fields<'_>, default: &Policy) -> Policy {
    let mut explicit = explicit_settings(&mut fields, default.explicit);
    let wanted = wanted(&mut fields, default);
    let times = PolicyDurations::read(&mut fields, default);
    times.check(fields.problems);
    let error_ttl = fields.duration("error_ttl", Duration::ZERO..=DAY);
    let negative_ttl = fields.duration("negative_ttl", Duration::ZERO..=YEAR);
    let max_value_bytes = fields.size("max_value_bytes", 1..=VALUE_BYTES_MAX as u64);
    let (refresh, eager_refresh_threshold) = refresh_ahead(&mut fields, default, &mut explicit);
    let placeholder = fields.text("placeholder").map(|text| text.value.into());
    let retry_base = if times.retry_base.is_default() {
        default.retry_base
    } else {
        Some(times.retry_base.value)
    };
    Policy {
        ttl: times.ttl.value,
        min_ttl: times.min_ttl.value,
        max_ttl: times.max_ttl.value,
        origin: fields.choice("origin", ORIGINS).unwrap_or(default.origin),
        ttl_jitter: fields
            .number("ttl_jitter", 0.0..=1.0)
            .unwrap_or(default.ttl_jitter),
        eager_refresh_threshold,
        min_refresh_interval: times.min_refresh_interval.value,
        refresh,
        priority: fields
            .choice("priority", PRIORITIES)
            .unwrap_or(default.priority),
        read: fields.choice("read", READS).unwrap_or(default.read),
        fetch_on_miss: fields
            .choice("fetch_on_miss", FETCH_ON_MISS)
            .unwrap_or(default.fetch_on_miss),
        placeholder: placeholder.or_else(|| default.placeholder.clone()),
        stale_while_revalidate: fields
            .window("stale_while_revalidate")
            .unwrap_or(default.stale_while_revalidate),
        stale_if_error: fields
            .window("stale_if_error")
            .unwrap_or(default.stale_if_error),
        keep: fields.window("keep").unwrap_or(default.keep),
        soft_timeout: times.soft_timeout.value,
        hard_timeout: times.hard_timeout.value,
        negative_ttl: negative_ttl.unwrap_or(default.negative_ttl),
        on_not_found: fields
            .choice("on_not_found", ON_NOT_FOUND)
            .unwrap_or(default.on_not_found),
        error_ttl: error_ttl.unwrap_or(default.error_ttl),
        retry_base,
        retry_multiplier: fields
            .number("retry_multiplier", 1.0..=RETRY_MULTIPLIER_MAX)
            .unwrap_or(default.retry_multiplier),
        retry_cap: times.retry_cap.value,
        wanted,
        redact_keys: fields.boolean("redact_keys").unwrap_or(default.redact_keys),
        max_value_bytes: max_value_bytes.unwrap_or(default.max_value_bytes),
        retention: retention(&mut fields, default.retention),
        explicit,
        ..default.clone()
    }
}

/// No value is larger than what is read of one at all.
fn check_max_value_bytes(
    bytes: u64,
    place: &Place,
    upstream: &Located<Arc<str>>,
    upstreams: &DeclaredUpstreams,
    problems: &Problems,
) {
    let Some((upstream_place, Some(spec))) = upstreams.get(&upstream.value) else {
        return;
    };
    let body_max = spec.kind().bounds().max_body_bytes;
    if bytes > body_max {
        let reason = format!(
            "`max_value_bytes` {bytes} exceeds the `max_body_bytes` {body_max} of upstream `{}` ({upstream_place}); raise `max_body_bytes` or lower `max_value_bytes`",
            upstream.value
        );
        problems.add(place, reason);
    }
}

fn wanted(fields: &mut Fields<'_>, default: &Policy) -> AcceptRules {
    let name = fields.full("accept");
    let problems = fields.problems;
    let parse =
        |text: Located<String>| problems.check(&text.place, &name, MediaRange::parse(&text.value));
    if fields.is_empty_list("accept") {
        let reason =
            "is empty, so every response would be rejected; list at least one content type";
        fields.report(&fields.place_of("accept"), "accept", reason);
    }
    let accept = if fields.has("accept") {
        fields
            .texts("accept")
            .into_iter()
            .filter_map(parse)
            .collect()
    } else {
        default.wanted.accept.clone()
    };
    let choices = [
        ("store", OnEmpty::Store),
        ("keep_old", OnEmpty::KeepOld),
        ("error", OnEmpty::Error),
    ];
    let on_empty = fields.choice("on_empty", &choices);
    AcceptRules {
        accept,
        on_empty: on_empty.unwrap_or(default.wanted.on_empty),
    }
}

/// Reads `refresh` and `eager_refresh_threshold`, which must agree.
fn refresh_ahead(
    fields: &mut Fields<'_>,
    default: &Policy,
    explicit: &mut ExplicitSettings,
) -> (Refresh, f64) {
    let choices = [
        ("on_access", (Refresh::OnAccess, false)),
        ("by_rate", (Refresh::OnAccess, true)),
        ("always", (Refresh::Always, false)),
        ("never", (Refresh::Never, false)),
    ];
    let problems = fields.problems;
    let place = fields.place_of("eager_refresh_threshold");
    let has_threshold = fields.has("eager_refresh_threshold");
    let own_threshold = fields.number("eager_refresh_threshold", 0.0..=1.0);
    let refresh = fields.choice("refresh", &choices);
    let is_said = refresh.is_some() || own_threshold.is_some();
    // `by_rate` has no threshold, so it gives way to one unless it is explicit too.
    let inherits_by_rate = explicit.refreshes_by_rate && (explicit.refresh || !has_threshold);
    let (refresh, by_rate) = refresh.unwrap_or((default.refresh, inherits_by_rate));
    explicit.refreshes_by_rate = by_rate;
    let threshold = own_threshold.unwrap_or(default.eager_refresh_threshold);
    if refresh == Refresh::Never && own_threshold.is_some_and(|own| own != 0.0) {
        let reason = "`eager_refresh_threshold` cannot be combined with `refresh: never`; remove one of them";
        problems.add(&place, reason);
    }
    if is_said && (refresh == Refresh::Always || by_rate) && threshold == 0.0 {
        let mode = if by_rate { "by_rate" } else { "always" };
        let reason = format!(
            "`eager_refresh_threshold: 0` disables the refresh that `refresh: {mode}` requires; remove one of them"
        );
        problems.add(&place, reason);
    }
    (refresh, threshold)
}

fn warm(fields: &mut Fields<'_>, pattern: Option<&Located<Glob>>) -> Vec<Key> {
    let (place, problems) = (fields.place_of("warm"), fields.problems);
    let mut keys = Vec::new();
    for text in fields.texts("warm") {
        let wrong = |reason: String| {
            problems.add(&text.place, format!("warm key `{}`: {reason}", text.value));
        };
        match Key::new(text.value.clone()) {
            Err(invalid) => wrong(invalid.to_string()),
            Ok(key) if pattern.is_some_and(|pattern| !pattern.value.matches(&key)) => {
                wrong("it does not match the policy's pattern".to_owned());
            }
            Ok(key) => keys.push(key),
        }
    }
    if keys.len() > WARM_MAX {
        problems.add(
            &place,
            format!("a policy has more than {WARM_MAX} warm keys"),
        );
    }
    keys
}

fn required<T, E: std::fmt::Display>(
    fields: &mut Fields<'_>,
    key: &str,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Option<Located<T>> {
    if !fields.has(key) {
        fields
            .problems
            .add(&fields.place, format!("the policy has no `{key}`"));
    }
    fields.parsed(key, parse)
}

/// Reads the name of the policy's upstream. Without one, only applications write the values.
fn source(
    fields: &mut Fields<'_>,
    pattern: Option<&Located<Glob>>,
    upstreams: &DeclaredUpstreams,
    proxies: &[ProxySettings],
) -> Option<Located<Arc<str>>> {
    let (place, problems) = (fields.place_of("leases"), fields.problems);
    if fields.boolean("leases") != Some(true) {
        // Settings such as `ttl` show that a pattern near a proxy's name was meant for the proxy.
        let is_misspelled = pattern
            .is_some_and(|pattern| respelled(&pattern.value, proxies).is_some())
            && beyond_storage(fields).next().is_some();
        let is_storage_only = OF_STORAGE.iter().any(|key| fields.has(key)) && !is_misspelled;
        if !fields.has("upstream") && is_storage_only {
            check_storage_only(fields);
            return Some(Located::new("".into(), place));
        }
        if !fields.has("upstream") && !proxies.is_empty() {
            // An invalid pattern has its own error, and may well be meant for a proxy.
            let pattern = pattern?;
            problems.add(&pattern.place, missing_prefix(&pattern.value, proxies));
            return None;
        }
        return required(fields, "upstream", |name| find_upstream(name, upstreams));
    }
    let of_upstreams = ["upstream"].into_iter().chain(OF_UPSTREAMS);
    for key in of_upstreams.filter(|key| fields.has(key)) {
        let reason = format!(
            "`{key}` applies only to values from an upstream and cannot be combined with `leases: true`"
        );
        problems.add(&fields.place_of(key), reason);
    }
    Some(Located::new("".into(), place))
}

/// Explains a pattern that neither begins with a proxy's name nor has an upstream.
fn missing_prefix(pattern: &Glob, proxies: &[ProxySettings]) -> String {
    let text = pattern.as_str();
    let path = match text.split_once("://") {
        Some((_, address)) => address.split_once('/').map_or("*", |(_, path)| path),
        None => text.trim_start_matches('/'),
    };
    let prefixed = |proxy: &ProxySettings| match path.strip_prefix(&*proxy.name) {
        Some("" | "*") => format!("`{}/*`", proxy.name),
        _ => format!("`{}/{path}`", proxy.name),
    };
    let examples: Vec<String> = match respelled(pattern, proxies) {
        Some(corrected) => vec![format!("`{corrected}`")],
        None => proxies.iter().take(NAMES_SHOWN_MAX).map(prefixed).collect(),
    };
    format!(
        "`{pattern}` does not begin with a proxy's name and `/`, as its keys do: write {}, or set `upstream` if the policy is for other keys",
        examples.join(" or ")
    )
}

/// Corrects a pattern whose first segment is close to a proxy's name.
fn respelled(pattern: &Glob, proxies: &[ProxySettings]) -> Option<String> {
    let (first, rest) = pattern.as_str().split_once('/')?;
    let name = closest(first, proxies.iter().map(|proxy| &*proxy.name))?;
    (name != first).then(|| format!("{name}/{rest}"))
}

/// Rejects the settings that would have no effect without an upstream or leases, such as a `ttl`,
/// which does not apply to a Set.
fn check_storage_only(fields: &Fields<'_>) {
    for key in beyond_storage(fields) {
        let needed = if OF_UPSTREAMS.contains(&key) {
            "an `upstream`"
        } else {
            "an `upstream` or `leases: true`"
        };
        let reason = format!(
            "`{key}` has no effect on values that clients Set; remove it, or give the policy {needed}"
        );
        fields.problems.add(&fields.place_of(key), reason);
    }
}

/// Returns the policy's keys that need an upstream or leases.
fn beyond_storage(fields: &Fields<'_>) -> impl Iterator<Item = &'static str> {
    let keys = POLICY.built.iter().copied();
    keys.filter(|key| {
        !OF_STORAGE.contains(key) && !OF_EVERY_POLICY.contains(key) && fields.has(key)
    })
}

fn tags(fields: &mut Fields<'_>, pattern: Option<&Located<Glob>>) -> Vec<TextTemplate> {
    let place = fields.place_of("tags");
    let problems = fields.problems;
    let mut tags = Vec::new();
    for tag in fields.texts("tags") {
        let wrong =
            |reason: String| problems.add(&tag.place, format!("tag `{}`: {reason}", tag.value));
        match TextTemplate::parse(&tag.value) {
            Err(reason) => wrong(reason.to_string()),
            Ok(_) if tag.value.is_empty() => wrong("it is empty".to_owned()),
            // Tags are replicated and shown: a secret must not get there.
            Ok(template) if template.secrets().next().is_some() => {
                wrong("a tag cannot contain a secret".to_owned())
            }
            Ok(template) => {
                if let Some(pattern) =
                    pattern.filter(|pattern| template.captures_max() > pattern.value.stars())
                {
                    wrong(too_many(template.captures_max(), &pattern.value));
                }
                tags.push(template);
            }
        }
    }
    if tags.len() > TAGS_MAX {
        problems.add(&place, format!("a policy has more than {TAGS_MAX} tags"));
    }
    tags
}

/// Checks that the pattern has every capture that the upstream's URL and headers use.
fn check_captures(
    pattern: &Located<Glob>,
    upstream: &str,
    upstreams: &DeclaredUpstreams,
    problems: &Problems,
) {
    let Some((place, Some(spec))) = upstreams.get(upstream) else {
        return;
    };
    for (what, captures_max) in spec.kind().captures() {
        if captures_max > pattern.value.stars() {
            let reason = format!(
                "upstream `{upstream}` ({place}), {what}: {}",
                too_many(captures_max, &pattern.value)
            );
            problems.add(&pattern.place, reason);
        }
    }
}

fn too_many(captures_max: usize, pattern: &Glob) -> String {
    format!(
        "`{{{captures_max}}}` is not captured: `{pattern}` has {} `*`",
        pattern.stars()
    )
}
