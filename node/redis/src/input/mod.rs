//! Receives the commands of one connection, and tracks how much of their deadline is left.
//!
//! While a command or a reply is slow, the connection reads ahead into a bounded backlog. That tells
//! when later commands arrived, and unblocks clients that send a whole pipeline before they read.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub(crate) mod in_place;
mod inline;
mod parser;

use std::{collections::VecDeque, future::pending, io, sync::Arc, time::Duration};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use holdfast_net::StreamReader;
use holdfast_proto::limits::DEADLINE_DEFAULT;
use holdfast_raft::{Clock, Deadline};
use holdfast_request::{
    GrowingReservation, Operations, Reservation, UPLOAD_PAUSE, slow_upload_bytes,
};
use tokio::io::AsyncReadExt as _;

use self::parser::Parser;

/// The approximate memory that a word takes besides its bytes.
pub(crate) const WORD_BYTES: usize = 64;
/// An incomplete command or a backlog of this size needs no budget, and no authentication.
pub(crate) const SMALL_BYTES: usize = 64 << 10;
const READ_BYTES: usize = 16 << 10;
/// One connection's backlog, behind a slow command and behind replies that the client does not read.
/// All connections also share the budget for backlogs, which on a small node is the lower limit.
const WAITING_BACKLOG_BYTES: usize = 16 << 20;
const BLOCKED_BACKLOG_BYTES: usize = 64 << 20;

/// The time from the first byte of a command to its last.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// A shorter wait does not read ahead, so that TCP slows down a client that outpaces the node.
const READ_AHEAD_AFTER: Duration = Duration::from_millis(100);
/// How long a client with a full backlog may read nothing before its connection is closed.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);
/// Failed writes leave the reads behind them at least this much time, and the other way round.
const TIMEOUT_MIN: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandKind {
    Read,
    Write,
}

/// Malformed input, after which the connection cannot be parsed any further.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ProtocolError(pub(crate) String);

pub(crate) struct Input {
    stream: StreamReader,
    clock: Clock,
    operations: Arc<Operations>,
    buffer: BytesMut,
    parser: Parser,
    /// When the commands in `buffer` arrived.
    arrival: Arrival,
    /// The budget and the deadline of the incomplete command.
    command_permit: GrowingReservation,
    command_deadline: Option<Deadline>,
    /// Until then, the incomplete command may reserve all that it has declared.
    declared_until: Option<Deadline>,
    /// The budget of the large command that is running.
    running_permit: GrowingReservation,
    backlog: VecDeque<(Arrival, BytesMut)>,
    backlog_bytes: usize,
    backlog_permit: Reservation,
    /// Reading ahead reached the end of the stream.
    is_closed: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Arrival {
    /// Monotonic time. Zero without a wait in the backlog, because no command was running then.
    at: Duration,
    /// The time since then that earlier commands took to fail, by [`CommandKind`].
    lost: [Duration; 2],
}

impl ProtocolError {
    fn new(message: &str) -> Self {
        Self(message.to_owned())
    }
}

impl Input {
    pub(crate) fn new(stream: StreamReader, clock: Clock, operations: Arc<Operations>) -> Self {
        Self {
            stream,
            clock,
            operations,
            buffer: BytesMut::new(),
            parser: Parser::default(),
            arrival: Arrival::default(),
            command_permit: GrowingReservation::default(),
            command_deadline: None,
            declared_until: None,
            running_permit: GrowingReservation::default(),
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            backlog_permit: Reservation::default(),
            is_closed: false,
        }
    }

    /// Returns the next command if it is complete.
    pub(crate) fn next(&mut self) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        let command = self.parser.next(&mut self.buffer)?;
        if command.is_some() {
            self.end_command();
        }
        Ok(command)
    }

    /// Returns the received bytes from the start of the next command, unless its parsing has begun.
    #[inline]
    pub(crate) fn unparsed(&self) -> &[u8] {
        if self.parser.is_between() {
            &self.buffer
        } else {
            &[]
        }
    }

    /// Skips one or more complete commands of [`Self::unparsed`].
    pub(crate) fn consume(&mut self, bytes: usize) {
        self.buffer.advance(bytes);
        self.end_command();
    }

    fn end_command(&mut self) {
        if !self.command_permit.is_empty() {
            self.running_permit = std::mem::take(&mut self.command_permit);
        }
        self.command_deadline = None;
        self.declared_until = None;
    }

