//! Wakes the background tasks of a node's replicas, so that an idle replica runs no timer.
//!
//! One loop per node visits each replica. A visit reads only memory and never waits: work that needs
//! the disk or a peer belongs in a task. Deadlines are in log time, which can jump, so the loop
//! compares them instead of setting timers.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use holdfast_proto::{timeline::Millis, v1::Role};
use parking_lot::Mutex;

use super::{
    barriers::BarrierSettler, pace::TimeoutTask, purge::LogPurger, sweep::Sweeper, tick::Ticker,
    tombstones::TombstoneRetirer,
};
use crate::{
    consensus::{election::campaign::Campaign, leadership::LeaderClock, log::ShardLog},
    replica::{
        Wiring,
        admission::{LocalProposer, quota::QuotaGate},
        beat::ShardBeats,
        divergence::DivergenceCheck,
        leader::Leadership,
        watcher::LeaderWatcher,
    },
    runtime::task::every,
    state::State,
};

/// How often each replica's leader is checked. It bounds how late a lost leader is reported.
const VISIT_EVERY: Duration = Duration::from_millis(50);
/// Everything else is checked on one visit in this many.
const FULL_VISIT_EVERY: u32 = 5;
/// An idle shard's replication, hashes and usage are checked on one visit in this many.
const IDLE_VISIT_EVERY: u32 = 4 * FULL_VISIT_EVERY;
/// A shard is idle once its whole log is applied and its newest stamp is this old.
const IDLE_AFTER_MS: Millis = 2000;

/// The open replicas of a node.
#[derive(Default)]
pub(crate) struct TaskScheduler {
    replicas: Mutex<Vec<Weak<ReplicaTasks>>>,
}

/// The parts of one replica that have periodic work.
pub(crate) struct ReplicaTasks {
    state: Arc<State>,
    log: ShardLog,
    leader_clock: Arc<LeaderClock>,
    leadership: Arc<Leadership>,
    quotas: Arc<QuotaGate>,
    sweeper: Arc<Sweeper>,
    tombstones: Arc<TombstoneRetirer>,
    pub(crate) watcher: Arc<LeaderWatcher>,
    pub(crate) ticker: Arc<Ticker>,
    pub(crate) barriers: Arc<BarrierSettler>,
    pub(crate) purger: Arc<LogPurger>,
    pub(crate) divergence: Arc<DivergenceCheck>,
    pub(crate) beats: ShardBeats,
}

impl TaskScheduler {
    pub(crate) fn remove(&self, replica: &ReplicaTasks) {
        let mut replicas = self.replicas.lock();
        replicas.retain(|known| !std::ptr::eq(known.as_ptr(), replica));
    }

    async fn run(self: Arc<Self>) {
        let mut every = every(VISIT_EVERY);
        let mut visits = 0u32;
        loop {
            every.tick().await;
            self.visit_all(visits);
            visits = visits.wrapping_add(1);
        }
    }

    fn visit_all(&self, visit: u32) {
        let is_full = visit.is_multiple_of(FULL_VISIT_EVERY);
        let includes_idle = visit.is_multiple_of(IDLE_VISIT_EVERY);
        let replicas = self.replicas.lock();
        let mut began = None;
        for replica in replicas.iter().filter_map(Weak::upgrade) {
            let now = *began.get_or_insert_with(|| replica.leader_clock.monotonic());
            if !is_full && replica.watcher.is_resting(now) {
                continue;
            }
            let is_leader = replica.watcher.check(now, is_full);
            if is_full {
                let is_steady = is_leader || replica.watcher.is_resting(now);
                replica.wake_due(is_leader, is_steady && !includes_idle);
            }
        }
    }
}

impl ReplicaTasks {
    /// Spawns the tasks, and adds them to the node's scheduler.
    pub(crate) fn start(
        wiring: &Wiring,
        watcher: LeaderWatcher,
        quotas: &Arc<QuotaGate>,
        proposer: &Arc<LocalProposer>,
    ) -> Arc<Self> {
        let ticker = Arc::new(Ticker::new(wiring, proposer));
        let divergence = Arc::new(DivergenceCheck::new(wiring));
        let this = Arc::new(Self {
            state: wiring.state.clone(),
            log: wiring.log.clone(),
            leader_clock: wiring.network.leader_clock.clone(),
            leadership: wiring.leadership.clone(),
            quotas: quotas.clone(),
            sweeper: Arc::new(Sweeper::new(wiring, proposer)),
            tombstones: Arc::new(TombstoneRetirer::new(wiring, proposer)),
            watcher: Arc::new(watcher),
            barriers: Arc::new(BarrierSettler::new(wiring, proposer, &ticker)),
            purger: Arc::new(LogPurger::new(wiring)),
            beats: ShardBeats::new(wiring, &divergence),
            ticker,
            divergence,
        });
        let scheduler = &wiring.parts.scheduler;
        scheduler.replicas.lock().push(Arc::downgrade(&this));
        // Every node has shard 0, so it runs what a node needs once.
        if wiring.parts.shard == 0 {
            wiring.spawn("replica.schedule", scheduler, TaskScheduler::run);
            let timeouts = Arc::new(TimeoutTask::new(wiring, proposer));
            wiring.spawn("replica.pace", &timeouts, TimeoutTask::run);
        }
        let campaign = &wiring.campaign;
        wiring.spawn("replica.watch", &this.watcher, LeaderWatcher::run);
        wiring.spawn("replica.heartbeat", campaign, Campaign::send_heartbeats);
        wiring.spawn("replica.stand", campaign, Campaign::run_election_timer);
        wiring.spawn("replica.tick", &this.ticker, Ticker::run);
        wiring.spawn("replica.sweep", &this.sweeper, Sweeper::run);
        wiring.spawn(
            "replica.tombstones",
            &this.tombstones,
            TombstoneRetirer::run,
        );
        wiring.spawn("replica.usage", quotas, QuotaGate::count_usage);
        wiring.spawn("replica.settle", &this.barriers, BarrierSettler::run);
        wiring.spawn("replica.purge", &this.purger, LogPurger::run);
        wiring.spawn("replica.judge", &this.divergence, DivergenceCheck::run);
        this
    }

    /// Runs one round of each periodic task, beside its timer. Every command is conditional, so a
    /// duplicate has no effect.
    pub(crate) async fn run_once(&self) -> io::Result<()> {
        self.quotas.update_disk_decision();
        if self.leadership.leads().is_some() {
            self.ticker.run_once().await;
            self.barriers.run_once().await?;
            self.sweeper.run_once().await?;
            self.tombstones.run_once().await?;
        }
        self.purger.run_once().await;
        Ok(())
    }

    fn wake_due(&self, is_leader: bool, skips_idle: bool) {
        let (applied, now) = (self.state.applied(), self.leader_clock.now());
        self.sweeper.wakeup.check(applied.index, now);
        self.barriers.wakeup.check(applied.index, now);
        self.purger.wakeup.check(applied.index, now);
        if is_leader && self.ticker.is_due(applied.log_time, now) {
            self.ticker.refresh_log_time();
        }
        if skips_idle
            && now.saturating_sub(applied.log_time) >= IDLE_AFTER_MS
            && applied.index == self.log.last_index()
        {
            return;
        }
        // Also without a lease, which a stalled leader regains through the monitor.
        if self.leadership.cached_role() == Role::Leader {
            self.beats.monitor_replication();
        }
        self.divergence.wake_if_due(is_leader);
        self.quotas.wake_if_due();
    }
}
