//! The arguments of the commands on keys: key selection, TTL and stale windows, and read
//! consistency.

use std::{
    ffi::OsString,
    time::{Duration, SystemTime},
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD},
};
use bytes::Bytes;
use clap::{Args, ValueEnum};

use super::{
    failure::Failure,
    times::{duration, instant, window},
};
use crate::{Consistency, FetchOnMiss, Scope, Token};

#[derive(Debug, Args)]
pub(super) struct KeyArgument {
    /// The key, 1 to 1,024 bytes
    key: OsString,
    /// Decode the key from base64, like `key_base64` in JSON output. Use this for binary keys
    #[arg(long)]
    key_base64: bool,
}

#[derive(Debug, Args)]
pub(super) struct TargetArguments {
    #[command(flatten)]
    selector: Selector,
    /// Decode the key from base64, like `key_base64` in JSON output. Use this for binary keys
    #[arg(long, requires = "key")]
    key_base64: bool,
    /// Decode the prefix from base64
    #[arg(long, requires = "prefix")]
    prefix_base64: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Selector {
    /// A single key, 1 to 1,024 bytes
    key: Option<OsString>,
    /// All keys with this tag
    #[arg(long)]
    tag: Option<String>,
    /// All keys with this prefix
    #[arg(long)]
    prefix: Option<OsString>,
    /// All keys
    #[arg(long)]
    all: bool,
}

/// The key or keys that a command changes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    Key(Vec<u8>),
    Many(Scope),
}

#[derive(Debug, Args)]
pub(super) struct ChangeArguments {
    #[command(flatten)]
    pub(super) target: TargetArguments,
    /// Count the matching keys without changing them
    #[arg(long, visible_alias = "dry-run")]
    pub(super) preview: bool,
}

#[derive(Debug, Args)]
pub(super) struct DeleteArguments {
    #[command(flatten)]
    pub(super) change: ChangeArguments,
    /// Has no effect, because `del` never prompts. Accepted for compatibility
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, Args)]
pub(super) struct RefreshArguments {
    #[command(flatten)]
    pub(super) target: TargetArguments,
    /// Wait until every fetch has finished. Exits 4 if one failed
    #[arg(long)]
    pub(super) wait: bool,
}

