//! Parses numeric arguments, with Redis's syntax and errors.

use holdfast_proto::database::Database;
use holdfast_raft::txn::parse_integer;

use crate::reply::CommandError;

/// Parses a signed 64-bit integer without spaces, a plus sign or leading zeros.
pub(crate) fn integer(word: &[u8]) -> Result<i64, CommandError> {
    parse_integer(word).ok_or(CommandError::NO_INTEGER)
}

/// Parses a database index.
pub(crate) fn database(word: &[u8]) -> Result<Database, CommandError> {
    let index = i32::try_from(integer(word)?).map_err(|_| {
        CommandError::Message(
            "ERR value is out of range, value must between -2147483648 and 2147483647",
        )
    })?;
    let database = u8::try_from(index).ok().and_then(Database::new);
    database.ok_or(CommandError::Message("ERR DB index is out of range"))
}
