//! Converts the errors that Rust functions raise into the strings that Redis scripts expect.

use mlua::{Error, Lua, Value, debug::Debug as Frame};

use super::budget::{Budget, Stop};

/// The name of a script in error messages.
pub(super) const CHUNK_NAME: &str = "@user_script";
/// The name of the chunk that defines `redis.call` and `redis.pcall`.
pub(super) const COMMAND_CHUNK_NAME: &str = "=redis";
/// The error value of a failed allocation.
const OUT_OF_MEMORY: &str = "not enough memory";
/// The bytes of a raised error that are kept.
const MESSAGE_BYTES_MAX: usize = 4096;
/// The stack frames that are searched for a line of the script.
const FRAMES_MAX: usize = 8;

/// A complete Redis error message, including its code.
#[derive(Debug)]
struct RedisError(String);

/// The error of a library function whose input exceeds the limit on `what`.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct LibraryLimit {
    what: &'static str,
    message: String,
}

/// The text of a raised error.
pub(super) enum Failure {
    /// Begins with a Redis error code.
    Redis(String),
    /// Raised by a library function, so it has no position yet.
    Library(String),
    Lua(String),
}

impl std::fmt::Display for RedisError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for RedisError {}

/// Returns an error that reaches the client as `message` if the script does not catch it.
pub(super) fn redis_error(message: impl Into<String>) -> Error {
    Error::external(RedisError(message.into()))
}

/// Returns an error that the script may catch as `message`, as in Redis. Otherwise it discards the
/// script's writes. `what` completes "the limit on".
pub(super) fn library_limit(what: &'static str, message: impl Into<String>) -> Error {
    let message = message.into();
    Error::external(LibraryLimit { what, message })
}

/// Stops a script that has ended with the error of a library function's limit.
pub(super) fn stop_at_library_limit(uncaught: &Error, budget: &Budget) {
    if let Error::CallbackError { cause, .. } = uncaught {
        stop_at_library_limit(cause, budget);
    } else if let Some(limit) = uncaught.downcast_ref::<LibraryLimit>() {
        budget.stop(Stop::Library(limit.what));
    } else if matches!(uncaught, Error::StackError) {
        budget.stop(Stop::Library("the values of one library call"));
    }
}

/// Returns whether a frame is that of `redis.call` or `redis.pcall`.
pub(super) fn is_command(frame: &Frame<'_>) -> bool {
    frame.source().source.as_deref() == Some(COMMAND_CHUNK_NAME)
}

/// Returns the line that the script is running.
pub(super) fn current_line(lua: &Lua) -> Option<usize> {
    (0..FRAMES_MAX).find_map(|level| {
        let line = lua.inspect_stack(level, |frame| {
            let is_script = frame.source().source.as_deref() == Some(CHUNK_NAME);
            frame.current_line().filter(|_| is_script)
        });
        line.flatten()
    })
}

impl Failure {
    /// Describes a raised value. Stops the script if it reports a failed allocation.
    pub(super) fn of(raised: &Value, budget: &Budget) -> Self {
        let failure = match raised {
            Value::Error(error) => Self::of_error(error, budget),
            Value::String(text) => Self::Lua(shortened(&text.as_bytes())),
            Value::Table(table) => match table.raw_get("err") {
                Ok(Value::String(text)) => Self::Redis(shortened(&text.as_bytes())),
                _ => Self::Redis("ERR unknown error".to_owned()),
            },
            Value::Nil | Value::Boolean(_) | Value::Integer(_) | Value::Number(_) => {
                Self::Lua(raised.to_string().unwrap_or_default())
            }
            other => Self::Lua(other.type_name().to_owned()),
        };
        if matches!(&failure, Self::Lua(text) if text == OUT_OF_MEMORY) {
            budget.stop(Stop::Memory);
        }
        failure
    }

    fn of_error(error: &Error, budget: &Budget) -> Self {
        match error {
            Error::CallbackError { cause, traceback } => {
                // The traceback stays outside the Lua heap until the error is collected.
                let _ = budget.spend(1000 + 4 * traceback.len());
                Self::of_error(cause, budget)
            }
            Error::MemoryError(_) => Self::Lua(OUT_OF_MEMORY.to_owned()),
            Error::RuntimeError(text) => {
                let _ = budget.spend(4 * text.len());
                match text.split_once("\nstack traceback:") {
                    // It passed through a library function that called back into the script.
                    Some((text, _)) => Self::Lua(shortened(text.as_bytes())),
                    None => Self::Library(shortened(text.as_bytes())),
                }
            }
            other => match other.downcast_ref() {
                Some(RedisError(text)) => Self::Redis(text.clone()),
                None => Self::Library(other.to_string()),
            },
        }
    }

    pub(super) fn into_text(self) -> String {
        let (Self::Redis(text) | Self::Library(text) | Self::Lua(text)) = self;
        text
    }

    /// Returns the error message for a script that did not catch the failure.
    pub(super) fn into_message(self, sha: &str, line: Option<usize>) -> String {
        let line = line.unwrap_or(1);
        let text = match self {
            Self::Redis(text) => text,
            Self::Library(text) => format!("ERR user_script:{line}: {text}"),
            Self::Lua(text) => format!("ERR {text}"),
        };
        format!("{text} script: {sha}, on {CHUNK_NAME}:{line}.")
    }
}

fn shortened(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(MESSAGE_BYTES_MAX)]).into_owned()
}
