//! The queue between the threads that log and the one that writes to standard error.
//!
//! Logging never waits for the reader of the log. The queue is bounded in bytes, and a line that
//! does not fit is dropped whole and counted. Part of the queue is reserved for important lines.

use std::{
    collections::VecDeque,
    io::{self, Write},
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;

/// Ordinary lines are dropped once the queue holds this much.
const ORDINARY_BYTES_MAX: usize = 4 << 20;
/// Audit lines are dropped once it holds this much.
const AUDIT_BYTES_MAX: usize = 8 << 20;
const BYTES_MAX: usize = AUDIT_BYTES_MAX + (1 << 20);
/// `PIPE_BUF`: another process that shares the pipe cannot split a write up to this size.
const WRITE_BYTES: usize = 4096;
/// The pause after a non-blocking output was full.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Decides how much of the queue a line may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Ordinary,
    Audit,
    /// A panic, a fatal error, or the report of dropped lines.
    Urgent,
}

/// The lines that were dropped since the last report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Dropped {
    pub(crate) lines: u64,
    /// How many of `lines` were audit lines.
    pub(crate) audit_lines: u64,
}

#[derive(Default)]
pub(crate) struct LogQueue {
    state: Mutex<State>,
    has_lines: Condvar,
    is_drained: Condvar,
    pub(crate) dropped_total: Counter,
}

#[derive(Default)]
struct State {
    lines: VecDeque<(Priority, Box<[u8]>)>,
    bytes: usize,
    is_writing: bool,
    unreported: Dropped,
    /// The queued lines that precede the first unreported drop. The report waits for them, so a
    /// slow reader gets one report per queue of lines.
    lines_before_drop: usize,
    /// How long `flush` has waited in vain since the last write.
    stalled_for: Duration,
}

impl LogQueue {
    /// Queues a line that ends with a line break, or drops it.
    pub(crate) fn push(&self, priority: Priority, line: &[u8]) {
        let bytes_max = match priority {
            Priority::Ordinary => ORDINARY_BYTES_MAX,
            Priority::Audit => AUDIT_BYTES_MAX,
            Priority::Urgent => BYTES_MAX,
        };
        let line = Box::<[u8]>::from(line);
        let mut state = self.state.lock();
        if state.bytes + line.len() > bytes_max {
            self.count_drop(&mut state, priority);
        } else {
            state.bytes += line.len();
            state.lines.push_back((priority, line));
            self.has_lines.notify_one();
        }
    }

    /// Waits up to `timeout` until all lines are written. Returns at once if an earlier call has
    /// waited that long and nothing was written since.
    pub(crate) fn flush(&self, timeout: Duration) {
        let mut state = self.state.lock();
        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        if state.stalled_for < timeout {
            let waited = self.is_drained.wait_while_for(&mut state, is_busy, timeout);
            if waited.timed_out() {
                state.stalled_for = timeout;
            }
        }
    }

    /// Waits for lines and writes some of them. Calls `report` once the output has recovered from
    /// dropping lines.
    pub(crate) fn write_next(&self, output: &mut impl Write, report: impl FnOnce(Dropped)) {
        let (text, priorities) = self.take();
        let is_written = write_all(output, &text).is_ok();
        let mut state = self.state.lock();
        state.stalled_for = Duration::ZERO;
        if !is_written {
            for priority in priorities {
                self.count_drop(&mut state, priority);
            }
        } else if state.unreported.lines > 0 && state.lines_before_drop == 0 {
            let dropped = std::mem::take(&mut state.unreported);
            // The report is itself a line.
            drop(state);
            report(dropped);
            state = self.state.lock();
        }
        state.is_writing = false;
        if state.lines.is_empty() {
            self.is_drained.notify_all();
        }
    }

    /// Waits for lines, and removes those of one write.
    fn take(&self) -> (Vec<u8>, Vec<Priority>) {
        let (mut text, mut priorities) = (Vec::with_capacity(WRITE_BYTES), Vec::new());
        let mut state = self.state.lock();
        self.has_lines
            .wait_while(&mut state, |state| state.lines.is_empty());
        while let Some((priority, line)) = state
            .lines
            .pop_front_if(|(_, line)| text.is_empty() || text.len() + line.len() <= WRITE_BYTES)
        {
            text.extend_from_slice(&line);
            priorities.push(priority);
        }
        state.bytes -= text.len();
        state.lines_before_drop = state.lines_before_drop.saturating_sub(priorities.len());
        state.is_writing = true;
        (text, priorities)
    }

    fn count_drop(&self, state: &mut State, priority: Priority) {
        if state.unreported.lines == 0 {
            state.lines_before_drop = state.lines.len();
        }
        state.unreported.lines += 1;
        state.unreported.audit_lines += u64::from(priority == Priority::Audit);
        self.dropped_total.inc();
    }
}

/// Like [`Write::write_all`], but also waits for an output that the parent process made non-blocking.
fn write_all(output: &mut impl Write, mut text: &[u8]) -> io::Result<()> {
    while !text.is_empty() {
        match output.write(text) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                std::thread::sleep(RETRY_PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: [u8; 1024] = [b'x'; 1024];

    /// Writes all lines, and returns them with the reports.
    fn drain(queue: &LogQueue) -> (Vec<u8>, Vec<Dropped>) {
        let (mut output, mut reports) = (Vec::new(), Vec::new());
        while !queue.state.lock().lines.is_empty() {
            queue.write_next(&mut output, |dropped| reports.push(dropped));
        }
        (output, reports)
    }

    #[test]
    fn full_queue_drops_ordinary_lines_first_and_reports_once() {
        let queue = LogQueue::default();
        for _ in 0..ORDINARY_BYTES_MAX / LINE.len() + 5 {
            queue.push(Priority::Ordinary, &LINE);
        }
        for _ in 0..(AUDIT_BYTES_MAX - ORDINARY_BYTES_MAX) / LINE.len() + 2 {
            queue.push(Priority::Audit, &LINE);
        }
        queue.push(Priority::Urgent, b"fatal\n");
        assert_eq!(queue.dropped_total.get(), 7);

        let (output, reports) = drain(&queue);
        assert_eq!(output.len(), AUDIT_BYTES_MAX + 6);
        assert!(output.ends_with(b"fatal\n"));
        let dropped = Dropped {
            lines: 7,
            audit_lines: 2,
        };
        assert_eq!(reports, [dropped]);
        queue.push(Priority::Ordinary, b"next\n");
        assert_eq!(drain(&queue), (b"next\n".to_vec(), Vec::new()));
    }

    #[test]
    fn failed_write_is_reported_after_the_next_success() {
        let queue = LogQueue::default();
        queue.push(Priority::Ordinary, b"lost\n");
        let mut full: &mut [u8] = &mut [];
        queue.write_next(&mut full, |_| panic!("the output has not recovered"));
        queue.push(Priority::Ordinary, b"kept\n");
        let (output, reports) = drain(&queue);
        assert_eq!(output, b"kept\n");
        assert_eq!((reports[0].lines, queue.dropped_total.get()), (1, 1));
    }

    #[test]
    fn flush_waits_for_a_writer_but_not_for_a_stalled_one() {
        let queue = LogQueue::default();
        queue.push(Priority::Ordinary, b"first\n");
        queue.flush(Duration::from_millis(1));
        assert_eq!(queue.state.lock().lines.len(), 1);

        let output = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            scope.spawn(|| queue.write_next(&mut *output.lock(), drop));
            queue.flush(Duration::from_secs(60));
            assert_eq!(*output.lock(), b"first\n");
        });
    }
}
