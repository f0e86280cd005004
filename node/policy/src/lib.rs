//! Per-key caching policies, and the arithmetic of value lifetimes and retry delays.
//!
//! The first policy whose pattern matches a key applies alone. The arithmetic is pure: randomness
//! and upstream latency are passed in as arguments.

pub mod accept;
pub mod cover_index;
pub mod directives;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod glob;
mod prefix_index;
pub mod proxy;
pub mod redis;
pub mod refresh_point;
pub mod rules;
pub mod source;
pub mod write;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Key,
    database::{self, DATABASES, Database},
    limits::{TAG_BYTES_MAX, VALUE_BYTES_DEFAULT},
    peer::Lifetime,
    timeline::{FOREVER, Millis},
};
pub(crate) use holdfast_upstream::directives::{ExplicitSettings, millis};
use holdfast_upstream::{CacheDirectives, secret::Secrets, template::TextTemplate};

use self::{
    accept::AcceptRules,
    glob::{Captures, Glob},
    prefix_index::PrefixIndex,
    refresh_point::RefreshPoint,
    rules::FetchingPolicy,
    source::SourceHash,
    write::WriteRules,
};

/// The configured policies, in matching order.
#[derive(Debug, Clone)]
pub struct Policies {
    declared: Arc<[Policy]>,
    /// One for each declared policy, or none if the policies were built in code.
    sources: Arc<[SourceHash]>,
    prefix_index: Arc<PrefixIndex>,
    /// Whether every key may be evicted, in database 0 and in the others.
    evicts_all_keys: [bool; 2],
    /// Gives keys that match no policy their size limit, and their times under a lease.
    others: Arc<Policy>,
    pub node: NodeSettings,
}

/// The settings beside the policies that reads and fetches need, and that a reload replaces with them. They may
/// differ between nodes, so the policy hash leaves them out.
#[derive(Debug, Clone, Default)]
pub struct NodeSettings {
    pub failover: FailoverSettings,
    pub redis: redis::RedisSettings,
    pub proxies: Vec<Arc<proxy::ProxySettings>>,
    /// The keys of the cachish API's items.
    pub cachish_keys: std::collections::BTreeSet<Bytes>,
    /// The upstreams with `limits_per: node`.
    pub per_node_upstreams: std::collections::BTreeSet<String>,
    /// The `retry_after` of each upstream that sets it.
    pub retry_after: std::collections::BTreeMap<String, RetryAfterScope>,
}

/// The scope of the delay that the `Retry-After` of a 429 or 403 requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAfterScope {
    Upstream,
    Key,
}

/// The `failover` section of the configuration.
#[derive(Debug, Clone, Copy, Default)]
pub struct FailoverSettings {
    /// The time without a leader after which failover mode begins. `None` turns it off.
    pub after: Option<Duration>,
    /// The size of the overlay. Defaults to a share of the memory limit.
    pub max_bytes: Option<u64>,
}

/// One policy, every parameter resolved.
#[derive(Debug, Clone)]
pub struct Policy {
    pub pattern: Glob,
    /// The name of a configured upstream. Empty if applications write the values.
    pub upstream: Arc<str>,
    /// The freshness lifetime, unless the origin gives one.
    pub ttl: Duration,
    /// Bounds on the freshness that remains when a value arrives, after its `Age` is subtracted.
    pub min_ttl: Duration,
    pub max_ttl: Duration,
    /// Whether the origin's cache directives apply.
    pub origin: OriginHeaders,
    /// Share of a lifetime by which it may be shorter, 0 to 1.
    pub ttl_jitter: f64,
    /// Share of the lifetime after which a refresh is due, 0 to 1; 0 turns refreshing ahead off.
    pub eager_refresh_threshold: f64,
    pub min_refresh_interval: Duration,
    pub refresh: Refresh,
    /// The queue priority when the upstream is saturated.
    pub priority: Priority,
    /// Matching keys that are fetched without a reader if they are missing.
    pub warm: Vec<Key>,
    pub read: Read,
    pub fetch_on_miss: FetchOnMiss,
    /// The value served while the first fetch runs in the background.
    pub placeholder: Option<Bytes>,
    pub stale_while_revalidate: Window,
    pub stale_if_error: Window,
    /// How long an expired value is kept for revalidation.
    pub keep: Window,
    /// How long a reader waits for a fetch before it gets the old value. With 0 it never waits.
    pub soft_timeout: Duration,
    /// How long a reader without any value waits.
    pub hard_timeout: Duration,
    /// How long a "not found" is cached. It is served for as long again while it is revalidated.
    pub negative_ttl: Duration,
    pub on_not_found: OnNotFound,
    /// How long a failed miss is remembered.
    pub error_ttl: Duration,
    /// Defaults to a twentieth of `ttl`, and at least a second.
    pub retry_base: Option<Duration>,
    /// At least 1.
    pub retry_multiplier: f64,
    pub retry_cap: Duration,
    /// Which fetched values are accepted.
    pub wanted: AcceptRules,
    /// A larger value is refused if a client writes it, and only goes to its waiters if it is fetched.
    pub max_value_bytes: u64,
    /// Logs show a hash of each key instead of the key.
    pub redact_keys: bool,
    /// Tag templates. They use no secrets, and only captures that the pattern has.
    pub tags: Vec<TextTemplate>,
    pub retention: Retention,
    pub explicit: ExplicitSettings,
}

