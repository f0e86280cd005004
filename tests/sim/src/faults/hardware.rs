//! Disk and clock faults. They belong to the machine, so they outlast a restart of its node.

use std::time::Duration;

use crate::{
    machine::Space,
    world::{FaultKind, NodeId, World},
};

impl World {
    /// Sets the time that a sync takes. `None` restores the planned time, and ends a stall.
    pub(crate) fn slow_disk(self, node: NodeId, sync_time: Option<Duration>) {
        let machine = self.machine(node);
        machine.disk().set_stalled(false);
        self.end_faults(&[FaultKind::SlowDisk], Some(node));
        if let Some(time) = sync_time {
            self.begin_fault(FaultKind::SlowDisk, &[node], format_args!("{time:?}"));
            machine.disk().set_latency(time..=time);
        } else {
            machine.disk().set_latency(self.plan().sync_time.clone());
        }
    }

    /// Makes all disk operations of a node hang, or restores the planned sync time.
    pub(crate) fn stall_disk(self, node: NodeId, is_stalled: bool) {
        if is_stalled {
            self.begin_fault(FaultKind::SlowDisk, &[node], "stalled");
            self.machine(node).disk().set_stalled(true);
        } else {
            self.slow_disk(node, None);
        }
    }

    /// Fails the next sync of a node's log. The node must then stop, and its machine reboots.
    pub(crate) fn fail_next_sync(self, node: NodeId) {
        // A node that fails during its start would look like one that cannot recover.
        if self.node(node).is_none() {
            return;
        }
        self.begin_fault(FaultKind::Crash, &[node], "the next sync fails");
        self.machine(node).disk().fail_next_sync();
    }

    /// Leaves so little space that the node refuses values, or frees the space.
    pub(crate) fn fill_disk(self, node: NodeId, is_full: bool) {
        self.set_space(node, if is_full { Space::Low } else { Space::Plenty });
    }

    pub(crate) fn set_space(self, node: NodeId, space: Space) {
        self.machine(node).disk().set_space(space);
        self.end_faults(&[FaultKind::FullDisk], Some(node));
        if space != Space::Plenty {
            self.begin_fault(FaultKind::FullDisk, &[node], format_args!("{space:?}"));
        }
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

    pub(super) fn repair_disks(self) {
        for node in 0..self.plan().node_count() {
            self.slow_disk(node, None);
            self.fill_disk(node, false);
        }
    }
}
