//! A node's own estimate of the cluster's time, which it reports beside its wall clock. It tells a
//! restarted or paused leader which of two differing clocks is the wrong one.
//!
//! A node that has learned the time keeps it on its monotonic clock. Before that, it corrects its wall
//! clock by the error that it saved in its last run. The clock may have been set right since, so an
//! estimate only ever chooses among times that the wall clocks allow.

use std::{io, path::Path, time::Duration};

use holdfast_proto::{peer::ReplyHeader, timeline::Millis};

use crate::{
    runtime::{
        clock::{Clock, difference_ms, millis},
        seq_cell::{SeqCell, Words},
    },
    storage::durable::replace_file,
};

/// The name of the file in the data directory. It holds the correction in decimal milliseconds, and
/// exists only if the clock was ever wrong.
const CLOCK: &str = "clock";
/// A smaller error is not worth a write.
const ERROR_MIN: Duration = Duration::from_millis(250);
/// How far a right clock may be behind a stamp that other clocks made.
const BEHIND_MS_MAX: Millis = 1000;
/// A peer's clock counts as unknown after this long without a response.
const SAMPLE_TTL: Duration = Duration::from_secs(10);

/// One node's clock at one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockReading {
    pub(crate) wall: Millis,
    /// The node's estimate of the cluster's time.
    pub(crate) estimate: Millis,
    /// Whether the node has learned the time since it started, so that `estimate` needs no wall clock.
    pub(crate) is_kept: bool,
}

/// A peer's clock, read between two monotonic instants of this node.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClockSample {
    reading: ClockReading,
    sent_at: Duration,
    heard_at: Duration,
}

#[derive(Default)]
pub(crate) struct TimeEstimate(SeqCell<Offsets, 3>);

#[derive(Default)]
struct Offsets {
    /// The cluster's time minus wall time, as saved.
    correction_ms: i64,
    /// The cluster's time minus monotonic time, once it is known.
    kept_ms: Option<i64>,
}

/// Returns false for a time that the log proves to be past.
pub(crate) fn is_plausible(time: Millis, last_stamp: Millis) -> bool {
    time.saturating_add(BEHIND_MS_MAX) >= last_stamp
}

impl ClockSample {
    pub(super) fn new(reply: &ReplyHeader, sent_at: Duration, heard_at: Duration) -> Self {
        let reading = ClockReading {
            wall: reply.now_ms,
            estimate: reply.estimated_time_ms.unwrap_or(reply.now_ms),
            is_kept: reply.keeps_time,
        };
        Self {
            reading,
            sent_at,
            heard_at,
        }
    }

    /// Returns the sample whose request was sent last. Responses overtake each other across
    /// connections, and one from before a pause would hide that pause again.
    pub(super) fn or_newer(self, known: Option<Self>) -> Self {
        known
            .filter(|known| known.sent_at > self.sent_at)
            .unwrap_or(self)
    }

    /// Extrapolates to a later instant, unless the sample is too old by then.
    pub(super) fn at(self, now: Duration) -> Option<ClockReading> {
        let (reading, age) = (self.reading, now.saturating_sub(self.heard_at));
        (age < SAMPLE_TTL).then(|| ClockReading {
            wall: reading.wall.saturating_add(millis(age)),
            estimate: reading.estimate.saturating_add(millis(age)),
            is_kept: reading.is_kept,
        })
    }
}

impl ClockReading {
    /// Returns the time for the reads of a replica that has no other clock to compare with. The wall
    /// clock may have been set right, so the saved correction applies only if the log rules it out.
    pub(crate) fn alone(self, last_stamp: Millis) -> Millis {
        if self.is_kept {
            self.estimate
        } else if is_plausible(self.wall, last_stamp) {
            self.wall
        } else {
            self.wall.max(self.estimate)
        }
    }
}

impl TimeEstimate {
    pub(crate) fn read(&self, clock: &Clock) -> ClockReading {
        let (offsets, wall) = (self.0.read(), clock.wall_ms());
        let estimate = match offsets.kept_ms {
            Some(kept_ms) => clock.monotonic_ms().saturating_add_signed(kept_ms),
            None => wall.saturating_add_signed(offsets.correction_ms),
        };
        ClockReading {
            wall,
            estimate,
            is_kept: offsets.kept_ms.is_some(),
        }
    }

    /// Records that the cluster's time is `time` now.
    pub(crate) fn keep(&self, clock: &Clock, time: Millis) {
        let kept_ms = difference_ms(time, clock.monotonic_ms());
        self.0.update(|offsets| offsets.kept_ms = Some(kept_ms));
    }

