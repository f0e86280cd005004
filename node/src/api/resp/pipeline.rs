//! Runs the commands of one connection, and sends their replies in order.
//!
//! Consecutive reads form one read batch, and consecutive writes one write batch. A batch ends before
//! the next one begins. Within a batch, commands on the same key take effect in order.

use std::{io, sync::Arc};

use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use tokio::io::{AsyncWriteExt as _, WriteHalf};

use super::{
    Resp,
    commands::{self, Command, ReadCommand, ReadReply, WriteCommand},
    input::{CommandKind, Input},
    parser::ProtocolError,
    reply::Reply,
    session::Session,
};
use crate::{
    api::dispatch::{FinishedGet, PendingGet, Read, Reader},
    cache::PendingRead,
    net::{Caller, MaybeTlsStream},
    telemetry::trace::Trace,
};

/// Replies are sent when they reach this size, even if more commands have been received.
const FLUSH_BYTES: usize = 256 << 10;
/// The replies that one batch may hold back behind a read that waits.
const HELD_REPLIES_MAX: usize = 128;

pub(super) struct Pipeline {
    session: Session,
    input: Input,
    /// The command that ended the previous batch.
    peeked: Option<Command>,
    stream: WriteHalf<MaybeTlsStream>,
    output: BytesMut,
}

/// A reply that cannot be sent before an earlier read has finished.
enum HeldReply {
    Ready(Reply),
    /// The reply to the batch's next pending Get.
    Pending(ReadReply),
}

impl Pipeline {
    pub(super) fn new(resp: Arc<Resp>, stream: MaybeTlsStream, caller: Caller) -> Self {
        let (reader, stream) = tokio::io::split(stream);
        Self {
            input: Input::new(reader, resp.clock.clone(), resp.input_budget.clone()),
            session: Session::new(resp, caller),
            peeked: None,
            stream,
            output: BytesMut::new(),
        }
    }

    /// Receives more bytes. Returns false if the connection should close.
    pub(super) async fn receive(&mut self) -> bool {
        self.input.receive(|| self.session.is_authenticated()).await
    }

    /// Runs every complete command that has been received. Returns false if the connection should close.
    pub(super) async fn run_received(&mut self) -> io::Result<bool> {
        while !self.session.is_closing
            && let Some(command) = self.next_command()
        {
            let in_flight = self.session.caller.begin_request();
            match command {
                Command::Read(read) => self.run_reads(read).await?,
                Command::Write(write) => self.run_writes(write).await?,
                Command::Other(kind, words) => self.run_other(kind, &words).await?,
                Command::Invalid(reply) => self.reply(&reply),
                Command::Malformed(ProtocolError(why)) => {
                    self.reply(&Reply::error(format!("ERR Protocol error: {why}")));
                    self.session.is_closing = true;
                }
            }
            drop(in_flight);
            self.flush_if_full().await?;
        }
        self.flush().await?;
        // An idle connection keeps no buffer.
        self.output = BytesMut::new();
        Ok(!self.session.is_closing)
    }

    async fn run_reads(&mut self, first: ReadCommand) -> io::Result<()> {
        let (pending, held) = self.look_up(first);
        if pending.is_empty() {
            return Ok(());
        }
        // The earlier replies need not wait.
        if pending.iter().any(|get| get.read().is_some()) {
            self.flush().await?;
        }
        let (resp, admission) = (self.session.resp.clone(), self.session.admission());
        let timeout = Some(self.input.deadline(CommandKind::Read).left());
        let mut waits = Vec::with_capacity(pending.len());
        for get in pending {
            waits.push(get.wait(&resp.cache, admission.clone(), timeout));
        }
        let has_failed = |finished: &Vec<Result<FinishedGet, _>>| {
            finished
                .iter()
                .any(|get| get.as_ref().is_ok_and(FinishedGet::is_err))
        };
        let finished = self
            .input
            .run(CommandKind::Read, join_all(waits), has_failed);
        let mut finished = finished.await.into_iter();
        for reply in held {
            let reply = match reply {
                HeldReply::Ready(reply) => reply,
                HeldReply::Pending(format) => {
                    let Some(get) = finished.next() else { break };
                    self.session
                        .finish_get(get)
                        .await
                        .map_or_else(Reply::from, format)
                }
            };
            self.reply(&reply);
            self.flush_if_full().await?;
        }
        Ok(())
    }

