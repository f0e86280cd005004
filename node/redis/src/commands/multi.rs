//! The transaction state of a connection: MULTI, EXEC, DISCARD, WATCH and UNWATCH.
//!
//! Nothing is written before EXEC. A command that cannot be queued makes EXEC discard them all.
//!
//! The state advances when a command is parsed, which may be before earlier commands have run. So a
//! pipeline can collect several blocks for one commit. It parses nothing beyond a command that is left
//! for its turn, such as WATCH or AUTH.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_cache::TxnOp;
use holdfast_error::{Code, Error};
use holdfast_proto::{
    Revision,
    database::Database,
    limits::{REDIS_TXN_ITEMS_MAX, TXN_BYTES_MAX},
    v1::{self, Consistency, State, txn_compare::Condition},
};
use holdfast_request::GrowingReservation;

use super::{Command, exec::QueuedCommands, tracking};
use crate::{
    input::{SMALL_BYTES, WORD_BYTES},
    numbers,
    plan::{Plan, stored_key},
    reply::{CommandError, Reply},
    script::Step,
    session::{KeyEffect, Session},
    table::{Kind, Spec},
};

/// The approximate memory of an operation or comparison, besides its key and value.
const ITEM_BYTES: usize = 512;
const QUEUED: Reply = Reply::Simple("QUEUED");

#[derive(Default)]
pub(crate) struct Transaction {
    watches: BTreeMap<Bytes, WatchedKey>,
    /// A WATCH failed. A client that pipelines it expects EXEC to be guarded all the same.
    is_watch_lost: bool,
    /// Set between MULTI and EXEC or DISCARD.
    queue: Option<Queue>,
    size: TransactionSize,
}

/// The state of a key at the time of its WATCH.
struct WatchedKey {
    /// Detects expiry and eviction, which are not changes.
    version: Revision,
    /// The shard's revision. Detects a new expiry, and a key that was created and deleted again.
    revision: Revision,
}

#[derive(Default)]
struct Queue {
    commands: QueuedCommands,
    /// The database after the queued SELECTs.
    database: Database,
    accesses: Vec<Access>,
    is_aborted: bool,
}

/// How a queued command uses the key space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    ReadKeys,
    WriteKeys,
    /// KEYS and the like, which run after the transaction and would see later commands' writes.
    ReadAll,
    /// FLUSHDB and FLUSHALL, which cannot be atomic with other commands.
    WriteAll,
}

/// The size of the watches and the queue, and the memory reserved for them.
#[derive(Default)]
struct TransactionSize {
    items: usize,
    bytes: usize,
    reserved: GrowingReservation,
}

impl Transaction {
    pub(crate) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Returns whether the connection is between WATCH or MULTI and the end of that transaction.
    pub(crate) fn has_begun(&self) -> bool {
        self.is_open() || !self.watches.is_empty()
    }

