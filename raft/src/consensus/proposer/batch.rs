//! One writer's commands on their way into a log entry. They are measured once and encoded once, and
//! a writer that may retry shares them with the queue instead of keeping a copy.

use std::{ops::Deref, sync::Arc};

use bytes::Bytes;
use holdfast_proto::{
    peer::{Command, LogEntry},
    timeline::Millis,
};
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len},
};
use smallvec::SmallVec;

use crate::state::record::FORMAT;

/// The field number of `LogEntry.commands`.
const COMMANDS_FIELD: u32 = 3;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct CommandBatch(Arc<SizedCommands>);

struct SizedCommands {
    commands: Vec<Command>,
    /// The encoded length of each command, and their sum.
    lengths: SmallVec<usize, 4>,
    bytes: usize,
}

/// Encodes the `LogEntry` that holds the commands of `batches`, in order.
pub(super) fn encode_entry(stamp_ms: Millis, batches: &[CommandBatch]) -> Bytes {
    let head = LogEntry {
        format: u32::from(FORMAT),
        stamp_ms,
        commands: Vec::new(),
    };
    let commands = || batches.iter().flat_map(CommandBatch::with_lengths);
    let framed = |length| key_len(COMMANDS_FIELD) + encoded_len_varint(length as u64) + length;
    let bytes: usize = commands().map(|(_, length)| framed(length)).sum();
    // Writing varints to a growable buffer is several times slower.
    let mut encoded = vec![0; head.encoded_len() + bytes];
    let mut rest = &mut encoded[..];
    head.encode_raw(&mut rest);
    for (command, length) in commands() {
        encode_key(COMMANDS_FIELD, WireType::LengthDelimited, &mut rest);
        encode_varint(length as u64, &mut rest);
        command.encode_raw(&mut rest);
    }
    encoded.into()
}

impl CommandBatch {
    /// Returns the encoded length of all commands.
    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes
    }

    /// Iterates over the commands, each with its encoded length.
    pub(super) fn with_lengths(&self) -> impl Iterator<Item = (&Command, usize)> {
        self.iter().zip(self.0.lengths.iter().copied())
    }

    /// Returns the commands, which are copied only if the batch is shared.
    pub(crate) fn into_commands(self) -> Vec<Command> {
        Arc::try_unwrap(self.0).map_or_else(|shared| shared.commands.clone(), |own| own.commands)
    }
}

impl From<Vec<Command>> for CommandBatch {
    fn from(commands: Vec<Command>) -> Self {
        let lengths: SmallVec<_, _> = commands.iter().map(Command::encoded_len).collect();
        Self(Arc::new(SizedCommands {
            commands,
            bytes: lengths.iter().sum(),
            lengths,
        }))
    }
}

impl Deref for CommandBatch {
    type Target = [Command];

    fn deref(&self) -> &[Command] {
        &self.0.commands
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_the_bytes_that_protobuf_gives_it() {
        let command = |bytes| Command {
            caller: "x".repeat(bytes),
            ..Command::default()
        };
        // The lengths cross the one-byte and two-byte limits of a varint.
        let commands: Vec<_> = (0..140).chain(16_370..16_390).map(command).collect();
        let batches: Vec<CommandBatch> = commands.chunks(7).map(|it| it.to_vec().into()).collect();
        for stamp_ms in [0, 1_800_000_000_000] {
            let entry = LogEntry {
                format: u32::from(FORMAT),
                stamp_ms,
                commands: commands.clone(),
            };
            assert_eq!(encode_entry(stamp_ms, &batches), entry.encode_to_vec());
        }
    }
}