    /// Returns the correction to save, if the saved one is off by more than `accuracy`, the most by
    /// which the kept time may be wrong.
    pub(crate) fn unsaved(&self, clock: &Clock, accuracy: Duration) -> Option<i64> {
        let reading = self.read(clock);
        let correction_ms = difference_ms(reading.estimate, reading.wall);
        let change_ms = correction_ms.abs_diff(self.0.read().correction_ms);
        let is_wrong = correction_ms.unsigned_abs() > millis(ERROR_MIN);
        (change_ms > millis(accuracy.max(ERROR_MIN))).then_some(if is_wrong {
            correction_ms
        } else {
            0
        })
    }

    pub(crate) fn save(&self, dir: &Path, correction_ms: i64) -> io::Result<()> {
        replace_file(&dir.join(CLOCK), format!("{correction_ms}\n").as_bytes())?;
        self.set_correction(correction_ms);
        Ok(())
    }

    /// Loads the saved correction. It is only a hint, so a damaged file does not stop the node.
    pub(crate) fn load(&self, dir: &Path) {
        let path = dir.join(CLOCK);
        let loaded = std::fs::read_to_string(&path)
            .and_then(|text| text.trim().parse::<i64>().map_err(io::Error::other));
        match loaded {
            Ok(correction_ms) => self.set_correction(correction_ms),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "ignoring the saved error of this node's clock; delete the file");
            }
        }
    }

    fn set_correction(&self, correction_ms: i64) {
        self.0
            .update(|offsets| offsets.correction_ms = correction_ms);
    }
}

impl Words<3> for Offsets {
    fn to_words(&self) -> [u64; 3] {
        [
            self.correction_ms.cast_unsigned(),
            u64::from(self.kept_ms.is_some()),
            self.kept_ms.unwrap_or(0).cast_unsigned(),
        ]
    }

    fn from_words([correction_ms, is_kept, kept_ms]: [u64; 3]) -> Self {
        Self {
            correction_ms: correction_ms.cast_signed(),
            kept_ms: (is_kept != 0).then_some(kept_ms.cast_signed()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn assert_near(time: Millis, right: &Clock) {
        let error = difference_ms(time, right.wall_ms());
        assert!(error.abs() < HOUR / 60, "{error} ms off");
    }

    #[test]
    fn kept_time_ignores_steps_of_the_wall_clock() {
        let (right, estimate) = (Clock::system(), TimeEstimate::default());
        let own = right.of_another_machine();
        estimate.keep(&own, right.wall_ms());
        assert_eq!(estimate.unsaved(&own, Duration::from_secs(60)), None);
        own.skew_wall_ms(HOUR);
        right.advance(Duration::from_secs(600));
        assert_near(estimate.read(&own).alone(0), &right);
    }

    #[test]
    fn saved_correction_never_misleads_a_clock_that_was_set_right() {
        for error in [-HOUR, HOUR] {
            let (dir, right) = (tempfile::tempdir().unwrap(), Clock::system());
            let (own, last_stamp) = (right.of_another_machine(), right.wall_ms());
            own.skew_wall_ms(error);
            let estimate = TimeEstimate::default();
            estimate.keep(&own, right.wall_ms());
            let correction_ms = estimate.unsaved(&own, Duration::ZERO).unwrap();
            estimate.save(dir.path(), correction_ms).unwrap();
            assert_eq!(estimate.unsaved(&own, Duration::from_secs(60)), None);

            right.advance(Duration::from_secs(600));
            let restarted = TimeEstimate::default();
            restarted.load(dir.path());
            assert_near(restarted.read(&own).estimate, &right);
            // The log rules out only the clock that is behind.
            let expected = if error < 0 { &right } else { &own };
            assert_near(restarted.read(&own).alone(last_stamp), expected);
            assert_near(restarted.read(&right).alone(last_stamp), &right);

            // After a downtime longer than the error, the log rules out nothing.
            right.advance(Duration::from_secs(7_200));
            assert_near(restarted.read(&right).alone(last_stamp), &right);
        }
    }

    #[test]
    fn damaged_file_leaves_the_wall_clock_uncorrected() {
        let (dir, estimate) = (tempfile::tempdir().unwrap(), TimeEstimate::default());
        std::fs::write(dir.path().join(CLOCK), b"6\0\0").unwrap();
        estimate.load(dir.path());
        let reading = estimate.read(&Clock::system());
        assert_eq!(reading.estimate, reading.wall);
    }
}
