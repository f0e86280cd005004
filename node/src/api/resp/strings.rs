//! The Redis string commands.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_proto::{
    limits::{BATCH_BYTES_MAX, BATCH_KEYS_MAX},
    reason,
    v1::{self, batch_get_result},
};

use super::{
    commands::{Command, WriteReply},
    keys::{
        CurrentEntry, INVALID_EXPIRE, change, disable_stale_windows, duration, expire_at, instant,
        integer,
    },
    reply::{CommandError, Reply},
    session::{Session, WriteResult},
};
use crate::{
    api::dispatch::value_len,
    cache::Mutation,
    error::{Code, Error},
};

/// The expiry option of a write.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Expiry {
    Endless,
    /// Keeps the current expiry.
    KeepTtl,
    Millis(i64),
    Until(i64),
}

/// The options of SET.
#[derive(Debug, PartialEq)]
struct Options {
    life: Expiry,
    if_absent: bool,
    if_present: bool,
    gives_old: bool,
}

/// Returns the command if it is one Get, or writes without reading.
pub(super) fn batched(name: &[u8], words: &[Bytes]) -> Result<Option<Command>, CommandError> {
    let ok_or_null: WriteReply = |result| {
        Ok(if is_stored(result)? {
            Reply::OK
        } else {
            Reply::Null
        })
    };
    let (key, value, options, reply): (_, _, _, WriteReply) = match (name, words) {
        (b"GET" | b"GETEX", [key]) => {
            return Ok(Some(Command::get(key, |answer| bulk(answer.value))));
        }
        (b"STRLEN", [key]) => {
            return Ok(Some(Command::look(key, |answer| {
                Reply::count(value_len(&answer))
            })));
        }
        (b"MSET", [_, _, ..]) if words.len().is_multiple_of(2) => {
            // The last value of a repeated key counts.
            let values: BTreeMap<&Bytes, &Bytes> =
                words.chunks(2).map(|pair| (&pair[0], &pair[1])).collect();
            let sets = values.into_iter().map(|(key, value)| {
                Mutation::Set(v1::SetRequest {
                    key: key.clone(),
                    value: value.clone(),
                    ..Default::default()
                })
            });
            return Ok(Some(Command::write(sets, ok_or_null)));
        }
        (b"SET", [key, value, options @ ..]) => (key, value, Options::parse(options)?, ok_or_null),
        (b"SETEX" | b"PSETEX", [key, time, value]) => {
            let life = Expiry::lasting(time, name == b"SETEX")?;
            (key, value, Options::plain(life), ok_or_null)
        }
        (b"SETNX", [key, value]) => {
            let options = Options {
                if_absent: true,
                ..Options::plain(Expiry::Endless)
            };
            (key, value, options, |result| {
                Ok(Reply::Integer(is_stored(result)?.into()))
            })
        }
        _ => return Ok(None),
    };
    if options.if_present || options.gives_old || options.life == Expiry::KeepTtl {
        return Ok(None);
    }
    let mut request = v1::SetRequest {
        key: key.clone(),
        value: value.clone(),
        if_absent: options.if_absent,
        ..Default::default()
    };
    options.life.of(&mut request)?;
    Ok(Some(Command::write([Mutation::Set(request)], reply)))
}

/// Runs a command that [`batched`] does not return.
pub(super) async fn answer(
    session: &mut Session,
    name: &[u8],
    words: &[Bytes],
) -> Result<Reply, CommandError> {
    match (name, words) {
        (b"MGET", [_, ..]) => mget(session, words).await,
        (b"SET", [key, value, options @ ..]) => {
            set(session, key, value, Options::parse(options)?).await
        }
        (b"GETSET", [key, value]) => {
            let options = Options {
                gives_old: true,
                ..Options::plain(Expiry::Endless)
            };
            set(session, key, value, options).await
        }
        (b"GETDEL", [key]) => {
            // Delete is unconditional, so use a conditional Set of an already expired value.
            let over = |found: Option<&CurrentEntry>| {
                let over = found.map(|_| {
                    let mut over = v1::SetRequest::default();
                    expire_at(&mut over, instant(0));
                    over
                });
                Ok((over, bulk(found.map(|found| found.value.clone()))))
            };
            change(session, key, Mutation::Set, over).await
        }
        (b"GETEX", [key, options @ ..]) => getex(session, key, options).await,
        (b"INCR" | b"DECR", [key]) => add(session, key, if name == b"INCR" { 1 } else { -1 }).await,
        (b"INCRBY", [key, by]) => add(session, key, integer(by)?).await,
        (b"DECRBY", [key, by]) => {
            let by = integer(by)?.checked_neg().ok_or(CommandError::NO_INTEGER)?;
            add(session, key, by).await
        }
        (b"APPEND", [key, more]) => {
            let append = |found: Option<&CurrentEntry>| {
                let mut request = found.map(CurrentEntry::again).unwrap_or_default();
                request.value = [request.value.as_ref(), more.as_ref()].concat().into();
                let length = Reply::count(request.value.len());
                Ok((Some(request), length))
            };
            change(session, key, Mutation::SetKeepingTtl, append).await
        }
        _ => Err(CommandError::Arguments),
    }
}

