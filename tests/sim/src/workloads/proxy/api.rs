//! Generates an API, and the proxy's settings for it. A seed gives it only some habits of real APIs,
//! so that one fault does not hide the others.

use std::time::Duration;

use super::{ORIGIN, PORT};
use crate::{
    machine::Machine,
    world::{Setup, World},
};

pub(super) const UPSTREAM_KEY: &str = "Bearer upstream";
/// The default `hard_timeout`.
pub(super) const HARD_TIMEOUT: Duration = Duration::from_secs(4);
/// The `max_value_bytes` of every policy, and the size of the bodies that exceed it.
const VALUE_BYTES_MAX: usize = 16 << 10;
pub(super) const LARGE_BODY_BYTES: usize = 80 << 10;
/// Each `Cache-Control`, with its lifetime and its own stale window in seconds.
const CACHE_CONTROLS: &[(&str, u64, Option<u64>)] = &[
    ("max-age=2", 2, None),
    ("max-age=2", 2, None),
    ("public, max-age=6", 6, None),
    ("max-age=1, stale-while-revalidate=2", 1, Some(2)),
    ("max-age=2, stale-if-error=1", 2, None),
    ("public, max-age=1, s-maxage=2", 2, None),
    ("max-age=2, must-revalidate", 2, None),
    ("max-age=0", 0, None),
    ("no-cache", 0, None),
    ("no-store", 0, None),
    ("private, max-age=2", 2, None),
];

#[derive(Debug)]
pub(super) struct Api {
    pub(super) endpoints: Vec<Endpoint>,
    /// The credentials that clients choose from. The API needs one unless this is empty.
    pub(super) credentials: &'static [&'static str],
    pub(super) tenant_header: Option<&'static str>,
    /// Whether `Vary` names the headers that select a response.
    pub(super) sends_vary: bool,
    /// Whether a load balancer gives a cookie to each request without one.
    pub(super) sets_cookie: bool,
    /// The proxy's `default_ttl`, or else the policy's `ttl` and `negative_ttl`.
    pub(super) ttl: Duration,
    pub(super) stale_window: Duration,
    /// Whether the policy sets that window also for the responses that state a lifetime.
    pub(super) widens_lifetimes: bool,
}

#[derive(Debug)]
pub(super) struct Endpoint {
    /// The first segment of its paths.
    pub(super) name: &'static str,
    pub(super) style: Style,
    /// The number of resources per tenant.
    pub(super) ids: u64,
    pub(super) cache_control: Option<&'static str>,
    /// Whether redirects and 4xx responses have that header too.
    pub(super) errors_have_lifetime: bool,
    pub(super) lifetime: Duration,
    pub(super) stale_window: Duration,
    /// Whether its policy sets `stale_while_revalidate`.
    sets_window: bool,
    /// The longest time that a read takes.
    pub(super) latency: Duration,
    pub(super) validation: Validation,
    /// Whether a read's time passes in the middle of its body, rather than before its head.
    pub(super) has_slow_body: bool,
    /// Whether its successful responses are too large to store.
    pub(super) has_large_body: bool,
    /// Whether each response is a ticket that the origin has made for its request.
    pub(super) issues_tickets: bool,
    /// The mean time between changes of one resource that bypass the proxy.
    pub(super) change_interval: Duration,
    /// The state that such a change may give a resource.
    pub(super) fate: Fate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    Items,
    /// Items with blocking queries.
    WatchedItems,
    ListByQuery,
    ListByToken,
    ListByRange,
    Graphql,
    /// Queries are GETs with only the hash of their document.
    PersistedGraphql,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Validation {
    None,
    Etag,
    /// A 304 has no headers.
    Bare304,
    /// A 304 has the server's default `Content-Type`.
    Html304,
}

/// The state of one version of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Present,
    Status(u16),
    GraphqlNotFound,
    HashForgotten,
}

