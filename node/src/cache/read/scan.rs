//! Scan: one page of keys in order over all shards, in messages of a bounded size. Counts as no
//! read, starts no fetch.

use std::{collections::VecDeque, sync::Arc};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::{
    StreamExt as _,
    future::try_join_all,
    stream::{self, BoxStream},
};
use holdfast_proto::{
    Key,
    limits::{KEY_BYTES_MAX, SCAN_LIMIT_DEFAULT, SCAN_LIMIT_MAX, SCAN_MESSAGE_BYTES},
    timeline::Millis,
    v1,
};
use holdfast_raft::{Deadline, InMemory, ReadError, ReadPosition, Replica, ScanContent, View};

use super::{
    answer,
    inspect::stored_entry,
    options::{ConsistencyParams, ReadOptions},
};
use crate::{
    cache::{Cache, watch::start::ConcurrentWrites},
    error::Error,
    policy::rules::Rules,
    request::{Call, auth::Principal},
};

/// The messages of one page; the last one carries the cursor of the next page.
pub type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Error>>;

/// Entries read ahead of each shard: a few values of the largest size must not weigh, …
const READ_AHEAD: usize = 16;
/// … records without them do not.
const KEYS_AHEAD: usize = 256;
/// First byte of a cursor, so that it can change.
const CURSOR_FORMAT: u8 = 1;
/// A place is a key, or right behind one.
const PLACE_BYTES_MAX: usize = KEY_BYTES_MAX + 1;
/// What an entry's answer takes beside its key and value.
const ANSWER_BYTES: usize = 128;
/// What is told of its entry takes beside the tags: instants, numbers, validators.
const ENTRY_BYTES: usize = 256;

/// A Scan that was checked.
#[derive(Debug)]
struct Checked {
    prefix: Bytes,
    from: Bytes,
    limit: u32,
    shown: ScanContent,
    with_entries: bool,
    controls: ReadOptions,
}

/// A page on its way to the caller.
struct Page {
    cache: Arc<Cache>,
    rules: Arc<Rules>,
    prefix: Bytes,
    shown: ScanContent,
    with_entries: bool,
    /// A replica is behind what was asked for.
    stale: bool,
    /// While the caller still waits: where much is passed over, a page may be short, or empty.
    ends_at: Deadline,
    /// The next page will not begin where this one did.
    has_moved: bool,
    /// Who asks: entries that he may not read are passed over.
    principal: Arc<Principal>,
    last_shown: Option<Key>,
    /// Entries it may still carry.
    left: u32,
    shards: Vec<ShardRows>,
    ended: bool,
}

/// What comes next of one shard.
struct ShardRows {
    replica: Arc<Replica>,
    /// Before its first row was read.
    standing: ReadPosition,
    concurrent: ConcurrentWrites,
    ahead: VecDeque<(Key, View)>,
    /// Where reading goes on; `None` after the last row.
    from: Option<Bytes>,
    /// Rows that the next read asks for, where it reads values.
    rows: usize,
}

