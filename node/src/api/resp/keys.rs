//! The generic Redis key commands: existence, expiry, deletion and scans.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::v1::{self, State};

use super::{
    commands::Command,
    reply::{CommandError, Reply},
    session::{Session, WriteResult},
};
use crate::{
    cache::{FOREVER_SECONDS, Mutation},
    error::Error,
    policy::glob::Glob,
};

/// The cap on the randomized exponential backoff after a version conflict.
const PAUSE_MAX_MS: u64 = 100;
pub(super) const INVALID_EXPIRE: CommandError = CommandError::Message("ERR invalid expire time");
const COUNT: u32 = 10;
const COUNT_MAX: u64 = 1_000;

/// Returns the command if it is one Get, or writes without reading.
pub(super) fn batched(name: &[u8], words: &[Bytes]) -> Result<Option<Command>, CommandError> {
    Ok(Some(match (name, words) {
        (b"EXISTS" | b"TOUCH", [key]) => {
            Command::look(key, |answer| Reply::Integer(answer.value.is_some().into()))
        }
        (b"TYPE", [key]) => Command::look(key, |answer| {
            Reply::Simple(answer.value.map_or("none", |_| "string"))
        }),
        (b"TTL", [key]) => Command::look(key, |answer| ttl_reply(b"TTL", &answer)),
        (b"PTTL", [key]) => Command::look(key, |answer| ttl_reply(b"PTTL", &answer)),
        (b"DEL" | b"UNLINK", [_, ..]) => {
            let deletes = words.iter().map(|key| {
                Mutation::Delete(v1::DeleteRequest {
                    target: Some(v1::delete_request::Target::Key(key.clone())),
                    ..Default::default()
                })
            });
            Command::write(deletes, count_reply)
        }
        (b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT", [key, time]) => {
            let time = integer(time)?;
            let millis = match name {
                b"EXPIRE" | b"EXPIREAT" => time.checked_mul(1000),
                _ => Some(time),
            };
            let millis = millis.ok_or(INVALID_EXPIRE)?;
            // A relative expiry counts from log time; this node's wall clock may be far from it.
            let (ttl, expires_at) = if millis > 0 && !name.ends_with(b"AT") {
                (Some(duration(millis)?), None)
            } else {
                (None, Some(instant(millis)))
            };
            let request = v1::TouchRequest {
                key: key.clone(),
                ttl,
                expires_at,
                stale_while_revalidate: Some(prost_types::Duration::default()),
                stale_if_error: Some(prost_types::Duration::default()),
                ..Default::default()
            };
            Command::write([Mutation::Touch(request)], count_reply)
        }
        _ => return Ok(None),
    }))
}

/// Runs a command that [`batched`] does not return.
pub(super) async fn answer(
    session: &mut Session,
    name: &[u8],
    words: &[Bytes],
) -> Result<Reply, CommandError> {
    match (name, words) {
        (b"EXISTS" | b"TOUCH", [_, ..]) => {
            let mut there = 0;
            for key in words {
                there += usize::from(session.look(key).await?.value.is_some());
            }
            Ok(Reply::count(there))
        }
        (b"EXPIRETIME" | b"PEXPIRETIME", [key]) => {
            let exists = session.look(key).await?.value.is_some();
            let entry = session.inspect(key, v1::Consistency::Session).await?.entry;
            let exists = exists && entry.is_some();
            let at = entry.and_then(|entry| entry.expires_at).map(millis);
            Ok(expiry_reply(name, exists, at))
        }
        (b"PERSIST", [key]) => {
            let latest = session.inspect(key, v1::Consistency::Linearizable).await?;
            if latest
                .answer
                .is_none_or(|answer| answer.expires_in_ms.is_none())
            {
                return Ok(Reply::Integer(0));
            }
            let request = v1::TouchRequest {
                key: key.clone(),
                ..Default::default()
            };
            Ok(Reply::count(session.write(Mutation::Touch(request)).await?))
        }
        (b"SCAN", [cursor, options @ ..]) => scan(session, cursor, options).await,
        _ => Err(CommandError::Arguments),
    }
}