impl Api {
    pub(super) fn random(world: World) -> Self {
        use Style::*;
        const CREDENTIALS: &[&[&str]] = &[
            &[],
            &[UPSTREAM_KEY],
            &[UPSTREAM_KEY],
            &["Bearer ann", "Bearer bob"],
            &[UPSTREAM_KEY, "Bearer ann"],
        ];
        let mut api = Self {
            endpoints: Vec::new(),
            credentials: world.pick(CREDENTIALS),
            tenant_header: world.pick(&[None, None, Some("x-tenant"), Some("stripe-account")]),
            sends_vary: world.chance(0.5),
            sets_cookie: world.chance(0.15),
            ttl: Duration::from_secs(world.pick(&[2, 3])),
            stale_window: Duration::from_secs(world.pick(&[0, 1, 1, 3])),
            widens_lifetimes: world.chance(0.3),
        };
        if api.has_default_ttl() && api.ttl.as_secs() == 2 {
            api.ttl = Duration::ZERO;
        }
        for name in &["users", "orders", "prices", "reviews"][..2 + world.index(3)] {
            let style = if world.chance(0.6) {
                world.pick(&[Items, Items, Items, Items, WatchedItems])
            } else {
                world.pick(&[ListByQuery, ListByQuery, ListByToken, ListByRange])
            };
            api.add_endpoint(world, name, style);
        }
        if world.chance(0.5) {
            api.add_tickets(world);
        }
        if world.chance(0.5) {
            api.add_endpoint(world, "graphql", world.pick(&[Graphql, PersistedGraphql]));
        }
        api
    }

    /// Returns an API without habits: two fast endpoints, one that is slower than `hard_timeout`, and tickets.
    pub(super) fn plain() -> Self {
        let lifetime = Duration::from_secs(2);
        let endpoint = |(name, latency_ms)| Endpoint {
            name,
            style: Style::Items,
            ids: 6,
            cache_control: Some("max-age=2"),
            errors_have_lifetime: false,
            lifetime,
            stale_window: Duration::ZERO,
            sets_window: false,
            latency: Duration::from_millis(latency_ms),
            validation: Validation::Etag,
            has_slow_body: false,
            has_large_body: false,
            issues_tickets: false,
            change_interval: Duration::from_secs(4),
            fate: Fate::Present,
        };
        let endpoints = [("users", 20), ("orders", 20), ("reviews", 6000)];
        let tickets = Endpoint {
            ids: 1,
            cache_control: Some("no-cache"),
            lifetime: Duration::ZERO,
            validation: Validation::None,
            issues_tickets: true,
            ..endpoint(("tickets", 60))
        };
        Self {
            endpoints: endpoints
                .map(endpoint)
                .into_iter()
                .chain([tickets])
                .collect(),
            credentials: &[],
            tenant_header: None,
            sends_vary: false,
            sets_cookie: false,
            ttl: lifetime,
            stale_window: Duration::ZERO,
            widens_lifetimes: false,
        }
    }

    /// Returns whether one setting of the proxy gives the lifetime, in place of several of the policies.
    fn has_default_ttl(&self) -> bool {
        self.stale_window.is_zero()
    }

    pub(super) fn tenants(&self) -> u64 {
        if self.tenant_header.is_some() { 2 } else { 1 }
    }

