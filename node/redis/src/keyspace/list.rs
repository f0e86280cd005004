//! Lists the keys of the selected database in pages. A scan omits the keys that the client may not read.

use bytes::{Buf as _, BufMut as _, Bytes};
use holdfast_cache::cursor_under;
use holdfast_error::Error;
use holdfast_proto::{
    ShardId,
    database::{self, Database},
    limits::{KEY_BYTES_MAX, SCAN_LIMIT_MAX},
    v1,
};

use super::Pattern;
use crate::{
    cursors::{self, ScanPosition},
    numbers::integer,
    reply::{CommandError, Reply},
    session::Session,
};

const TYPES: [&str; 2] = ["string", "hash"];
const SCAN_COUNT_DEFAULT: u32 = 10;
/// The limits of a reply to KEYS.
const KEYS_MAX: usize = 100_000;
const KEYS_BYTES_MAX: usize = 8 << 20;
/// The approximate memory of a listed key, besides its name.
const LISTED_KEY_BYTES: usize = 96;
/// The first byte of a stored cursor that names its shards. No key cursor begins with it.
const SHARDS_MARK: u8 = 0xff;

/// An iteration over the keys that match a pattern.
struct KeyPages {
    pattern: Pattern,
    /// The stored form of the pattern's literal prefix.
    prefix: Bytes,
    /// The start of the next page; `None` after the last one.
    cursor: Option<Bytes>,
    /// The type of the keys to list, or `None` for all.
    only_type: Option<&'static str>,
    /// The shards to list, or `None` for all.
    shards: Option<Vec<ShardId>>,
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(super) async fn scan(
    session: &mut Session,
    cursor: &[u8],
    options: &[Bytes],
) -> Result<Reply, CommandError> {
    let number = match std::str::from_utf8(cursor) {
        Ok("") => Some(0),
        text => text.ok().and_then(|text| text.parse().ok()),
    };
    let position = match number {
        Some(number) => cursors::resume(&session.resp, number).await,
        None => None,
    };
    let ScanPosition { cursor, pass } =
        position.ok_or(CommandError::Message("ERR invalid cursor"))?;
    let (mut pattern, mut limit, mut wanted) = (&b"*"[..], SCAN_COUNT_DEFAULT, None);
    for option in options.chunks(2) {
        let [name, value] = option else {
            return Err(CommandError::SYNTAX);
        };
        match name.to_ascii_uppercase().as_slice() {
            b"MATCH" => pattern = &value[..],
            b"COUNT" => {
                let count = integer(value)?;
                if count < 1 {
                    return Err(CommandError::SYNTAX);
                }
                limit = u32::try_from(count).unwrap_or(u32::MAX).min(SCAN_LIMIT_MAX);
            }
            b"TYPE" => wanted = Some(value.to_ascii_lowercase()),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let mut pages = KeyPages::new(session, pattern, cursor);
    pages.only_type = TYPES
        .into_iter()
        .find(|name| wanted.as_deref() == Some(name.as_bytes()));
    let names = if wanted.is_none() || pages.only_type.is_some() {
        pages.read(session, limit).await?
    } else {
        pages.cursor = None;
        Vec::new()
    };
    let (resp, next) = (&session.resp, pages.into_cursor());
    let next = resp.cursors.keep(next, pass, resp.peers.own_id());
    Ok(Reply::Array(vec![
        Reply::text(next.to_string()),
        Reply::Array(names.into_iter().map(Reply::Bulk).collect()),
    ]))
}

/// `KEYS pattern`. Fails beyond its limits, because clients would take a partial list for the whole.
pub(super) async fn keys(session: &mut Session, pattern: &[u8]) -> Result<Reply, CommandError> {
    let mut pages = KeyPages::new(session, pattern, Bytes::new());
    let (mut names, mut bytes) = (Vec::new(), 0);
    while let Some(page) = pages.next_in_time(session).await? {
        bytes += page.iter().map(Bytes::len).sum::<usize>();
        names.extend(page.into_iter().map(Reply::Bulk));
        if names.len() > KEYS_MAX || bytes > KEYS_BYTES_MAX {
            return Err(CommandError::Text(format!(
                "ERR KEYS matches more than {KEYS_MAX} keys or {} MiB of names; use SCAN or a narrower pattern",
                KEYS_BYTES_MAX >> 20
            )));
        }
        let memory = bytes + names.len() * LISTED_KEY_BYTES;
        session.reserve_listing(memory).await?;
    }
    Ok(Reply::Array(names))
}

/// Counts the keys by listing them.
pub(super) async fn count(session: &mut Session) -> Result<Reply, CommandError> {
    let mut pages = KeyPages::new(session, b"*", Bytes::new());
    let mut count = 0;
    while let Some(page) = pages.next_in_time(session).await? {
        count += page.len();
    }
    Ok(Reply::count(count))
}

/// Picks a key from the first page, because an ordered store cannot sample uniformly at a bounded cost.
pub(super) async fn random_key(session: &mut Session) -> Result<Reply, CommandError> {
    let mut pages = KeyPages::new(session, b"*", Bytes::new());
    while let Some(mut page) = pages.next_in_time(session).await? {
        if !page.is_empty() {
            let index = rand::random_range(0..page.len());
            return Ok(Reply::Bulk(page.swap_remove(index)));
        }
    }
    Ok(Reply::Null)
}

/// Removes the shards from the start of a stored cursor, if it names any.
fn take_shards(cursor: &mut Bytes) -> Option<Vec<ShardId>> {
    if cursor.first() != Some(&SHARDS_MARK) {
        return None;
    }
    cursor.advance(1);
    let count = cursor.try_get_u32().ok()?;
    (0..count).map(|_| cursor.try_get_u32().ok()).collect()
}

impl KeyPages {
    /// An iteration keeps the shards that it began with, so a change of masters skips no key.
    fn new(session: &Session, pattern: &[u8], mut cursor: Bytes) -> Self {
        let shards = if cursor.is_empty() {
            session.resp.discovery.listed_shards(session)
        } else {
            take_shards(&mut cursor)
        };
        let (database, pattern) = (session.database, Pattern::parse(pattern));
        let prefix = database.stored(&Bytes::from(pattern.literal_prefix()));
        let leaves_database = database == Database::DEFAULT && database::is_reserved(&prefix);
        let has_shards = shards.as_ref().is_none_or(|shards| !shards.is_empty());
        let can_match = has_shards && !leaves_database && prefix.len() <= KEY_BYTES_MAX;
        Self {
            cursor: cursor_under(cursor, &prefix).filter(|_| can_match),
            pattern,
            prefix,
            only_type: None,
            shards,
        }
    }

    /// Returns the cursor that continues the iteration, which is empty at its end.
    fn into_cursor(self) -> Bytes {
        let (Some(cursor), Some(shards)) = (&self.cursor, &self.shards) else {
            return self.cursor.unwrap_or_default();
        };
        let mut stored = vec![SHARDS_MARK];
        stored.put_u32(shards.len() as u32);
        for &shard in shards {
            stored.put_u32(shard);
        }
        stored.put_slice(cursor);
        stored.into()
    }

    /// Reads up to `limit` keys, and returns the names that match.
    async fn read(&mut self, session: &mut Session, limit: u32) -> Result<Vec<Bytes>, Error> {
        let Some(cursor) = self.cursor.take() else {
            return Ok(Vec::new());
        };
        let request = v1::ScanRequest {
            prefix: self.prefix.clone(),
            limit,
            cursor,
            keys_only: true,
            ..Default::default()
        };
        let (keys, next) = session.scan(request, self.shards.as_deref()).await?;
        self.cursor = Some(next).filter(|next| !next.is_empty());
        let mut names = Vec::new();
        for (key, type_name) in keys {
            // A contrived pattern takes a million steps per key.
            tokio::task::coop::consume_budget().await;
            let name = database::name(&key);
            if self.only_type.is_none_or(|only| only == type_name) && self.pattern.matches(name) {
                names.push(key.slice_ref(name));
            }
        }
        Ok(names)
    }

    /// Returns the next page, or `None` at the end. Fails once the command's deadline has passed.
    async fn next_in_time(
        &mut self,
        session: &mut Session,
    ) -> Result<Option<Vec<Bytes>>, CommandError> {
        let Some(cursor) = &self.cursor else {
            return Ok(None);
        };
        if !cursor.is_empty() && session.deadline.has_passed() {
            return Err(CommandError::Message(
                "ERR the database has too many keys to list before the deadline; use SCAN",
            ));
        }
        Ok(Some(self.read(session, SCAN_LIMIT_MAX).await?))
    }
}