/// The space that a policy's entries may take, and whether they give way.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    pub eviction: Eviction,
    /// The quota on the logical size of all matching entries, over all shards.
    pub max_bytes: Option<u64>,
    /// Whether these settings and `max_value_bytes` also apply outside database 0.
    pub in_all_databases: bool,
}

/// Which of a policy's entries may be evicted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Eviction {
    /// Those that can be fetched from an upstream or computed under a lease again.
    #[default]
    Refetchable,
    /// Also the values that clients Set.
    All,
    /// None.
    Never,
}

impl Eviction {
    /// Returns the name used in the configuration.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Refetchable => "refetchable",
            Self::All => "all",
            Self::Never => "never",
        }
    }
}

/// Which values are refreshed ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refresh {
    /// Those that were read since their last refresh. The configuration's `by_rate` narrows this.
    OnAccess,
    /// All values.
    Always,
    /// None. A value is refreshed only when a reader finds it stale.
    Never,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    Low,
    Normal,
    High,
}

/// When readers get the stored value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// As long as it may be served; it is refreshed ahead.
    RefreshAhead,
    /// Only if the upstream, which is called for every read, fails to respond.
    NetworkFirst,
}

/// Whether a reader without any value waits for the fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchOnMiss {
    Sync,
    Async,
}

/// What happens to a stored value when the origin responds with "not found".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnNotFound {
    /// The value stays, and the fetch counts as failed.
    KeepOld,
    /// A negative entry replaces the value.
    Negative,
}

/// Whether to honour `Cache-Control` and related headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OriginHeaders {
    Honour,
    Ignore,
}

/// A stale window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Window {
    For(Duration),
    Forever,
}

/// A key's policy, with the captures of its pattern.
#[derive(Debug, Clone)]
pub struct Matched<'a> {
    pub policy: &'a Policy,
    pub captures: Captures<'a>,
}

impl Matched<'_> {
    /// Renders the policy's tags for `key`. Returns `None` if one is empty or too long.
    pub fn tags(&self, key: &Key) -> Option<Vec<String>> {
        let fill = |template: &TextTemplate| {
            let filled = template.fill(key, self.captures.as_slice(), &Secrets::default());
            filled.ok().filter(|tag| is_tag(tag))
        };
        self.policy.tags.iter().map(fill).collect()
    }
}

pub fn is_tag(text: &str) -> bool {
    (1..=TAG_BYTES_MAX).contains(&text.len())
}

impl Policies {
    /// Returns the key's policy and captures, or `None` if the key has no upstream.
    pub fn find<'a>(&'a self, key: &'a [u8]) -> Option<Matched<'a>> {
        let policy = self.of(key)?;
        Some(Matched {
            policy,
            captures: policy.pattern.captures(self.without_variant(key))?,
        })
    }

    /// Like `find`, but skips the captures, which allocate. Used on every read.
    pub fn of(&self, key: &[u8]) -> Option<&Policy> {
        self.first(key).filter(|policy| policy.has_upstream())
    }

