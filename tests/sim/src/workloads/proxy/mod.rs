//! Searches for requests that fare worse through the HTTP proxy than they would at the origin.
//!
//! ```text
//! api ─► model ─► origin ◄── the nodes' proxies ◄── clients ─► check
//!                   ▲               ▲
//!                outages      leader changes
//! ```
//! The workload has a cluster to itself, because the guarantees need longer healthy phases than
//! the nemesis leaves.

mod api;
mod check;
mod clients;
mod faults;
mod model;
mod origin;
pub(crate) mod wire;

use std::{cell::RefCell, rc::Rc, time::Duration};

use futures::future::{join_all, join4};
use tokio::time::sleep;

pub(crate) use self::check::CEILINGS;
use self::{
    api::Api,
    clients::Exchange,
    faults::{Failure, Outage, Scope},
    origin::Origin,
};
use crate::world::{Placement, Setup, Workload, World};

/// When clients stop sending requests.
const DURATION: Duration = Duration::from_secs(80);
/// The network's indexes of the origin's and the clients' machines.
pub(crate) const ORIGIN: usize = 200;
pub(crate) const CLIENTS: usize = 201;
/// The port of the origin, and of each node's proxy.
pub(crate) const PORT: u16 = 8080;

/// With `IS_DIRECT`, the clients call the origin themselves, so any violation is a false alarm.
pub(crate) struct Proxy<const IS_DIRECT: bool> {
    origin: Rc<Origin>,
    history: RefCell<Vec<Exchange>>,
    /// Whether a scenario has chosen the traits and the faults.
    is_scripted: bool,
}

impl Proxy<false> {
    /// Chooses an API and outages under which every check applies. The outages end after a minute,
    /// and the caller changes the leader.
    pub(crate) fn with_every_check(setup: &mut Setup, world: World) -> Self {
        let api = Api::plain();
        api.configure(setup, world);
        let outage = |scope, failure, from, to| Outage {
            scope,
            failure,
            time: Duration::from_secs(from)..Duration::from_secs(to),
        };
        let outages = vec![
            outage(Scope::Whole, Failure::Hang, 15, 37),
            outage(Scope::Endpoint(0), Failure::Status(503), 52, 60),
        ];
        Self {
            origin: Origin::new(api, outages),
            history: RefCell::default(),
            is_scripted: true,
        }
    }
}

impl<const IS_DIRECT: bool> Workload for Proxy<IS_DIRECT> {
    const NAME: &'static str = if IS_DIRECT { "proxy-control" } else { "proxy" };
    const MINIMUMS: &'static [(&'static str, u64)] = if IS_DIRECT { &[] } else { check::MINIMUMS };

    fn new(setup: &mut Setup, world: World) -> Self {
        let plan = &mut setup.plan;
        plan.shards = world.pick(&[1, 1, 2, 3]);
        plan.jitter = Duration::from_millis(world.pick(&[0, 3, 10]));
        if plan.shards > 1 && world.chance(0.3) {
            plan.voters = 4;
            plan.placement = Some(Placement::default());
        }
        let api = Api::random(world);
        world.trace(format_args!("{api:?}"));
        api.configure(setup, world);
        let outages = Outage::plan(world, &api);
        Self {
            origin: Origin::new(api, outages),
            history: RefCell::default(),
            is_scripted: false,
        }
    }

    async fn run(&self, world: World) {
        self.origin.start(world);
        let outages = join_all(self.origin.outages.iter().map(|outage| outage.run(world)));
        let leaders = async {
            if !self.is_scripted && world.chance(0.6) {
                faults::change_leaders(world).await;
            }
        };
        let stop = async {
            sleep(DURATION.saturating_sub(world.time())).await;
            world.set_running(false);
        };
        let browsers: &[usize] = if self.is_scripted { &[8] } else { &[1, 4, 8] };
        let clients = clients::run(world, &self.origin, browsers, IS_DIRECT);
        let (history, ..) = join4(clients, outages, leaders, stop).await;
        self.history.replace(history);
    }

    async fn verify(&self, world: World) {
        check::run(world, &self.origin, &self.history.borrow(), IS_DIRECT);
    }
}