    /// Returns whether the transaction exceeds its budget. Its next commands must then not wait for the
    /// budget of uploads, whose holders may be waiting for this transaction to end.
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.size.reserved.is_overdrawn()
    }

    /// Runs MULTI.
    pub(super) fn begin(&mut self, session: &mut Session) -> Reply {
        session.caller.note_request();
        if self.is_open() {
            return Reply::error("ERR MULTI calls can not be nested");
        }
        if let Err(error) = session.require_authentication() {
            return error.into_reply(b"MULTI");
        }
        self.queue = Some(Queue {
            database: session.database,
            ..Queue::default()
        });
        Reply::OK
    }

    /// Runs EXEC by returning the block as one plan, which can join a batch. Returns `None`, and changes
    /// nothing, if EXEC has more to do than that, or the block is large enough to hold memory.
    pub(super) fn take_block(&mut self, database: Database) -> Option<Plan> {
        if !self.watches.is_empty() || self.is_watch_lost || self.size.memory() > 0 {
            return None;
        }
        let queue = self.queue.take_if(|queue| {
            !queue.is_aborted && queue.database == database && queue.commands.is_one_plan()
        })?;
        *self = Self::default();
        Some(queue.commands.into_plan())
    }

    /// Runs a command of [`Kind::Transaction`] in its turn.
    pub(super) async fn control(
        &mut self,
        session: &mut Session,
        name: &str,
        arguments: &[Bytes],
    ) -> Result<Reply, CommandError> {
        let refuse = |message: &'static str| Ok(Reply::error(message));
        match (name, self.is_open()) {
            ("WATCH", true) => return refuse("ERR WATCH inside MULTI is not allowed"),
            ("DISCARD", false) => return refuse("ERR DISCARD without MULTI"),
            ("WATCH", false) => {
                session.require_authentication()?;
                let watched = Box::pin(self.watch(session, arguments)).await;
                if let Err(error) = watched {
                    self.is_watch_lost |= error.code() != Code::PermissionDenied;
                    return Err(error.into());
                }
            }
            ("EXEC", _) => return Box::pin(self.exec(session)).await,
            ("RESET", _) => {
                *self = Self::default();
                session.reset();
                return Ok(Reply::Simple("RESET"));
            }
            ("DISCARD" | "UNWATCH", _) => *self = Self::default(),
            _ => return Err(CommandError::Arguments),
        }
        Ok(Reply::OK)
    }

    /// Returns the reply to a command that is unknown or has the wrong arity.
    pub(super) fn reject(&mut self, name: &[u8], reply: Reply) -> Reply {
        if name.eq_ignore_ascii_case(b"EXEC") {
            *self = Self::default();
            return Reply::error(
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
            );
        }
        self.abort(reply)
    }

    /// Queues a command of valid arity other than SELECT, and returns what is left to do in its turn.
    /// `words` begins with its name.
    pub(super) fn enqueue(
        &mut self,
        session: &mut Session,
        spec: &'static Spec,
        words: Vec<Bytes>,
    ) -> Command {
        session.caller.note_request();
        let queue = self.queue.as_ref();
        let database = queue.map_or(session.database, |queue| queue.database);
        let step = step_of(session, database, spec, &words);
        match step.and_then(|step| self.push(spec, words, step)) {
            Ok(()) if self.size.memory() > 0 => Command::Reserve,
            Ok(()) => Command::Ready(QUEUED),
            Err(reply) => Command::Ready(self.abort(reply)),
        }
    }

    /// Queues SELECT.
    pub(super) async fn enqueue_select(
        &mut self,
        session: &mut Session,
        spec: &'static Spec,
        words: Vec<Bytes>,
    ) -> Reply {
        let queue = self.queue.get_or_insert_default();
        let reply = queue.select(&words[1..]);
        match self.push(spec, words, Some(Step::Reply(reply))) {
            Ok(()) => self.reserve(session).await,
            Err(reply) => self.abort(reply),
        }
    }

    /// Waits for the memory of the command that was queued last, and returns its reply.
    pub(super) async fn reserve(&mut self, session: &mut Session) -> Reply {
        match self.size.reserve(session).await {
            Ok(()) => QUEUED,
            Err(error) => self.abort(error.into()),
        }
    }

    /// Adds a command to the queue. One without a step runs after the commit.
    fn push(
        &mut self,
        spec: &'static Spec,
        words: Vec<Bytes>,
        step: Option<Step>,
    ) -> Result<(), Reply> {
        let Some(queue) = &mut self.queue else {
            return Ok(());
        };
        if let Some(access) = Access::of(spec) {
            queue.add_access(access, !self.watches.is_empty())?;
        }
        if queue.is_aborted {
            return Ok(());
        }
        let items = match &step {
            // A hash command has one key, but keeps any number of words.
            Some(Step::Plan(plan)) if !plan.reply.reads_hash() && !plan.reply.edits_hash() => {
                plan.ops.iter().flat_map(TxnOp::keys).count()
            }
            _ => words.len() * WORD_BYTES / ITEM_BYTES,
        };
        let bytes: usize = words.iter().map(Bytes::len).sum();
        self.size.add(items.max(1), bytes)?;
        match step {
            Some(step) => queue.commands.push(step),
            None => queue.commands.defer(queue.database, spec, words),
        }
        Ok(())
    }

    /// Makes EXEC discard the open transaction, if there is one. Returns `error`.
    fn abort(&mut self, error: Reply) -> Reply {
        if self.is_open() {
            *self = Self::default();
            self.queue = Some(Queue {
                is_aborted: true,
                ..Queue::default()
            });
        }
        error
    }

    async fn watch(&mut self, session: &mut Session, names: &[Bytes]) -> Result<(), Error> {
        // The keys must share a shard, and one linearizable read brings its replica up to date.
        let mut consistency = Consistency::Linearizable;
        for name in names {
            let key = stored_key(session.database, name);
            // A key that cannot exist never changes.
            let Some(key) = key.filter(|key| !self.watches.contains_key(key)) else {
                continue;
            };
            let response = session.inspect(&key, consistency).await?;
            consistency = Consistency::Session;
            session.saw(&response.token);
            // EXEC would not notice that the client has built on an outdated copy of its own.
            session.invalidate(&key, KeyEffect::MaybeChanged);
            self.size.add(2, key.len())?;
            self.size.reserve(session).await?;
            let answer = response
                .answer
                .filter(|answer| answer.state() != State::Negative);
            let watched = WatchedKey {
                version: answer.map_or(0, |answer| answer.version),
                revision: response.replica.map_or(0, |replica| replica.revision),
            };
            self.watches.insert(key, watched);
        }
        Ok(())
    }

    async fn exec(&mut self, session: &mut Session) -> Result<Reply, CommandError> {
        let Some(queue) = self.queue.take() else {
            return Err(CommandError::Message("ERR EXEC without MULTI"));
        };
        // The memory stays reserved until the commands have run.
        let ended = std::mem::take(self);
        if queue.is_aborted {
            return Err(CommandError::Message(
                "EXECABORT Transaction discarded because of previous errors.",
            ));
        }
        if ended.is_watch_lost {
            return Ok(Reply::NullArray);
        }
        let Some(replies) = queue.commands.run(session, ended.comparisons()).await? else {
            return Ok(Reply::NullArray);
        };
        session.database = queue.database;
        Ok(Reply::Array(replies))
    }

    fn comparisons(&self) -> Vec<v1::TxnCompare> {
        let compare = |(key, watched): (&Bytes, &WatchedKey)| {
            let conditions = [
                Condition::VersionEquals(watched.version),
                Condition::UnchangedSince(watched.revision),
            ];
            conditions.map(|condition| v1::TxnCompare {
                key: key.clone(),
                condition: Some(condition),
            })
        };
        self.watches.iter().flat_map(compare).collect()
    }
}

