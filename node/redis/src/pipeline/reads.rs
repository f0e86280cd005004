//! Runs consecutive single-key reads, or consecutive MGETs, as one batch. They are looked up in order,
//! but share their trips to the disk, and wait for their fetches and for other nodes together.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_cache::{
    PendingRead,
    dispatch::{BatchRead, FinishedGet, PendingBatchGet, PendingGet, Read, Reader, batch_value},
    read::storage::PreloadedKeys,
};
use holdfast_proto::Token;
use holdfast_request::{Admission, Operation};
use holdfast_telemetry::{methods::Method, trace::Trace};

use super::{FLUSH_BYTES, Pipeline};
use crate::{
    commands::{self, Command, ReadCommand},
    input::CommandKind,
    reply::{Reply, write_values},
    session::ReadReply,
};

/// The replies that one batch may hold back behind a read that waits.
const HELD_REPLIES_MAX: usize = 128;
/// The fetches that one batch may wait for. This is an upstream's default concurrency.
const FETCHES_MAX: usize = 32;
/// No further command joins a trip to the disk once this many keys have been examined.
const PRELOAD_KEYS: usize = 128;

/// A reply that cannot be sent before an earlier read has finished.
enum HeldReply {
    Ready(Reply),
    /// The reply to the batch's next pending Get.
    Pending(ReadReply),
}

impl Pipeline {
    pub(super) async fn run_read_batch(&mut self, first: Command) -> io::Result<()> {
        if !self.session.is_readable() && !Box::pin(self.until_readable()).await? {
            return Ok(());
        }
        let mut admission = self.session.admission();
        if self.needs_preload(&first, &self.preloaded) {
            Box::pin(self.preload(&first, &admission)).await?;
            self.session.renew(&mut admission);
        }
        self.output.reserve();
        match first {
            Command::Read(read) => self.run_reads(read, admission).await?,
            Command::Mget(keys) => self.run_mgets(keys, admission).await?,
            other => self.queued.push_front(other),
        }
        Ok(())
    }

    /// Holds back a read until the node is current enough to serve it. At its deadline, replies with an
    /// error and returns false.
    async fn until_readable(&mut self) -> io::Result<bool> {
        self.flush().await?;
        let (in_flight, is_authenticated) = self.begin(CommandKind::Read);
        let loaded = self.session.until_readable();
        let (loaded, started) = self.input.run(loaded, is_authenticated).await;
        drop(in_flight);
        self.session.has_stalled |= loaded.is_err();
        self.account(CommandKind::Read, started);
        Ok(loaded.map_err(|error| self.reply(&error.into())).is_ok())
    }

    /// Returns whether a read needs the disk, and the entries of the previous trip are used up.
    fn needs_preload(&self, read: &Command, preloaded: &PreloadedKeys) -> bool {
        let mut keys = read.batch_keys().unwrap_or_default().iter();
        preloaded.is_empty() && keys.any(|key| self.resp.cache.router().needs_disk(key))
    }

    /// Reads what `first` and the reads behind it need from disk, in one trip. If that fails, each read
    /// makes its own.
    async fn preload(&mut self, first: &Command, admission: &Admission) -> io::Result<()> {
        let Some(keys) = self.keys_on_disk(first, admission) else {
            return Ok(());
        };
        self.flush().await?;
        let (in_flight, is_authenticated) = self.begin(CommandKind::Read);
        let timeout = self.session.deadline.left();
        if !timeout.is_zero()
            && let Ok(operation) =
                Operation::try_start(self.session.admission(), Method::GET, Some(timeout))
        {
            let (operation, cache) = (Arc::new(operation), &self.resp.cache);
            let preload =
                operation.wait(async { Ok(PreloadedKeys::load(cache.router(), keys).await) });
            let (loaded, started) = self.input.run(preload, is_authenticated).await;
            match loaded {
                Ok(loaded) => self.preloaded = loaded,
                Err(error) => self.session.note_failure(&error),
            }
            self.account(CommandKind::Read, started);
        }
        drop(in_flight);
        Ok(())
    }

    /// Returns the keys that the next reads need from disk, unless only `first` has any. Reads that the
    /// client is not entitled to cost no disk access.
    fn keys_on_disk(&mut self, first: &Command, admission: &Admission) -> Option<Vec<Bytes>> {
        let resp = self.resp.clone();
        let is_wanted =
            |key: &&Bytes| admission.may_read(key) && resp.cache.router().needs_disk(key);
        let named = first.batch_keys()?;
        let mut keys: Vec<Bytes> = named.iter().filter(is_wanted).cloned().collect();
        let (own, mut examined) = (keys.len(), named.len());
        for index in 0..admission.requests_left().saturating_sub(1) {
            // Under a restriction, parsing a command may close the connection.
            if own == 0 || examined >= PRELOAD_KEYS || self.restriction.is_some() {
                break;
            }
            if index == self.queued.len() {
                let next = self.parse_command();
                self.queued.extend(next);
            }
            let Some(named) = self.queued.get(index).and_then(Command::batch_keys) else {
                break;
            };
            keys.extend(named.iter().filter(is_wanted).cloned());
            examined += named.len();
        }
        (keys.len() > own).then_some(keys)
    }

