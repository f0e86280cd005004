//! COMMAND, which describes the command table to clients.

use bytes::Bytes;

use crate::{
    numbers::integer,
    reply::{CommandError, Reply},
    table::{self, COMMANDS, KeyPositions, Kind, NO_KEYS, Spec},
};

const SUBCOMMANDS: &[&str] = &["COUNT", "DOCS", "GETKEYS", "HELP", "INFO", "LIST"];

pub(super) fn answer(arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let all = |format: fn(&Spec) -> Reply| Reply::Array(COMMANDS.iter().map(format).collect());
    let Some((subcommand, rest)) = arguments.split_first() else {
        return Ok(all(describe));
    };
    Ok(match (subcommand.to_ascii_uppercase().as_slice(), rest) {
        (b"COUNT", []) => Reply::count(COMMANDS.len()),
        (b"LIST", []) => all(name),
        (b"LIST", _) => return Err(CommandError::SYNTAX),
        (b"INFO", []) => all(describe),
        (b"INFO", _) => {
            let specs = rest.iter().map(|word| table::find(word));
            Reply::Array(
                specs
                    .map(|spec| spec.map_or(Reply::Null, describe))
                    .collect(),
            )
        }
        (b"DOCS", _) => Reply::Map(Vec::new()),
        (b"GETKEYS", [_, _, ..]) => Reply::Array(keys(rest)?),
        (b"HELP", []) => Reply::help("COMMAND", SUBCOMMANDS),
        _ => return Err(table::bad_subcommand("COMMAND", subcommand, SUBCOMMANDS)),
    })
}

fn name(spec: &Spec) -> Reply {
    Reply::text(spec.name.to_lowercase())
}

fn describe(spec: &Spec) -> Reply {
    let flags = match spec.kind {
        Kind::Read => vec![Reply::Simple("readonly")],
        Kind::Write => vec![Reply::Simple("write")],
        _ if is_eval(spec) => vec![Reply::Simple("movablekeys")],
        _ => Vec::new(),
    };
    let KeyPositions { first, last, step } = spec.keys;
    let mut fields = vec![name(spec), Reply::Integer(spec.arity), Reply::Set(flags)];
    fields.extend([first, last, step].map(Reply::Integer));
    // ACL categories, tips, key specifications and subcommands.
    fields.resize(fields.len() + 4, Reply::Set(Vec::new()));
    Reply::Array(fields)
}

/// Returns the keys of a command. `words` begins with its name.
fn keys(words: &[Bytes]) -> Result<Vec<Reply>, CommandError> {
    let spec = table::find(&words[0]);
    let spec = spec.ok_or(CommandError::Message("ERR Invalid command specified"))?;
    if spec.keys == NO_KEYS && !is_eval(spec) {
        return Err(CommandError::Message(
            "ERR The command has no key arguments",
        ));
    }
    if !spec.accepts(words.len()) {
        return Err(CommandError::Message(
            "ERR Invalid number of arguments specified for command",
        ));
    }
    let (first, last, step) = match spec.keys {
        NO_KEYS => (3, integer(&words[2])?.max(0).saturating_add(2), 1),
        KeyPositions { first, last, step } if last < 0 => (first, words.len() as i64 + last, step),
        KeyPositions { first, last, step } => (first, last, step),
    };
    let keys = words
        .get(first as usize..=last as usize)
        .unwrap_or_default();
    let keys = keys.iter().step_by(step as usize).cloned();
    Ok(keys.map(Reply::Bulk).collect())
}

/// Returns whether the command's second argument counts the keys that follow it.
fn is_eval(spec: &Spec) -> bool {
    spec.name.starts_with("EVAL")
}
