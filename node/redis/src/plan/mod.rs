//! Translates string, hash and key commands into transaction operations, and their results into replies.
//!
//! A plan does no I/O, so a command means the same alone, in MULTI and in a script.

mod expiry;
mod fields;
mod format;
mod hashes;
mod keys;
mod lcs;
mod strings;

use bytes::Bytes;
use holdfast_cache::TxnOp;
use holdfast_error::Error;
use holdfast_proto::{
    InvalidKey,
    database::{Database, MARKER},
    limits::KEY_BYTES_MAX,
    peer::TxnOpResult,
    timeline::Millis,
    v1,
};

use self::format::Format;
pub(crate) use self::format::{block::BlockReply, string_reply, type_name};
use crate::{
    reply::{CommandError, Reply},
    table::{self, Kind, Spec},
};

#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// Empty if the reply depends on no stored key.
    pub(crate) ops: Vec<TxnOp>,
    pub(crate) reply: PlanReply,
}

/// Builds the reply to a command from the results of its operations.
#[derive(Debug, Clone)]
pub(crate) struct PlanReply {
    format: Format,
    /// The positions of the operations that were left out because their key cannot exist.
    omitted: Vec<usize>,
}

/// Collects the operations of one command.
struct PlanBuilder {
    database: Database,
    ops: Vec<TxnOp>,
    omitted: Vec<usize>,
}

impl Plan {
    /// Plans a command whose name is `words[0]`. Returns `None` unless the command has a plan.
    pub(crate) fn of(database: Database, words: &[Bytes]) -> Option<Result<Self, Reply>> {
        let (name, arguments) = words.split_first()?;
        let spec = table::find(name)?;
        matches!(spec.kind, Kind::Read | Kind::Write).then(|| Self::new(database, spec, arguments))
    }

    /// Plans a command of [`Kind::Read`] or [`Kind::Write`].
    pub(crate) fn new(database: Database, spec: &Spec, arguments: &[Bytes]) -> Result<Self, Reply> {
        let mut builder = PlanBuilder {
            database,
            ops: Vec::with_capacity(1),
            omitted: Vec::new(),
        };
        let format = strings::plan(&mut builder, spec.name, arguments)
            .transpose()
            .or_else(|| hashes::plan(&mut builder, spec.name, arguments).transpose())
            .unwrap_or_else(|| keys::plan(&mut builder, spec.name, arguments))
            .map_err(|error| error.into_reply(spec.name.as_bytes()))?;
        let PlanBuilder { ops, omitted, .. } = builder;
        Ok(Self {
            ops,
            reply: PlanReply { format, omitted },
        })
    }

    /// Returns a plan without operations, for a command that is answered in another way.
    pub(crate) fn empty() -> Self {
        Self::reading(&[], false, PlanReply::GET)
    }

    /// Plans a read of keys in stored form.
    pub(crate) fn reading(keys: &[Bytes], with_value: bool, reply: PlanReply) -> Self {
        let ops = keys.iter().map(|key| TxnOp::Get {
            key: key.clone(),
            with_value,
            guards_next: false,
        });
        Self {
            ops: ops.collect(),
            reply,
        }
    }

    pub(crate) fn is_write(&self) -> bool {
        self.ops.iter().any(TxnOp::is_write)
    }

    /// Returns the keys of its commands that only read, whose replies a client may keep. For a block, that
    /// can include the key of a GETSET or the like.
    pub(crate) fn tracked_keys(&self) -> impl Iterator<Item = &Bytes> {
        let block = self.reply.block();
        let has_reads = block.map_or_else(|| !self.is_write(), |block| block.read_keys > 0);
        let reads = self
            .ops
            .iter()
            .filter(move |op| has_reads && !op.is_write());
        reads.flat_map(TxnOp::keys)
    }

    /// Returns how many values the reply to a write contains, as that to GETSET contains one.
    pub(crate) fn returned_values(&self) -> usize {
        match self.reply.block() {
            Some(block) => block.returned_values,
            None => usize::from(matches!(self.ops[..], [TxnOp::Get { .. }, ..])),
        }
    }
}

impl PlanReply {
    pub(crate) const GET: Self = Self::of(Format::Value);
    pub(crate) const MGET: Self = Self::of(Format::Values);

    const fn of(format: Format) -> Self {
        Self {
            format,
            omitted: Vec::new(),
        }
    }

    /// Formats the answer of the Get that ran in place of the plan's only operation.
    pub(crate) fn format_answer(&self, answer: v1::Answer) -> Reply {
        self.format.reply_to_answer(answer)
    }

    /// Formats one result for each operation. `now` is the log time at which they ran.
    pub(crate) fn format(&self, results: &[TxnOpResult], now: Millis) -> Reply {
        if self.omitted.is_empty() {
            return self.format.reply(results, now);
        }
        let (mut omitted, mut ran) = (self.omitted.iter().peekable(), results.iter());
        let all: Vec<TxnOpResult> = (0..results.len() + self.omitted.len())
            .map(|position| match omitted.next_if_eq(&&position) {
                Some(_) => TxnOpResult::default(),
                None => ran.next().cloned().unwrap_or_default(),
            })
            .collect();
        self.format.reply(&all, now)
    }

    /// Returns whether the reply needs the instant of an expiry, not only the time left.
    pub(crate) fn needs_expiry_instant(&self) -> bool {
        matches!(self.format, Format::ExpireTime(_))
    }

