//! Reads one shard's entries in key order, in chunks, from the local replica or from holders.
//!
//! A chunk depends only on the key at which it starts. If a replica fails or is withdrawn, the next
//! chunk therefore comes from another, and the page reports the position that all its chunks reflect.

use std::{collections::HashSet, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{
    Key, ShardId, Token, database,
    peer::{RowRange, query_shard_request::Query},
    timeline::Millis,
    v1,
};
use holdfast_raft::{Deadline, ReadPosition, ReadRequirement, Replica, Route, ScanContent, View};
use holdfast_upstream::directives::millis;

use super::query::{Fanout, ShardAnswer};
use crate::{
    fanout::range::{READ_AHEAD, RowBuffer, is_in_memory},
    read::{
        forward::ConsistencyGate,
        options::{ConsistencyParams, ReadOptions},
    },
    relay::while_in_service,
    router::{Router, position::ShardPosition, tokens::ConcurrentWrites},
};

/// The rows that a page reads from each shard, and the parts that read them.
pub(crate) struct RowQuery {
    pub(crate) router: Router,
    pub(crate) gate: Arc<ConsistencyGate>,
    pub(crate) fanout: Arc<Fanout>,
    pub(crate) prefix: Bytes,
    pub(crate) content: ScanContent,
    /// The page's limit.
    pub(crate) limit: u32,
    pub(crate) options: ReadOptions,
    pub(crate) deadline: Deadline,
}

/// A page's progress in one shard.
pub(crate) struct ShardRows {
    pub(crate) rows: RowBuffer,
    /// A replica did not meet the consistency requirement.
    pub(crate) is_stale: bool,
    source: RowSource,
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
    pub(crate) async fn open(route: &Route, query: &RowQuery, from: Bytes) -> Result<Self, Error> {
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
    pub(crate) async fn read_ahead(&mut self, query: &RowQuery) -> Result<(), Error> {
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
    pub(crate) fn now(&self, query: &RowQuery) -> Millis {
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
    pub(crate) fn is_in_memory(&self, key: &Key) -> bool {
        match &self.source {
            RowSource::Local { replica, .. } => is_in_memory(replica, key),
            RowSource::Routed { in_memory, .. } => in_memory.contains(key.as_bytes()),
        }
    }

    /// Removes the next row because the page has it, and returns its key.
    pub(crate) fn take_sent(&mut self) -> Option<Key> {
        let (key, view) = self.rows.ahead.pop_front()?;
        if let RowSource::Local { concurrent, .. } = &mut self.source {
            concurrent.record(key.as_bytes(), view.version());
        }
        Some(key)
    }

    /// Returns the position of the rows so far.
    pub(crate) fn position(&self, prefix: &[u8]) -> ShardPosition {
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

    pub(crate) fn shard(&self) -> ShardId {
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