    /// Sets up the proxy as the manual advises for this API.
    pub(super) fn configure(&self, setup: &mut Setup, world: World) {
        let mut http = format!("url: 'http://{}'", Machine::address(ORIGIN, PORT));
        if self.credentials.contains(&UPSTREAM_KEY) {
            http += &format!(", headers: {{authorization: '{UPSTREAM_KEY}'}}");
        }
        setup.set("upstreams.api.http", format!("{{{http}}}"));

        let mut controls = self.endpoints.iter().filter_map(|one| one.cache_control);
        let needs_all = self.sets_cookie
            || controls.any(|text| text.contains("no-store") || text.contains("private"));
        let fallback = if needs_all { "all" } else { "public" };
        setup.set("proxies.api.listen", format!("'127.0.0.1:{PORT}'"));
        setup.set("proxies.api.upstream", "api");
        if needs_all {
            setup.set("proxies.api.fallback", fallback);
        }
        setup.set("proxies.api.allow_writes", "true");
        setup.set("proxies.api.graphql", "['/graphql']");
        // With a list, requests that differ in other headers share a key.
        if world.chance(0.3) {
            let list = if self.sends_vary { "[]" } else { "[x-tenant]" };
            setup.set("proxies.api.vary_headers", list);
        }

        let refresh = world.pick(&["by_rate", "by_rate", "on_access", "never"]);
        world.trace(format_args!("fallback: {fallback}, refresh: {refresh}"));
        if refresh != "by_rate" {
            setup.set("policy_defaults.refresh", refresh);
        }
        let lifetimes: &[&str] = if self.has_default_ttl() {
            if self.ttl.is_zero() {
                &[]
            } else {
                &["proxies.api.default_ttl"]
            }
        } else {
            &["policy_defaults.ttl", "policy_defaults.negative_ttl"]
        };
        for name in lifetimes {
            setup.set(name, format!("{}s", self.ttl.as_secs()));
        }
        setup.set(
            "policy_defaults.max_value_bytes",
            format!("{VALUE_BYTES_MAX}B"),
        );
        let windowed = self
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.sets_window && !self.has_default_ttl());
        let seconds = self.stale_window.as_secs();
        for Endpoint { name, .. } in windowed {
            setup.policy(format!(
                "{{match: 'api/{name}*', stale_while_revalidate: {seconds}s}}"
            ));
        }
    }

    /// Adds a single resource whose response differs for every request, and may not be reused.
    fn add_tickets(&mut self, world: World) {
        let states_nothing = self.ttl.is_zero() && world.chance(0.7);
        self.endpoints.push(Endpoint {
            name: "tickets",
            style: Style::Items,
            ids: 1,
            cache_control: (!states_nothing).then(|| world.pick(&["no-cache", "max-age=0"])),
            errors_have_lifetime: false,
            lifetime: Duration::ZERO,
            stale_window: Duration::ZERO,
            sets_window: false,
            latency: Duration::from_millis(world.pick(&[20, 300, 900])),
            validation: Validation::None,
            has_slow_body: world.chance(0.15),
            has_large_body: false,
            issues_tickets: true,
            change_interval: Duration::from_secs(10),
            fate: Fate::Present,
        });
    }

    fn add_endpoint(&mut self, world: World, name: &'static str, style: Style) {
        use Validation::*;
        let control = world.chance(0.8).then(|| world.pick(CACHE_CONTROLS));
        let own_window = control.and_then(|(.., window)| window);
        let fate = match style {
            _ if world.chance(0.5) => Fate::Present,
            Style::Graphql => Fate::GraphqlNotFound,
            Style::PersistedGraphql => world.pick(&[Fate::GraphqlNotFound, Fate::HashForgotten]),
            _ => Fate::Status(world.pick(&[301, 302, 307, 400, 401, 403, 404, 409, 410, 422])),
        };
        let errors_have_lifetime = world.chance(0.3);
        let sets_window = self.widens_lifetimes
            || control.is_none()
            || (fate == Fate::Status(301) && !errors_have_lifetime);
        let policy_window = if sets_window {
            self.stale_window
        } else {
            Duration::ZERO
        };
        let latencies = [2, 2, 20, 20, 60, 60, 300, 400, 400, 900, 2000, 6000];
        self.endpoints.push(Endpoint {
            name,
            style,
            ids: world.pick(if style.is_list() {
                &[1, 1, 3]
            } else {
                &[2, 6, 40]
            }),
            cache_control: control.map(|(text, ..)| text),
            errors_have_lifetime,
            lifetime: control.map_or(self.ttl, |(_, lifetime, _)| Duration::from_secs(lifetime)),
            stale_window: own_window.map_or(policy_window, Duration::from_secs),
            sets_window,
            latency: Duration::from_millis(world.pick(&latencies)),
            validation: world.pick(&[None, None, Etag, Etag, Bare304, Html304]),
            has_slow_body: world.chance(0.15),
            has_large_body: !style.is_graphql() && world.chance(0.08),
            issues_tickets: false,
            change_interval: Duration::from_secs(world.pick(&[1, 4, 10])),
            fate,
        });
    }
}

impl Style {
    pub(super) fn is_list(self) -> bool {
        matches!(
            self,
            Self::ListByQuery | Self::ListByToken | Self::ListByRange
        )
    }

    pub(super) fn is_graphql(self) -> bool {
        matches!(self, Self::Graphql | Self::PersistedGraphql)
    }
}
