//! Injects faults. Scenarios call the methods that this module adds to [`World`], and the
//! [`nemesis`] calls them at random. Crashes and restarts are in `world::hosts`.

mod hardware;
mod links;
mod members;
mod moves;
pub(crate) mod nemesis;

use futures::future::join_all;

use crate::world::{FaultKind, UpstreamHealth, World};

impl World {
    /// Gives the links, disks and clocks their planned properties.
    pub(crate) fn prepare_hardware(self) {
        self.heal();
        self.repair_machines();
        if self.plan().small_buffers {
            (0..self.plan().node_count()).for_each(|node| self.machine(node).shrink_buffers());
        }
        if self.plan().founds_at_zero {
            (0..self.plan().node_count()).for_each(|node| self.machine(node).found_at_zero());
        }
        for (node, &offset_ms) in self.plan().clock_offsets.iter().enumerate() {
            self.set_clock(node, offset_ms);
        }
    }

    /// Ends every fault and starts the members that are down. Clocks keep their offsets.
    pub(crate) async fn end_all_faults(self) {
        self.heal();
        self.repair_machines();
        self.set_upstream_health(UpstreamHealth::Up);
        (0..self.plan().node_count()).for_each(|node| self.delay_map(node, false));
        // Lets a crash that is already queued happen first.
        self.pause(2..3).await;
        join_all(self.nodes().into_iter().map(|node| self.start(node))).await;
        let mut kinds = FaultKind::ALL.to_vec();
        kinds.retain(|kind| !FaultKind::CLOCKS.contains(kind));
        self.end_faults(&kinds, None);
    }
}
