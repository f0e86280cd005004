//! Scan: streams one page of keys, in order across all shards, in messages of bounded size. It does
//! not count as a read and starts no fetch.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::{
    StreamExt as _,
    future::try_join_all,
    stream::{self, BoxStream},
};
use holdfast_error::Error;
use holdfast_policy::rules::Rules;
use holdfast_proto::{
    Key, ShardId,
    limits::{KEY_BYTES_MAX, SCAN_LIMIT_DEFAULT, SCAN_LIMIT_MAX, SCAN_MESSAGE_BYTES},
    timeline::Millis,
    v1,
};
use holdfast_raft::{Deadline, ScanContent, View};
use holdfast_request::{Call, auth::Principal};

use crate::{
    facade::Cache,
    fanout::{
        inspect::stored_entry,
        rows::{RowQuery, ShardRows},
    },
    read::{
        answer,
        freshness::Evaluator,
        options::{ConsistencyParams, ReadOptions},
        session::furthest_read,
    },
};

/// The messages of one page; the last one carries the cursor of the next page.
pub(crate) type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Error>>;

/// The first byte of a cursor, so that the format can change.
const CURSOR_FORMAT: u8 = 1;
/// A position is a key, or a key plus one byte to point just after it.
const POSITION_BYTES_MAX: usize = KEY_BYTES_MAX + 1;
/// The estimated size of an answer, excluding its key and value.
const ANSWER_BYTES: usize = 128;
/// The estimated size of an entry's metadata, excluding its tags.
const ENTRY_BYTES: usize = 256;

/// A validated Scan request.
#[derive(Debug)]
struct ScanParams {
    prefix: Bytes,
    from: Bytes,
    limit: u32,
    content: ScanContent,
    with_entries: bool,
    options: ReadOptions,
}

/// The state of a page while it is streamed.
struct ScanPage {
    evaluator: Arc<Evaluator>,
    rules: Arc<Rules>,
    query: RowQuery,
    with_entries: bool,
    /// Earlier than the request's deadline. A page that skips many rows may be short or empty.
    ends_at: Deadline,
    /// The next page will start after this one's start.
    has_moved: bool,
    /// Entries that this principal may not read are skipped.
    principal: Arc<Principal>,
    last_sent: Option<Key>,
    /// How many more entries the page may hold.
    left: u32,
    shards: Vec<ShardRows>,
    ended: bool,
}

impl Cache {
    pub async fn scan(
        self: &Arc<Self>,
        request: v1::ScanRequest,
        call: &Call,
    ) -> Result<ScanStream, Error> {
        self.scan_shards(None, request, call).await
    }

    /// Like [`Self::scan`], but only in `shards` if they are given.
    pub async fn scan_shards(
        &self,
        shards: Option<&[ShardId]>,
        request: v1::ScanRequest,
        call: &Call,
    ) -> Result<ScanStream, Error> {
        let params = check(request)?;
        self.router().require_peers()?;
        if params.from == params.prefix {
            self.flush_fills(&params.prefix, call).await;
        }
        let query = RowQuery {
            router: self.router().clone(),
            gate: self.gate().clone(),
            fanout: self.fanout().clone(),
            prefix: params.prefix,
            content: params.content,
            limit: params.limit,
            options: params.options,
            deadline: call.deadline.clone(),
        };
        let mut opening = Vec::new();
        for route in self.router().routes_to(shards)? {
            opening.push(ShardRows::open(route, &query, params.from.clone()));
        }
        let shards = try_join_all(opening).await?;
        let page = ScanPage {
            evaluator: self.evaluator().clone(),
            rules: self.rules().clone(),
            query,
            with_entries: params.with_entries,
            ends_at: call.deadline.at_most(call.deadline.left() * 3 / 4),
            has_moved: false,
            principal: call.principal().clone(),
            last_sent: None,
            left: params.limit,
            shards,
            ended: false,
        };
        let messages = stream::unfold(page, |mut page| async {
            if page.ended {
                return None;
            }
            let message = page.next_message().await;
            page.ended |= message.is_err();
            Some((message, page))
        });
        Ok(messages.boxed())
    }
}

impl ScanPage {
    async fn next_message(&mut self) -> Result<v1::ScanResponse, Error> {
        let mut message = v1::ScanResponse::default();
        let mut bytes = 0;
        loop {
            let Some((shard, now)) = self.next_live().await? else {
                return self.end(message);
            };
            let Some((key, view)) = self.shards[shard].rows.ahead.front() else {
                continue;
            };
            if self.left == 0 {
                return self.end(message);
            }
            let size = self.size(key, view);
            if bytes > 0 && bytes + size > SCAN_MESSAGE_BYTES {
                return Ok(message);
            }
            bytes += size;
            message.entries.push(self.row(shard, key, view, now));
            self.left -= 1;
            self.last_sent = self.shards[shard].take_sent();
            self.has_moved = true;
        }
    }

