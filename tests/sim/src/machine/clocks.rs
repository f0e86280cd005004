//! A machine's clocks, which can drift, and stand still while the machine is frozen.

const MILLION: i64 = 1_000_000;

/// The ways to stop a node without ending it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freeze {
    /// SIGSTOP. All clocks keep running.
    Process,
    /// A system suspend. `CLOCK_MONOTONIC` and the timers stand still.
    System,
    /// The pause of a virtual machine, which only its wall clock notices.
    Hypervisor,
}

/// How many milliseconds each clock is ahead of true time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Offsets {
    pub(super) monotonic_ms: i64,
    pub(super) boot_ms: i64,
    pub(super) wall_ms: i64,
}

#[derive(Debug, Default)]
pub(super) struct Clocks {
    pub(super) offsets: Offsets,
    pub(super) freeze: Option<Freeze>,
    /// How much faster than true time the clocks run, in parts per million.
    pub(super) drift_ppm: i64,
    /// The milliseconds that drift has added or dropped so far.
    pub(super) drifted_ms: u64,
    /// Drift that does not amount to a millisecond yet, in millionths of one.
    fraction: i64,
}

impl Clocks {
    /// Accounts for one millisecond of true time.
    pub(super) fn tick(&mut self) {
        if let Some(freeze @ (Freeze::System | Freeze::Hypervisor)) = self.freeze {
            self.offsets.monotonic_ms -= 1;
            self.offsets.boot_ms -= i64::from(freeze == Freeze::Hypervisor);
            return;
        }
        self.fraction += self.drift_ppm;
        let gained = self.fraction / MILLION;
        self.fraction %= MILLION;
        self.drifted_ms += gained.unsigned_abs();
        self.offsets.monotonic_ms += gained;
        self.offsets.boot_ms += gained;
        self.offsets.wall_ms += gained;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the offsets of the monotonic, boot and wall clocks.
    fn after_a_second(freeze: Option<Freeze>, drift_ppm: i64) -> [i64; 3] {
        let mut clocks = Clocks {
            freeze,
            drift_ppm,
            ..Clocks::default()
        };
        (0..1_000).for_each(|_| clocks.tick());
        let offsets = clocks.offsets;
        [offsets.monotonic_ms, offsets.boot_ms, offsets.wall_ms]
    }

    #[test]
    fn each_freeze_stops_its_own_clocks() {
        assert_eq!(after_a_second(Some(Freeze::Process), 0), [0, 0, 0]);
        assert_eq!(after_a_second(Some(Freeze::System), 0), [-1_000, 0, 0]);
        assert_eq!(
            after_a_second(Some(Freeze::Hypervisor), 0),
            [-1_000, -1_000, 0]
        );
    }

    #[test]
    fn drift_moves_all_clocks() {
        assert_eq!(after_a_second(None, 5_000), [5; 3]);
        assert_eq!(after_a_second(None, -5_000), [-5; 3]);
    }
}