    /// Returns the replies to its commands, if the plan is that of a MULTI block.
    pub(crate) fn block(&self) -> Option<&BlockReply> {
        match &self.format {
            Format::Block(block) => Some(block),
            _ => None,
        }
    }

    pub(crate) fn reads_hash(&self) -> bool {
        matches!(self.format, Format::Fields(_))
    }

    pub(crate) fn edits_hash(&self) -> bool {
        matches!(self.format, Format::Edited(_))
    }
}

impl PlanBuilder {
    /// Adds an operation that has no effect on a missing key.
    fn if_possible(&mut self, name: &Bytes, op: impl FnOnce(Bytes) -> TxnOp) {
        match stored_key(self.database, name) {
            Some(key) => self.ops.push(op(key)),
            None => self.omitted.push(self.ops.len() + self.omitted.len()),
        }
    }

    fn get(&mut self, name: &Bytes) {
        self.if_possible(name, |key| TxnOp::Get {
            key,
            with_value: true,
            guards_next: false,
        });
    }

    /// Adds a read of a string. If the key holds a hash, the write that follows does not happen.
    fn get_before_write(&mut self, name: &Bytes) {
        self.if_possible(name, |key| TxnOp::Get {
            key,
            with_value: true,
            guards_next: true,
        });
    }

    /// Adds a read of a key's existence, size and times.
    fn get_metadata(&mut self, name: &Bytes) {
        self.if_possible(name, |key| TxnOp::Get {
            key,
            with_value: false,
            guards_next: false,
        });
    }
}

/// Returns whether a command's error message reports a size limit.
pub(crate) fn is_limit_error(message: &str) -> bool {
    let limits = [
        format::STRING_TOO_LONG,
        format::HASH_TOO_LARGE,
        fields::TOO_REPETITIVE,
        fields::PATTERN_TOO_LONG,
    ];
    limits.contains(&message) || message.contains(lcs::TOO_LONG)
}

/// Returns the stored form of a key, or `None` if no such key can exist.
#[inline]
pub(crate) fn stored_key(database: Database, name: &Bytes) -> Option<Bytes> {
    if name.is_empty() || is_reserved(database, name) {
        return None;
    }
    Some(database.stored(name)).filter(|key| key.len() <= KEY_BYTES_MAX)
}

/// Returns the stored form of a key that a command may create. The write path checks its length.
fn writable_key(database: Database, name: &Bytes) -> Result<Bytes, CommandError> {
    if name.is_empty() {
        return Err(Error::key("key", InvalidKey::Empty).into());
    }
    if is_reserved(database, name) {
        let prefix = MARKER.escape_ascii();
        let message = format!("the prefix `{prefix}` is reserved for databases other than 0");
        return Err(Error::field("key", message).into());
    }
    Ok(database.stored(name))
}

/// Returns whether a name in database 0 would reach the keys of another database.
#[inline]
fn is_reserved(database: Database, name: &[u8]) -> bool {
    database == Database::DEFAULT && name.starts_with(MARKER)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(words: &[&[u8]]) -> Result<Plan, Reply> {
        let words: Vec<Bytes> = words.iter().copied().map(Bytes::copy_from_slice).collect();
        Plan::of(Database::DEFAULT, &words).unwrap()
    }

    #[test]
    fn every_read_and_write_command_has_a_plan() {
        let planned = table::COMMANDS
            .iter()
            .filter(|spec| matches!(spec.kind, Kind::Read | Kind::Write));
        for spec in planned {
            let words: [&[u8]; 4] = [spec.name.as_bytes(), b"k", b"1", b"2"];
            let built = match spec.name {
                "OBJECT" => plan(&[b"OBJECT", b"ENCODING", b"k"]),
                _ => plan(&words[..spec.arity.unsigned_abs() as usize]),
            };
            let is_write = spec.kind == Kind::Write && spec.name != "GETEX";
            assert_eq!(built.unwrap().is_write(), is_write, "{}", spec.name);
        }
    }

    #[test]
    fn getdel_that_was_not_refused_returns_the_value() {
        let entry = holdfast_proto::peer::EntryRecord {
            content_type: holdfast_proto::redis_hash::CONTENT_TYPE.to_owned(),
            ..Default::default()
        };
        let found = TxnOpResult {
            existed: true,
            value: Some("v".into()),
            entry: Some(Box::new(entry)),
            ..TxnOpResult::default()
        };
        let getdel = plan(&[b"GETDEL", b"k"]).unwrap();
        let reply = getdel.reply.format(&[found, TxnOpResult::default()], 0);
        assert_eq!(reply, Reply::text("v"));
    }

    #[test]
    fn impossible_key_is_missing_and_cannot_be_written() {
        let (long, reserved) = ([b'k'; KEY_BYTES_MAX + 1], [&MARKER[..], b"\x01k"].concat());
        for key in [&b""[..], &long[..], &reserved[..]] {
            let mget = plan(&[b"MGET", key, b"k", key]).unwrap();
            assert_eq!(mget.ops.len(), 1);
            let found = TxnOpResult {
                value: Some("v".into()),
                ..TxnOpResult::default()
            };
            assert_eq!(
                mget.reply.format(&[found], 0),
                Reply::Array(vec![Reply::Null, Reply::text("v"), Reply::Null])
            );
            assert!(plan(&[b"DEL", key]).unwrap().ops.is_empty());
        }
        for key in [&b""[..], &reserved[..]] {
            assert!(plan(&[b"SET", key, b"v"]).is_err());
            assert!(plan(&[b"RENAME", b"k", key]).is_err());
        }
    }
}