    async fn run_reads(&mut self, first: ReadCommand, admission: Admission) -> io::Result<()> {
        let (mut pending, held) = self.look_up(first, &admission);
        if std::mem::take(&mut self.was_declined) {
            for get in &mut pending {
                get.keep_alone();
            }
        }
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
        let (mut finished, mut relayed) = (finished.into_iter(), Token::default());
        for reply in held {
            match reply {
                HeldReply::Ready(reply) => self.reply(&reply),
                HeldReply::Pending(format) => {
                    let Some(get) = finished.next() else { break };
                    match (
                        self.session.finish_get(get, &format, &mut relayed).await,
                        format,
                    ) {
                        (Ok(Reply::Bulk(value)), ReadReply::Value) => self.output.push_value(value),
                        (reply, _) => self.reply(&reply.unwrap_or_else(Reply::from)),
                    }
                }
            }
            self.flush_if_full().await?;
        }
        Ok(())
    }

    /// Looks up consecutive reads in memory. Returns those that have to wait, and the replies from the
    /// first of them on.
    #[expect(clippy::vec_box, reason = "the read path returns them boxed")]
    fn look_up(
        &mut self,
        first: ReadCommand,
        admission: &Admission,
    ) -> (Vec<Box<PendingGet>>, Vec<HeldReply>) {
        let resp = self.resp.clone();
        self.session.caller.note_request();
        self.session.cover_applied_writes();
        let mut reader = Reader::for_session(&resp.cache, admission);
        std::mem::swap(reader.preloaded(), &mut self.preloaded);
        let (mut pending, mut held): (Vec<Box<PendingGet>>, _) = (Vec::new(), Vec::new());
        let (mut read, mut remote) = (first, 0);
        let is_remote = |get: &PendingGet| get.read().is_some_and(PendingRead::is_remote);
        loop {
            let request = self.session.with_token(read.request());
            let reply = match reader.get(request, &Trace::Outside) {
                Ok(Read::Ready(answer)) => HeldReply::Ready(read.reply.format(&resp, answer)),
                Err(error) => HeldReply::Ready(error.into()),
                Ok(Read::Pending(get)) => {
                    remote += usize::from(is_remote(&get));
                    pending.push(get);
                    HeldReply::Pending(read.reply)
                }
            };
            match reply {
                HeldReply::Ready(reply) if held.is_empty() => self.reply(&reply),
                reply => held.push(reply),
            }
            // Only fetches and reads from holders overlap. Other waits serve the later reads too, or hold
            // a value in memory.
            let overlaps = |get: &PendingGet| {
                is_remote(get) || get.read().is_some_and(PendingRead::needs_upstream)
            };
            let is_full = pending.len() - remote >= FETCHES_MAX
                || held.len() >= HELD_REPLIES_MAX
                || self.output.len() >= FLUSH_BYTES;
            if is_full || pending.last().is_some_and(|get| !overlaps(get)) {
                break;
            }
            match self.next_in_batch(&mut reader) {
                Some(Command::Read(next))
                    if pending.len() == remote
                        || pending
                            .iter()
                            .all(|get| is_remote(get) || *get.key() != next.key) =>
                {
                    read = next
                }
                other => {
                    self.put_back(other);
                    break;
                }
            }
        }
        self.session.saw_answers(&reader);
        std::mem::swap(reader.preloaded(), &mut self.preloaded);
        (pending, held)
    }

    async fn run_mgets(&mut self, first: Vec<Bytes>, admission: Admission) -> io::Result<()> {
        let Some(pending) = self.look_up_mgets(first, &admission) else {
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
    fn look_up_mgets(
        &mut self,
        first: Vec<Bytes>,
        admission: &Admission,
    ) -> Option<Box<PendingBatchGet>> {
        let resp = self.resp.clone();
        self.session.caller.note_request();
        self.session.cover_applied_writes();
        let mut reader = Reader::for_session(&resp.cache, admission);
        std::mem::swap(reader.preloaded(), &mut self.preloaded);
        let mut keys = first;
        let pending = loop {
            match self.session.look_up_batch(&mut reader, keys) {
                Ok(BatchRead::Ready(results)) => {
                    let hits = results.iter().filter_map(batch_value).count();
                    resp.stats.lookups(hits, results.len() - hits);
                    let values = results.iter().map(batch_value);
                    write_values(values, self.session.protocol, self.output.tail());
                }
                Ok(BatchRead::Pending(pending)) => break Some(pending),
                Err(error) => self.reply(&Reply::from(error)),
            }
            match self.next_in_batch(&mut reader) {
                Some(Command::Mget(next)) if self.output.len() < FLUSH_BYTES => keys = next,
                other => {
                    self.put_back(other);
                    break None;
                }
            }
        };
        std::mem::swap(reader.preloaded(), &mut self.preloaded);
        pending
    }

    /// Returns the next command, unless it needs the disk and so must begin a batch.
    fn next_in_batch(&mut self, reader: &mut Reader<'_>) -> Option<Command> {
        let next = self.next_command()?;
        if self.needs_preload(&next, reader.preloaded()) {
            self.queued.push_front(next);
            return None;
        }
        let keys = next.batch_keys().unwrap_or_default();
        self.session.track_batched(keys);
        Some(next)
    }
}