    /// Like `of`, and also returns the fingerprint of what the policy fetches.
    #[inline]
    pub fn sourced(&self, key: &[u8]) -> (Option<&Policy>, SourceHash) {
        let fetching = self.fetching(key);
        let source = fetching.map(|it| it.source).unwrap_or_default();
        (fetching.map(|it| it.policy), source)
    }

    /// Like `of`, with all that a read needs.
    #[inline]
    fn fetching(&self, key: &[u8]) -> Option<FetchingPolicy<'_>> {
        self.fetching_at(self.position_in_default_database(key)?)
    }

    /// Returns the policy at a position, if it has an upstream.
    #[inline]
    pub fn fetching_at(&self, position: usize) -> Option<FetchingPolicy<'_>> {
        let policy = &self.declared[position];
        policy.has_upstream().then(|| FetchingPolicy {
            policy,
            position,
            source: self.sources.get(position).copied().unwrap_or_default(),
        })
    }

    /// Returns disjoint prefixes that cover the keys with an upstream.
    pub fn fetched_prefixes(&self) -> Vec<Bytes> {
        let fetching = self.iter().filter(|policy| policy.has_upstream());
        let mut prefixes: Vec<Bytes> = fetching
            .map(|policy| policy.pattern.literal_prefix().into())
            .collect();
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        prefixes
    }

    /// Gives each policy the fingerprint of what it fetches.
    pub fn with_sources(self, source_of: impl Fn(&Policy) -> SourceHash) -> Self {
        let sources = self.declared.iter().map(source_of).collect();
        Self { sources, ..self }
    }

    /// Returns the policy for a value that is made under a lease.
    pub fn leased(&self, key: &[u8]) -> &Policy {
        self.first(key).unwrap_or(&self.others)
    }

    /// Returns the first matching policy of a key in database 0, with or without an upstream.
    pub fn first(&self, key: &[u8]) -> Option<&Policy> {
        self.declared.get(self.position_in_default_database(key)?)
    }

    /// Returns the policy that limits the key's storage, in any database.
    pub fn storing(&self, key: &[u8]) -> Option<&Policy> {
        self.declared.get(self.position(key)?)
    }

    /// Returns the rules for a value that a client writes.
    pub fn for_write(&self, key: &[u8]) -> WriteRules<'_> {
        let policy = self.storing(key);
        let limit = policy.unwrap_or(&self.others).max_value_bytes;
        WriteRules::new(policy.filter(|_| !database::is_reserved(key)), limit)
    }

    /// Returns the settings that the policy of `key` sets explicitly.
    pub fn explicit(&self, key: &[u8]) -> ExplicitSettings {
        self.storing(key).unwrap_or(&self.others).explicit
    }

    /// Returns the retention of the key's policy, or the default one.
    pub fn retention(&self, key: &[u8]) -> Retention {
        self.storing(key).unwrap_or(&self.others).retention
    }

    /// Returns the quota of each declared policy.
    pub fn quotas(&self) -> impl Iterator<Item = Option<u64>> {
        self.iter().map(|policy| policy.retention.max_bytes)
    }

    /// Returns whether any policy, or the default for keys without one, evicts values that clients Set.
    pub fn evicts_client_values(&self) -> bool {
        let mut all = self.iter().chain([&*self.others]);
        all.any(|policy| policy.retention.eviction == Eviction::All)
    }

    /// Returns whether every key of a database may be evicted, whoever wrote it.
    pub fn evicts_all_keys(&self, database: Database) -> bool {
        self.evicts_all_keys[usize::from(database != Database::DEFAULT)]
    }

    /// Returns disjoint prefixes that cover the stored keys of the policy at `position`.
    pub fn stored_prefixes(&self, position: usize) -> Vec<Bytes> {
        let policy = &self.declared[position];
        let prefix = Bytes::from(policy.pattern.literal_prefix());
        if !policy.retention.in_all_databases || database::MARKER.starts_with(&prefix) {
            return vec![prefix];
        }
        let databases = (0..DATABASES).filter_map(Database::new);
        databases.map(|database| database.stored(&prefix)).collect()
    }

    /// Returns the index of the policy that limits the key's storage, in the order of `iter`. Outside
    /// database 0, only policies with `databases: all` match.
    pub fn position(&self, key: &[u8]) -> Option<usize> {
        if !database::is_reserved(key) {
            return self.position_in_default_database(key);
        }
        let name = database::name(key);
        self.prefix_index.first(name, |place| {
            let policy = &self.declared[place];
            policy.retention.in_all_databases && policy.pattern.matches(name)
        })
    }

    fn position_in_default_database(&self, key: &[u8]) -> Option<usize> {
        if database::is_reserved(key) {
            return None;
        }
        let key = self.without_variant(key);
        let matches = |place: usize| self.declared[place].pattern.matches(key);
        self.prefix_index.first(key, matches)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Policy> {
        self.declared.iter()
    }

    pub fn new(declared: Vec<Policy>, others: Policy) -> Self {
        let patterns = declared.iter().map(|policy| &policy.pattern);
        Self {
            prefix_index: Arc::new(PrefixIndex::of(patterns)),
            evicts_all_keys: [true, false]
                .map(|is_default| evicts_all_keys(&declared, &others, is_default)),
            declared: declared.into(),
            sources: Vec::new().into(),
            others: Arc::new(others),
            node: NodeSettings::default(),
        }
    }
}

