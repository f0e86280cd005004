//! Refuses transactions as a whole.
//!
//! Clients pipeline `MULTI … EXEC`, so an error for `MULTI` alone would let the enclosed commands
//! run. They are dropped instead, and `EXEC` fails as it does for a transaction that Redis aborts.

use super::{reply::Reply, session::Session};

/// Replies to a command that opens, closes or is inside a transaction. Returns `None` for others.
pub(super) fn intercept(session: &mut Session, name: &[u8]) -> Option<Reply> {
    Some(match (name, session.in_multi) {
        (b"MULTI", false) => {
            session.in_multi = true;
            Reply::OK
        }
        (b"MULTI", true) => Reply::error("ERR MULTI calls can not be nested"),
        (b"EXEC", false) => Reply::error("ERR EXEC without MULTI"),
        (b"EXEC", true) => {
            session.in_multi = false;
            Reply::error(
                "EXECABORT Transaction discarded because transactions are not supported. No command was applied; send them without MULTI",
            )
        }
        (b"DISCARD", false) => Reply::error("ERR DISCARD without MULTI"),
        (b"DISCARD", true) => {
            session.in_multi = false;
            Reply::OK
        }
        // These end or reset the connection, inside a transaction too.
        (b"QUIT" | b"RESET" | b"POST" | b"HOST:", _) | (_, false) => return None,
        (_, true) => Reply::Simple("QUEUED"),
    })
}