    /// Returns the deadline of the received commands. It counts from their arrival, so timeouts do not add
    /// up. The time that earlier commands took to succeed does not count, so a long pipeline never expires.
    pub(crate) fn deadline(&self, kind: CommandKind) -> Deadline {
        self.clock.deadline(self.arrival.timeout(kind))
    }

    /// Receives more bytes. Returns false if the connection should close. `is_covered` says that the
    /// next command needs no budget of its own.
    pub(crate) async fn receive(
        &mut self,
        is_authenticated: impl FnOnce() -> bool,
        is_covered: bool,
    ) -> bool {
        self.running_permit = GrowingReservation::default();
        let is_partial = !self.buffer.is_empty() || !self.parser.is_between();
        // The listener limits the time between commands.
        let mut deadline = None;
        if is_partial {
            let start = || self.clock.deadline(COMMAND_TIMEOUT);
            deadline = Some(self.command_deadline.get_or_insert_with(start).clone());
        }
        let mut bytes = self.parser.bytes_declared(&self.buffer);
        if bytes > SMALL_BYTES {
            let Some(deadline) = deadline.as_ref().filter(|_| is_authenticated()) else {
                return false;
            };
            let uploads = self.operations.load().uploads();
            if self
                .declared_until
                .as_ref()
                .is_some_and(Deadline::has_passed)
            {
                bytes = bytes.min(slow_upload_bytes(self.parser.bytes_received(&self.buffer)));
                bytes = if bytes > SMALL_BYTES { bytes } else { 0 };
                uploads.shrink(&mut self.command_permit, bytes);
            }
            if !is_covered && !uploads.try_grow(&mut self.command_permit, bytes) {
                let grow = Box::pin(uploads.grow(&mut self.command_permit, bytes));
                if deadline.limit(grow).await.is_err() {
                    return false;
                }
            }
            self.declared_until
                .get_or_insert_with(|| deadline.at_most(UPLOAD_PAUSE));
        }
        if let Some((arrival, bytes)) = self.backlog.pop_front() {
            self.buffer.extend_from_slice(&bytes);
            self.arrival = arrival;
            self.backlog_bytes -= bytes.len();
            if self.backlog.is_empty() {
                (self.backlog, self.backlog_permit) = (VecDeque::new(), Reservation::default());
            }
            return true;
        }
        self.buffer.reserve(READ_BYTES);
        let read = match deadline {
            _ if self.is_closed => return false,
            // Boxed to keep the future of the usual read small.
            Some(deadline) => Box::pin(deadline.limit(self.read_more())).await,
            None => Ok(self.stream.read_buf(&mut self.buffer).await),
        };
        self.arrival = Arrival::default();
        matches!(read, Ok(Ok(1..)))
    }

    /// Reads more of an incomplete command. While its client pauses, it holds only what has arrived.
    async fn read_more(&mut self) -> io::Result<usize> {
        while !self.command_permit.is_empty() {
            let read = self.stream.read_buf(&mut self.buffer);
            if let Ok(read) = tokio::time::timeout(UPLOAD_PAUSE, read).await {
                return read;
            }
            let received = self.parser.bytes_received(&self.buffer);
            let budgeted = if received > SMALL_BYTES { received } else { 0 };
            let uploads = self.operations.load().uploads();
            uploads.shrink(&mut self.command_permit, budgeted);
        }
        self.stream.read_buf(&mut self.buffer).await
    }

    /// Runs commands, and returns their result with the time at which they started.
    pub(crate) async fn run<T>(
        &mut self,
        commands: impl Future<Output = T>,
        is_authenticated: bool,
    ) -> (T, Duration) {
        let started = self.clock.monotonic();
        let read_ahead = async {
            // In an outage, queued commands fail in quick succession, and arrivals must still be timed.
            if !self.arrival.is_late() {
                tokio::time::sleep(READ_AHEAD_AFTER).await;
            }
            if is_authenticated {
                self.fill_backlog(WAITING_BACKLOG_BYTES).await;
            }
            pending().await
        };
        let result = tokio::select! {
            biased;
            result = commands => result,
            never = read_ahead => never,
        };
        self.running_permit = GrowingReservation::default();
        (result, started)
    }

    /// Counts the time since `started`, which ended in a timeout or an outage, against the commands that
    /// waited. Quick failures do not count, so that they cannot add up in a long pipeline.
    pub(crate) fn lose_time(&mut self, kind: CommandKind, started: Duration) {
        let now = self.clock.monotonic();
        if now.saturating_sub(started) < TIMEOUT_MIN && !self.arrival.is_late() {
            return;
        }
        let queued = self.backlog.iter_mut().map(|(arrival, _)| arrival);
        for arrival in queued.chain([&mut self.arrival]) {
            arrival.lost[kind as usize] += now.saturating_sub(started.max(arrival.at));
        }
    }

