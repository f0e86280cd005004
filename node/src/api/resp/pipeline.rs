//! Runs the commands of one connection, and sends their replies in order.
//!
//! Consecutive single-key reads form one read batch, and so do consecutive MGETs. Consecutive writes
//! form one write batch. A batch ends before the next one begins. Within a batch, commands on the same
//! key take effect in order.

use std::{io, sync::Arc, time::Duration};

use bytes::{Buf as _, Bytes, BytesMut};
use futures::future::join_all;
use tokio::io::{AsyncWriteExt as _, WriteHalf};
use tokio_util::sync::CancellationToken;

use super::{
    Resp,
    commands::{self, Command, ReadCommand, Transaction},
    discovery::{Client, Restriction, Subscriptions},
    input::{CommandKind, Input, ProtocolError},
    plan::Plan,
    reply::{Protocol, Reply, write_values},
    session::{ReadReply, Session, WriteQueue},
};
use crate::{
    api::dispatch::{
        BatchRead, FinishedGet, PendingBatchGet, PendingGet, Read, Reader, SMALL_VALUE_BYTES,
        batch_value,
    },
    cache::{PendingRead, TxnOp},
    net::{Caller, MaybeTlsStream},
    telemetry::trace::Trace,
};

/// Replies are sent when they reach this size, even if more commands have been received.
const FLUSH_BYTES: usize = 256 << 10;
/// The most that is allocated for the replies of a read batch in advance.
const EXPECTED_BYTES_MAX: usize = 64 << 10;
/// The replies that one batch may hold back behind a read that waits.
const HELD_REPLIES_MAX: usize = 128;
/// The fetches that one batch may wait for. This is an upstream's default concurrency.
const FETCHES_MAX: usize = 32;
/// The writes of one batch that return a value, such as GETSET. Their sizes are only estimates.
const RETURNED_VALUES_MAX: usize = 32;
/// Not `TRYAGAIN`, because clients would repeat the command's writes.
const REPLY_DROPPED: &str =
    "ERR the command has run, but its reply was dropped because the response buffers are full";

