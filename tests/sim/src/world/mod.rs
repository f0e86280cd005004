//! The simulated cluster as workloads and scenarios see it: time, randomness, nodes and results.
//!
//! A process runs one simulation on one thread, so the state behind [`World`] is thread-local.

mod access;
mod calls;
mod convergence;
mod history;
mod hosts;
mod journal;
mod liveness;
mod monitor;
mod placement;
mod plan;
mod setup;

use std::{
    cell::{Cell, RefCell},
    ops::Range,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::SlotTable;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

pub(crate) use self::{
    access::{Access, ReadProbe},
    calls::{Failure, Reply},
    history::{Fault, FaultKind, UpstreamHealth},
    hosts::node_name,
    journal::{Journal, Moment},
    monitor::Election,
    plan::{Placement, Plan},
    setup::{Scenario, Script, Setup, Workload},
};
pub(crate) use crate::machine::Handles as Node;

/// The index of a node in the [`Plan`].
pub(crate) type NodeId = usize;

/// A handle to the simulation. Use it only on the simulation's thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct World;

thread_local! {
    static RNG: RefCell<SmallRng> = RefCell::new(SmallRng::seed_from_u64(0));
    static PLAN: RefCell<(Rc<Plan>, SlotTable)> = RefCell::new(with_slots(Plan::calm()));
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        RNG.set(SmallRng::seed_from_u64(seed));
        Self
    }

    pub(crate) fn plan(self) -> Rc<Plan> {
        PLAN.with_borrow(|(plan, _)| plan.clone())
    }

    pub(crate) fn set_plan(self, plan: Plan) {
        PLAN.set(with_slots(plan));
    }

    pub(crate) fn shard_of(self, key: &[u8]) -> u32 {
        PLAN.with_borrow(|(_, slots)| slots.shard_of(key))
    }

    /// Returns the shards that have keys.
    pub(crate) fn data_shards(self) -> Range<u32> {
        PLAN.with_borrow(|(_, slots)| slots.data_shards())
    }

    /// Returns a key under `prefix` that belongs to one of those shards.
    pub(crate) fn key_in(self, prefix: &str, shard: u32) -> Bytes {
        let mut keys = (0..u32::MAX).map(|number| Bytes::from(format!("{prefix}/{number}")));
        let key = keys.find(|key| self.shard_of(key) == shard);
        key.expect("the shard has slots")
    }

    /// Returns true while clients should send new requests.
    pub(crate) fn is_running(self) -> bool {
        IS_RUNNING.get()
    }

    pub(crate) fn set_running(self, is_running: bool) {
        IS_RUNNING.set(is_running);
    }

    pub(crate) fn range(self, range: Range<u64>) -> u64 {
        RNG.with_borrow_mut(|rng| rng.random_range(range))
    }

    pub(crate) fn index(self, len: usize) -> usize {
        self.range(0..len as u64) as usize
    }

    pub(crate) fn chance(self, probability: f64) -> bool {
        RNG.with_borrow_mut(|rng| rng.random_bool(probability))
    }

    pub(crate) fn pick<T: Clone>(self, items: &[T]) -> T {
        items[self.index(items.len())].clone()
    }

    /// Returns a random duration.
    pub(crate) fn millis(self, millis: Range<u64>) -> Duration {
        Duration::from_millis(self.range(millis))
    }

    /// Sleeps for a random time.
    pub(crate) async fn pause(self, millis: Range<u64>) {
        tokio::time::sleep(self.millis(millis)).await;
    }
}

fn with_slots(plan: Plan) -> (Rc<Plan>, SlotTable) {
    let slots = SlotTable::new(plan.shards.into(), plan.slot_rule);
    (Rc::new(plan), slots)
}