fn evicts_all_keys(declared: &[Policy], others: &Policy, is_default_database: bool) -> bool {
    // No key is empty.
    let any_key = Glob::parse("?*").unwrap_or_default();
    let applies = |policy: &&Policy| is_default_database || policy.retention.in_all_databases;
    for policy in declared.iter().filter(applies) {
        if policy.retention.eviction != Eviction::All {
            return false;
        }
        if policy.pattern.covers(&any_key) {
            return true;
        }
    }
    others.retention.eviction == Eviction::All
}

impl Default for Policies {
    fn default() -> Self {
        Self::from_iter([])
    }
}

impl FromIterator<Policy> for Policies {
    fn from_iter<I: IntoIterator<Item = Policy>>(policies: I) -> Self {
        Self::new(Vec::from_iter(policies), Policy::new(Glob::default(), ""))
    }
}

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);
/// A year.
const MAX_TTL: Duration = Duration::from_secs(31_557_600);

impl Policy {
    /// Creates a policy with default settings.
    pub fn new(pattern: Glob, upstream: impl Into<Arc<str>>) -> Self {
        Self {
            pattern,
            upstream: upstream.into(),
            ttl: 60 * SECOND,
            min_ttl: Duration::ZERO,
            max_ttl: MAX_TTL,
            origin: OriginHeaders::Honour,
            ttl_jitter: 0.10,
            eager_refresh_threshold: 0.80,
            min_refresh_interval: SECOND,
            refresh: Refresh::OnAccess,
            priority: Priority::Normal,
            warm: Vec::new(),
            read: Read::RefreshAhead,
            fetch_on_miss: FetchOnMiss::Sync,
            placeholder: None,
            stale_while_revalidate: Window::For(10 * SECOND),
            stale_if_error: Window::For(30 * DAY),
            keep: Window::For(3_600 * SECOND),
            soft_timeout: SECOND / 10,
            hard_timeout: 4 * SECOND,
            negative_ttl: 5 * SECOND,
            on_not_found: OnNotFound::KeepOld,
            error_ttl: SECOND,
            retry_base: None,
            retry_multiplier: 1.5,
            retry_cap: 60 * SECOND,
            wanted: AcceptRules::default(),
            max_value_bytes: VALUE_BYTES_DEFAULT as u64,
            redact_keys: false,
            tags: Vec::new(),
            retention: Retention::default(),
            explicit: ExplicitSettings::default(),
        }
    }

    /// Returns how long a read waits for the refresh of a value that is no longer served at once.
    pub fn refresh_wait(&self) -> Duration {
        if self.explicit.soft_timeout {
            self.soft_timeout
        } else {
            self.hard_timeout
        }
    }

    pub(crate) fn has_upstream(&self) -> bool {
        !self.upstream.is_empty()
    }

