//! Runs the commands of one connection, and sends their replies in order.
//!
//! Consecutive reads form a read batch (`hits` and `remote_hits`, then `reads`). Writes and MULTI
//! blocks form a write batch, which also spans the reads between them (`writes`). A read sees the writes
//! before it and none after it, and commands on the same key take effect in order.

mod hits;
mod invalidations;
mod output;
mod reads;
mod remote_hits;
mod remote_reads;
mod writes;

use std::{collections::VecDeque, io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _};
use holdfast_cache::{dispatch::SMALL_VALUE_BYTES, read::storage::PreloadedKeys};
use holdfast_net::{Caller, MaybeTlsStream, StreamWriter};
use holdfast_request::{Admission, ReplySpace};
use tokio::io::AsyncWriteExt as _;
use tokio_util::sync::CancellationToken;

use self::output::Output;
use crate::{
    Resp,
    commands::{Command, Transaction},
    discovery::{Client, Redirector, Restriction, Subscriptions},
    input::{CommandKind, Input, ProtocolError},
    reply::{Protocol, Reply},
    session::Session,
};

/// Replies are sent when they reach this size, even if more commands have been received.
const FLUSH_BYTES: usize = 256 << 10;
/// Not `TRYAGAIN`, because clients would repeat the command's writes.
const REPLY_DROPPED: &str =
    "ERR the command has run, but its reply was dropped because the response buffers are full";

pub(crate) struct Pipeline {
    resp: Arc<Resp>,
    session: Session,
    /// The admission of the latest hits.
    admission: Admission,
    transaction: Transaction,
    subscriptions: Subscriptions,
    client: Client,
    /// What applies to the commands that were received last.
    restriction: Option<Restriction>,
    /// Set once the connection counts as that of a client with the real slot ranges.
    redirector: Option<Redirector>,
    input: Input,
    /// The commands that were parsed ahead of their turn.
    queued: VecDeque<Command>,
    preloaded: PreloadedKeys,
    /// The holders have left the next reads unanswered in a call that never waits.
    was_declined: bool,
    /// A read has ended the last write batch. Reads that ran ahead of such a read are wasted, and charged again.
    was_cut_short: bool,
    stream: StreamWriter,
    output: Output,
    /// A write to the client has failed. The commands that have arrived still run, without replies.
    is_gone: bool,
}

impl Pipeline {
    pub(crate) fn new(resp: Arc<Resp>, stream: MaybeTlsStream, caller: Caller) -> Self {
        let (reader, stream) = holdfast_net::split(stream);
        let input = Input::new(reader, resp.clock.clone(), resp.operations.clone());
        let mut session = Session::new(resp.clone(), caller);
        Self {
            resp,
            admission: session.admission(),
            input,
            client: Client::register(&session),
            session,
            subscriptions: Subscriptions::default(),
            restriction: None,
            redirector: None,
            transaction: Transaction::default(),
            queued: VecDeque::new(),
            preloaded: PreloadedKeys::default(),
            was_declined: false,
            was_cut_short: false,
            stream,
            output: Output::default(),
            is_gone: false,
        }
    }

    /// Returns a token that is cancelled when the client should move to another node.
    pub(crate) fn leave_token(&self) -> CancellationToken {
        self.client.leave_token()
    }