fn count_reply(result: WriteResult) -> Result<Reply, Error> {
    result.map(Reply::count)
}

fn ttl_reply(command: &[u8], answer: &v1::Answer) -> Reply {
    let left = answer.expires_in_ms.map(u64::cast_signed);
    expiry_reply(command, answer.value.is_some(), left)
}

/// Formats a time as Redis does: -2 for an absent key, -1 for no expiry, and seconds rounded.
fn expiry_reply(command: &[u8], exists: bool, time_ms: Option<i64>) -> Reply {
    Reply::Integer(match time_ms {
        _ if !exists => -2,
        None => -1,
        Some(time_ms) if command.starts_with(b"P") => time_ms,
        Some(time_ms) => (time_ms + 500) / 1000,
    })
}

/// The current entry in a read-modify-write.
pub(super) struct CurrentEntry {
    pub(super) value: Bytes,
    content_type: String,
    tags: Vec<String>,
    fresh_until: Option<prost_types::Timestamp>,
    /// Both stale windows count from `fresh_until`.
    stale_while_revalidate: Option<prost_types::Duration>,
    stale_if_error: Option<prost_types::Duration>,
}

impl CurrentEntry {
    /// Returns a Set that stores the entry unchanged.
    pub(super) fn again(&self) -> v1::SetRequest {
        v1::SetRequest {
            value: self.value.clone(),
            content_type: self.content_type.clone(),
            tags: self.tags.clone(),
            expires_at: self.fresh_until,
            stale_while_revalidate: self.stale_while_revalidate,
            stale_if_error: self.stale_if_error,
            ..Default::default()
        }
    }
}

/// Makes the value expire at `at`, without the stale windows of its policy.
pub(super) fn expire_at(request: &mut v1::SetRequest, at: prost_types::Timestamp) {
    request.expires_at = Some(at);
    disable_stale_windows(request);
}

pub(super) fn disable_stale_windows(request: &mut v1::SetRequest) {
    request.stale_while_revalidate = Some(prost_types::Duration::default());
    request.stale_if_error = Some(prost_types::Duration::default());
}

/// Returns the length of a stale window: `None` without a start, and forever without an end.
fn window(
    from: Option<prost_types::Timestamp>,
    until: Option<prost_types::Timestamp>,
) -> Option<prost_types::Duration> {
    let length = match until {
        Some(until) => millis(until).saturating_sub(millis(from?)).max(0),
        None => {
            from?;
            return Some(prost_types::Duration {
                seconds: FOREVER_SECONDS,
                nanos: 0,
            });
        }
    };
    Duration::from_millis(length.unsigned_abs()).try_into().ok()
}