#[derive(Debug, Args)]
pub(super) struct GetArguments {
    #[command(flatten)]
    pub(super) key: KeyArgument,
    /// Print only the value's bytes, followed by a newline on a terminal. Same as `-o raw`
    #[arg(long)]
    pub(super) raw: bool,
    /// Refetch if the value is older than this; fail if the fetch fails
    #[arg(long, value_parser = duration, allow_hyphen_values = true)]
    pub(super) max_age: Option<Duration>,
    /// Return the stored value or a miss, without fetching or waiting
    #[arg(long)]
    pub(super) only_if_cached: bool,
    /// Fetch from the upstream even if a value is stored
    #[arg(long, conflicts_with = "only_if_cached")]
    pub(super) no_cache: bool,
    /// Omit the value if the key still has this version
    #[arg(long, value_name = "VERSION")]
    pub(super) if_version_not: Option<u64>,
    /// Whether a miss waits for the fetch. Overrides the policy
    #[arg(long, value_enum, value_name = "WHEN")]
    fetch_on_miss: Option<MissFetch>,
    #[command(flatten)]
    pub(super) read: ReadArguments,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum MissFetch {
    /// Wait for the value
    Sync,
    /// Return the policy's placeholder and fetch in the background
    Async,
}

#[derive(Debug, Args)]
pub(super) struct SetArguments {
    #[command(flatten)]
    pub(super) key: KeyArgument,
    /// The value; `-` reads it from stdin, `@FILE` from a file
    #[arg(allow_negative_numbers = true)]
    pub(super) value: OsString,
    /// Use the value literally, even if it is `-` or starts with `@`
    #[arg(long)]
    pub(super) literal: bool,
    #[command(flatten)]
    pub(super) times: TimesArguments,
    /// Tag to attach; may be repeated
    #[arg(long = "tag", value_name = "TAG")]
    pub(super) tags: Vec<String>,
    /// Media type of the value, such as application/json
    #[arg(long, value_name = "TYPE")]
    pub(super) content_type: Option<String>,
    /// Write only if the key has no value that would be served
    #[arg(long, conflicts_with = "if_version")]
    pub(super) if_absent: bool,
    /// Write only if the key has this version
    #[arg(long, value_name = "VERSION")]
    pub(super) if_version: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct TouchArguments {
    #[command(flatten)]
    pub(super) key: KeyArgument,
    #[command(flatten)]
    pub(super) times: TimesArguments,
    /// Write only if the key has this version
    #[arg(long, value_name = "VERSION")]
    pub(super) if_version: Option<u64>,
}

/// How long a value lives.
#[derive(Debug, Args)]
pub(super) struct TimesArguments {
    /// How long the value stays fresh, such as 30s, 10m or 1h
    #[arg(long, value_parser = duration, allow_hyphen_values = true, conflicts_with = "expires_at")]
    pub(super) ttl: Option<Duration>,
    /// When the value stops being fresh, such as 2030-01-31T12:00:00Z or @1896091200
    #[arg(long, value_name = "TIME", value_parser = instant, allow_hyphen_values = true)]
    pub(super) expires_at: Option<SystemTime>,
    /// How long after its TTL the value is served without waiting for a refresh: a duration or
    /// `forever`
    #[arg(long, value_name = "TIME", value_parser = window, allow_hyphen_values = true)]
    pub(super) stale_while_revalidate: Option<Duration>,
    /// How long after its TTL the value is served if it cannot be refreshed: a duration or
    /// `forever`
    #[arg(long, value_name = "TIME", value_parser = window, allow_hyphen_values = true)]
    pub(super) stale_if_error: Option<Duration>,
}

/// Applies the given TTL and stale windows to a request builder.
macro_rules! with_lifetimes {
    ($builder:expr, $times:expr) => {{
        let (mut builder, times) = ($builder, $times);
        if let Some(ttl) = times.ttl {
            builder = builder.ttl(ttl);
        }
        if let Some(at) = times.expires_at {
            builder = builder.expires_at(at);
        }
        if let Some(window) = times.stale_while_revalidate {
            builder = builder.stale_while_revalidate(window);
        }
        if let Some(window) = times.stale_if_error {
            builder = builder.stale_if_error(window);
        }
        builder
    }};
}

pub(super) use with_lifetimes;

#[derive(Debug, Args)]
pub(super) struct InspectArguments {
    #[command(flatten)]
    pub(super) key: KeyArgument,
    #[command(flatten)]
    pub(super) read: ReadArguments,
}

#[derive(Debug, Args)]
pub(super) struct ScanArguments {
    /// List only keys with this prefix (a literal prefix, not a pattern)
    #[arg(default_value = "")]
    prefix: OsString,
    /// Decode the prefix from base64
    #[arg(long)]
    prefix_base64: bool,
    /// End each key with NUL instead of a newline, for `xargs -0`. Implies `-o raw`
    #[arg(short = '0', long)]
    pub(super) null: bool,
    /// Entries per page [default: 100, maximum: 1000]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) limit: Option<u32>,
    /// Continue from the cursor that the previous page printed
    #[arg(long, value_parser = cursor)]
    pub(super) cursor: Option<Bytes>,
    /// Omit values
    #[arg(long)]
    pub(super) keys_only: bool,
    /// List all pages
    #[arg(long)]
    pub(super) all: bool,
    #[command(flatten)]
    pub(super) read: ReadArguments,
}

#[derive(Debug, Args)]
pub(super) struct WatchArguments {
    #[command(flatten)]
    pub(super) target: TargetArguments,
    /// Resume after this session token, from an earlier event or any other response [default: now]
    #[arg(long, value_name = "TOKEN", value_parser = token)]
    pub(super) from: Option<Token>,
    /// Print the stored entries before the changes
    #[arg(long)]
    pub(super) first_state: bool,
    /// Omit values
    #[arg(long)]
    pub(super) keys_only: bool,
    /// Print a resume token every 5 s while nothing changes
    #[arg(long)]
    pub(super) progress: bool,
}

#[derive(Debug, Args)]
pub(super) struct ReadArguments {
    /// Read consistency level
    #[arg(long, value_enum, ignore_case = true, default_value_t = ReadConsistency::Session)]
    consistency: ReadConsistency,
    /// Maximum replica lag, for `--consistency bounded`
    #[arg(long, value_name = "TIME", value_parser = duration)]
    max_staleness: Option<Duration>,
    /// Behaviour if the node cannot catch up with the session token or staleness bound in time.
    /// By default the read fails, except that a node in failover mode serves session reads
    #[arg(long, visible_alias = "on-exceeded", value_enum, ignore_case = true)]
    on_behind: Option<WhenBehind>,
    /// Read at or after this position: the `token` field of an earlier JSON response. This is not a
    /// credential; for authentication, see --token-file
    // Parsed later: clap would echo an invalid value, which may be a credential given by mistake.
    #[arg(long = "session-token", alias = "token", allow_hyphen_values = true)]
    token: Option<OsString>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ReadConsistency {
    /// See at least the writes that --session-token covers
    Session,
    /// Read the node's own copy, however far behind it is
    Local,
    /// See every write acknowledged more than --max-staleness ago
    Bounded,
    /// See every write acknowledged before the read
    Linearizable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum WhenBehind {
    /// Fail, even in failover mode; another node may be more up to date
    Error,
    /// Return the node's own copy, marked `stale`
    Serve,
}

impl KeyArgument {
    pub(super) fn bytes(self) -> Result<Vec<u8>, Failure> {
        bytes("key", self.key, self.key_base64)
    }
}

impl TargetArguments {
    pub(super) fn target(self) -> Result<Target, Failure> {
        let Selector {
            key, tag, prefix, ..
        } = self.selector;
        // clap does not enforce `requires` if the required argument conflicts with another one that
        // is present.
        let stray = [
            ("key-base64", self.key_base64 && key.is_none()),
            ("prefix-base64", self.prefix_base64 && prefix.is_none()),
        ];
        if let Some((flag, _)) = stray.into_iter().find(|&(_, is_stray)| is_stray) {
            return Err(Failure::usage(
                flag,
                format!("--{flag} was given without a value to decode"),
            ));
        }
        Ok(match (key, tag, prefix) {
            (Some(key), ..) => Target::Key(bytes("key", key, self.key_base64)?),
            (_, Some(tag), _) => Target::Many(Scope::Tag(tag)),
            (.., Some(prefix)) => {
                let prefix = bytes("prefix", prefix, self.prefix_base64)?;
                Target::Many(Scope::Prefix(prefix.into()))
            }
            (None, None, None) => Target::Many(Scope::All),
        })
    }
}

impl GetArguments {
    pub(super) fn fetch_on_miss(&self) -> Option<FetchOnMiss> {
        Some(match self.fetch_on_miss? {
            MissFetch::Sync => FetchOnMiss::Sync,
            MissFetch::Async => FetchOnMiss::Async,
        })
    }
}

impl ScanArguments {
    pub(super) fn prefix(&self) -> Result<Vec<u8>, Failure> {
        bytes("prefix", self.prefix.clone(), self.prefix_base64)
    }
}

impl ReadArguments {
    pub(super) fn consistency(&self) -> Result<Consistency, Failure> {
        let invalid = |message| Err(Failure::usage("max_staleness", message));
        match (self.consistency, self.max_staleness) {
            (ReadConsistency::Bounded, Some(bound)) => Ok(Consistency::Bounded(bound)),
            (ReadConsistency::Bounded, None) => {
                invalid("--consistency bounded needs --max-staleness, such as 5s")
            }
            (_, Some(_)) => invalid("--max-staleness needs --consistency bounded"),
            (ReadConsistency::Session, None) => Ok(Consistency::Session),
            (ReadConsistency::Local, None) => Ok(Consistency::Local),
            (ReadConsistency::Linearizable, None) => Ok(Consistency::Linearizable),
        }
    }

    pub(super) fn token(&self) -> Result<Option<Token>, Failure> {
        let Some(text) = &self.token else {
            return Ok(None);
        };
        token(&text.to_string_lossy()).map(Some).map_err(|why| {
            let advice = "to authenticate, use --token-file FILE or set HOLDFAST_TOKEN";
            Failure::usage("token", format!("invalid --session-token: {why}; {advice}"))
        })
    }

    pub(super) fn serves_behind(&self) -> bool {
        self.on_behind == Some(WhenBehind::Serve)
    }

    pub(super) fn fails_behind(&self) -> bool {
        self.on_behind == Some(WhenBehind::Error)
    }
}

/// Returns the argument's bytes, decoded if `base64` is set. Accepts the standard alphabet, which
/// JSON output uses, and the URL-safe one, with or without padding.
pub(super) fn bytes(field: &str, argument: OsString, base64: bool) -> Result<Vec<u8>, Failure> {
    let argument = argument.into_encoded_bytes();
    if !base64 {
        return Ok(argument);
    }
    let trimmed = argument.trim_ascii_end();
    let unpadded = trimmed.strip_suffix(b"==").or(trimmed.strip_suffix(b"="));
    let unpadded = unpadded.unwrap_or(trimmed);
    let decoded = STANDARD_NO_PAD.decode(unpadded);
    decoded
        .or_else(|_| URL_SAFE_NO_PAD.decode(unpadded))
        .map_err(|_| Failure::usage(field, format!("the {field} is not base64")))
}

fn token(text: &str) -> Result<Token, String> {
    let invalid = "expected the `token` field of an earlier response";
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| invalid)?;
    Token::decode(&bytes)
        .map_err(|_| invalid)?
        .ok_or_else(|| invalid.to_owned())
}

fn cursor(text: &str) -> Result<Bytes, String> {
    URL_SAFE_NO_PAD
        .decode(text)
        .map(Bytes::from)
        .map_err(|_| "expected the cursor that a previous scan printed".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_token_round_trips_and_rejects_garbage() {
        let mut session = Token::new(3);
        session.see(0, 12);
        assert_eq!(
            token(&URL_SAFE_NO_PAD.encode(session.encode())),
            Ok(session)
        );
        assert!(token("").is_err());
        assert!(token("%%%").is_err());
        assert!(token("AAAA").is_err());
    }
}
