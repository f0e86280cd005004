//! Reads one shard's entries in key order, in chunks, from the local replica or from holders.
//!
//! A chunk depends only on the key at which it starts. If a replica fails or is withdrawn, the next
//! chunk therefore comes from another, and the page reports the position that all its chunks reflect.

use std::{
    collections::{HashSet, VecDeque},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{
    Key, ShardId, Token, database,
    limits::SCAN_MESSAGE_BYTES,
    peer::{RowRange, StoredRow},
    timeline::Millis,
    v1,
};
use holdfast_raft::{
    Deadline, InMemory, ReadPosition, ReadRequirement, Replica, Route, ScanContent, View,
};
use prost::Message as _;

use super::query::{Fanout, Query, ShardAnswer};
use crate::{
    cache::{
        read::{
            forward::ConsistencyGate,
            options::{ConsistencyParams, ReadOptions},
        },
        relay::while_in_service,
        router::{Router, position::ShardPosition, tokens::ConcurrentWrites},
    },
    error::Error,
    policy::millis,
};

/// Read-ahead per shard with values. Small, because each value may have the maximum size.
const READ_AHEAD: usize = 16;
/// Read-ahead per shard without values, and the most rows that a holder sends at once.
const KEYS_AHEAD: usize = 256;
/// A holder's chunk ends after the row that reaches this size.
const RANGE_BYTES: usize = 64 << 10;
/// The storage reads after which a holder's chunk ends, as it may among deleted entries.
const RANGE_READS_MAX: usize = 32;

/// The rows that a page reads from each shard, and the parts that read them.
pub(super) struct RowQuery {
    pub(super) router: Router,
    pub(super) gate: Arc<ConsistencyGate>,
    pub(super) fanout: Arc<Fanout>,
    pub(super) prefix: Bytes,
    pub(super) content: ScanContent,
    /// The page's limit.
    pub(super) limit: u32,
    pub(super) options: ReadOptions,
    pub(super) deadline: Deadline,
}

/// A page's progress in one shard.
pub(super) struct ShardRows {
    pub(super) rows: RowBuffer,
    /// A replica did not meet the consistency requirement.
    pub(super) is_stale: bool,
    source: RowSource,
}

/// The rows of one shard that were read but not yet sent.
pub(crate) struct RowBuffer {
    pub(crate) ahead: VecDeque<(Key, View)>,
    /// Where the next read starts; `None` after the last row.
    pub(crate) from: Option<Bytes>,
    /// The row limit of the next read with values.
    rows: usize,
}

enum RowSource {
    Local {
        replica: Arc<Replica>,
        /// Taken before the first row was read.
        read_position: ReadPosition,
        concurrent: ConcurrentWrites,
    },
    /// Each chunk is a query.
    Routed {
        position: ShardPosition,
        /// The shard's time when the last chunk was read, and the monotonic time of its arrival.
        read_at: (Millis, Duration),
        /// The keys of the last chunk that the holder had in memory.
        in_memory: HashSet<Bytes>,
    },
}

impl ShardRows {
    /// Waits until a replica of the shard meets the consistency requirement.
    pub(super) async fn open(route: &Route, query: &RowQuery, from: Bytes) -> Result<Self, Error> {
        let (options, deadline) = (&query.options, &query.deadline);
        if let Some(replica) = route.local() {
            let wait = pin!(query.gate.wait_for_local_read(&replica, options, deadline));
            if let Some(is_current) = while_in_service(&replica, wait).await {
                return Ok(Self {
                    rows: RowBuffer::new(from),
                    is_stale: !is_current?,
                    source: RowSource::Local {
                        read_position: replica.read_position(),
                        concurrent: ConcurrentWrites::after(replica.applied().revision),
                        replica: Arc::clone(&replica),
                    },
                });
            }
        }
        let range = query.range(from);
        let answer = query.fanout.query(route, &range, options, deadline).await?;
        Self::of_answer(query, answer)
    }

    /// Reads one chunk, which may be empty. Call this only if the buffer needs a read.
    pub(super) async fn read_ahead(&mut self, query: &RowQuery) -> Result<(), Error> {
        if let RowSource::Local { replica, .. } = &self.source
            && replica.is_in_service()
        {
            let read = self.rows.read_ahead(replica, &query.prefix, query.content);
            let result = read.await;
            if result.is_ok() || replica.is_in_service() {
                return result;
            }
        }
        Box::pin(self.read_through_route(query)).await
    }

    /// Returns the time at which the rows' expiry is evaluated.
    pub(super) fn now(&self, query: &RowQuery) -> Millis {
        match &self.source {
            RowSource::Local { replica, .. } => query.options.now(replica),
            RowSource::Routed { read_at, .. } => {
                let (time, arrived_at) = *read_at;
                let monotonic = query.router.clock().monotonic();
                time.saturating_add(millis(monotonic.saturating_sub(arrived_at)))
            }
        }
    }

    /// Returns whether the replica that supplied a buffered row has it in memory.
    pub(super) fn is_in_memory(&self, key: &Key) -> bool {
        match &self.source {
            RowSource::Local { replica, .. } => is_in_memory(replica, key),
            RowSource::Routed { in_memory, .. } => in_memory.contains(key.as_bytes()),
        }
    }

    /// Removes the next row because the page has it, and returns its key.
    pub(super) fn take_sent(&mut self) -> Option<Key> {
        let (key, view) = self.rows.ahead.pop_front()?;
        if let RowSource::Local { concurrent, .. } = &mut self.source {
            concurrent.record(key.as_bytes(), view.version());
        }
        Some(key)
    }

    /// Returns the position of the rows so far.
    pub(super) fn position(&self, prefix: &[u8]) -> ShardPosition {
        match &self.source {
            RowSource::Local {
                replica,
                read_position,
                concurrent,
            } => {
                let start = concurrent.watch_start(replica, |key| database::is_under(key, prefix));
                ShardPosition::of(replica, read_position.showing(start))
            }
            RowSource::Routed { position, .. } => *position,
        }
    }

    pub(super) fn shard(&self) -> ShardId {
        match &self.source {
            RowSource::Local { replica, .. } => replica.shard(),
            RowSource::Routed { position, .. } => position.shard,
        }
    }

    async fn read_through_route(&mut self, query: &RowQuery) -> Result<(), Error> {
        let Some(from) = self.rows.from.clone() else {
            return Ok(());
        };
        let earlier = self.position(&query.prefix);
        let route = query.router.route_to(earlier.shard);
        let route = route.ok_or_else(|| Error::not_ready(query.router.why_retired()))?;
        let (range, options) = (query.range(from), query.options_after(earlier)?);
        let answer = query.fanout.query(route, &range, &options, &query.deadline);
        let mut answer = answer.await?;
        answer.position = answer.position.merge(earlier);
        answer.response.is_stale |= self.is_stale;
        if query.options.requirement == ReadRequirement::Everything {
            let confirmed = self.now(query);
            answer.response.now_ms = answer.response.now_ms.max(confirmed);
        }
        *self = Self::of_answer(query, answer)?;
        Ok(())
    }

    fn of_answer(query: &RowQuery, answer: ShardAnswer) -> Result<Self, Error> {
        let ShardAnswer { position, response } = answer;
        let mut rows = RowBuffer::at(response.next_row);
        let mut in_memory = HashSet::new();
        for row in response.rows {
            let invalid = |why| Error::internal("a holder returned an invalid row", why);
            let record = row.record.ok_or_else(|| invalid("it has no record"))?;
            let view = match row.value {
                Some(value) => View::with_value(&record, &value),
                None => View::from(record),
            };
            if row.in_memory {
                in_memory.insert(row.key.clone());
            }
            let key = Key::new(row.key).map_err(|_| invalid("its key is invalid"))?;
            rows.ahead.push_back((key, view));
        }
        Ok(Self {
            rows,
            is_stale: response.is_stale,
            source: RowSource::Routed {
                position,
                read_at: (response.now_ms, query.router.clock().monotonic()),
                in_memory,
            },
        })
    }
}

impl RowQuery {
    /// Returns the query for a chunk. One row beyond the page's limit shows whether more follow.
    fn range(&self, from: Bytes) -> Query {
        Query::Rows(RowRange {
            prefix: self.prefix.clone(),
            from,
            limit: (self.limit + 1).max(READ_AHEAD as u32),
            with_values: self.content == ScanContent::Values,
        })
    }

    /// Returns the options for the chunks after the first. A linearizable page needs only one ReadIndex
    /// round, whose revision the later chunks require.
    fn options_after(&self, earlier: ShardPosition) -> Result<ReadOptions, Error> {
        if self.options.requirement != ReadRequirement::Everything {
            return Ok(self.options.clone());
        }
        let mut token = Token::new(self.router.require_peers()?.identity().epoch);
        token.see(earlier.shard, earlier.read.revision);
        ReadOptions::parse(ConsistencyParams {
            token: token.encode(),
            on_behind: v1::OnBehind::Error.into(),
            ..Default::default()
        })
    }
}

impl RowBuffer {
    pub(crate) fn new(from: Bytes) -> Self {
        Self::at(Some(from))
    }

    /// Returns an empty buffer that reads on at `from`, or is exhausted if that is `None`.
    pub(crate) fn at(from: Option<Bytes>) -> Self {
        Self {
            ahead: VecDeque::new(),
            from,
            rows: 1,
        }
    }

    /// Reads one chunk if the buffer is empty. The chunk may be empty, because its rows were removed;
    /// the shard is exhausted only when `from` is `None`. A failure changes nothing.
    pub(crate) async fn read_ahead(
        &mut self,
        replica: &Replica,
        prefix: &Bytes,
        content: ScanContent,
    ) -> Result<(), Error> {
        let Some(from) = self.from.clone().filter(|_| self.ahead.is_empty()) else {
            return Ok(());
        };
        let limit = match content {
            ScanContent::Records => KEYS_AHEAD,
            ScanContent::Values => self.rows,
        };
        let read = replica.scan(prefix.clone(), from, limit, content).await;
        let read = read.map_err(|error| Error::disk(&error))?;
        check_in_service(replica)?;
        let bytes = read.entries.iter().map(|(_, view)| view.value_len());
        self.rows = if bytes.sum::<usize>() > SCAN_MESSAGE_BYTES {
            1
        } else {
            (2 * self.rows).min(READ_AHEAD)
        };
        self.from = read.next;
        self.ahead = read.entries.into();
        Ok(())
    }

    /// Skips all rows before `place`, or all remaining rows if it is `None`.
    pub(super) fn skip_to(&mut self, place: Option<Bytes>) {
        let Some(place) = place else {
            self.ahead.clear();
            self.from = None;
            return;
        };
        let is_before = |row: &(Key, View)| row.0[..] < place[..];
        while self.ahead.front().is_some_and(is_before) {
            self.ahead.pop_front();
        }
        if self.ahead.is_empty() {
            self.from = self.from.take().map(|from| from.max(place));
        }
    }

    /// Returns whether the buffer is empty although the shard may have more rows.
    pub(super) fn needs_read(&self) -> bool {
        self.ahead.is_empty() && self.from.is_some()
    }

    /// Returns the position of the first row that was neither sent nor skipped.
    pub(crate) fn next(&self) -> Option<&Bytes> {
        let ahead = self.ahead.front().map(|(key, _)| key.as_bytes());
        ahead.or(self.from.as_ref())
    }
}

/// Reads a chunk for another node, and returns its rows and the start of the next one.
pub(super) async fn read_range(
    replica: &Replica,
    range: &RowRange,
) -> Result<(Vec<StoredRow>, Option<Bytes>), Error> {
    let content = if range.with_values {
        ScanContent::Values
    } else {
        ScanContent::Records
    };
    let limit = (range.limit as usize).clamp(1, KEYS_AHEAD);
    let mut buffer = RowBuffer::new(range.from.clone());
    let (mut rows, mut bytes, mut reads) = (Vec::new(), 0, 0);
    while rows.len() < limit && bytes < RANGE_BYTES {
        if let Some((key, view)) = buffer.ahead.pop_front() {
            let row = StoredRow {
                record: Some(view.record()),
                value: view.value().filter(|_| range.with_values),
                in_memory: is_in_memory(replica, &key),
                key: key.into(),
            };
            bytes += row.encoded_len();
            rows.push(row);
        } else if buffer.needs_read() && reads < RANGE_READS_MAX {
            reads += 1;
            buffer.read_ahead(replica, &range.prefix, content).await?;
        } else {
            break;
        }
    }
    Ok((rows, buffer.next().cloned()))
}

/// Fails if the replica is withdrawn. Call this after a read, because the state may be being deleted.
pub(in crate::cache) fn check_in_service(replica: &Replica) -> Result<(), Error> {
    if replica.is_in_service() {
        Ok(())
    } else {
        Err(Error::not_here(replica.shard()))
    }
}

fn is_in_memory(replica: &Replica, key: &Key) -> bool {
    matches!(replica.in_memory(key), InMemory::Found(_))
}
