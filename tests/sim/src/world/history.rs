//! The history of faults, which checks consult when a guarantee holds only without them.

use std::{
    cell::{Cell, RefCell},
    fmt::Display,
    time::Duration,
};

use tokio::sync::oneshot;

use super::{Moment, NodeId, World};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// A power loss or `kill -9`.
    Crash,
    /// A graceful stop.
    Restart,
    /// A node loses its disk, and is replaced.
    Wipe,
    /// A process is stopped, as by SIGSTOP.
    Pause,
    /// A machine is suspended, and its monotonic clock with it.
    Suspend,
    Partition,
    /// Two nodes cannot reach each other, but reach all others.
    BrokenLink,
    OneWayPartition,
    Delay,
    /// Open connections are reset, and the bytes in flight are lost.
    Reset,
    SlowDisk,
    /// A disk hangs, and is then as fast as before.
    Stall,
    FullDisk,
    /// A disk has no room for a second copy of the state.
    NearlyFullDisk,
    /// Never ends, because log time can stay ahead after the clock is corrected.
    ClockStep,
    /// Never ends, because the clock keeps the offset that it has gained.
    ClockDrift,
    Membership,
    Transfer,
    /// An operator changes the settings of the placement.
    Placement,
    /// A shard gets a target that the planner did not choose.
    Retarget,
    /// A node receives nothing of shard 0.
    MapDelay,
    UpstreamOutage,
}

#[derive(Debug, Clone)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) start: Moment,
    pub(crate) end: Option<Moment>,
}

/// How all upstreams respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpstreamHealth {
    Up,
    Slow(Duration),
    /// Calls fail at once.
    Down,
    /// Calls never return.
    Hung,
}

thread_local! {
    static FAULTS: RefCell<Vec<Fault>> = RefCell::default();
    static UPSTREAM_HEALTH: Cell<UpstreamHealth> = const { Cell::new(UpstreamHealth::Up) };
    /// The smallest and the largest offset of any wall clock so far, in milliseconds.
    static CLOCK_OFFSETS: Cell<(i64, i64)> = const { Cell::new((0, 0)) };
    /// The largest drift of any clock so far, in parts per million.
    static DRIFT_MAX: Cell<u64> = const { Cell::new(0) };
    static AWAIT_ACK: RefCell<Vec<oneshot::Sender<NodeId>>> = RefCell::default();
}

impl FaultKind {
    pub(crate) const ALL: &'static [Self] = &[
        Self::Crash,
        Self::Restart,
        Self::Wipe,
        Self::Pause,
        Self::Suspend,
        Self::Partition,
        Self::BrokenLink,
        Self::OneWayPartition,
        Self::Delay,
        Self::Reset,
        Self::SlowDisk,
        Self::Stall,
        Self::FullDisk,
        Self::NearlyFullDisk,
        Self::ClockStep,
        Self::ClockDrift,
        Self::Membership,
        Self::Transfer,
        Self::Placement,
        Self::Retarget,
        Self::MapDelay,
        Self::UpstreamOutage,
    ];
    pub(crate) const CLOCKS: &'static [Self] = &[Self::ClockStep, Self::ClockDrift];
    /// The kinds that end a process. They last until it has started again.
    pub(crate) const EXITS: &'static [Self] = &[Self::Crash, Self::Restart];
    pub(crate) const FULL_DISKS: &'static [Self] = &[Self::FullDisk, Self::NearlyFullDisk];
    /// The kinds that make messages arrive late.
    pub(crate) const DELAYS: &'static [Self] = &[
        Self::Pause,
        Self::Suspend,
        Self::Partition,
        Self::BrokenLink,
        Self::OneWayPartition,
        Self::Delay,
    ];

    /// Returns the kinds that can hold up a commit.
    pub(crate) fn disruptive() -> Vec<Self> {
        let mut kinds = Self::ALL.to_vec();
        kinds.retain(|kind| !Self::CLOCKS.contains(kind) && *kind != Self::UpstreamOutage);
        kinds
    }

    /// Returns the name of the counter of these faults.
    pub(crate) fn counter(self) -> &'static str {
        match self {
            Self::Crash => "faults.crash",
            Self::Restart => "faults.restart",
            Self::Wipe => "faults.wipe",
            Self::Pause => "faults.pause",
            Self::Suspend => "faults.suspend",
            Self::Partition => "faults.partition",
            Self::BrokenLink => "faults.broken_link",
            Self::OneWayPartition => "faults.one_way_partition",
            Self::Delay => "faults.delay",
            Self::Reset => "faults.reset",
            Self::SlowDisk => "faults.slow_disk",
            Self::Stall => "faults.stall",
            Self::FullDisk => "faults.full_disk",
            Self::NearlyFullDisk => "faults.nearly_full_disk",
            Self::ClockStep => "faults.clock_step",
            Self::ClockDrift => "faults.clock_drift",
            Self::Membership => "faults.membership",
            Self::Transfer => "faults.transfer",
            Self::Placement => "faults.placement",
            Self::Retarget => "faults.retarget",
            Self::MapDelay => "faults.map_delay",
            Self::UpstreamOutage => "faults.upstream_outage",
        }
    }
}