impl Queue {
    /// Changes the database of the commands that follow, and returns the reply of SELECT.
    fn select(&mut self, arguments: &[Bytes]) -> Reply {
        let selected = match arguments {
            [index] => numbers::database(index),
            _ => Err(CommandError::Arguments),
        };
        match selected {
            Ok(database) => {
                self.database = database;
                Reply::OK
            }
            Err(error) => error.into_reply(b"SELECT"),
        }
    }

    fn add_access(&mut self, access: Access, has_watches: bool) -> Result<(), Reply> {
        let watch = has_watches.then_some(&Access::ReadKeys);
        for other in self.accesses.iter().chain(watch) {
            if let Some(message) = access.conflict(*other).or(other.conflict(access)) {
                return Err(Reply::error(message));
            }
        }
        if !self.accesses.contains(&access) {
            self.accesses.push(access);
        }
        Ok(())
    }
}

impl Access {
    fn of(spec: &Spec) -> Option<Self> {
        match (spec.kind, spec.name) {
            (_, "SELECT" | "SCRIPT") => None,
            (_, "FLUSHDB" | "FLUSHALL") => Some(Self::WriteAll),
            (Kind::Keyspace, _) | (_, "INFO") => Some(Self::ReadAll),
            (Kind::Read, _) => Some(Self::ReadKeys),
            (Kind::Write | Kind::Script, _) => Some(Self::WriteKeys),
            _ => None,
        }
    }

    /// Returns why one transaction cannot have both accesses.
    fn conflict(self, other: Self) -> Option<&'static str> {
        match (self, other) {
            (Self::WriteAll, Self::ReadKeys | Self::WriteKeys) => Some(
                "ERR FLUSHDB and FLUSHALL cannot share a transaction with WATCH or commands on keys; send them outside MULTI",
            ),
            (Self::ReadAll, Self::WriteKeys) => Some(
                "ERR KEYS, SCAN, DBSIZE, RANDOMKEY and INFO cannot share a transaction with writes or scripts; send them outside MULTI",
            ),
            _ => None,
        }
    }
}

impl TransactionSize {
    fn add(&mut self, items: usize, bytes: usize) -> Result<(), Error> {
        let (items, bytes) = (self.items + items, self.bytes + bytes);
        if items > REDIS_TXN_ITEMS_MAX || bytes > TXN_BYTES_MAX {
            let message = format!(
                "exceeds the limit of {REDIS_TXN_ITEMS_MAX} operations or {TXN_BYTES_MAX} bytes; split it into smaller ones"
            );
            return Err(Error::too_large("transaction", message));
        }
        (self.items, self.bytes) = (items, bytes);
        Ok(())
    }

    /// Returns the memory that needs a reservation.
    fn memory(&self) -> usize {
        (self.bytes + self.items * ITEM_BYTES).saturating_sub(SMALL_BYTES)
    }

    async fn reserve(&mut self, session: &mut Session) -> Result<(), Error> {
        let memory = self.memory();
        if memory > 0 {
            let resp = session.resp.clone();
            // Like the backlog, these commands have been received and wait for their client.
            let budget = resp.operations.load().backlogs();
            let grow = session.grow(budget, &mut self.reserved, memory, "queued commands");
            grow.await?;
        }
        Ok(())
    }
}

/// Returns the step of a command, or `None` if it names no key. An error aborts the transaction. Errors
/// that Redis finds only at run time are queued as replies.
fn step_of(
    session: &mut Session,
    database: Database,
    spec: &Spec,
    words: &[Bytes],
) -> Result<Option<Step>, Reply> {
    Ok(match (spec.kind, spec.name) {
        (Kind::Read | Kind::Write, _) => Some(match Plan::new(database, spec, &words[1..]) {
            Ok(plan) => {
                TxnOp::authorize_all(&plan.ops, &session.admission())?;
                Step::Plan(plan)
            }
            // Redis checks a subcommand and its arity when it queues the command.
            Err(reply) if spec.name == "OBJECT" => return Err(reply),
            Err(reply) => Step::Reply(reply),
        }),
        (Kind::Script, _) => Some(Step::Script {
            database,
            words: words.to_vec(),
        }),
        // EXEC unwatches every key anyway.
        (_, "UNWATCH") => Some(Step::Reply(Reply::OK)),
        (_, "CLIENT") => return tracking::refusal_in_multi(&words[1]).map_or(Ok(None), Err),
        _ => None,
    })
}