pub(super) struct Pipeline {
    session: Session,
    transaction: Transaction,
    subscriptions: Subscriptions,
    client: Client,
    /// What applies to the commands that were received last.
    restriction: Option<Restriction>,
    input: Input,
    /// The command that ended the previous batch.
    peeked: Option<Command>,
    stream: WriteHalf<MaybeTlsStream>,
    output: BytesMut,
    /// The size of the replies that were last sent together.
    sent_bytes: usize,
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
        let input = Input::new(reader, resp.clock.clone(), resp.operations.clone());
        let session = Session::new(resp, caller);
        Self {
            input,
            client: Client::register(&session),
            session,
            subscriptions: Subscriptions::default(),
            restriction: None,
            transaction: Transaction::default(),
            peeked: None,
            stream,
            output: BytesMut::new(),
            sent_bytes: 0,
        }
    }

    /// Returns a token that is cancelled when the client should move to another node.
    pub(super) fn leave_token(&self) -> CancellationToken {
        self.client.leave_token()
    }

    /// Receives more bytes, or a subscriber's messages. Returns false if the connection should close.
    pub(super) async fn receive(&mut self) -> bool {
        if self.subscriptions.is_active() {
            return Box::pin(self.receive_as_subscriber()).await;
        }
        let is_covered = self.transaction.is_overdrawn();
        let is_authenticated = || self.session.is_authenticated();
        self.input.receive(is_authenticated, is_covered).await
    }

    async fn receive_as_subscriber(&mut self) -> bool {
        // A subscriber is never idle.
        let _in_flight = self.session.caller.begin_request();
        let is_covered = self.transaction.is_overdrawn();
        let is_authenticated = self.session.is_authenticated();
        let messages = tokio::select! {
            is_open = self.input.receive(move || is_authenticated, is_covered) => return is_open,
            messages = self.subscriptions.next_messages() => messages,
        };
        let Some(messages) = messages else {
            return false;
        };
        self.push(&messages);
        true
    }

    /// Runs every complete command that has been received. Returns false if the connection should close.
    pub(super) async fn run_received(&mut self) -> io::Result<bool> {
        self.restriction = self.client.restriction();
        self.session.begin_pipeline();
        while !self.session.is_closing
            && let Some(command) = self.next_command()
        {
            match command {
                Command::Read(_) | Command::Mget(_) if !self.session.is_readable() => {
                    Box::pin(self.read_when_ready(command)).await?
                }
                Command::Read(read) => self.run_reads(read).await?,
                Command::Mget(keys) => self.run_mgets(keys).await?,
                Command::Write(write) => self.run_writes(write).await?,
                Command::Other(kind, words) => self.run_other(kind, words).await?,
                Command::Invalid(reply) => self.reply(&reply),
                Command::Malformed(ProtocolError(why)) => {
                    self.reply(&Reply::error(format!("ERR Protocol error: {why}")));
                    self.session.is_closing = true;
                }
            }
            self.flush_if_full().await?;
        }
        self.flush().await?;
        // An idle connection keeps no buffer.
        self.output = BytesMut::new();
        Ok(!self.session.is_closing)
    }

    /// Holds back a read until the node is current enough to serve it, or fails it at its deadline.
    async fn read_when_ready(&mut self, read: Command) -> io::Result<()> {
        self.flush().await?;
        let (in_flight, is_authenticated) = self.begin(CommandKind::Read);
        let loaded = self.session.until_readable();
        let (loaded, started) = self.input.run(loaded, is_authenticated).await;
        drop(in_flight);
        self.session.has_stalled |= loaded.is_err();
        self.account(CommandKind::Read, started);
        match (loaded, read) {
            (Err(error), _) => self.reply(&Reply::from(error)),
            (Ok(()), Command::Read(read)) => self.run_reads(read).await?,
            (Ok(()), Command::Mget(keys)) => self.run_mgets(keys).await?,
            (Ok(()), other) => self.peeked = Some(other),
        }
        Ok(())
    }

    async fn run_reads(&mut self, first: ReadCommand) -> io::Result<()> {
        self.reserve_output();
        let (pending, held) = self.look_up(first);
        if pending.is_empty() {
            return Ok(());
        }
        // The earlier replies need not wait.
        if pending.iter().any(|get| get.read().is_some()) {
            self.flush().await?;
        }
        let (resp, admission) = (self.session.resp.clone(), self.session.admission());
        self.session.deadline = self.input.deadline(CommandKind::Read);
        let mut waits = Vec::with_capacity(pending.len());
        for get in pending {
            let timeout = self.session.timeout_for(&get);
            waits.push(get.wait(&resp.cache, admission.clone(), timeout));
        }
        let in_flight = self.session.caller.begin_request();
        let (finished, started) = self
            .input
            .run(join_all(waits), admission.is_authenticated())
            .await;
        drop(in_flight);
        for error in finished.iter().flatten().filter_map(FinishedGet::error) {
            self.session.note_failure(error);
        }
        self.account(CommandKind::Read, started);
        let mut finished = finished.into_iter();
        for reply in held {
            let reply = match reply {
                HeldReply::Ready(reply) => reply,
                HeldReply::Pending(format) => {
                    let Some(get) = finished.next() else { break };
                    self.session
                        .finish_get(get, &format)
                        .await
                        .unwrap_or_else(Reply::from)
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
        let _in_flight = self.session.caller.begin_request();
        self.session.cover_applied_writes();
        let mut reader = Reader::for_session(&resp.cache, &admission);
        let (mut pending, mut held): (Vec<Box<PendingGet>>, _) = (Vec::new(), Vec::new());
        let mut read = first;
        loop {
            let request = self.session.with_token(read.request());
            let reply = match reader.get(request, &Trace::Outside) {
                Ok(Read::Ready(answer)) => HeldReply::Ready(read.reply.format(&resp, answer)),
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
            let is_full = pending.len() >= FETCHES_MAX
                || held.len() >= HELD_REPLIES_MAX
                || self.output.len() >= FLUSH_BYTES;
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
        self.session.saw_answers(&reader);
        (pending, held)
    }

    async fn run_mgets(&mut self, first: Vec<Bytes>) -> io::Result<()> {
        self.reserve_output();
        let Some(pending) = self.look_up_mgets(first) else {
            return Ok(());
        };
        let (in_flight, is_authenticated) = self.begin(CommandKind::Read);
        let finish = Box::pin(commands::finish_mget(&mut self.session, pending));
        let (reply, started) = self.input.run(finish, is_authenticated).await;
        self.session.has_stalled |= reply.is_err();
        drop(in_flight);
        self.account(CommandKind::Read, started);
        self.send_replies(vec![reply.unwrap_or_else(Reply::from)])
            .await
    }

    /// Answers consecutive MGETs from memory, and stops at the first that has to wait.
    fn look_up_mgets(&mut self, first: Vec<Bytes>) -> Option<Box<PendingBatchGet>> {
        let (resp, admission) = (self.session.resp.clone(), self.session.admission());
        let _in_flight = self.session.caller.begin_request();
        self.session.cover_applied_writes();
        let mut reader = Reader::for_session(&resp.cache, &admission);
        let mut keys = first;
        loop {
            match self.session.look_up_batch(&mut reader, keys) {
                Ok(BatchRead::Ready(results)) => {
                    let hits = results.iter().filter_map(batch_value).count();
                    resp.stats.lookups(hits, results.len() - hits);
                    let values = results.iter().map(batch_value);
                    write_values(values, self.session.protocol, &mut self.output);
                }
                Ok(BatchRead::Pending(pending)) => return Some(pending),
                Err(error) => self.reply(&Reply::from(error)),
            }
            match self.next_command() {
                Some(Command::Mget(next)) if self.output.len() < FLUSH_BYTES => keys = next,
                other => {
                    self.peeked = other;
                    return None;
                }
            }
        }
    }

    async fn run_writes(&mut self, first: Plan) -> io::Result<()> {
        let returns_value = |plan: &Plan| matches!(plan.ops[..], [TxnOp::Get { .. }, ..]);
        let mut values = usize::from(returns_value(&first));
        let mut commands = vec![first];
        while values < RETURNED_VALUES_MAX {
            match self.next_command() {
                Some(Command::Write(next)) => {
                    values += usize::from(returns_value(&next));
                    commands.push(next);
                }
                other => {
                    self.peeked = other;
                    break;
                }
            }
        }
        self.flush().await?;
        let mut queue = WriteQueue::new(commands);
        while !queue.is_empty() {
            let (in_flight, is_authenticated) = self.begin(CommandKind::Write);
            let write = Box::pin(self.session.run_writes(&mut queue));
            let (replies, started) = self.input.run(write, is_authenticated).await;
            drop(in_flight);
            self.account(CommandKind::Write, started);
            self.send_replies(replies).await?;
        }
        Ok(())
    }

    async fn run_other(&mut self, kind: CommandKind, words: Vec<Bytes>) -> io::Result<()> {
        // RESET also runs inside MULTI.
        if (!self.transaction.is_open() || words[0].eq_ignore_ascii_case(b"RESET"))
            && let Some(confirmed) = self.subscriptions.answer(&mut self.session, &words)
        {
            self.client.set_sentinel(self.subscriptions.is_active());
            match confirmed {
                Ok(messages) => self.push(&messages),
                Err(error) => self.reply(&error.into_reply(&words[0])),
            }
            return Ok(());
        }
        if kind == CommandKind::Write {
            self.flush().await?;
        }
        let (in_flight, is_authenticated) = self.begin(kind);
        let run = Box::pin(commands::answer(
            &mut self.session,
            &mut self.transaction,
            words,
        ));
        let (reply, started) = self.input.run(run, is_authenticated).await;
        self.session.has_stalled |= reply.is_error();
        drop(in_flight);
        self.account(kind, started);
        self.send_replies(vec![reply]).await
    }

    /// Adds the replies of commands that have run. Large ones wait for buffer space, unless their
    /// command reserved it, and are sent at once.
    async fn send_replies(&mut self, mut replies: Vec<Reply>) -> io::Result<()> {
        self.session.save_writes().await;
        let bytes: usize = replies
            .iter()
            .map(Reply::size)
            .filter(|&size| size > SMALL_VALUE_BYTES)
            .sum();
        let mut permit = self.session.take_write_buffers(bytes);
        if permit.is_none() && bytes > FLUSH_BYTES && !self.session.holds_buffers() {
            let (resp, caller) = (self.session.resp.clone(), self.session.caller.clone());
            permit = Box::pin(resp.operations.reserve_reply(bytes, caller)).await;
            for reply in &mut replies {
                if permit.is_none() && reply.size() > SMALL_VALUE_BYTES {
                    *reply = Reply::error(REPLY_DROPPED);
                }
            }
        }
        self.session.release_listing();
        for reply in replies {
            self.reply(&reply);
            drop(reply);
            self.flush_if_full().await?;
        }
        if permit.is_some() {
            self.flush().await?;
            self.output = BytesMut::new();
        }
        Ok(())
    }

    /// Sets the deadline of the next commands. Returns a guard that keeps the connection from being
    /// idle, which must not be held while replies are sent, and whether the client is authenticated.
    fn begin(&mut self, kind: CommandKind) -> (impl Send + use<>, bool) {
        self.session.deadline = self.input.deadline(kind);
        (
            self.session.caller.begin_request(),
            self.session.is_authenticated(),
        )
    }

    fn account(&mut self, kind: CommandKind, started: Duration) {
        if std::mem::take(&mut self.session.has_stalled) {
            self.input.lose_time(kind, started);
        }
    }

    fn next_command(&mut self) -> Option<Command> {
        self.peeked.take().or_else(|| match self.input.next() {
            Ok(words) => words.map(|words| {
                self.session.resp.stats.command();
                self.classify(words)
            }),
            Err(broken) => Some(Command::Malformed(broken)),
        })
    }

    fn classify(&mut self, words: Vec<Bytes>) -> Command {
        let (is_subscriber, in_multi) =
            (self.subscriptions.is_active(), self.transaction.is_open());
        let (client, session) = (&self.client, &mut self.session);
        client.set_sentinel(is_subscriber || words[0].eq_ignore_ascii_case(b"SENTINEL"));
        if is_subscriber && let Some(reply) = Subscriptions::intercept(session.protocol, &words) {
            return Command::Invalid(reply);
        }
        if let Some(restriction) = self.restriction
            && let Some(reply) = client.refusal(restriction, session, in_multi, &words)
        {
            return Command::Invalid(reply);
        }
        Command::of(words, session.database, in_multi)
    }

    /// Adds messages for a subscriber, which are arrays. RESP3 marks them as pushed.
    fn push(&mut self, messages: &[Reply]) {
        for message in messages {
            let start = self.output.len();
            self.reply(message);
            if self.session.protocol == Protocol::Three {
                self.output[start] = b'>';
            }
        }
    }

    /// Sizes an empty buffer like the previous replies, because growing it copies the values again.
    fn reserve_output(&mut self) {
        if self.output.is_empty() {
            let expected = self.sent_bytes + self.sent_bytes / 8;
            self.output.reserve(expected.min(EXPECTED_BYTES_MAX));
        }
    }

    fn reply(&mut self, reply: &Reply) {
        reply.write(self.session.protocol, &mut self.output);
    }

    async fn flush_if_full(&mut self) -> io::Result<()> {
        // The next command must not wait for buffer space while this connection holds some.
        if self.session.holds_buffers() {
            self.flush().await?;
            // The allocation has outlived its reservation.
            self.output = BytesMut::new();
        } else if self.output.len() >= FLUSH_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            self.session.release_buffers();
            return Ok(());
        }
        self.sent_bytes = self.output.len();
        while !self.output.is_empty() {
            // `write_buf` would call writev, which costs more than send.
            let write = self.stream.write(&self.output);
            let send = self.input.send(write, || self.session.is_authenticated());
            let written = send.await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.output.advance(written);
        }
        self.input
            .send(self.stream.flush(), || self.session.is_authenticated())
            .await?;
        self.session.release_buffers();
        Ok(())
    }
}