    /// Computes the lifetime of a value that was just fetched, given the origin's directives.
    /// `random` is uniform in 0 to 1, `usual_fetch` is the upstream's average latency, and
    /// `after_miss` means that nothing was stored before.
    pub fn lifetime(
        &self,
        caching: &CacheDirectives,
        random: f64,
        usual_fetch: Duration,
        after_miss: bool,
    ) -> Lifetime {
        self.lifetime_with(
            RefreshPoint::Early { after_miss },
            caching,
            random,
            usual_fetch,
        )
    }

    /// Like [`Self::lifetime`], with any refresh point.
    pub fn lifetime_with(
        &self,
        point: RefreshPoint,
        caching: &CacheDirectives,
        random: f64,
        usual_fetch: Duration,
    ) -> Lifetime {
        let random = random.clamp(0.0, 1.0);
        let life = caching.lifetime.unwrap_or(self.ttl);
        // Not `clamp`, which panics if the bounds contradict each other.
        let remaining = life
            .saturating_sub(caching.age)
            .max(self.min_ttl)
            .min(self.max_ttl);
        // The origin's stale windows began when the value went stale there.
        let overdue = caching.age.saturating_sub(life);
        let ends_in_ms = caching.ends_in.map_or(FOREVER, millis);
        let remaining_ms = scaled(remaining, 1.0 - self.ttl_jitter * random).min(ends_in_ms);
        let window = |stated: Option<Duration>, own: Window| {
            let window_ms = stated.map_or(own.as_millis(), |stated| {
                millis(stated.saturating_sub(overdue))
            });
            match ends_in_ms {
                FOREVER => window_ms,
                _ => window_ms.min(ends_in_ms - remaining_ms),
            }
        };
        let age_ms = millis(caching.age);
        let mut refresh_after_ms = self.refresh_after(point, remaining_ms, random, usual_fetch);
        let mut min_refresh_interval_ms = millis(self.min_refresh_interval);
        // The interval is also a lower bound on freshness. Where that could outlast the source's
        // limit, the refresh point enforces the interval instead.
        if caching.ends_in.is_some() || (age_ms > 0 && remaining_ms < min_refresh_interval_ms) {
            let earliest = min_refresh_interval_ms.saturating_add(millis(usual_fetch));
            refresh_after_ms = refresh_after_ms.max(earliest);
            min_refresh_interval_ms = 0;
        }
        Lifetime {
            fresh_ms: remaining_ms.saturating_add(age_ms),
            refresh_after_ms: refresh_after_ms.saturating_add(age_ms),
            stale_while_revalidate_ms: window(
                caching.stale_while_revalidate,
                self.stale_while_revalidate,
            ),
            stale_if_error_ms: window(caching.stale_if_error, self.stale_if_error),
            min_refresh_interval_ms,
            keep_ms: self.keep.as_millis(),
        }
    }

    /// Computes the lifetime of a cached "not found".
    pub fn negative_lifetime(&self, random: f64, usual_fetch: Duration) -> Lifetime {
        let point = RefreshPoint::Early { after_miss: false };
        self.negative_lifetime_with(point, random, usual_fetch)
    }

    /// Like [`Self::negative_lifetime`], with any refresh point.
    pub fn negative_lifetime_with(
        &self,
        point: RefreshPoint,
        random: f64,
        usual_fetch: Duration,
    ) -> Lifetime {
        let fresh_ms = scaled(self.negative_ttl, 1.0 - self.ttl_jitter * random);
        Lifetime {
            fresh_ms,
            refresh_after_ms: self.refresh_after(point, fresh_ms, random, usual_fetch),
            stale_while_revalidate_ms: millis(self.negative_ttl),
            stale_if_error_ms: 0,
            min_refresh_interval_ms: millis(self.min_refresh_interval),
            keep_ms: 0,
        }
    }

    /// Drops the cache directives if the policy ignores them. Expiry at the source always applies.
    pub fn heeded(&self, caching: CacheDirectives) -> CacheDirectives {
        match self.origin {
            OriginHeaders::Honour => caching,
            OriginHeaders::Ignore => CacheDirectives {
                ends_in: caching.ends_in,
                ..CacheDirectives::default()
            },
        }
    }