    /// Runs commands until the connection should close, or `should_leave` yields between two pipelines.
    /// The loops share one future, because building one of that size would cost a tenth of a GET.
    pub(crate) async fn serve(&mut self, mut should_leave: impl Stream + Unpin) -> io::Result<()> {
        loop {
            self.restriction = self.client.restriction();
            if self.client.is_cluster_client() {
                self.redirector.get_or_insert_default();
            }
            self.session.begin_pipeline();
            while !self.session.is_closing {
                self.invalidate_after_replies();
                let mut space = ReplySpace::default();
                let has_hits = self.answer_hits(&mut space);
                let operation = space.take();
                if has_hits && (operation.is_some() || self.output.len() >= FLUSH_BYTES) {
                    self.flush().await?;
                    continue;
                }
                drop(operation);
                if has_hits && self.input.unparsed().is_empty() {
                    break;
                }
                if self.begins_with_remote_get() && Box::pin(self.answer_remote_hits()).await? {
                    continue;
                }
                let Some(command) = self.next_command() else {
                    break;
                };
                if self.session.tracking.is_some() {
                    Box::pin(self.begin_tracked(&command)).await;
                }
                match command {
                    Command::Write(write) => self.run_writes(write).await?,
                    command => self.run_unless_write(command).await?,
                }
            }
            self.flush().await?;
            self.output.release();
            (self.queued, self.preloaded) = Default::default();
            let is_open = !self.session.is_closing
                && tokio::select! {
                    biased;
                    // No command is running, and an incomplete one has had no effect.
                    _ = should_leave.next() => {
                        Box::pin(self.invalidate_before_closing()).await?;
                        false
                    }
                    is_open = self.receive() => is_open,
                };
            if !is_open {
                return Ok(());
            }
        }
    }

    /// Receives more bytes, or waits for something to push. Returns false if the connection should close.
    async fn receive(&mut self) -> bool {
        if self.subscriptions.is_active() || self.session.tracking.is_some() {
            return Box::pin(self.receive_or_push()).await;
        }
        let is_covered = self.transaction.is_overdrawn();
        let is_authenticated = || self.session.is_authenticated();
        self.input.receive(is_authenticated, is_covered).await
    }

    async fn receive_or_push(&mut self) -> bool {
        let is_subscriber = self.subscriptions.is_active();
        // A subscriber is never idle.
        let _in_flight = is_subscriber.then(|| self.session.caller.begin_request());
        let is_covered = self.transaction.is_overdrawn();
        let is_authenticated = self.session.is_authenticated();
        let invalidated = async {
            match &self.session.tracking {
                Some(tracking) => tracking.until_invalidated().await,
                None => std::future::pending().await,
            }
        };
        let messages = tokio::select! {
            is_open = self.input.receive(move || is_authenticated, is_covered) => return is_open,
            () = invalidated => return true,
            messages = self.subscriptions.next_messages(), if is_subscriber => messages,
        };
        let Some(messages) = messages else {
            return false;
        };
        self.push(&messages);
        true
    }

    /// Runs a command and those that join its batch. A write goes back into the queue.
    async fn run_unless_write(&mut self, command: Command) -> io::Result<()> {
        match command {
            Command::Read(_) | Command::Mget(_) => self.run_read_batch(command).await?,
            Command::Write(_) => self.queued.push_front(command),
            Command::Other(_, ref words) if self.answer_subscription(words) => {}
            Command::Other(kind, _) => self.run_alone(kind, command).await?,
            Command::ReadBlock(_) | Command::Reserve => {
                self.run_alone(CommandKind::Read, command).await?;
            }
            Command::Ready(reply) => self.reply(&reply),
            Command::Malformed(ProtocolError(why)) => {
                self.reply(&Reply::error(format!("ERR Protocol error: {why}")));
                self.session.is_closing = true;
            }
        }
        self.flush_if_full().await
    }

    /// Returns whether the command is about subscriptions, and has been answered.
    fn answer_subscription(&mut self, words: &[Bytes]) -> bool {
        // RESET also runs inside MULTI.
        if (!self.transaction.is_open() || words[0].eq_ignore_ascii_case(b"RESET"))
            && let Some(confirmed) = self.subscriptions.answer(&mut self.session, words)
        {
            self.client.set_sentinel(self.subscriptions.is_active());
            match confirmed {
                Ok(messages) => self.push(&messages),
                Err(error) => self.reply(&error.into_reply(&words[0])),
            }
            return true;
        }
        false
    }

