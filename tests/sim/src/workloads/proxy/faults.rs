//! Plans the origin's outages, and changes the cluster's leaders.

use std::{ops::Range, time::Duration};

use tokio::time::sleep;

use super::{CLIENTS, DURATION, ORIGIN, api::Api, model::Route};
use crate::{machine::Freeze, world::World};

#[derive(Debug, Clone)]
pub(super) struct Outage {
    pub(super) scope: Scope,
    pub(super) failure: Failure,
    pub(super) time: Range<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Whole,
    Endpoint(usize),
    Caller(&'static str),
    Tenant(u64),
    OddIds,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// Connections are reset, and new ones are refused.
    Refuse,
    /// Packets are dropped.
    Unreachable,
    /// The connection closes after the request.
    Close,
    /// The connection closes when the outage ends.
    Hang,
    CutBody,
    Status(u16),
    /// A status, with so many seconds in `Retry-After`.
    RetryAfter(u16, u64),
    /// A 403 with `X-RateLimit-Remaining: 0`.
    QuotaSpent,
    /// A 200 that is no GraphQL response.
    GatewayNotice,
    GraphqlError,
}

impl Outage {
    /// Returns outages that do not overlap, and leave time to fill the cache first.
    pub(super) fn plan(world: World, api: &Api) -> Vec<Self> {
        let mut outages = Vec::new();
        let mut start = world.millis(12_000..25_000);
        while start < DURATION - Duration::from_secs(10) {
            let scope = Scope::random(world, api);
            let end = DURATION.min(start + world.millis(3_000..22_000));
            outages.push(Self {
                scope,
                failure: Failure::random(world, api, scope),
                time: start..end,
            });
            start = end + world.millis(5_000..30_000);
        }
        outages
    }

    pub(super) fn hits(&self, route: &Route) -> bool {
        match self.scope {
            Scope::Whole => true,
            Scope::Endpoint(endpoint) => route.resource.endpoint == endpoint,
            Scope::Caller(credential) => route.credential == Some(credential),
            Scope::Tenant(tenant) => route.resource.tenant == tenant,
            Scope::OddIds => route.resource.id % 2 == 1,
        }
    }

    /// Carries out the network's part of the outage. The origin does the rest.
    pub(super) async fn run(&self, world: World) {
        sleep(self.time.start.saturating_sub(world.time())).await;
        world.trace(format_args!("outage: {self:?}"));
        let network = world.network();
        let dialers = (0..world.plan().node_count()).chain([CLIENTS]);
        for dialer in dialers.clone() {
            match self.failure {
                Failure::Refuse => network.refuse_dials(dialer, ORIGIN),
                Failure::Unreachable => network.block(dialer, ORIGIN),
                _ => {}
            }
        }
        sleep(self.time.end.saturating_sub(world.time())).await;
        dialers.for_each(|dialer| network.unblock(dialer, ORIGIN));
        world.trace("the outage ends");
    }
}

impl Scope {
    fn random(world: World, api: &Api) -> Self {
        let last = api.endpoints.len() - 1;
        let mut parts = vec![Self::Endpoint(world.index(last + 1)), Self::OddIds];
        if api.endpoints[last].style.is_graphql() {
            parts.push(Self::Endpoint(last));
        }
        if api.credentials.len() > 1 {
            parts.push(Self::Caller(world.pick(api.credentials)));
        }
        if api.tenants() > 1 {
            parts.push(Self::Tenant(world.range(0..api.tenants())));
        }
        if world.chance(0.45) {
            Self::Whole
        } else {
            world.pick(&parts)
        }
    }
}

impl Failure {
    pub(super) fn causes_timeouts(self) -> bool {
        matches!(self, Self::Hang | Self::Unreachable)
    }

    /// Returns true if a connection may close before any byte of a response, as an idle one does.
    pub(super) fn drops_connections(self) -> bool {
        self.causes_timeouts() || matches!(self, Self::Close | Self::Refuse)
    }

    fn random(world: World, api: &Api, scope: Scope) -> Self {
        let mut failures = vec![
            Self::Hang,
            Self::Hang,
            world.pick(&[Self::Close, Self::CutBody]),
            Self::Status(world.pick(&[500, 502, 503])),
            Self::Status(world.pick(&[408, 429, 500, 504])),
            Self::RetryAfter(world.pick(&[403, 429, 503]), world.range(1..6)),
            Self::QuotaSpent,
        ];
        match scope {
            Scope::Whole => failures.extend([Self::Refuse, Self::Unreachable]),
            Scope::Endpoint(index) if api.endpoints[index].style.is_graphql() => {
                failures.extend([Self::GatewayNotice, Self::GraphqlError].repeat(3));
            }
            _ => {}
        }
        world.pick(&failures)
    }
}

/// Disturbs one node at a time, most often a leader.
pub(super) async fn change_leaders(world: World) {
    loop {
        world.pause(5_000..25_000).await;
        if !world.is_running() {
            return;
        }
        let shard = world.range(0..world.plan().shards.into()) as u32;
        let leader = world.leader(shard).filter(|_| world.chance(0.75));
        let node = leader.unwrap_or_else(|| world.any_node());
        match world.index(6) {
            0 => _ = world.transfer_leader(node, world.any_node()).await,
            1 => world.crash(&[node]).await,
            2 => world.kill(&[node]).await,
            3 => world.stop(node).await,
            4 => world.freeze(node, Freeze::Process),
            _ => world.partition(&[node]),
        }
        world.pause(1_000..9_000).await;
        world.end_all_faults().await;
    }
}
