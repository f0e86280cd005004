//! The process's standard error. Once logging has started, one thread writes to it, and everything
//! else goes through that thread's queue, including panics and fatal errors.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    fmt::{Display, Write as _},
    io::{self, Write},
    sync::{LazyLock, OnceLock},
    time::Duration,
};

use prometheus_client::metrics::counter::Counter;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

use crate::queue::{Dropped, LogQueue, Priority};

/// The target of the report of dropped lines.
pub(crate) const TARGET: &str = module_path!();
/// The longest that a stalled reader can delay a clean exit.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(400);
/// The same for a panic or a fatal error, whose message matters more.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: LazyLock<LogQueue> = LazyLock::new(LogQueue::default);
/// Whether the writer thread runs. Unset until the first attempt to start it.
static HAS_THREAD: OnceLock<bool> = OnceLock::new();

/// The output of the log subscriber.
pub(crate) struct QueuedStderr;

/// Queues each write as one line.
pub(crate) struct LineWriter(Priority);

/// Returns the counter of the lines that this process has dropped.
pub(crate) fn dropped_lines() -> Counter {
    QUEUE.dropped_total.clone()
}

/// Waits briefly until all queued lines are written. Call it before the process exits.
pub fn flush() {
    flush_within(FLUSH_TIMEOUT);
}

pub fn flush_within(timeout: Duration) {
    QUEUE.flush(timeout);
}

/// Writes a message after the queued lines, and waits briefly for that.
pub fn write_failure(message: impl Display) {
    let line = format!("{message}\n");
    if has_thread() {
        QUEUE.push(Priority::Urgent, line.as_bytes());
        QUEUE.flush(FAILURE_TIMEOUT);
    } else {
        let _ = io::stderr().write_all(line.as_bytes());
    }
}

/// Replaces the default panic hook, which would wait for a stalled reader.
pub fn install_panic_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let mut message = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            let _ = write!(message, "\nstack backtrace:\n{backtrace}");
        }
        write_failure(message);
    }));
}

/// Starts the writer thread, which runs until the process exits. Returns whether it runs.
fn has_thread() -> bool {
    *HAS_THREAD.get_or_init(|| {
        let write = || {
            loop {
                QUEUE.write_next(&mut io::stderr(), report);
            }
        };
        let thread = std::thread::Builder::new().name("holdfast-stderr".into());
        thread.spawn::<_, ()>(write).is_ok()
    })
}

fn report(Dropped { lines, audit_lines }: Dropped) {
    tracing::warn!(
        dropped = lines,
        audit_dropped = audit_lines,
        "dropped {lines} log lines, because standard error did not accept them in time"
    );
}

impl<'a> MakeWriter<'a> for QueuedStderr {
    type Writer = LineWriter;

    fn make_writer(&'a self) -> LineWriter {
        LineWriter(Priority::Ordinary)
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LineWriter {
        LineWriter(match metadata.target() {
            "audit" => Priority::Audit,
            TARGET => Priority::Urgent,
            _ => Priority::Ordinary,
        })
    }
}

impl Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !has_thread() {
            // A process that cannot start a thread is about to fail, and should say why.
            return io::stderr().write(line);
        }
        QUEUE.push(self.0, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