impl Cache {
    pub async fn scan(
        self: &Arc<Self>,
        request: v1::ScanRequest,
        call: &Call,
    ) -> Result<ScanStream, Error> {
        let Checked {
            prefix,
            from,
            limit,
            shown,
            with_entries,
            controls,
        } = check(request)?;
        self.peers()?;
        let replicas = self.all_replicas()?;
        let mut stale = false;
        for replica in &replicas {
            stale |= !self.seen_here(replica, &controls, &call.deadline).await?;
        }
        let rows = |replica: Arc<Replica>| ShardRows {
            standing: replica.standing(),
            concurrent: ConcurrentWrites::after(replica.applied().revision),
            ahead: VecDeque::new(),
            from: Some(from.clone()),
            rows: 1,
            replica,
        };
        let shards = replicas.into_iter().map(rows).collect();
        let page = Page {
            cache: self.clone(),
            rules: self.rules.load_full(),
            prefix,
            shown,
            with_entries,
            stale,
            ends_at: call.deadline.at_most(call.deadline.left() * 3 / 4),
            has_moved: false,
            principal: call.principal().clone(),
            last_shown: None,
            left: limit,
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

    /// What is not forwarded is answered by a replica that has all there is.
    pub(crate) fn has_caught_up(&self, replica: &Replica) -> Result<(), Error> {
        if !replica.must_catch_up() {
            return Ok(());
        }
        let error = Error::new(
            holdfast_proto::reason::NOT_READY,
            "this replica has not caught up since it joined; retry on another node",
        );
        Err(self.sent_to_leader(replica, error))
    }

    /// Reads that are not forwarded: this replica has seen enough, or says where to go. False if it
    /// is behind, and the read takes that.
    pub(crate) async fn seen_here(
        &self,
        replica: &Replica,
        controls: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<bool, Error> {
        self.has_caught_up(replica)?;
        let patience = self.settings.session_wait;
        let seen = replica.wait_until_seen(&controls.seen, patience, deadline);
        let seen = match seen.await {
            // It may be waited for as long as the caller waits: nobody else is asked.
            Err(ReadError::Behind { wanted, .. }) if !controls.serves_behind => {
                replica.wait_until_level(wanted, deadline).await
            }
            seen => seen,
        };
        match seen {
            Ok(()) => Ok(true),
            Err(ReadError::Behind { .. } | ReadError::TooOld { .. }) if controls.serves_behind => {
                Ok(false)
            }
            Err(error) => Err(self.sent_to_leader(replica, error.into())),
        }
    }
}

impl Page {
    async fn next_message(&mut self) -> Result<v1::ScanResponse, Error> {
        let mut message = v1::ScanResponse::default();
        let mut bytes = 0;
        loop {
            let Some((shard, now)) = self.next_live().await? else {
                return self.end(message);
            };
            let Some((key, view)) = self.shards[shard].ahead.front() else {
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
            let shown = self.shards[shard].ahead.pop_front();
            if let Some((key, view)) = &shown {
                self.shards[shard]
                    .concurrent
                    .record(key.as_bytes(), view.version());
            }
            self.last_shown = shown.map(|(key, _)| key);
            self.has_moved = true;
        }
    }

    /// The shard whose first row is the least key over all shards, and the instant it is judged by.
    /// `None` after the last row, and when it is time to end.
    async fn next_live(&mut self) -> Result<Option<(usize, Millis)>, Error> {
        loop {
            if self.has_moved && self.ends_at.has_passed() {
                return Ok(None);
            }
            let (prefix, shown) = (&self.prefix, self.shown);
            let shards = self.shards.iter_mut();
            try_join_all(shards.map(|shard| shard.read_ahead(prefix, shown))).await?;
            if self.shards.iter().any(ShardRows::is_behind) {
                self.has_moved = true;
                continue;
            }
            let Some(first) = least(
                self.shards
                    .iter()
                    .map(|shard| shard.ahead.front().map(|(key, _)| &**key)),
            ) else {
                return Ok(None);
            };
            let rows = &mut self.shards[first];
            let now = rows.replica.now();
            let Some((key, view)) = rows.ahead.front() else {
                continue;
            };
            if !self.principal.may_read(key) {
                let next = self.principal.reads_on_from(key);
                rows.go_on_from(next.map(Bytes::from));
            } else if view.is_live(now) && !view.is_negative() {
                return Ok(Some((first, now)));
            } else {
                rows.ahead.pop_front();
            }
            self.has_moved = true;
        }
    }

    fn row(&self, shard: usize, key: &Key, view: &View, now: Millis) -> v1::ScanEntry {
        let policy = self.rules.policy(key);
        let behind = self.cache.behind(key, view.is_due(now), policy);
        let entry = || {
            let found = self.shards[shard].replica.in_memory(key);
            stored_entry(view, matches!(found, InMemory::Found(_)))
        };
        v1::ScanEntry {
            key: key.as_bytes().clone(),
            answer: Some(answer::stored(view, now, behind)),
            entry: self.with_entries.then(entry),
        }
    }

    /// About what a row takes of a message.
    fn size(&self, key: &Key, view: &View) -> usize {
        let entry = match self.with_entries {
            true => ENTRY_BYTES + view.tags().map(|tag| tag.len() + 4).sum::<usize>(),
            false => 0,
        };
        key.len() + ANSWER_BYTES + entry + view.value_len()
    }

    /// The next page begins with the first row that this one has not passed.
    fn end(&mut self, mut message: v1::ScanResponse) -> Result<v1::ScanResponse, Error> {
        self.ended = true;
        let shards = self.shards.iter();
        let replicas: Vec<_> = shards
            .map(|shard| {
                let is_requested = |key: &[u8]| key.starts_with(&self.prefix);
                let start = shard.concurrent.watch_start(&shard.replica, is_requested);
                (&*shard.replica, shard.standing.showing(start))
            })
            .collect();
        let (replica, token) = self.cache.position(&*self.cache.peers()?, &replicas);
        let next = self.shards.iter().filter_map(ShardRows::next).min();
        let cursor = next.map(|next| self.cursor(next)).transpose()?;
        message.next_cursor = cursor.unwrap_or_default();
        message.replica = Some(v1::Replica {
            stale: self.stale,
            ..replica
        });
        message.token = token.encode();
        Ok(message)
    }

    /// It can be read: for who may not see every key it is made of one that he saw.
    fn cursor(&self, next: &[u8]) -> Result<Bytes, Error> {
        if self.principal.may_read_all() {
            return Ok(encode_cursor(next));
        }
        let last = self.last_shown.as_ref().ok_or_else(|| {
            Error::new(
                holdfast_proto::reason::DEADLINE,
                "the scan found no key that this client can read before the deadline; scan a narrower prefix",
            )
        })?;
        let behind = [&last[..], &[0]].concat();
        Ok(encode_cursor(&behind))
    }
}

impl ShardRows {
    /// Reads once if nothing is ahead. What was read may all be gone again: only where the rows end
    /// does the shard.
    async fn read_ahead(&mut self, prefix: &Bytes, shown: ScanContent) -> Result<(), Error> {
        if !self.ahead.is_empty() {
            return Ok(());
        }
        let Some(from) = self.from.take() else {
            return Ok(());
        };
        let limit = match shown {
            ScanContent::Records => KEYS_AHEAD,
            ScanContent::Values => self.rows,
        };
        let read = self.replica.scan(prefix.clone(), from, limit, shown).await;
        let read = read.map_err(|error| Error::disk(&error))?;
        let bytes = read.entries.iter().map(|(_, view)| view.value_len());
        self.rows = match bytes.sum::<usize>() > SCAN_MESSAGE_BYTES {
            true => 1,
            false => (2 * self.rows).min(READ_AHEAD),
        };
        self.from = read.next;
        self.ahead = read.entries.into();
        Ok(())
    }

    /// Passes over all before a place; over all there is without one.
    fn go_on_from(&mut self, place: Option<Bytes>) {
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

    /// Whether it may have more, and nothing is known of it.
    fn is_behind(&self) -> bool {
        self.ahead.is_empty() && self.from.is_some()
    }

    /// The place of its first row that was not passed.
    fn next(&self) -> Option<&[u8]> {
        let ahead = self.ahead.front().map(|(key, _)| &**key);
        ahead.or(self.from.as_deref())
    }
}

fn check(request: v1::ScanRequest) -> Result<Checked, Error> {
    let v1::ScanRequest {
        prefix,
        limit,
        cursor,
        keys_only,
        consistency,
        token,
        max_staleness,
        on_behind,
        with_entries,
    } = request;
    if prefix.len() > KEY_BYTES_MAX {
        return Err(Error::field(
            "prefix",
            format_args!(
                "{} bytes is longer than the maximum key length",
                prefix.len()
            ),
        ));
    }
    let limit = match limit {
        0 => SCAN_LIMIT_DEFAULT,
        limit if limit > SCAN_LIMIT_MAX => {
            return Err(Error::field(
                "limit",
                format_args!("{limit} exceeds the maximum of {SCAN_LIMIT_MAX}"),
            ));
        }
        limit => limit,
    };
    let from = match cursor.is_empty() {
        true => prefix.clone(),
        false => decode_cursor(cursor)
            .filter(|key| key.starts_with(&prefix))
            .ok_or_else(|| {
                Error::field(
                    "cursor",
                    "invalid cursor; pass the `next_cursor` of a scan with the same prefix",
                )
            })?,
    };
    Ok(Checked {
        prefix,
        from,
        limit,
        shown: if keys_only {
            ScanContent::Records
        } else {
            ScanContent::Values
        },
        with_entries,
        controls: ReadOptions::parse(ConsistencyParams {
            consistency,
            token,
            max_staleness,
            on_behind,
        })?,
    })
}

/// Where the next page begins, behind a format.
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
        .filter(|next| (1..=PLACE_BYTES_MAX).contains(&next.len()))
}

/// Which of them is least.
fn least<'a>(heads: impl Iterator<Item = Option<&'a [u8]>>) -> Option<usize> {
    heads
        .enumerate()
        .filter_map(|(shard, key)| Some((key?, shard)))
        .min()
        .map(|(_, shard)| shard)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::error::Code;

    fn checked(change: impl FnOnce(&mut v1::ScanRequest)) -> Result<Checked, (Code, String)> {
        let mut request = v1::ScanRequest::default();
        change(&mut request);
        check(request).map_err(|error| (error.code(), error.metadata("field").unwrap().to_owned()))
    }

    fn mistake(field: &str) -> (Code, String) {
        (Code::InvalidArgument, field.into())
    }

    #[test]
    fn a_page_has_100_entries_unless_told_and_1000_at_most() {
        assert_eq!(checked(|_| ()).unwrap().limit, 100);
        assert_eq!(checked(|scan| scan.limit = 1000).unwrap().limit, 1000);
        assert_eq!(
            checked(|scan| scan.limit = 1001).unwrap_err(),
            mistake("limit")
        );
        assert_eq!(
            checked(|scan| scan.consistency = 99).unwrap_err(),
            mistake("consistency")
        );
        assert_eq!(
            checked(|scan| scan.prefix = vec![0; 1025].into()).unwrap_err(),
            mistake("prefix")
        );
    }

    #[test]
    fn a_cursor_that_is_none_of_ours_is_a_mistake() {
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
            assert_eq!(from("", cursor).unwrap_err(), mistake("cursor"));
        }
        assert_eq!(from("group/", ours).unwrap_err(), mistake("cursor"));
    }

    #[test]
    fn a_cursor_of_every_version_is_read() {
        let kept =
            holdfast_proto::test_support::golden("client/cursor.1", &encode_cursor(b"user/7"));
        assert_eq!(decode_cursor(kept.into()).unwrap(), "user/7");
    }

    proptest! {
        #[test]
        fn a_cursor_round_trips(place in proptest::collection::vec(any::<u8>(), 1..=PLACE_BYTES_MAX)) {
            prop_assert_eq!(decode_cursor(encode_cursor(&place)).unwrap(), place);
        }

        #[test]
        fn pages_come_in_key_order_over_all_shards(mut shards in proptest::collection::vec(proptest::collection::btree_set(any::<u16>(), 0..20), 1..5)) {
            let mut all: Vec<u16> = shards.iter().flatten().copied().collect();
            all.sort_unstable();
            let mut merged = Vec::new();
            loop {
                let heads: Vec<Option<[u8; 2]>> = shards.iter().map(|shard| shard.first().map(|key| key.to_be_bytes())).collect();
                let Some(shard) = least(heads.iter().map(|head| head.as_ref().map(|key| key.as_slice()))) else { break };
                merged.extend(shards[shard].pop_first());
            }
            prop_assert_eq!(merged, all);
        }
    }
}
