//! A machine's outgoing traffic, which can be limited in rate or lose certain data.

use std::time::Duration;

/// Connections take turns on a limited uplink, with this much each.
pub(super) const TURN_BYTES: usize = 4096;

#[derive(Default)]
pub(crate) struct Uplink {
    /// Shared by all connections.
    pub(crate) bytes_per_second: Option<u32>,
    /// Loses any write that contains this. As in TCP, nothing behind it on its connection arrives either.
    pub(crate) loses: Option<&'static [u8]>,
    /// Counts only while the rate is limited.
    pub(crate) carried_bytes: usize,
    free_at: Duration,
}

impl Uplink {
    /// Returns when these bytes will have been sent, or `None` without a limit.
    pub(super) fn transmit(&mut self, bytes: usize, now: Duration) -> Option<Duration> {
        let time = Duration::from_secs(bytes as u64) / self.bytes_per_second?;
        self.carried_bytes += bytes;
        self.free_at = self.free_at.max(now) + time;
        Some(self.free_at)
    }

    pub(super) fn is_lost(&self, data: &[u8]) -> bool {
        (self.loses).is_some_and(|lost| data.windows(lost.len()).any(|run| run == lost))
    }
}
