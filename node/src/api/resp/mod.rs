//! The RESP door: Redis's protocol, 2 and 3, on a listener of its own, for clients that are there and
//! need not change. Strings and their times; not a Redis.
//!
//! ```text
//! connection ─► command (bounded, as it comes) ─► commands ─► handshake · strings · keys
//!                                                                 └─► session: who asks, what it has seen ─► operation ─► cache
//! ```
//! A connection is a session: it reads the writes of all connections to its node. Promises that nothing is
//! taken in that is larger than any command may be, and from nobody in particular nothing but who he is;
//! that commands of one connection happen one after the other; and that what is not here is refused as
//! Redis refuses what it does not know. Must never know how a value is found.

mod acknowledged;
mod commands;
mod cursors;
mod handshake;
mod keys;
mod multi;
mod parser;
mod reply;
mod session;
mod strings;

use std::{sync::Arc, time::Duration};

use bytes::BytesMut;
use holdfast_proto::limits::CLIENT_MESSAGE_BYTES_MAX;
use holdfast_raft::{Clock, Deadline};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::sync::CancellationToken;

use self::{
    acknowledged::AcknowledgedWrites,
    cursors::Cursors,
    parser::{Broken, Parser},
    reply::Reply,
    session::Session,
};
use crate::{
    cache::Cache,
    net::{Caller, Wire},
    request::Operations,
};

/// What large commands that have not come whole may take of all connections, in KiB.
const ROOM_KIB: usize = 64 << 10;
/// A command of so many bytes needs no room.
const SMALL_BYTES: usize = 64 << 10;
/// From the first byte of a command to its last.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 16 << 10;
/// Answers to commands that came together are sent together, up to so many bytes.
const FLUSH_BYTES: usize = 256 << 10;

/// What all connections of the door share.
pub(crate) struct Resp {
    operations: Arc<Operations>,
    cache: Arc<Cache>,
    clock: Clock,
    cursors: Cursors,
    acknowledged: AcknowledgedWrites,
    room: Arc<Semaphore>,
}

/// What is read and not yet understood.
struct Reading {
    buffer: BytesMut,
    parser: Parser,
    /// Of the command that is coming.
    room: Option<OwnedSemaphorePermit>,
    /// Until when it has to be whole.
    by: Deadline,
}

impl Resp {
    pub(crate) fn new(operations: Arc<Operations>, cache: Arc<Cache>, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            operations,
            cache,
            clock,
            cursors: Cursors::default(),
            acknowledged: AcknowledgedWrites::new(),
            room: Arc::new(Semaphore::new(ROOM_KIB)),
        })
    }

    /// One connection, from its first command to its last.
    pub(crate) async fn speak(
        self: Arc<Self>,
        mut stream: Wire,
        caller: Caller,
        drain: CancellationToken,
    ) {
        let mut session = Session::new(self.clone(), caller.clone());
        let mut reading = Reading {
            buffer: BytesMut::new(),
            parser: Parser::default(),
            room: None,
            by: self.clock.deadline(COMMAND_TIMEOUT),
        };
        loop {
            let served = self.serve_what_came(&mut stream, &mut reading, &mut session);
            let goes_on = tokio::select! {
                goes_on = served => goes_on,
                () = caller.ended() => return,
            };
            if !matches!(goes_on, Ok(true)) {
                return;
            }
            tokio::select! {
                more = self.read_more(&mut stream, &mut reading, &session) => {
                    if !matches!(more, Ok(true)) {
                        return;
                    }
                }
                () = caller.ended() => return,
                // Between two commands, if it is: half a one would never have been answered.
                () = caller.asked_to_leave() => return,
                () = drain.cancelled() => return,
            }
        }
    }

    /// Answers every command that is there whole. False if the connection ends with the last of them.
    async fn serve_what_came(
        &self,
        stream: &mut Wire,
        reading: &mut Reading,
        session: &mut Session,
    ) -> std::io::Result<bool> {
        let mut out = BytesMut::new();
        loop {
            let command = match reading.parser.next(&mut reading.buffer) {
                Ok(Some(command)) => command,
                Ok(None) => break,
                Err(Broken(why)) => {
                    Reply::error(format!("ERR Protocol error: {why}"))
                        .write(session.protocol(), &mut out);
                    stream.write_all(&out).await?;
                    return Ok(false);
                }
            };
            reading.room = None;
            reading.by = self.clock.deadline(COMMAND_TIMEOUT);
            let reply = commands::answer(session, command).await;
            reply.write(session.protocol(), &mut out);
            if session.is_over() {
                stream.write_all(&out).await?;
                return Ok(false);
            }
            if out.len() >= FLUSH_BYTES {
                stream.write_all(&out).await?;
                out.clear();
                session.answers_are_taken();
            }
        }
        stream.write_all(&out).await?;
        stream.flush().await?;
        session.answers_are_taken();
        Ok(true)
    }

    /// Some more bytes. False if there are none, or too many from somebody whom nobody knows.
    async fn read_more(
        &self,
        stream: &mut Wire,
        reading: &mut Reading,
        session: &Session,
    ) -> std::io::Result<bool> {
        let mut wanted = reading.parser.wants(&reading.buffer);
        if wanted > SMALL_BYTES {
            // At once for all of it: who has some room must not wait for more.
            if reading.parser.expects_more() {
                wanted = CLIENT_MESSAGE_BYTES_MAX;
            }
            if !session.is_somebody() {
                return Ok(false);
            }
            let held = reading
                .room
                .as_ref()
                .map_or(0, OwnedSemaphorePermit::num_permits);
            let more = u32::try_from(wanted.div_ceil(1024).saturating_sub(held));
            let room = self
                .room
                .clone()
                .acquire_many_owned(more.unwrap_or(u32::MAX));
            let Ok(Ok(room)) = reading.by.limit(room).await else {
                return Ok(false);
            };
            match &mut reading.room {
                Some(held) => held.merge(room),
                None => reading.room = Some(room),
            }
        }
        reading.buffer.reserve(READ_BYTES);
        let is_between = reading.buffer.is_empty() && reading.parser.is_between();
        let read = stream.read_buf(&mut reading.buffer);
        let read = match is_between {
            // How long nothing is asked is the listener's to bound.
            true => {
                let read = read.await?;
                reading.by = self.clock.deadline(COMMAND_TIMEOUT);
                read
            }
            false => match reading.by.limit(read).await {
                Ok(read) => read?,
                Err(_) => return Ok(false),
            },
        };
        Ok(read > 0)
    }
}