    /// Returns the age at which a value is refreshed that a client set through a node without this
    /// policy. It mirrors that of a fetched value.
    pub fn refresh_after_plain(&self) -> Millis {
        let share = if self.is_refreshed_ahead() {
            self.eager_refresh_threshold
        } else {
            1.0
        };
        scaled(self.ttl, share).max(millis(self.min_refresh_interval))
    }

    /// Returns the maximum delay after a first failure.
    pub fn retry_base(&self) -> Duration {
        let default = || default_retry_base(self.ttl).min(self.retry_cap);
        self.retry_base.unwrap_or_else(default)
    }

    /// Returns the jittered backoff after `count` consecutive failures, counted from 1.
    pub fn retry_delay(&self, count: u32, random: f64) -> Duration {
        let earlier = i32::try_from(count.saturating_sub(1)).unwrap_or(i32::MAX);
        let grown = self.retry_base().as_secs_f64() * self.retry_multiplier.powi(earlier);
        // `grown` may be infinite, never NaN: the base is not 0 and the multiplier at least 1.
        let delay = grown.min(self.retry_cap.as_secs_f64());
        Duration::from_secs_f64(delay * (0.5 + 0.5 * random.clamp(0.0, 1.0)))
    }
}

impl Window {
    pub fn as_millis(self) -> Millis {
        match self {
            Self::For(duration) => millis(duration),
            Self::Forever => FOREVER,
        }
    }
}

pub fn default_retry_base(ttl: Duration) -> Duration {
    SECOND.max(ttl / 20)
}