/// Returns false if a conditional Set found another value.
fn is_stored(result: WriteResult) -> Result<bool, Error> {
    match result {
        Err(error) if error.reason() == reason::VERSION_CONFLICT => Ok(false),
        result => result.map(|_| true),
    }
}

fn bulk(value: Option<Bytes>) -> Reply {
    value.map_or(Reply::Null, Reply::Bulk)
}

/// Redis has no per-key errors, so a key is nil only if it has no value. Any other failure fails the
/// whole command.
async fn mget(session: &mut Session, keys: &[Bytes]) -> Result<Reply, CommandError> {
    let (resp, is_long) = (session.resp.clone(), keys.len() > BATCH_KEYS_MAX);
    let _slot = if is_long {
        let slot = session.deadline.limit(resp.long_mget_slots.acquire()).await;
        let message = "too many long MGETs are in flight; retry later";
        Some(slot.map_err(|_| Error::new(reason::OVERLOADED, message))?)
    } else {
        None
    };
    let (mut values, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for keys in keys.chunks(BATCH_KEYS_MAX) {
        for (key, result) in keys.iter().zip(session.batch_get(keys).await?) {
            values.push(match result.result {
                Some(batch_get_result::Result::Answer(answer)) => {
                    bytes += value_len(&answer);
                    bulk(answer.value)
                }
                Some(batch_get_result::Result::Error(error)) => {
                    confirm_absent(session, key, Error::from_key_error(error)).await?;
                    Reply::Null
                }
                None => return Err(Error::internal("MGET failed", "a key has no result").into()),
            });
        }
        if bytes > BATCH_BYTES_MAX {
            return Err(mget_too_large().into());
        }
    }
    if is_long {
        session.reserve_reply(bytes).await?;
    }
    Ok(Reply::Array(values))
}

/// Succeeds if a key whose read failed with `error` has no value, as after a failed fetch on a miss.
async fn confirm_absent(session: &mut Session, key: &Bytes, error: Error) -> Result<(), Error> {
    session.note_failure(&error);
    match (error.reason(), error.code()) {
        (reason::TOO_LARGE, _) => Err(mget_too_large()),
        // An empty or overlong key cannot be stored.
        (reason::INVALID_FIELD, _) => Ok(()),
        (_, Code::PermissionDenied | Code::Unauthenticated) => Err(error),
        _ => match session.look(key).await?.value {
            Some(_) => Err(error),
            None => Ok(()),
        },
    }
}

fn mget_too_large() -> Error {
    let message = format!("the values exceed {BATCH_BYTES_MAX} bytes; request fewer keys");
    Error::too_large("MGET", message)
}

/// Runs a SET that depends on the current value.
async fn set(
    session: &mut Session,
    key: &Bytes,
    value: &Bytes,
    options: Options,
) -> Result<Reply, CommandError> {
    let life = options.life;
    let mut request = v1::SetRequest {
        value: value.clone(),
        ..Default::default()
    };
    life.of(&mut request)?;
    let decide = |found: Option<&CurrentEntry>| {
        let is_wanted = if found.is_some() {
            !options.if_absent
        } else {
            !options.if_present
        };
        let mut request = request.clone();
        if let (Expiry::KeepTtl, Some(found)) = (life, found) {
            let same = found.again();
            request.expires_at = same.expires_at;
            request.stale_while_revalidate = same.stale_while_revalidate;
            request.stale_if_error = same.stale_if_error;
        }
        let reply = if options.gives_old {
            bulk(found.map(|found| found.value.clone()))
        } else if is_wanted {
            Reply::OK
        } else {
            Reply::Null
        };
        Ok((is_wanted.then_some(request), reply))
    };
    let expiry = if life == Expiry::KeepTtl {
        Mutation::SetKeepingTtl
    } else {
        Mutation::Set
    };
    change(session, key, expiry, decide).await
}

async fn getex(
    session: &mut Session,
    key: &Bytes,
    options: &[Bytes],
) -> Result<Reply, CommandError> {
    let life = match options {
        [word] if word.eq_ignore_ascii_case(b"PERSIST") => Expiry::Endless,
        options => match Options::parse(options)? {
            Options {
                life: life @ (Expiry::Millis(_) | Expiry::Until(_)),
                if_absent: false,
                if_present: false,
                gives_old: false,
            } => life,
            _ => return Err(CommandError::SYNTAX),
        },
    };
    let decide = |found: Option<&CurrentEntry>| {
        let Some(found) = found else {
            return Ok((None, Reply::Null));
        };
        let mut same = found.again();
        same.expires_at = None;
        (same.stale_while_revalidate, same.stale_if_error) = (None, None);
        life.of(&mut same)?;
        Ok((Some(same), Reply::Bulk(found.value.clone())))
    };
    change(session, key, Mutation::Set, decide).await
}

async fn add(session: &mut Session, key: &Bytes, by: i64) -> Result<Reply, CommandError> {
    let decide = |found: Option<&CurrentEntry>| {
        let now = found.map_or(Ok(0), |found| integer(&found.value))?;
        let sum = now.checked_add(by);
        let sum = sum.ok_or(CommandError::Message(
            "ERR increment or decrement would overflow",
        ))?;
        let mut request = found.map(CurrentEntry::again).unwrap_or_default();
        request.value = sum.to_string().into();
        Ok((Some(request), Reply::Integer(sum)))
    };
    change(session, key, Mutation::SetKeepingTtl, decide).await
}

impl Expiry {
    /// Parses a relative expiry, which must be positive.
    fn lasting(time: &[u8], in_seconds: bool) -> Result<Self, CommandError> {
        let factor = if in_seconds { 1000 } else { 1 };
        let millis = integer(time)?
            .checked_mul(factor)
            .filter(|millis| *millis > 0);
        millis.map(Self::Millis).ok_or(INVALID_EXPIRE)
    }

    fn of(self, request: &mut v1::SetRequest) -> Result<(), CommandError> {
        match self {
            Self::Endless | Self::KeepTtl => {}
            Self::Until(at) => expire_at(request, instant(at)),
            Self::Millis(millis) => {
                request.ttl = Some(duration(millis)?);
                disable_stale_windows(request);
            }
        }
        Ok(())
    }
}

impl Options {
    fn plain(life: Expiry) -> Self {
        Self {
            life,
            if_absent: false,
            if_present: false,
            gives_old: false,
        }
    }

    /// `[NX | XX] [GET] [EX seconds | PX millis | EXAT seconds | PXAT millis | KEEPTTL]`
    fn parse(mut words: &[Bytes]) -> Result<Self, CommandError> {
        let mut options = Self::plain(Expiry::Endless);
        while let [word, rest @ ..] = words {
            let word = word.to_ascii_uppercase();
            words = rest;
            let life = match (word.as_slice(), rest) {
                (b"NX", _) => {
                    options.if_absent = true;
                    continue;
                }
                (b"XX", _) => {
                    options.if_present = true;
                    continue;
                }
                (b"GET", _) => {
                    options.gives_old = true;
                    continue;
                }
                (b"KEEPTTL", _) => Expiry::KeepTtl,
                (b"EX" | b"PX" | b"EXAT" | b"PXAT", [time, more @ ..]) => {
                    words = more;
                    match Expiry::lasting(time, matches!(word.as_slice(), b"EX" | b"EXAT"))? {
                        Expiry::Millis(at) if word.ends_with(b"AT") => Expiry::Until(at),
                        life => life,
                    }
                }
                _ => return Err(CommandError::SYNTAX),
            };
            if options.life != Expiry::Endless {
                return Err(CommandError::SYNTAX);
            }
            options.life = life;
        }
        if options.if_absent && options.if_present {
            Err(CommandError::SYNTAX)
        } else {
            Ok(options)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(words: &str) -> Option<Options> {
        let words: Vec<Bytes> = words
            .split(' ')
            .map(|word| Bytes::copy_from_slice(word.as_bytes()))
            .collect();
        Options::parse(&words).ok()
    }

    #[test]
    fn options_of_a_set_come_in_any_order_and_none_contradicts_another() {
        let both = Options {
            if_absent: true,
            gives_old: true,
            ..Options::plain(Expiry::Millis(5_000))
        };
        assert_eq!(parse("ex 5 NX get"), Some(both));
        assert_eq!(parse("PXAT 7").unwrap().life, Expiry::Until(7));
        assert_eq!(parse("keepttl").unwrap().life, Expiry::KeepTtl);
        for wrong in [
            "NX XX",
            "EX",
            "EX 0",
            "EX -1",
            "EX x",
            "EX 1 PX 1",
            "EX 1 KEEPTTL",
            "MAYBE",
            "EX 9223372036854775807",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
