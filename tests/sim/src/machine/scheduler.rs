//! Runs the clients and each node on a paused Tokio runtime of their own, one millisecond at a time
//! and in a seeded order. A node's timers follow its machine's monotonic clock, and a frozen machine
//! gets no turn.

use std::{cell::RefCell, collections::HashMap, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::{
    runtime::{Builder, RngSeed, Runtime},
    task::{self, JoinHandle, LocalSet},
    time,
};

use super::{
    Machine,
    clocks::Offsets,
    determinism::{self, TICK},
};

type Hook = Box<dyn FnOnce()>;

thread_local! {
    static TASK_END_HOOKS: RefCell<HashMap<task::Id, Vec<Hook>>> = RefCell::default();
}

pub(crate) struct Scheduler {
    random: StdRng,
    executors: Vec<Executor>,
    clients: JoinHandle<()>,
}

struct Executor {
    runtime: Runtime,
    tasks: LocalSet,
    /// `None` for the clients, which run on true time.
    machine: Option<Machine>,
    /// The monotonic time that the runtime's timers have reached.
    reached: Duration,
}

/// Runs `hook` when the calling task ends, also if its node crashes.
pub(crate) fn on_task_end(hook: impl FnOnce() + 'static) {
    TASK_END_HOOKS.with_borrow_mut(|all| all.entry(task::id()).or_default().push(Box::new(hook)));
}

impl Scheduler {
    pub(crate) fn new(seed: u64, clients: impl Future<Output = ()> + 'static) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let executor = Executor::new(None, random.random());
        Self {
            random,
            clients: executor.tasks.spawn_local(clients),
            executors: vec![executor],
        }
    }

    /// Starts a process on a machine, in place of any that runs there.
    pub(crate) fn start(&mut self, machine: &Machine, main: impl Future<Output = ()> + 'static) {
        self.kill(machine);
        let executor = Executor::new(Some(machine.clone()), self.random.random());
        executor.tasks.spawn_local(main);
        self.executors.push(executor);
    }

    /// Drops all tasks of a machine's process.
    pub(crate) fn kill(&mut self, machine: &Machine) {
        let index = Some(machine.0.index);
        let is_there = |one: &Executor| one.machine.as_ref().map(|its| its.0.index) == index;
        let kill = || self.executors.retain(|one| !is_there(one));
        determinism::with_offsets(offsets_of(Some(machine)), kill);
    }

    /// Runs every runtime until it is idle, then advances time.
    pub(crate) fn step(&mut self) {
        self.executors.shuffle(&mut self.random);
        self.executors.iter_mut().for_each(Executor::step);
        determinism::advance();
    }

    pub(crate) fn have_clients_ended(&self) -> bool {
        self.clients.is_finished()
    }
}

impl Executor {
    fn new(machine: Option<Machine>, seed: u64) -> Self {
        let offsets = offsets_of(machine.as_ref());
        let mut builder = Builder::new_current_thread();
        builder
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
            .on_task_terminate(|task| {
                let hooks = TASK_END_HOOKS.with_borrow_mut(|all| all.remove(&task.id()));
                hooks.into_iter().flatten().for_each(|hook| hook());
            });
        let runtime = determinism::with_offsets(offsets, || builder.build());
        Self {
            runtime: runtime.expect("a runtime without I/O needs no resources"),
            tasks: LocalSet::new(),
            machine,
            reached: determinism::reading(offsets.monotonic_ms),
        }
    }

    fn step(&mut self) {
        let offsets = offsets_of(self.machine.as_ref());
        let now = determinism::reading(offsets.monotonic_ms);
        let is_frozen = self.machine.as_ref().is_some_and(Machine::is_frozen);
        // A slow clock drops a millisecond now and then, and with it a turn.
        if !is_frozen && let Some(missed) = now.checked_sub(self.reached) {
            let turn = self.tasks.run_until(async {
                if !missed.is_zero() {
                    time::advance(missed).await;
                }
                // Paused time advances only once all tasks are idle.
                time::sleep(TICK).await;
            });
            determinism::with_offsets(offsets, || self.runtime.block_on(turn));
            self.reached = now + TICK;
        }
        if let Some(machine) = &self.machine {
            machine.0.clocks.borrow_mut().tick();
        }
    }
}

fn offsets_of(machine: Option<&Machine>) -> Offsets {
    machine.map_or_else(Offsets::default, |it| it.0.clocks.borrow().offsets)
}