/// Returns a fraction of a duration, at most all of it.
fn scaled(duration: Duration, share: f64) -> Millis {
    let all = millis(duration);
    // A cast from a float saturates, and is exact enough: a millisecond in 285,000 years.
    ((all as f64 * share).round() as Millis).min(all)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::timeline::Timeline;
    use proptest::prelude::*;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    fn policy(pattern: &str) -> Policy {
        Policy {
            stale_if_error: Window::Forever,
            ..Policy::new(Glob::parse(pattern).unwrap(), "u")
        }
    }

    fn unsaid() -> CacheDirectives {
        CacheDirectives::default()
    }

    #[test]
    fn the_first_policy_that_matches_decides() {
        let policies =
            Policies::from_iter([policy("user/*/profile"), policy("user/*"), policy("*.json")]);
        let matched = policies.find(b"user/7/profile").unwrap();
        assert_eq!(
            (matched.policy.pattern.as_str(), matched.captures.get(1)),
            ("user/*/profile", Some(b"7".as_slice()))
        );
        assert_eq!(
            policies.find(b"user/7").unwrap().policy.pattern.as_str(),
            "user/*"
        );
        assert_eq!(
            policies.find(b"a.json").unwrap().policy.pattern.as_str(),
            "*.json"
        );
        assert!(policies.find(b"other").is_none());
        for key in ["user/7/profile", "user/7", "a.json", "other"] {
            let found = policies
                .find(key.as_bytes())
                .map(|matched| matched.policy.pattern.as_str());
            assert_eq!(
                policies
                    .of(key.as_bytes())
                    .map(|policy| policy.pattern.as_str()),
                found
            );
        }
    }

    #[test]
    fn lifetime_follows_the_default_policy() {
        let policy = policy("*");
        let lifetime = policy.lifetime(&unsaid(), 0.0, Duration::from_millis(50), false);
        assert_eq!(
            (lifetime.fresh_ms, lifetime.refresh_after_ms),
            (60_000, 48_000)
        );
        assert_eq!(
            (
                lifetime.stale_while_revalidate_ms,
                lifetime.stale_if_error_ms
            ),
            (10_000, FOREVER)
        );
        assert_eq!(
            policy
                .lifetime(&unsaid(), 1.0, Duration::ZERO, false)
                .fresh_ms,
            54_000
        );
        // A slow upstream is asked earlier, and after a miss chance decides.
        let slow = |seconds| {
            let usual_fetch = Duration::from_secs(seconds);
            policy
                .lifetime(&unsaid(), 0.0, usual_fetch, false)
                .refresh_after_ms
        };
        assert_eq!(
            [slow(5), slow(7), slow(8), slow(60)],
            [40_000, 32_000, 30_000, 30_000]
        );
        assert_eq!(
            policy
                .lifetime(&unsaid(), 0.0, Duration::ZERO, true)
                .refresh_after_ms,
            18_000
        );
        assert_eq!(
            policy
                .lifetime(&unsaid(), 1.0, Duration::ZERO, true)
                .refresh_after_ms,
            43_200
        );
    }

    #[test]
    fn source_expiry_caps_fresh_and_stale_windows() {
        let policy = policy("*");
        let life = |seconds| {
            let caching = CacheDirectives {
                ends_in: Some(Duration::from_secs(seconds)),
                ..unsaid()
            };
            let lifetime = policy.lifetime(&caching, 0.0, Duration::ZERO, false);
            [
                lifetime.fresh_ms,
                lifetime.stale_while_revalidate_ms,
                lifetime.stale_if_error_ms,
            ]
        };
        assert_eq!(life(0), [0, 0, 0]);
        assert_eq!(life(30), [30_000, 0, 0]);
        assert_eq!(life(100), [60_000, 10_000, 40_000]);
        assert_eq!(life(3_600), [60_000, 10_000, 3_540_000]);
    }

    #[test]
    fn expiry_at_the_source_outranks_every_setting() {
        let policy = Policy {
            origin: OriginHeaders::Ignore,
            min_ttl: 30 * SECOND,
            min_refresh_interval: 30 * SECOND,
            ..policy("*")
        };
        for ends_in_ms in [50, 2_000, 100_000] {
            let caching = policy.heeded(CacheDirectives {
                ends_in: Some(Duration::from_millis(ends_in_ms)),
                ..unsaid()
            });
            let lifetime = policy.lifetime(&caching, 0.0, Duration::ZERO, false);
            // The fetch began at 0 and took 50 ms.
            let timeline = Timeline::from_lifetime(50, 50, 0, &lifetime);
            assert_eq!(timeline.expires_at(), ends_in_ms);
            assert!(timeline.refresh_at >= 30_000);
        }
    }

    #[test]
    fn value_expired_by_age_is_neither_fresh_nor_refetched_at_once() {
        const NOW: Millis = 1_000_000;
        let caching = CacheDirectives {
            lifetime: Some(60 * SECOND),
            age: 70 * SECOND,
            stale_while_revalidate: Some(30 * SECOND),
            ..unsaid()
        };
        let lifetime = policy("*").lifetime(&caching, 0.0, Duration::ZERO, false);
        let timeline = Timeline::from_lifetime(NOW, 0, 70_000, &lifetime);
        assert_eq!(timeline.fresh_until, NOW);
        assert_eq!(timeline.refresh_at, NOW + 1_000);
        assert_eq!(timeline.stale_until(), NOW + 20_000);
    }

    #[test]
    fn zero_threshold_disables_refresh_ahead() {
        let policy = Policy {
            eager_refresh_threshold: 0.0,
            ..policy("*")
        };
        assert_eq!(
            policy
                .lifetime(&unsaid(), 0.5, Duration::ZERO, false)
                .refresh_after_ms,
            FOREVER
        );
        assert_eq!(
            policy
                .lifetime(&unsaid(), 0.5, Duration::ZERO, true)
                .refresh_after_ms,
            FOREVER
        );
    }

    #[test]
    fn retry_delay_grows_to_the_cap() {
        let policy = policy("*");
        let delays = [1, 2, 3, 100, u32::MAX].map(|count| policy.retry_delay(count, 1.0));
        assert_eq!(
            delays,
            [3_000, 4_500, 6_750, 60_000, 60_000].map(Duration::from_millis)
        );
        assert_eq!(policy.retry_delay(1, 0.0), Duration::from_millis(1_500));
        assert_eq!(policy.retry_delay(0, 1.0), policy.retry_delay(1, 1.0));
    }

    /// As after a bulk load: what comes due together stays together, if nothing spreads it.
    #[test]
    fn a_hundred_thousand_keys_loaded_within_ten_seconds_are_refreshed_evenly_soon_after() {
        const KEYS: usize = 100_000;
        let (policy, mut chance) = (policy("*"), StdRng::seed_from_u64(7));
        let ttl = millis(policy.ttl);
        let mut seconds = vec![0u64; 60];
        for _ in 0..KEYS {
            let mut at = chance.random_range(0..10_000);
            let mut is_first = true;
            // Over the third lifetime.
            while at < 3 * ttl {
                if at >= 2 * ttl {
                    seconds[((at - 2 * ttl) / 1_000) as usize] += 1;
                }
                let usual = Duration::from_millis(20);
                let lifetime = policy.lifetime(&unsaid(), chance.random(), usual, is_first);
                at += lifetime.refresh_after_ms;
                is_first = false;
            }
        }
        let mean = seconds.iter().sum::<u64>() / 60;
        assert!(mean > 1_000, "{seconds:?}");
        assert!(
            seconds.iter().all(|&refreshes| refreshes <= 2 * mean),
            "{seconds:?}"
        );
    }

    prop_compose! {
        fn any_policy()(ttl in 0..10_000_000u64, ttl_jitter in 0.0..=1.0f64, threshold in 0.0..=1.0f64, interval in 0..100_000u64,
                        base in 1..1_000_000u64, multiplier in 1.0..=100.0f64, cap in 1..1_000_000u64) -> Policy {
            Policy {
                ttl: Duration::from_millis(ttl),
                ttl_jitter,
                eager_refresh_threshold: threshold,
                min_refresh_interval: Duration::from_millis(interval),
                retry_base: Some(Duration::from_millis(base)),
                retry_multiplier: multiplier,
                retry_cap: Duration::from_millis(cap),
                ..policy("*")
            }
        }
    }

    proptest! {
        #[test]
        fn jitter_only_shortens(policy in any_policy(), random in 0.0..=1.0f64, miss: bool) {
            let fresh = policy.lifetime(&unsaid(), random, Duration::ZERO, miss).fresh_ms as f64;
            let ttl = policy.ttl.as_millis() as f64;
            prop_assert!(fresh <= ttl && fresh >= ttl * (1.0 - policy.ttl_jitter) - 1.0);
        }

        #[test]
        fn refresh_lead_time_is_bounded(policy in any_policy(), random in 0.0..=1.0f64, usual in 0..100_000u64, miss: bool) {
            prop_assume!(policy.eager_refresh_threshold > 0.0);
            let lifetime = policy.lifetime(&unsaid(), random, Duration::from_millis(usual), miss);
            let refresh = lifetime.refresh_after_ms;
            prop_assert!(refresh + (4 * usual).min(lifetime.fresh_ms / 2) <= lifetime.fresh_ms);
            let share = if miss { 0.3 + 0.5 * random } else { policy.eager_refresh_threshold };
            prop_assert!(refresh as f64 >= share.min(0.5) * lifetime.fresh_ms as f64 - 1.0);
            prop_assert!(refresh as f64 <= share * lifetime.fresh_ms as f64 + 1.0);
            prop_assert_eq!(lifetime.min_refresh_interval_ms, policy.min_refresh_interval.as_millis() as u64);
        }

        #[test]
        fn refresh_after_miss_is_jittered_within_bounds(policy in any_policy(), random in 0.0..=1.0f64) {
            prop_assume!(policy.eager_refresh_threshold > 0.0);
            let policy = Policy { min_refresh_interval: Duration::ZERO, ..policy };
            let lifetime = policy.lifetime(&unsaid(), random, Duration::ZERO, true);
            let share = lifetime.refresh_after_ms as f64;
            let fresh = lifetime.fresh_ms as f64;
            prop_assert!(share >= 0.3 * fresh - 1.0 && share <= 0.8 * fresh + 1.0);
        }

        #[test]
        fn a_retry_waits_between_half_and_all_of_its_delay(policy in any_policy(), count: u32, random in 0.0..=1.0f64) {
            let full = policy.retry_delay(count, 1.0);
            let delay = policy.retry_delay(count, random);
            prop_assert!(full <= policy.retry_cap);
            prop_assert!(delay <= full && delay + Duration::from_nanos(2) >= full / 2);
            prop_assert!(full >= policy.retry_base().min(policy.retry_cap).saturating_sub(Duration::from_nanos(2)));
            prop_assert!(policy.retry_delay(count.saturating_add(1), 1.0) >= full);
        }
    }
}