    /// Looks up consecutive reads in memory. Returns those that have to wait, and the replies from the
    /// first of them on.
    #[expect(clippy::vec_box, reason = "the read path returns them boxed")]
    fn look_up(&mut self, first: ReadCommand) -> (Vec<Box<PendingGet>>, Vec<HeldReply>) {
        let (resp, admission) = (self.session.resp.clone(), self.session.admission());
        let mut reader = Reader::new(&resp.cache, &admission);
        let (mut pending, mut held): (Vec<Box<PendingGet>>, _) = (Vec::new(), Vec::new());
        let mut read = first;
        loop {
            let request = self.session.with_token(read.request());
            let reply = match reader.get(request, &Trace::Outside) {
                Ok(Read::Ready(answer)) => HeldReply::Ready((read.reply)(answer)),
                Err(error) => HeldReply::Ready(error.into()),
                Ok(Read::Pending(get)) => {
                    pending.push(get);
                    HeldReply::Pending(read.reply)
                }
            };
            match reply {
                HeldReply::Ready(reply) if held.is_empty() => self.reply(&reply),
                reply => held.push(reply),
            }
            // Only fetches overlap. Other waits serve the later reads too, or hold a value in memory.
            let overlaps = |get: &PendingGet| get.read().is_some_and(PendingRead::needs_upstream);
            let is_full = held.len() >= HELD_REPLIES_MAX || self.output.len() >= FLUSH_BYTES;
            if is_full || pending.last().is_some_and(|get| !overlaps(get)) {
                break;
            }
            match self.next_command() {
                Some(Command::Read(next)) if pending.iter().all(|get| *get.key() != next.key) => {
                    read = next
                }
                other => {
                    self.peeked = other;
                    break;
                }
            }
        }
        if let Some((_, token)) = reader.position() {
            self.session.saw(&token);
        }
        (pending, held)
    }

    async fn run_writes(&mut self, first: WriteCommand) -> io::Result<()> {
        let mut commands = vec![first];
        loop {
            match self.next_command() {
                Some(Command::Write(next)) => commands.push(next),
                other => {
                    self.peeked = other;
                    break;
                }
            }
        }
        self.flush().await?;
        self.session.deadline = self.input.deadline(CommandKind::Write);
        let has_failed = |replies: &Vec<Reply>| replies.iter().any(Reply::is_error);
        let write = Box::pin(self.session.run_writes(commands));
        for reply in self.input.run(CommandKind::Write, write, has_failed).await {
            self.reply(&reply);
        }
        Ok(())
    }

    async fn run_other(&mut self, kind: CommandKind, words: &[Bytes]) -> io::Result<()> {
        if kind == CommandKind::Write {
            self.flush().await?;
        }
        self.session.deadline = self.input.deadline(kind);
        let run = Box::pin(commands::answer(&mut self.session, words));
        let reply = self.input.run(kind, run, Reply::is_error).await;
        self.reply(&reply);
        Ok(())
    }

    fn next_command(&mut self) -> Option<Command> {
        self.peeked.take().or_else(|| match self.input.next() {
            Ok(words) => words.map(|words| Command::of(words, self.session.in_multi)),
            Err(broken) => Some(Command::Malformed(broken)),
        })
    }

    fn reply(&mut self, reply: &Reply) {
        reply.write(self.session.protocol, &mut self.output);
    }

    async fn flush_if_full(&mut self) -> io::Result<()> {
        if self.output.len() >= FLUSH_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        while !self.output.is_empty() {
            let write = self.stream.write_buf(&mut self.output);
            if self
                .input
                .send(write, || self.session.is_authenticated())
                .await?
                == 0
            {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        self.input
            .send(self.stream.flush(), || self.session.is_authenticated())
            .await?;
        self.session.release_buffers();
        Ok(())
    }
}