    async fn run_alone(&mut self, kind: CommandKind, command: Command) -> io::Result<()> {
        if kind == CommandKind::Write {
            self.flush().await?;
        }
        let (in_flight, is_authenticated) = self.begin(kind);
        let run = command.answer(&mut self.session, &mut self.transaction);
        let (reply, started) = self.input.run(run.boxed(), is_authenticated).await;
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
        self.invalidate_before_replies();
        for reply in replies {
            self.reply(&reply);
            drop(reply);
            self.flush_if_full().await?;
        }
        if permit.is_some() {
            self.flush().await?;
            self.output.release();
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
        self.queued.pop_front().or_else(|| self.parse_command())
    }

    /// Returns a command that has ended a batch to the queue.
    fn put_back(&mut self, command: Option<Command>) {
        if let Some(command) = command {
            self.queued.push_front(command);
        }
    }

    fn parse_command(&mut self) -> Option<Command> {
        match self.input.next() {
            Ok(words) => words.map(|words| {
                self.resp.stats.commands(1);
                self.classify(words)
            }),
            Err(broken) => Some(Command::Malformed(broken)),
        }
    }

    fn classify(&mut self, words: Vec<Bytes>) -> Command {
        let (is_subscriber, in_multi) =
            (self.subscriptions.is_active(), self.transaction.is_open());
        let (client, session) = (&self.client, &mut self.session);
        client.set_sentinel(is_subscriber || words[0].eq_ignore_ascii_case(b"SENTINEL"));
        if is_subscriber && let Some(reply) = Subscriptions::intercept(session.protocol, &words) {
            return Command::Ready(reply);
        }
        if let Some(redirector) = &mut self.redirector {
            let is_alone = redirector.advance(!self.input.unparsed().is_empty());
            if !self.transaction.has_begun()
                && let Some(reply) = redirector.redirect(session, &words, is_alone)
            {
                return Command::Ready(reply);
            }
        }
        if let Some(restriction) = self.restriction
            && let Some(reply) = client.refusal(restriction, session, in_multi, &words)
        {
            return Command::Ready(reply);
        }
        Command::of(words, session, &mut self.transaction)
    }

    /// Adds messages that answer no command, which are arrays. RESP3 marks them as pushed.
    fn push(&mut self, messages: &[Reply]) {
        for message in messages {
            let start = self.output.tail().len();
            self.reply(message);
            if self.session.protocol == Protocol::Three {
                self.output.tail()[start] = b'>';
            }
        }
    }

    fn reply(&mut self, reply: &Reply) {
        let redirector = self.redirector.as_ref();
        let replaced = redirector.and_then(|_| Redirector::after_removal(&self.session, reply));
        let reply = replaced.as_ref().unwrap_or(reply);
        reply.write(self.session.protocol, self.output.tail());
    }

    async fn flush_if_full(&mut self) -> io::Result<()> {
        // The next command must not wait for buffer space while this connection holds some.
        if self.session.holds_buffers() {
            self.flush().await?;
            // The allocation has outlived its reservation.
            self.output.release();
        } else if self.output.len() >= FLUSH_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    /// Sends the replies, or drops them if the client has gone. Fails if it has stopped reading.
    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            self.session.release_buffers();
            return Ok(());
        }
        self.output.note_size();
        while !self.is_gone && !self.output.is_empty() {
            let write = self.output.write_some(&mut self.stream);
            let sent = self.input.send(write, || self.session.is_authenticated());
            self.is_gone = sent.await?.is_err();
        }
        if self.is_gone {
            self.output = Output::default();
            // Without writes to the socket, a long backlog of reads would never yield.
            tokio::task::coop::consume_budget().await;
        } else {
            let flush = self.stream.flush();
            let sent = self.input.send(flush, || self.session.is_authenticated());
            self.is_gone = sent.await?.is_err();
        }
        self.session.release_buffers();
        Ok(())
    }
}
