//! Disk and clock faults, and freezes. They belong to the machine, so they outlast a restart of its node.

use std::time::Duration;

use crate::{
    machine::{Freeze, Space},
    world::{FaultKind, NodeId, World},
};

impl World {
    /// Sets the time that a sync takes. `None` restores the planned time, and ends a stall.
    pub(crate) fn slow_disk(self, node: NodeId, sync_time: Option<Duration>) {
        let machine = self.machine(node);
        machine.disk().set_stalled(false);
        self.end_faults(&[FaultKind::SlowDisk, FaultKind::Stall], Some(node));
        if let Some(time) = sync_time {
            self.begin_fault(FaultKind::SlowDisk, &[node], format_args!("{time:?}"));
            self.record_sync_time(time);
            machine.disk().set_latency(time..=time);
        } else {
            machine.disk().set_latency(self.plan().sync_time.clone());
        }
    }

    /// Makes all disk operations of a node hang, or restores the planned sync time.
    pub(crate) fn stall_disk(self, node: NodeId, is_stalled: bool) {
        if is_stalled {
            self.begin_fault(FaultKind::Stall, &[node], "stalled");
            self.machine(node).disk().set_stalled(true);
        } else {
            self.slow_disk(node, None);
        }
    }

    /// Fails the next sync of a node's log. The node must then stop, and its machine reboots.
    pub(crate) fn fail_next_sync(self, node: NodeId) {
        self.begin_fault(FaultKind::Crash, &[node], "the next sync fails");
        self.machine(node).disk().set_next_sync_fails(true);
    }

    /// Leaves so little space that the node refuses values, or frees the space.
    pub(crate) fn fill_disk(self, node: NodeId, is_full: bool) {
        self.set_space(node, if is_full { Space::Low } else { Space::Plenty });
    }

    pub(crate) fn set_space(self, node: NodeId, space: Space) {
        self.machine(node).disk().set_space(space);
        self.end_faults(FaultKind::FULL_DISKS, Some(node));
        let kind = match space {
            Space::Plenty => return,
            Space::NearlyFull => FaultKind::NearlyFullDisk,
            Space::Low | Space::Exhausted => FaultKind::FullDisk,
        };
        self.begin_fault(kind, &[node], format_args!("{space:?}"));
    }

    /// Steps a node's wall clock to an offset from true time.
    pub(crate) fn set_clock(self, node: NodeId, offset_ms: i64) {
        let machine = self.machine(node);
        let step = offset_ms - machine.clock_skew_ms();
        if step != 0 {
            let what = format_args!("offset {offset_ms} ms");
            self.begin_fault(FaultKind::ClockStep, &[node], what);
            self.record_clock_offset(offset_ms);
            machine.step_clock(step);
        }
    }

    /// Makes all clocks of a node run faster than true time, or slower if `ppm` is negative.
    pub(crate) fn set_drift(self, node: NodeId, ppm: i64) {
        if ppm != 0 {
            self.begin_fault(FaultKind::ClockDrift, &[node], format_args!("{ppm} ppm"));
            self.record_drift(ppm);
        }
        self.machine(node).set_drift(ppm);
    }

    pub(crate) fn freeze(self, node: NodeId, freeze: Freeze) {
        let kind = match freeze {
            Freeze::Process => FaultKind::Pause,
            Freeze::System | Freeze::Hypervisor => FaultKind::Suspend,
        };
        self.begin_fault(kind, &[node], format_args!("{freeze:?}"));
        self.machine(node).set_freeze(Some(freeze));
    }

    pub(crate) fn resume(self, node: NodeId) {
        self.machine(node).set_freeze(None);
        self.end_faults(&[FaultKind::Pause, FaultKind::Suspend], Some(node));
    }

    pub(super) fn repair_machines(self) {
        for node in 0..self.plan().node_count() {
            self.resume(node);
            self.set_drift(node, 0);
            self.machine(node).disk().set_next_sync_fails(false);
            self.slow_disk(node, None);
            self.fill_disk(node, false);
        }
    }
}
