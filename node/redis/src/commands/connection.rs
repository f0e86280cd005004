//! Connection setup commands. Client libraries differ in what they send, and treat an unexpected reply
//! as a broken server, so the replies must be exact.

use bytes::Bytes;

use super::{introspection, tracking};
use crate::{
    numbers::integer,
    reply::{CommandError, Protocol, Reply},
    session::Session,
    table,
};

/// redis-py and Jedis refuse to cache below this version. INFO reports an older one, because applications
/// decide by that whether hash fields can expire.
const HELLO_VERSION: &str = "7.4.0";
const WRONG_PASSWORD: CommandError =
    CommandError::Message("WRONGPASS invalid username-password pair or user is disabled.");
const INVALID_NAME: CommandError = CommandError::Message(
    "ERR Client names cannot contain spaces, newlines or special characters.",
);
const CLIENT_SUBCOMMANDS: &[&str] = &[
    "CACHING",
    "GETNAME",
    "GETREDIR",
    "HELP",
    "ID",
    "INFO",
    "LIST",
    "NO-EVICT",
    "NO-TOUCH",
    "SETINFO",
    "SETNAME",
    "TRACKING",
    "TRACKINGINFO",
];

pub(super) fn answer(
    session: &mut Session,
    name: &str,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    match (name, arguments) {
        ("PING", []) => Ok(Reply::Simple("PONG")),
        ("PING" | "ECHO", [word]) => Ok(Reply::Bulk(word.clone())),
        ("HELLO", _) => hello(session, arguments),
        ("AUTH", [password] | [_, password]) => {
            session.authenticate(password).map_err(|_| WRONG_PASSWORD)?;
            Ok(Reply::OK)
        }
        ("AUTH", _) => Err(CommandError::SYNTAX),
        ("CLIENT", [subcommand, rest @ ..]) => client(session, subcommand, rest),
        ("QUIT", _) => {
            session.is_closing = true;
            Ok(Reply::OK)
        }
        ("READONLY" | "READWRITE", []) => {
            session.is_readonly = name == "READONLY";
            Ok(Reply::OK)
        }
        ("COMMAND", _) => introspection::answer(arguments),
        _ => Err(CommandError::Arguments),
    }
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`
fn hello(session: &mut Session, words: &[Bytes]) -> Result<Reply, CommandError> {
    let mut protocol = session.protocol;
    let mut rest = words;
    if let [version, more @ ..] = words {
        let version = integer(version).map_err(|_| {
            CommandError::Message("ERR Protocol version is not an integer or out of range")
        })?;
        protocol = match version {
            2 if session.tracking.is_some() => {
                return Err(CommandError::Message(
                    "ERR Holdfast supports tracking only in RESP3; send CLIENT TRACKING OFF first",
                ));
            }
            2 => Protocol::Two,
            3 => Protocol::Three,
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
                name = Some(printable(given).ok_or(INVALID_NAME)?);
                more
            }
            _ => {
                let option = table::excerpt(word);
                return Err(CommandError::Text(format!(
                    "ERR Syntax error in HELLO option '{option}'"
                )));
            }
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
        session.name = name;
    }
    Ok(Reply::Map(vec![
        ("server", Reply::text("redis")),
        ("version", Reply::text(HELLO_VERSION)),
        ("proto", Reply::Integer(protocol as i64)),
        ("id", Reply::Integer(session.id.cast_signed())),
        ("mode", Reply::text(session.resp.settings.mode.name())),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

fn client(
    session: &mut Session,
    subcommand: &[u8],
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    match (subcommand.to_ascii_uppercase().as_slice(), arguments) {
        (b"SETNAME", [name]) => {
            session.name = printable(name).ok_or(INVALID_NAME)?;
            Ok(Reply::OK)
        }
        (b"GETNAME", []) if session.name.is_empty() => Ok(Reply::Null),
        (b"GETNAME", []) => Ok(Reply::Bulk(session.name.clone())),
        (b"ID", []) => Ok(Reply::Integer(session.id.cast_signed())),
        (b"TRACKING", [state, options @ ..]) => tracking::switch(session, state, options),
        (b"CACHING", [choice]) => tracking::caching(session, choice),
        (b"TRACKINGINFO", []) => Ok(tracking::info(session)),
        (b"GETREDIR", []) => Ok(Reply::Integer(tracking::redirect_id(session))),
        (b"SETINFO", [attribute, value]) => set_info(session, attribute, value),
        // Other connections may belong to clients with other grants, so LIST omits them.
        (b"INFO", []) | (b"LIST", _) => Ok(Reply::Verbatim(describe(session).into())),
        (b"NO-EVICT" | b"NO-TOUCH", [mode]) => match mode.to_ascii_uppercase().as_slice() {
            b"ON" | b"OFF" => Ok(Reply::OK),
            _ => Err(CommandError::SYNTAX),
        },
        (b"HELP", []) => Ok(Reply::help("CLIENT", CLIENT_SUBCOMMANDS)),
        _ => Err(table::bad_subcommand(
            "CLIENT",
            subcommand,
            CLIENT_SUBCOMMANDS,
        )),
    }
}

fn set_info(session: &mut Session, attribute: &[u8], value: &Bytes) -> Result<Reply, CommandError> {
    let name = table::excerpt(attribute);
    let field = match name.to_ascii_lowercase().as_str() {
        "lib-name" => &mut session.library.0,
        "lib-ver" => &mut session.library.1,
        _ => {
            return Err(CommandError::Text(format!(
                "ERR Unrecognized option '{name}'"
            )));
        }
    };
    *field = printable(value).ok_or_else(|| {
        CommandError::Text(format!(
            "ERR {name} cannot contain spaces, newlines or special characters."
        ))
    })?;
    Ok(Reply::OK)
}

/// Returns the line of CLIENT INFO. Client libraries require the fields that are constant here.
fn describe(session: &Session) -> String {
    let address = session
        .caller
        .remote()
        .map(|remote| remote.address.to_string());
    format!(
        "id={} addr={} name={} age={} idle=0 flags={} db={} sub=0 psub=0 ssub=0 multi=-1 qbuf=0 \
         qbuf-free=0 argv-mem=0 obl=0 oll=0 omem=0 tot-mem=0 events=r cmd=client|info redir={} \
         resp={} lib-name={} lib-ver={}\n",
        session.id,
        address.unwrap_or_default(),
        String::from_utf8_lossy(&session.name),
        session.age().as_secs(),
        if session.tracking.is_some() { 't' } else { 'N' },
        session.database.number(),
        tracking::redirect_id(session),
        session.protocol as u8,
        String::from_utf8_lossy(&session.library.0),
        String::from_utf8_lossy(&session.library.1),
    )
}

/// Returns the word if it can be a field of CLIENT INFO.
fn printable(word: &Bytes) -> Option<Bytes> {
    word.iter().all(u8::is_ascii_graphic).then(|| word.clone())
}