    /// Returns the shard whose next row has the smallest key, and the time at which that row is live.
    /// Returns `None` after the last row, or when the page's time is up.
    async fn next_live(&mut self) -> Result<Option<(usize, Millis)>, Error> {
        loop {
            if self.has_moved && self.ends_at.has_passed() {
                return Ok(None);
            }
            let mut reads = Vec::new();
            for shard in &mut self.shards {
                if shard.rows.needs_read() {
                    reads.push(shard.read_ahead(&self.query));
                }
            }
            try_join_all(reads).await?;
            if self.shards.iter().any(|shard| shard.rows.needs_read()) {
                self.has_moved = true;
                continue;
            }
            let heads = self.shards.iter().map(|shard| shard.rows.next());
            let Some(first) = smallest_head(heads.map(|head| head.map(|key| &key[..]))) else {
                return Ok(None);
            };
            let now = self.shards[first].now(&self.query);
            let rows = &mut self.shards[first].rows;
            let Some((key, view)) = rows.ahead.front() else {
                continue;
            };
            if !self.principal.may_read(key) {
                let next = self.principal.reads_on_from(key);
                rows.skip_to(next.map(Bytes::from));
            } else if view.is_live(now) && !view.is_negative() {
                return Ok(Some((first, now)));
            } else {
                rows.ahead.pop_front();
            }
            self.has_moved = true;
        }
    }

    fn row(&self, shard: usize, key: &Key, view: &View, now: Millis) -> v1::ScanEntry {
        let (policy, source) = self.rules.policy_set().sourced(key);
        let view = &self.rules.judge_against(source, view.clone(), now);
        let status = self
            .evaluator
            .upstream_status(key, view.is_due(now), policy);
        let entry = || stored_entry(view, self.shards[shard].is_in_memory(key));
        v1::ScanEntry {
            key: key.as_bytes().clone(),
            answer: Some(answer::stored(view, now, status)),
            entry: self.with_entries.then(entry),
        }
    }

    /// Estimates the encoded size of a row.
    fn size(&self, key: &Key, view: &View) -> usize {
        let entry = if self.with_entries {
            ENTRY_BYTES + view.tags().map(|tag| tag.len() + 4).sum::<usize>()
        } else {
            0
        };
        key.len() + ANSWER_BYTES + entry + view.value_len()
    }

    /// Finishes the page. The next one starts at the first row that was neither sent nor skipped.
    fn end(&mut self, mut message: v1::ScanResponse) -> Result<v1::ScanResponse, Error> {
        self.ended = true;
        let (router, query) = (&self.query.router, &self.query);
        let shards = self.shards.iter();
        let positions = shards.map(|shard| shard.position(&query.prefix));
        let (replica, mut token) =
            router.merge_positions(&*router.require_peers()?, router.first_replica(), positions);
        for shard in self.shards.iter().map(ShardRows::shard) {
            token.note_lag(shard, furthest_read(&query.options.requirement, shard));
        }
        let next = self.shards.iter().filter_map(|shard| shard.rows.next());
        let cursor = next.min().map(|next| self.cursor(next)).transpose()?;
        message.next_cursor = cursor.unwrap_or_default();
        message.replica = Some(v1::Replica {
            stale: self.shards.iter().any(|shard| shard.is_stale),
            ..replica
        });
        message.token = token.encode();
        Ok(message)
    }

    /// Builds the cursor. Clients can decode it, so a restricted client's is based on a key it was sent.
    fn cursor(&self, next: &[u8]) -> Result<Bytes, Error> {
        if self.principal.may_read_all() {
            return Ok(encode_cursor(next));
        }
        let last = self.last_sent.as_ref().ok_or_else(|| {
            Error::new(
                holdfast_proto::reason::DEADLINE,
                "the scan found no key that this client can read before the deadline; scan a narrower prefix",
            )
        })?;
        let after = [&last[..], &[0]].concat();
        Ok(encode_cursor(&after))
    }
}

/// Adapts the cursor of any scan to a scan of `prefix`. Returns `None` if it is past that prefix.
pub fn cursor_under(cursor: Bytes, prefix: &[u8]) -> Option<Bytes> {
    if cursor.is_empty() {
        return Some(cursor);
    }
    let position = decode_cursor(cursor.clone())?;
    if position.starts_with(prefix) {
        Some(cursor)
    } else {
        (position[..] < *prefix).then(Bytes::new)
    }
}