impl Fault {
    /// Returns true if the fault is of one of these kinds, and overlapped the interval.
    pub(crate) fn overlaps(&self, from: Duration, to: Duration, kinds: &[FaultKind]) -> bool {
        kinds.contains(&self.kind) && self.start.time <= to && self.reaches(from)
    }

    #[cfg(test)]
    pub(crate) fn between(kind: FaultKind, node: NodeId, start_ms: u64, end_ms: u64) -> Self {
        let moment = |ms| Moment {
            seq: ms,
            time: Duration::from_millis(ms),
        };
        Self {
            kind,
            nodes: vec![node],
            start: moment(start_ms),
            end: Some(moment(end_ms)),
        }
    }

    /// Returns true unless the fault ended before `time`.
    pub(super) fn reaches(&self, time: Duration) -> bool {
        self.end.is_none_or(|end| end.time >= time)
    }
}

impl World {
    pub(crate) fn faults(self) -> Vec<Fault> {
        FAULTS.with_borrow(Vec::clone)
    }

    /// Returns true if a fault of one of these kinds overlapped the interval.
    pub(crate) fn disturbed(self, from: Duration, to: Duration, kinds: &[FaultKind]) -> bool {
        self.any_fault(|fault| fault.overlaps(from, to, kinds))
    }

    pub(super) fn any_fault(self, matches: impl FnMut(&Fault) -> bool) -> bool {
        FAULTS.with_borrow(|faults| faults.iter().any(matches))
    }

    pub(crate) fn begin_fault(self, kind: FaultKind, nodes: &[NodeId], what: impl Display) {
        self.trace(format_args!("fault {kind:?} {nodes:?}: {what}"));
        self.count(kind.counter());
        let fault = Fault {
            kind,
            nodes: nodes.to_vec(),
            start: self.now(),
            end: None,
        };
        FAULTS.with_borrow_mut(|faults| faults.push(fault));
    }

    /// Ends the open faults of these kinds: those on `node`, or all of them.
    pub(crate) fn end_faults(self, kinds: &[FaultKind], node: Option<NodeId>) {
        let now = self.now();
        FAULTS.with_borrow_mut(|faults| {
            for fault in faults {
                let is_selected = kinds.contains(&fault.kind)
                    && node.is_none_or(|node| fault.nodes.contains(&node));
                if is_selected && fault.end.is_none() {
                    fault.end = Some(now);
                    self.trace(format_args!("end of {:?} {:?}", fault.kind, fault.nodes));
                }
            }
        });
    }

    pub(crate) fn upstream_health(self) -> UpstreamHealth {
        UPSTREAM_HEALTH.get()
    }

    pub(crate) fn set_upstream_health(self, health: UpstreamHealth) {
        UPSTREAM_HEALTH.set(health);
        self.end_faults(&[FaultKind::UpstreamOutage], None);
        if health != UpstreamHealth::Up {
            self.begin_fault(FaultKind::UpstreamOutage, &[], format_args!("{health:?}"));
        }
    }

    /// Returns the largest difference so far between any two wall clocks, counting true time.
    pub(crate) fn clock_spread(self) -> Duration {
        let (min, max) = CLOCK_OFFSETS.get();
        let drifted = (0..self.plan().node_count()).map(|node| self.machine(node).drifted());
        Duration::from_millis(max.abs_diff(min)) + drifted.sum::<Duration>()
    }

    /// Returns the longest true time that a node's clock may have measured as `measured`.
    pub(crate) fn true_duration_max(self, measured: Duration) -> Duration {
        match DRIFT_MAX.get() {
            0 => measured,
            // Clocks drift by whole milliseconds.
            ppm => measured.div_f64(1.0 - ppm as f64 / 1e6) + Duration::from_millis(1),
        }
    }

    pub(crate) fn record_drift(self, ppm: i64) {
        DRIFT_MAX.set(DRIFT_MAX.get().max(ppm.unsigned_abs()));
    }

    pub(crate) fn record_clock_offset(self, offset_ms: i64) {
        let (min, max) = CLOCK_OFFSETS.get();
        CLOCK_OFFSETS.set((min.min(offset_ms), max.max(offset_ms)));
    }

    /// Reports that `node` has just acknowledged a write, so that a fault can follow at once.
    pub(crate) fn acknowledged(self, node: NodeId) {
        for waiter in AWAIT_ACK.take() {
            _ = waiter.send(node);
        }
    }

    /// Waits for the next acknowledged write, and returns the node that acknowledged it.
    pub(crate) async fn next_acknowledgement(self, timeout: Duration) -> Option<NodeId> {
        let (sender, receiver) = oneshot::channel();
        AWAIT_ACK.with_borrow_mut(|waiters| waiters.push(sender));
        tokio::time::timeout(timeout, receiver).await.ok()?.ok()
    }
}