    /// Waits for a write to the client. Fails if the client neither reads nor can send any more.
    pub(crate) async fn send<T>(
        &mut self,
        write: impl Future<Output = T>,
        is_authenticated: impl FnOnce() -> bool,
    ) -> io::Result<T> {
        // Boxed on first use, to keep the future of the usual write small.
        let blocked = async { Box::pin(self.until_blocked(is_authenticated)).await };
        tokio::select! {
            biased;
            written = write => Ok(written),
            () = blocked => {
                tracing::info!("closing a Redis connection because the client is not reading its replies");
                Err(io::ErrorKind::TimedOut.into())
            }
        }
    }

    /// Reads ahead, and returns once the backlog has not grown for [`BLOCKED_TIMEOUT`].
    async fn until_blocked(&mut self, is_authenticated: impl FnOnce() -> bool) {
        tokio::time::sleep(READ_AHEAD_AFTER).await;
        let limit = if is_authenticated() {
            BLOCKED_BACKLOG_BYTES
        } else {
            SMALL_BYTES
        };
        // Other connections may hold the budget for backlogs only briefly.
        let mut stuck_for = Duration::ZERO;
        while stuck_for < BLOCKED_TIMEOUT {
            let before = self.backlog_bytes;
            self.fill_backlog(limit).await;
            if self.backlog_bytes > before {
                stuck_for = Duration::ZERO;
            }
            tokio::time::sleep(READ_AHEAD_AFTER).await;
            stuck_for += READ_AHEAD_AFTER;
        }
    }

    /// Reads ahead, and returns when the backlog is full. Safe to cancel.
    async fn fill_backlog(&mut self, limit: usize) {
        while !self.is_closed {
            let after_read = self.backlog_bytes + READ_BYTES;
            let budgeted = after_read.saturating_sub(SMALL_BYTES);
            let backlogs = self.operations.load().backlogs();
            if after_read > limit
                || budgeted > backlogs.limit()
                || !backlogs.try_cover(&mut self.backlog_permit, budgeted)
            {
                return;
            }
            // The parser's buffer lends its spare capacity.
            let start = self.buffer.len();
            self.buffer.reserve(READ_BYTES);
            let read = self
                .stream
                .read_buf(&mut (&mut self.buffer).limit(READ_BYTES))
                .await;
            self.is_closed = !matches!(read, Ok(1..));
            let (now, bytes) = (Arrival::now(&self.clock), &self.buffer[start..]);
            self.backlog_bytes += bytes.len();
            match self.backlog.back_mut() {
                Some((last, chunk))
                    if now.at < last.at + READ_AHEAD_AFTER
                        && chunk.len() + bytes.len() <= READ_BYTES =>
                {
                    chunk.extend_from_slice(bytes);
                }
                _ => self.backlog.push_back((now, bytes.into())),
            }
            self.buffer.truncate(start);
        }
        pending().await
    }
}

impl Arrival {
    fn now(clock: &Clock) -> Self {
        Self {
            at: clock.monotonic(),
            ..Self::default()
        }
    }

    fn is_late(&self) -> bool {
        self.lost != [Duration::ZERO; 2]
    }

    fn timeout(&self, kind: CommandKind) -> Duration {
        let left = DEADLINE_DEFAULT.saturating_sub(self.lost.iter().sum());
        left.max(TIMEOUT_MIN.saturating_sub(self.lost[kind as usize]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_use_up_the_timeout_but_leave_the_other_kind_a_minimum() {
        let timeouts = |reads_ms, writes_ms| {
            let lost = [reads_ms, writes_ms].map(Duration::from_millis);
            let arrival = Arrival {
                lost,
                ..Arrival::default()
            };
            [CommandKind::Read, CommandKind::Write].map(|kind| arrival.timeout(kind).as_millis())
        };
        assert_eq!(timeouts(0, 0), [5000, 5000]);
        assert_eq!(timeouts(1000, 2000), [2000, 2000]);
        assert_eq!(timeouts(0, 5000), [500, 0]);
        assert_eq!(timeouts(5000, 0), [0, 500]);
        assert_eq!(timeouts(500, 5000), [0, 0]);
    }
}
