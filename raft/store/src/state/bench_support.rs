//! Exposes the state machine to `benches/hot.rs` and the memory tier to `examples/memory.rs`.

use std::{io, path::Path, sync::Arc};

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision,
    peer::{Command, EntryRecord, Lifetime, LogEntry, LogId, Set, command::Op},
    timeline::FOREVER,
    v1::{Origin, RequestId},
};

use super::{
    Committed, CommittedPayload, InMemory, State,
    memory::{Entry, Lookup, Memory},
    record::FORMAT,
};
use crate::storage::{Budget, Engine, Stores};

/// An in-memory state machine that runs the same code as a cluster's replicas.
pub struct HotPaths {
    state: Arc<State>,
    value: Bytes,
}

impl HotPaths {
    /// Creates an empty state whose values will be `value_bytes` long.
    pub fn new(value_bytes: usize) -> io::Result<Self> {
        let stores = Stores::open(Engine::Memory, Path::new(""), Budget::default())?;
        Ok(Self {
            state: State::unloaded(&stores, 0, 1 << 30)?,
            value: vec![7; value_bytes].into(),
        })
    }

    /// Creates an empty memory tier with no store behind it.
    pub fn memory_tier(bytes_max: u64) -> MemoryTier {
        MemoryTier(Memory::new(bytes_max))
    }

    /// Encodes a log entry with one Set per key, as a leader would.
    pub fn entry(&self, keys: &[Key]) -> Bytes {
        let first = self.state.applied().revision;
        let set = |(key, seq): (&Key, u64)| Command {
            request_id: Some(RequestId {
                client: Bytes::from_static(&[7; 16]),
                seq,
                done_below: 0,
            }),
            op: Some(Op::Set(Set {
                key: key.as_bytes().clone(),
                value: self.value.clone(),
                origin: Origin::Plain.into(),
                lifetime: Some(Lifetime {
                    fresh_ms: FOREVER,
                    refresh_after_ms: FOREVER,
                    ..Default::default()
                }),
                ..Default::default()
            })),
            ..Default::default()
        };
        let entry = LogEntry {
            format: FORMAT.into(),
            stamp_ms: 1_800_000_000_000,
            commands: keys.iter().zip(first..).map(set).collect(),
        };
        holdfast_proto::codec::encoded(b"", &entry).into()
    }

    /// Applies `entry` at the next log index.
    pub fn apply(&self, entry: Bytes) {
        let log_id = LogId {
            term: 1,
            index: self.state.applied().index + 1,
        };
        let payload = CommittedPayload::Commands(entry);
        let applied = self.state.apply(&[Committed { log_id, payload }]);
        applied.expect("a leader writes nothing else");
    }

    /// Returns a key's version and value from the memory tier.
    pub fn read(&self, key: &Key) -> Option<(Revision, Bytes)> {
        match self.state.get_in_memory(key) {
            InMemory::Found(view) => Some((view.version(), view.value()?)),
            InMemory::Absent | InMemory::Unknown => None,
        }
    }
}

/// The memory tier in isolation.
pub struct MemoryTier(Memory);

impl MemoryTier {
    /// Inserts an entry as a committed write does.
    pub fn apply(&self, key: Key, record: &EntryRecord, value: &[u8]) {
        let entry = Entry::new(&key, record, value);
        self.0.apply([(key, Some(entry))]);
    }

    /// Inserts an entry as a read from the store does, evicting others if necessary.
    pub fn fill(&self, key: &Key, record: &EntryRecord, value: &[u8]) {
        let ticket = self.0.ticket(key);
        self.0.fill(ticket, Entry::new(key, record, value));
    }

    /// Looks a key up as a read does, and returns whether it was a hit.
    pub fn get(&self, key: &[u8]) -> bool {
        matches!(self.0.get(key), Lookup::Found(_))
    }

    /// Returns the bytes charged to the memory budget.
    pub fn bytes(&self) -> u64 {
        self.0.bytes()
    }
}
