//! The commands that describe the server. Each node presents itself as a Redis master.

mod config;
mod info;
mod stats;

use bytes::Bytes;
use holdfast_proto::{database::Database, limits::KEY_BYTES_MAX};

pub(crate) use self::stats::Stats;
use crate::{
    discovery::{cluster, sentinel},
    numbers::integer,
    reply::{CommandError, Reply},
    session::Session,
};

/// The Redis version that INFO reports. Clients use it to decide which commands to send.
pub(crate) const VERSION: &str = "7.0.15";
/// The bytes that quotas charge to an entry besides its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// How much of an unknown subcommand its error repeats.
const SHOWN_BYTES: usize = 128;

/// Runs a command. `name` is in upper case.
pub(crate) async fn answer(
    session: &mut Session,
    name: &[u8],
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    // Clients and health checks send these before they authenticate.
    match name {
        b"INFO" => return Ok(Box::pin(info::info(session, arguments)).await),
        b"ROLE" => return Ok(sentinel::role(session)),
        b"CLUSTER" => {
            let (subcommand, rest) = arguments.split_first().ok_or(CommandError::Arguments)?;
            return Box::pin(cluster::answer(session, subcommand, rest)).await;
        }
        b"CONFIG" => {}
        _ => session.require_authentication()?,
    }
    let node = session.resp.cache.node_stats(session.database);
    match (name, arguments) {
        (b"SENTINEL", [subcommand, rest @ ..]) => {
            Box::pin(sentinel::answer(session, subcommand, rest)).await
        }
        (b"ASKING", []) => cluster::require_mode(session).map(|()| Reply::OK),
        (b"TIME", []) => Ok(Reply::Array(vec![
            Reply::text((node.now / 1000).to_string()),
            Reply::text((node.now % 1000 * 1000).to_string()),
        ])),
        // Every write is saved before it is acknowledged.
        (b"LASTSAVE", []) => Ok(Reply::Integer((node.now / 1000).cast_signed())),
        (b"WAIT", [replicas, timeout]) => {
            integer(replicas)?;
            check_timeout(timeout)?;
            Ok(Reply::count(node.acknowledging_followers))
        }
        (b"WAITAOF", [local, replicas, timeout]) => {
            integer(local)?;
            integer(replicas)?;
            check_timeout(timeout)?;
            let synced = |nodes| Reply::count(if node.is_durable { nodes } else { 0 });
            let followers = synced(node.acknowledging_followers);
            Ok(Reply::Array(vec![synced(1), followers]))
        }
        (b"CONFIG" | b"SLOWLOG" | b"LATENCY" | b"MEMORY", [subcommand, arguments @ ..]) => {
            let upper = subcommand.to_ascii_uppercase();
            match (name, upper.as_slice(), arguments) {
                (b"CONFIG", b"GET", [_, ..]) => {
                    Ok(config::get(&node, session.resp.settings.mode, arguments))
                }
                (b"CONFIG", b"SET" | b"REWRITE" | b"RESETSTAT", _) => Err(CommandError::Message(
                    "ERR only CONFIG GET is supported; edit the node's configuration file instead",
                )),
                (b"MEMORY", b"USAGE", [key, options @ ..]) => {
                    Box::pin(memory_usage(session, key, options)).await
                }
                // The slow log and the latency monitor are off, as CONFIG GET reports.
                (b"SLOWLOG", b"GET", [count]) if !integer(count).is_ok_and(|count| count >= -1) => {
                    let message = "ERR count should be greater than or equal to -1";
                    Err(CommandError::Message(message))
                }
                (b"SLOWLOG", b"GET", [] | [_])
                | (b"LATENCY", b"LATEST", [])
                | (b"LATENCY", b"HISTORY", [_]) => Ok(Reply::Array(Vec::new())),
                (b"SLOWLOG", b"LEN", []) | (b"LATENCY", b"RESET", _) => Ok(Reply::Integer(0)),
                (b"SLOWLOG", b"RESET", []) => Ok(Reply::OK),
                (b"LATENCY", b"HISTOGRAM", _) => Ok(Reply::Map(Vec::new())),
                (_, b"HELP", []) => {
                    let lines = subcommands(name).iter().copied().map(Reply::Simple);
                    Ok(Reply::Array(lines.collect()))
                }
                _ => Err(subcommand_error(name, subcommand)),
            }
        }
        _ => Err(CommandError::Arguments),
    }
}

/// Validates the timeout of WAIT. Nothing waits, because a write is committed before its reply.
fn check_timeout(timeout: &[u8]) -> Result<(), CommandError> {
    match integer(timeout) {
        Ok(0..) => Ok(()),
        Ok(_) => Err(CommandError::Message("ERR timeout is negative")),
        Err(_) => Err(CommandError::Message(
            "ERR timeout is not an integer or out of range",
        )),
    }
}

/// `MEMORY USAGE key [SAMPLES count]`: the entry's logical size.
async fn memory_usage(
    session: &mut Session,
    name: &Bytes,
    options: &[Bytes],
) -> Result<Reply, CommandError> {
    for option in options.chunks(2) {
        match option {
            [word, count] if word.eq_ignore_ascii_case(b"SAMPLES") && integer(count)? >= 0 => {}
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let key = session.database.stored(name);
    if name.is_empty() || key.len() > KEY_BYTES_MAX || Database::split(&key).0 != session.database {
        return Ok(Reply::Null);
    }
    session.track([&key]);
    let value = session.look(&key).await?.value;
    Ok(value.map_or(Reply::Null, |value| {
        Reply::count(key.len() + value.len() + ENTRY_OVERHEAD_BYTES)
    }))
}

/// Returns the syntax of a command's subcommands.
fn subcommands(command: &[u8]) -> &'static [&'static str] {
    match command {
        b"CONFIG" => &["GET <pattern> [<pattern> ...]", "HELP"],
        b"MEMORY" => &["USAGE <key> [SAMPLES <count>]", "HELP"],
        b"SLOWLOG" => &["GET [<count>]", "LEN", "RESET", "HELP"],
        _ => &[
            "LATEST",
            "HISTORY <event>",
            "HISTOGRAM [<command> ...]",
            "RESET [<event> ...]",
            "HELP",
        ],
    }
}

/// Returns Redis's error for an unknown subcommand, or for a known one with the wrong arity.
fn subcommand_error(command: &[u8], subcommand: &[u8]) -> CommandError {
    let shown = String::from_utf8_lossy(&subcommand[..subcommand.len().min(SHOWN_BYTES)]);
    let syntaxes = subcommands(command).iter();
    let mut known = syntaxes.filter_map(|syntax| syntax.split(' ').next());
    let command = String::from_utf8_lossy(command);
    CommandError::Text(if known.any(|known| known.eq_ignore_ascii_case(&shown)) {
        let name = format!("{command}|{shown}").to_lowercase();
        format!("ERR wrong number of arguments for '{name}' command")
    } else {
        format!("ERR unknown subcommand '{shown}'. Try {command} HELP.")
    })
}