fn check(request: v1::ScanRequest) -> Result<ScanParams, Error> {
    let consistency = ConsistencyParams::from(&request);
    let (prefix, cursor) = (request.prefix, request.cursor);
    if prefix.len() > KEY_BYTES_MAX {
        return Err(Error::field(
            "prefix",
            format_args!(
                "{} bytes is longer than the maximum key length",
                prefix.len()
            ),
        ));
    }
    let limit = match request.limit {
        0 => SCAN_LIMIT_DEFAULT,
        limit if limit > SCAN_LIMIT_MAX => {
            let message = format_args!("{limit} exceeds the maximum of {SCAN_LIMIT_MAX}");
            return Err(Error::field("limit", message));
        }
        limit => limit,
    };
    let from = if cursor.is_empty() {
        prefix.clone()
    } else {
        decode_cursor(cursor)
            .filter(|key| key.starts_with(&prefix))
            .ok_or_else(|| {
                Error::field(
                    "cursor",
                    "invalid cursor; pass the `next_cursor` of a scan with the same prefix",
                )
            })?
    };
    Ok(ScanParams {
        prefix,
        from,
        limit,
        content: if request.keys_only {
            ScanContent::Records
        } else {
            ScanContent::Values
        },
        with_entries: request.with_entries,
        options: ReadOptions::parse(consistency)?,
    })
}

/// Encodes the start of the next page after a format byte.
fn encode_cursor(next: &[u8]) -> Bytes {
    let mut cursor = BytesMut::with_capacity(1 + next.len());
    cursor.put_u8(CURSOR_FORMAT);
    cursor.put_slice(next);
    cursor.freeze()
}

fn decode_cursor(mut cursor: Bytes) -> Option<Bytes> {
    let known = cursor.get_u8() == CURSOR_FORMAT;
    known
        .then_some(cursor)
        .filter(|next| (1..=POSITION_BYTES_MAX).contains(&next.len()))
}

/// Returns the index of the smallest key.
fn smallest_head<'a>(heads: impl Iterator<Item = Option<&'a [u8]>>) -> Option<usize> {
    heads
        .enumerate()
        .filter_map(|(shard, key)| Some((key?, shard)))
        .min()
        .map(|(_, shard)| shard)
}

#[cfg(test)]
mod tests {
    use holdfast_error::Code;
    use proptest::prelude::*;

    use super::*;

    fn checked(change: impl FnOnce(&mut v1::ScanRequest)) -> Result<ScanParams, (Code, String)> {
        let mut request = v1::ScanRequest::default();
        change(&mut request);
        check(request).map_err(|error| (error.code(), error.metadata("field").unwrap().to_owned()))
    }

    fn invalid_field(field: &str) -> (Code, String) {
        (Code::InvalidArgument, field.into())
    }

    #[test]
    fn scan_limit_defaults_and_bounds_are_enforced() {
        assert_eq!(checked(|_| ()).unwrap().limit, 100);
        assert_eq!(checked(|scan| scan.limit = 1000).unwrap().limit, 1000);
        assert_eq!(
            checked(|scan| scan.limit = 1001).unwrap_err(),
            invalid_field("limit")
        );
        assert_eq!(
            checked(|scan| scan.consistency = 99).unwrap_err(),
            invalid_field("consistency")
        );
        assert_eq!(
            checked(|scan| scan.prefix = vec![0; 1025].into()).unwrap_err(),
            invalid_field("prefix")
        );
    }

    #[test]
    fn invalid_cursor_is_rejected() {
        let ours = encode_cursor(b"user/7");
        let from = |prefix: &'static str, cursor: Bytes| {
            checked(|scan| (scan.prefix, scan.cursor) = (prefix.into(), cursor))
                .map(|checked| checked.from)
        };
        assert_eq!(from("user/", ours.clone()).unwrap(), "user/7");
        assert_eq!(from("", ours.clone()).unwrap(), "user/7");
        assert_eq!(from("user/", Bytes::new()).unwrap(), "user/");
        for cursor in [
            Bytes::from_static(b"\x02user/7"),
            Bytes::from_static(b"\x01"),
            vec![1; 1027].into(),
        ] {
            assert_eq!(from("", cursor).unwrap_err(), invalid_field("cursor"));
        }
        assert_eq!(from("group/", ours).unwrap_err(), invalid_field("cursor"));
    }

    #[test]
    fn a_cursor_of_every_version_is_read() {
        let kept =
            holdfast_proto::test_support::golden("client/cursor.1", &encode_cursor(b"user/7"));
        assert_eq!(decode_cursor(kept.into()).unwrap(), "user/7");
    }

    proptest! {
        #[test]
        fn a_cursor_round_trips(place in proptest::collection::vec(any::<u8>(), 1..=POSITION_BYTES_MAX)) {
            prop_assert_eq!(decode_cursor(encode_cursor(&place)).unwrap(), place);
        }

        #[test]
        fn pages_come_in_key_order_over_all_shards(mut shards in proptest::collection::vec(proptest::collection::btree_set(any::<u16>(), 0..20), 1..5)) {
            let mut all: Vec<u16> = shards.iter().flatten().copied().collect();
            all.sort_unstable();
            let mut merged = Vec::new();
            loop {
                let heads: Vec<Option<[u8; 2]>> = shards.iter().map(|shard| shard.first().map(|key| key.to_be_bytes())).collect();
                let Some(shard) = smallest_head(heads.iter().map(|head| head.as_ref().map(|key| key.as_slice()))) else { break };
                merged.extend(shards[shard].pop_first());
            }
            prop_assert_eq!(merged, all);
        }
    }
}
