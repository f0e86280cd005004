//! The workloads that a seed chooses from. Each drives one feature and checks its guarantees.

pub(crate) mod eviction;
pub(crate) mod expiry;
mod history;
pub(crate) mod invalidation;
mod key_group;
pub(crate) mod leases;
pub(crate) mod pressure;
pub(crate) mod proxy;
pub(crate) mod registers;
pub(crate) mod sessions;
pub(crate) mod transactions;
pub(crate) mod upstream;
pub(crate) mod watches;

use std::rc::Rc;

use crate::world::{Script, Setup, Workload, World};

pub(crate) const ALL: &[Registration] = &[
    Registration::of::<registers::Registers>(),
    Registration::of::<sessions::Sessions>(),
    Registration::of::<transactions::Transactions>(),
    Registration::of::<expiry::Expiry>(),
    Registration::of::<invalidation::Invalidation>(),
    Registration::of::<leases::Leases>(),
    Registration::of::<watches::Watches>(),
    Registration::of::<upstream::Upstream>(),
    Registration::of::<eviction::Eviction>(),
];

/// The workloads that never share a run with others. Their bounds on time need a calm cluster, so they
/// start from [`Plan::calm`] and inject their own faults.
///
/// [`Plan::calm`]: crate::world::Plan::calm
pub(crate) const SOLO: &[SoloWorkload] = &[
    SoloWorkload {
        registration: Registration::of::<pressure::Pressure>(),
        fixed_seeds: 0..=7,
        search_percent: 12,
    },
    SoloWorkload {
        registration: Registration::of::<proxy::Proxy<false>>(),
        fixed_seeds: 0..=12,
        search_percent: 12,
    },
    SoloWorkload {
        registration: Registration::of::<proxy::Proxy<true>>(),
        fixed_seeds: 0..=39,
        search_percent: 2,
    },
];

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ALL.iter().chain(solos()).map(|workload| workload.name)
}

pub(crate) fn solo(name: &str) -> Option<&'static Registration> {
    solos().find(|workload| workload.name == name)
}

fn solos() -> impl Iterator<Item = &'static Registration> {
    SOLO.iter().map(|solo| &solo.registration)
}

pub(crate) struct SoloWorkload {
    pub(crate) registration: Registration,
    /// Its seeds in the fixed set.
    pub(crate) fixed_seeds: std::ops::RangeInclusive<u64>,
    /// Its share of the time of a search.
    pub(crate) search_percent: u32,
}

/// A [`Workload`] without its type.
pub(crate) struct Registration {
    pub(crate) name: &'static str,
    pub(crate) minimums: &'static [(&'static str, u64)],
    pub(crate) build: fn(&mut Setup, World) -> Phases,
}

pub(crate) struct Phases {
    pub(crate) run: Script,
    pub(crate) verify: Script,
}

impl Registration {
    const fn of<W: Workload>() -> Self {
        Self {
            name: W::NAME,
            minimums: W::MINIMUMS,
            build: build::<W>,
        }
    }
}

fn build<W: Workload>(setup: &mut Setup, world: World) -> Phases {
    let workload = Rc::new(W::new(setup, world));
    let verifier = workload.clone();
    Phases {
        run: Box::pin(async move { workload.run(world).await }),
        verify: Box::pin(async move { verifier.verify(world).await }),
    }
}
