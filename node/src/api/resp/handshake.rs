//! Connection setup commands. Client libraries differ in what they send, and treat an unexpected reply
//! as a broken server, so the replies must be exact.

use bytes::Bytes;

use super::{
    reply::{CommandError, Protocol, Reply},
    session::Session,
};

/// The Redis version to report. Clients use it to decide which commands to send.
const VERSION: &str = "7.0.15";
const WRONG_PASSWORD: CommandError =
    CommandError::Message("WRONGPASS invalid username-password pair or user is disabled.");
const NO_CLUSTER: CommandError =
    CommandError::Message("ERR This instance has cluster support disabled");

pub(super) fn answer(
    session: &mut Session,
    name: &[u8],
    words: &[Bytes],
) -> Result<Reply, CommandError> {
    match (name, words) {
        (b"PING", []) => Ok(Reply::Simple("PONG")),
        (b"PING" | b"ECHO", [word]) => Ok(Reply::Bulk(word.clone())),
        (b"HELLO", words) => hello(session, words),
        (b"AUTH", [password] | [_, password]) => {
            session.authenticate(password).map_err(|_| WRONG_PASSWORD)?;
            Ok(Reply::OK)
        }
        (b"CLIENT", words) => client(session, words),
        (b"SELECT", [number]) => match number.as_ref() {
            b"0" => Ok(Reply::OK),
            _ => Err(CommandError::Message("ERR DB index is out of range")),
        },
        (b"QUIT", _) => {
            session.is_closing = true;
            Ok(Reply::OK)
        }
        (b"RESET", []) => {
            session.reset();
            Ok(Reply::Simple("RESET"))
        }
        (b"READONLY" | b"READWRITE", []) => Ok(Reply::OK),
        (b"COMMAND", words) => Ok(match words.first().map(|word| word.to_ascii_uppercase()) {
            Some(word) if word == b"COUNT" => Reply::Integer(0),
            Some(word) if word == b"DOCS" => Reply::Map(Vec::new()),
            _ => Reply::Array(Vec::new()),
        }),
        (b"INFO", _) => Ok(Reply::text(format!(
            "# Server\r\nredis_version:{VERSION}\r\nredis_mode:standalone\r\nholdfast_version:{}\r\n\r\n# Replication\r\nrole:master\r\n",
            env!("CARGO_PKG_VERSION")
        ))),
        // Every node accepts writes.
        (b"ROLE", []) => Ok(Reply::Array(vec![
            Reply::text("master"),
            Reply::Integer(0),
            Reply::Array(Vec::new()),
        ])),
        (b"CONFIG", [word, names @ ..])
            if word.eq_ignore_ascii_case(b"GET") && !names.is_empty() =>
        {
            Ok(config(names))
        }
        (b"CONFIG", _) => Err(CommandError::Message(
            "ERR only CONFIG GET is supported; edit the node's configuration file instead",
        )),
        (b"CLUSTER", [_, ..]) => Err(NO_CLUSTER),
        _ => Err(CommandError::Arguments),
    }
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`
fn hello(session: &mut Session, words: &[Bytes]) -> Result<Reply, CommandError> {
    let mut protocol = session.protocol;
    let mut rest = words;
    if let [version, more @ ..] = words {
        protocol = match version.as_ref() {
            b"2" => Protocol::Two,
            b"3" => Protocol::Three,
            _ => {
                return Err(CommandError::Message(
                    "NOPROTO unsupported protocol version",
                ));
            }
        };
        rest = more;
    }
    let (mut password, mut name) = (None, None);
    while let [word, more @ ..] = rest {
        rest = match (word.to_ascii_uppercase().as_slice(), more) {
            (b"AUTH", [_, given, more @ ..]) => {
                password = Some(given);
                more
            }
            (b"SETNAME", [given, more @ ..]) => {
                name = Some(given);
                more
            }
            _ => return Err(CommandError::SYNTAX),
        };
    }
    if let Some(password) = password {
        session.authenticate(password).map_err(|_| WRONG_PASSWORD)?;
    }
    if !session.is_authenticated() {
        return Err(CommandError::Message(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        ));
    }
    session.protocol = protocol;
    if let Some(name) = name {
        session.name = name.clone();
    }
    Ok(Reply::Map(vec![
        ("server", Reply::text("redis")),
        ("version", Reply::text(VERSION)),
        (
            "proto",
            Reply::Integer(if protocol == Protocol::Two { 2 } else { 3 }),
        ),
        ("id", Reply::Integer(session.id.cast_signed())),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

fn client(session: &mut Session, words: &[Bytes]) -> Result<Reply, CommandError> {
    let [word, rest @ ..] = words else {
        return Err(CommandError::Arguments);
    };
    match (word.to_ascii_uppercase().as_slice(), rest) {
        (b"SETNAME", [name]) => {
            session.name = name.clone();
            Ok(Reply::OK)
        }
        (b"GETNAME", []) if session.name.is_empty() => Ok(Reply::Null),
        (b"GETNAME", []) => Ok(Reply::Bulk(session.name.clone())),
        (b"ID", []) => Ok(Reply::Integer(session.id.cast_signed())),
        (b"SETINFO", [_, _]) | (b"NO-EVICT" | b"NO-TOUCH", [_]) => Ok(Reply::OK),
        _ => Err(CommandError::Message(
            "ERR unknown subcommand or wrong number of arguments for CLIENT",
        )),
    }
}

/// Replies to `CONFIG GET` with the settings that clients and benchmarks check, such as durability.
fn config(names: &[Bytes]) -> Reply {
    let known = [
        ("save", ""),
        ("appendonly", "yes"),
        ("appendfsync", "always"),
        ("databases", "1"),
    ];
    let found = known.into_iter().filter(|(known, _)| {
        names
            .iter()
            .any(|name| name.eq_ignore_ascii_case(known.as_bytes()))
    });
    Reply::Map(
        found
            .map(|(name, value)| (name, Reply::text(value)))
            .collect(),
    )
}
