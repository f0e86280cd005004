//! Which command means what.

use bytes::Bytes;

use super::{handshake, keys, multi, reply::Reply, session::Session, strings};

/// Words of an unknown command that are told back, and bytes of them.
const TOLD_WORDS: usize = 8;
const TOLD_BYTES: usize = 128;

/// `words` has the command's name first.
pub(super) async fn answer(session: &mut Session, words: Vec<Bytes>) -> Reply {
    let _in_flight = session.caller.asks();
    let name = words[0].to_ascii_uppercase();
    if let Some(reply) = multi::intercept(session, &name) {
        return reply;
    }
    let arguments = &words[1..];
    let answered =
        match name.as_slice() {
            b"HELLO" | b"AUTH" | b"CLIENT" | b"PING" | b"ECHO" | b"QUIT" | b"SELECT" | b"RESET"
            | b"COMMAND" | b"INFO" | b"READONLY" | b"READWRITE" | b"ROLE" | b"CONFIG"
            | b"CLUSTER" => handshake::answer(session, &name, arguments),
            b"DEL" | b"UNLINK" | b"EXISTS" | b"TOUCH" | b"TYPE" | b"TTL" | b"PTTL"
            | b"EXPIRETIME" | b"PEXPIRETIME" | b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT"
            | b"PEXPIREAT" | b"PERSIST" | b"SCAN" => keys::answer(session, &name, arguments).await,
            b"GET" | b"SET" | b"SETNX" | b"SETEX" | b"PSETEX" | b"GETSET" | b"GETEX"
            | b"GETDEL" | b"MGET" | b"MSET" | b"STRLEN" | b"INCR" | b"DECR" | b"INCRBY"
            | b"DECRBY" | b"APPEND" => strings::answer(session, &name, arguments).await,
            // A browser's, for the page of some site: what follows would be commands of its making.
            b"POST" | b"HOST:" => {
                session.ends();
                return Reply::error("ERR this port speaks the Redis protocol, not HTTP");
            }
            _ => return unknown(&words),
        };
    answered.unwrap_or_else(|refused| refused.said(&name))
}

/// Word for word as Redis: clients look for it.
fn unknown(words: &[Bytes]) -> Reply {
    let shown = |word: &Bytes| {
        let word = &word[..word.len().min(TOLD_BYTES)];
        String::from_utf8_lossy(word).into_owned()
    };
    let arguments: Vec<String> = words[1..]
        .iter()
        .take(TOLD_WORDS)
        .map(|word| format!("'{}' ", shown(word)))
        .collect();
    Reply::error(format!(
        "ERR unknown command '{}', with args beginning with: {}",
        shown(&words[0]),
        arguments.concat()
    ))
}