/// Runs a read-modify-write as a compare-and-set, and retries on conflict.
pub(super) async fn change<T>(
    session: &mut Session,
    key: &Bytes,
    replace: fn(v1::SetRequest) -> Mutation,
    decide: impl Fn(Option<&CurrentEntry>) -> Result<(Option<v1::SetRequest>, T), CommandError>,
) -> Result<T, CommandError> {
    let mut tried = 0;
    // Even after the deadline, the first two attempts report why the command fails.
    while tried < 2 || !session.deadline.has_passed() {
        // The first read may be stale, in which case the version check rejects the write.
        let consistency = match tried {
            0 => v1::Consistency::Session,
            _ => v1::Consistency::Linearizable,
        };
        let pause_ms = PAUSE_MAX_MS.min(1 << tried.min(10)) - 1;
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..=pause_ms))).await;
        tried += 1;
        let answer = session
            .get(v1::GetRequest {
                key: key.clone(),
                consistency: consistency.into(),
                only_if_cached: true,
                ..Default::default()
            })
            .await?;
        let version = answer.version;
        let found = match answer.value {
            Some(value) if answer.state() != State::Placeholder => {
                let known = session.inspect(key, consistency).await?;
                let Some(entry) = known.entry.filter(|entry| entry.version == version) else {
                    continue;
                };
                Some(CurrentEntry {
                    value,
                    content_type: answer.content_type,
                    tags: entry.tags,
                    fresh_until: entry.fresh_until,
                    stale_while_revalidate: window(entry.fresh_until, entry.stale_until),
                    stale_if_error: window(entry.fresh_until, entry.expires_at),
                })
            }
            _ => None,
        };
        let (request, outcome) = match decide(found.as_ref()) {
            Ok((Some(request), outcome)) => (request, outcome),
            // Without a write, no version check would reveal that the read was stale.
            _ if consistency != v1::Consistency::Linearizable => continue,
            unwritten => return unwritten.map(|(_, outcome)| outcome),
        };
        let request = v1::SetRequest {
            key: key.clone(),
            if_version: found.is_some().then_some(version),
            if_absent: found.is_none(),
            ..request
        };
        // A new key has no expiry to keep, and gets the defaults of the leader's policy.
        let mutation = if found.is_some() {
            replace(request)
        } else {
            Mutation::Set(request)
        };
        match session.write(mutation).await {
            Ok(_) => return Ok(outcome),
            Err(error) if error.reason() == holdfast_proto::reason::VERSION_CONFLICT => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(CommandError::Message(
        "TRYAGAIN too many concurrent writes to this key",
    ))
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
async fn scan(
    session: &mut Session,
    cursor: &Bytes,
    options: &[Bytes],
) -> Result<Reply, CommandError> {
    let number = std::str::from_utf8(cursor)
        .ok()
        .and_then(|text| text.parse().ok());
    let cursor = number.and_then(|number| session.resp.cursors.find(number));
    let cursor = cursor.ok_or(CommandError::Message("ERR invalid cursor"))?;
    let (mut pattern, mut limit, mut is_of_type) = (Glob::default(), COUNT, true);
    for option in options.chunks(2) {
        let [name, value] = option else {
            return Err(CommandError::SYNTAX);
        };
        match name.to_ascii_uppercase().as_slice() {
            b"MATCH" => {
                let text = std::str::from_utf8(value).map_err(|_| CommandError::SYNTAX)?;
                // Redis negates a character class with `^`, and `Glob` with `!`.
                let text = text.replace("[^", "[!");
                pattern =
                    Glob::parse(&text).map_err(|_| CommandError::Message("ERR invalid pattern"))?;
            }
            b"COUNT" => {
                let count = u64::try_from(integer(value)?).map_err(|_| CommandError::SYNTAX)?;
                limit = u32::try_from(count.clamp(1, COUNT_MAX)).unwrap_or(COUNT);
            }
            b"TYPE" => is_of_type = value.eq_ignore_ascii_case(b"string"),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let request = v1::ScanRequest {
        prefix: pattern.literal_prefix().into(),
        limit,
        cursor,
        keys_only: true,
        ..Default::default()
    };
    let (keys, next) = session.scan(request).await?;
    let keys = keys
        .into_iter()
        .filter(|key| is_of_type && pattern.matches(key));
    let next = session.resp.cursors.keep(next);
    Ok(Reply::Array(vec![
        Reply::text(next.to_string()),
        Reply::Array(keys.map(Reply::Bulk).collect()),
    ]))
}

pub(super) fn integer(word: &[u8]) -> Result<i64, CommandError> {
    let number = std::str::from_utf8(word)
        .ok()
        .and_then(|text| text.parse().ok());
    number.ok_or(CommandError::NO_INTEGER)
}

fn millis(at: prost_types::Timestamp) -> i64 {
    at.seconds * 1000 + i64::from(at.nanos) / 1_000_000
}

/// Converts a positive number of milliseconds.
pub(super) fn duration(millis: i64) -> Result<prost_types::Duration, CommandError> {
    let duration = Duration::from_millis(millis.unsigned_abs());
    duration.try_into().map_err(|_| INVALID_EXPIRE)
}

/// Converts Unix milliseconds. A time before 1970 counts as expired.
pub(super) fn instant(millis: i64) -> prost_types::Timestamp {
    let millis = millis.max(0);
    prost_types::Timestamp {
        seconds: millis / 1000,
        nanos: i32::try_from(millis % 1000 * 1_000_000).unwrap_or_default(),
    }
}
