//! The `redis` upstream: reads strings from an existing Redis or Valkey, so that Holdfast can run
//! in front of it during a migration.
//!
//! ```text
//! keys ─► MULTI PTTL STRLEN GETRANGE EXEC per key ─► one round trip ─► short values: complete
//!                                                                      long values: a second read
//! ```
//! `MGET` would cost the server about a third as much, but it reports a list as missing, returns no
//! TTL, and sends values of any size. `GETRANGE` bounds the size, and `PTTL` in the same
//! transaction tells an empty string from a missing key. Each key has its own transaction, so an
//! error fails only that key.
//!
//! At `maxmemory`, Redis 7 refuses to queue any command in `MULTI`. Such keys are read again after
//! `WATCH`, and an empty transaction confirms that they have not changed.
//!
//! A call stays within its memory budget and never writes to the server.

mod connection;

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::v1::FailureClass;
use http::HeaderMap;
use parking_lot::Mutex;
use redis::{Pipeline, ServerError, Value as Reply};
use tokio_rustls::TlsConnector;

pub use self::connection::Address;
use self::connection::{Dialer, Server};
use super::{
    Bounds, CacheDirectives, Content, FetchFailed, Fetched, InvalidUpstream, Kind, Parts, Source,
    Value,
    batches::{BatchKey, BatchSource, Batches},
    bodies::{BodyBudget, UNBUDGETED_BYTES},
    secret::Secrets,
    template::TextTemplate,
    tls::Tls,
};

/// Maximum total size of one call's long values. Equals the largest configurable body.
const LONG_BYTES_MAX: u64 = 64 << 20;
/// The attempts to read a key. A watched read conflicts only if the server runs a write in the midst of a pipeline.
const ATTEMPTS: [Isolation; 4] = [
    Isolation::Queued,
    Isolation::Watched,
    Isolation::Watched,
    Isolation::Watched,
];
const NO_DATA_COMMANDS: &str = "the server does not know the commands for reading keys; if it is a Redis Sentinel, \
    which is not supported, set `url` to the primary or a replica";

/// The configuration of a Redis upstream.
#[derive(Debug, Clone)]
pub struct RedisSpec {
    pub address: Address,
    /// The name of a secret.
    pub password: Option<String>,
    pub tls: Tls,
    /// The template for the Redis key. It must not contain secrets.
    pub key: TextTemplate,
    pub time_to_live: TimeToLive,
    pub bounds: Bounds,
}

/// How a key's remaining TTL in Redis affects the cached value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeToLive {
    /// The value is not served after the TTL ends, even stale.
    Keep,
    Ignore,
}

/// Why a redis upstream cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRedis {
    #[error("secret `{0}` is not declared")]
    NoSuchSecret(String),
    #[error("cannot build the TLS client")]
    Tls(#[from] rustls::Error),
}

/// A batched source that reads from one Redis server.
#[derive(Debug)]
struct Redis {
    server: Server,
    key: TextTemplate,
    time_to_live: TimeToLive,
    bytes_max: u64,
    budget: BodyBudget,
}

type KeyResult = Result<Fetched, FetchFailed>;

/// The read of one key.
struct KeyRead {
    /// The key's index in the batch.
    place: usize,
    name: Vec<u8>,
    /// How many leading bytes of the value to read.
    bytes: u64,
}

/// How the commands for one key are kept to one state of it.
#[derive(Clone, Copy)]
enum Isolation {
    /// Between `MULTI` and `EXEC`.
    Queued,
    /// Between `WATCH` and an empty transaction.
    Watched,
}

/// The TTL, length and leading bytes of a value.
struct KeyReply {
    ends_in: Option<Duration>,
    /// The length of the whole value.
    bytes: u64,
    prefix: Vec<u8>,
}

impl RedisSpec {
    /// Creates a configuration with default settings.
    pub fn new(address: Address) -> Self {
        Self {
            address,
            password: None,
            tls: Tls::default(),
            key: TextTemplate::whole_key(),
            time_to_live: TimeToLive::Keep,
            bounds: Bounds::default(),
        }
    }
}

impl Kind for RedisSpec {
    fn name(&self) -> &'static str {
        "redis"
    }

    fn bounds(&self) -> Bounds {
        self.bounds
    }

    fn files(&self) -> &[PathBuf] {
        &self.tls.files
    }

    fn captures(&self) -> Vec<(String, usize)> {
        vec![("key".to_owned(), self.key.captures_max())]
    }

    fn build(&self, parts: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream> {
        let redis = Redis::new(self, parts)?;
        Ok(Arc::new(Batches::new(redis, self.bounds, parts)))
    }
}

impl Redis {
    fn new(spec: &RedisSpec, parts: Parts<'_>) -> Result<Self, InvalidRedis> {
        let password = match &spec.password {
            Some(name) => {
                let secret = parts.secrets.get(name).cloned();
                Some(secret.ok_or_else(|| InvalidRedis::NoSuchSecret(name.clone()))?)
            }
            None => None,
        };
        let tls = if spec.address.is_tls {
            let mut tls = spec.tls.client(&parts.shared.system_roots)?;
            // The default ALPN protocols are for HTTP.
            tls.alpn_protocols.clear();
            Some(TlsConnector::from(Arc::new(tls)))
        } else {
            None
        };
        Ok(Self {
            server: Server::new(Dialer {
                upstream: parts.name.to_owned(),
                address: spec.address.clone(),
                password,
                tls,
                connect_timeout: spec.bounds.connect_timeout,
                fetch_timeout: spec.bounds.fetch_timeout,
                clock: parts.shared.clock.clone(),
                warned_at: Mutex::default(),
            }),
            key: spec.key.clone(),
            time_to_live: spec.time_to_live,
            bytes_max: spec.bounds.max_body_bytes,
            budget: parts.shared.body_budget(),
        })
    }

    /// Fetches in at most two reads. The first returns short values and the lengths of the rest.
    async fn fetch(&self, wanted: &[BatchKey]) -> Result<Vec<KeyResult>, FetchFailed> {
        let mut answers = vec![Err(FailureClass::Refused.into()); wanted.len()];
        let share = (UNBUDGETED_BYTES / wanted.len().max(1) as u64).max(1);
        let reads = wanted.iter().enumerate().filter_map(|(place, wanted)| {
            let name = self.name_of(wanted)?;
            Some(KeyRead {
                place,
                name,
                bytes: share,
            })
        });
        let mut long = self.read(reads.collect(), &mut answers).await?;
        let mut bytes = 0;
        long.retain(|reads| {
            let has_room = bytes + reads.bytes <= LONG_BYTES_MAX;
            if has_room {
                bytes += reads.bytes;
            } else {
                // The key itself is fine, and can succeed in a smaller batch.
                answers[reads.place] = Err(FailureClass::Overloaded.into());
            }
            has_room
        });
        if !long.is_empty() {
            let _held = self.budget.reserve(bytes).await;
            // A value that has grown since the first read stays incomplete.
            self.read(long, &mut answers).await?;
        }
        Ok(answers)
    }

    fn name_of(&self, wanted: &BatchKey) -> Option<Vec<u8>> {
        let captures: Vec<&[u8]> = wanted.captures.iter().map(|part| &**part).collect();
        let filled = self
            .key
            .fill_bytes(&wanted.key, &captures, &Secrets::default());
        filled.ok()
    }

    /// Fills in `answers`, and returns the keys whose values are longer than the part read.
    async fn read(
        &self,
        mut reads: Vec<KeyRead>,
        answers: &mut [KeyResult],
    ) -> Result<Vec<KeyRead>, FetchFailed> {
        let mut long = Vec::new();
        for isolation in ATTEMPTS {
            let mut commands = Pipeline::with_capacity(reads.len() * isolation.commands());
            for read in &reads {
                isolation.push(&mut commands, read);
            }
            let mut replies = self.server.query(&commands).await?.into_iter();
            for read in std::mem::take(&mut reads) {
                let replies = replies.by_ref().take(isolation.commands()).collect();
                let is_long = |found: &KeyReply| found.bytes > found.prefix.len() as u64;
                answers[read.place] = match self.found(replies, isolation) {
                    Ok(Some(found)) if found.bytes > self.bytes_max => {
                        Err(FailureClass::TooLarge.into())
                    }
                    Ok(Some(found)) if is_long(&found) => {
                        let bytes = found.bytes;
                        long.push(KeyRead { bytes, ..read });
                        Err(FailureClass::Incomplete.into())
                    }
                    Ok(Some(found)) => Ok(self.fetched(found)),
                    Ok(None) => {
                        reads.push(read);
                        continue;
                    }
                    Err(failed) => Err(failed),
                };
            }
            if reads.is_empty() {
                break;
            }
        }
        for read in reads {
            answers[read.place] = Err(FailureClass::Incomplete.into());
        }
        Ok(long)
    }

    /// Parses the replies for one key, or returns `None` if it needs another attempt. Reports the first
    /// error, which causes any later ones.
    fn found(
        &self,
        mut replies: Vec<Reply>,
        isolation: Isolation,
    ) -> Result<Option<KeyReply>, FetchFailed> {
        for reply in &replies {
            match reply {
                Reply::ServerError(error) if error.code() == "OOM" => return Ok(None),
                Reply::ServerError(error) => return Err(self.failed(error)),
                _ => {}
            }
        }
        let executed = match (isolation, replies.pop()) {
            (Isolation::Queued, Some(Reply::Array(executed))) => executed,
            (Isolation::Watched, Some(Reply::Array(_))) => {
                replies.into_iter().skip(1).take(3).collect()
            }
            (Isolation::Watched, Some(Reply::Nil)) => return Ok(None),
            _ => Vec::new(),
        };
        match <[Reply; 3]>::try_from(executed) {
            Ok([Reply::Int(-2), ..]) => Err(FetchFailed::NOT_FOUND.because("no such key")),
            Ok(
                [
                    Reply::Int(left_ms),
                    Reply::Int(bytes),
                    Reply::BulkString(prefix),
                ],
            ) => Ok(Some(KeyReply {
                // -1 means no expiry.
                ends_in: u64::try_from(left_ms).ok().map(Duration::from_millis),
                bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
                prefix,
            })),
            Ok([.., Reply::ServerError(error)]) => Err(self.failed(&error)),
            _ => Err(FailureClass::Malformed.into()),
        }
    }

    fn fetched(&self, found: KeyReply) -> Fetched {
        let ends_in = match self.time_to_live {
            TimeToLive::Keep => found.ends_in,
            TimeToLive::Ignore => None,
        };
        Fetched {
            content: Content::Value(Value {
                body: Bytes::from(found.prefix),
                content_type: String::new(),
            }),
            http_directives: None,
            said: CacheDirectives {
                ends_in,
                ..CacheDirectives::default()
            },
            validators: None,
        }
    }

    /// Converts a server error. Logs problems that affect more than one key, without the server's text.
    fn failed(&self, error: &ServerError) -> FetchFailed {
        let (failed, mut problem) = classify(error.code());
        if error
            .details()
            .is_some_and(|details| details.starts_with("unknown command"))
        {
            problem = Some(NO_DATA_COMMANDS);
        }
        match problem {
            Some(problem) => {
                self.server.warn_throttled(problem);
                failed.because(problem)
            }
            None => failed.because(format_args!("the server replied {}", error.code())),
        }
    }
}

impl Isolation {
    /// Returns the number of commands, and so of replies, per key.
    fn commands(self) -> usize {
        match self {
            Self::Queued => 5,
            Self::Watched => 6,
        }
    }

    fn push(self, commands: &mut Pipeline, KeyRead { name, bytes, .. }: &KeyRead) {
        match self {
            Self::Queued => commands.cmd("MULTI"),
            Self::Watched => commands.cmd("WATCH").arg(name),
        };
        commands.cmd("PTTL").arg(name);
        commands.cmd("STRLEN").arg(name);
        commands.cmd("GETRANGE").arg(name).arg(0).arg(bytes - 1);
        match self {
            Self::Queued => commands.cmd("EXEC"),
            Self::Watched => commands.cmd("MULTI").cmd("EXEC"),
        };
    }
}

impl BatchSource for Redis {
    fn fetch_batch<'a>(
        &'a self,
        wanted: &'a [BatchKey],
        _: &'a HeaderMap,
    ) -> BoxFuture<'a, Result<Vec<KeyResult>, FetchFailed>> {
        Box::pin(self.fetch(wanted))
    }
}

/// Maps an error code to a failure, and to advice if the problem needs an operator.
fn classify(code: &str) -> (FetchFailed, Option<&'static str>) {
    let status = |status| FetchFailed::from_status(status, None);
    match code {
        // The key exists but is not a string.
        "WRONGTYPE" => (FailureClass::Malformed.into(), None),
        "LOADING" | "MASTERDOWN" | "BUSY" | "TRYAGAIN" | "CLUSTERDOWN" => (status(503), None),
        "MOVED" | "ASK" => (
            FailureClass::Redirect.into(),
            Some(
                "this is one node of a Redis Cluster, which has only some of the keys; clusters are not supported",
            ),
        ),
        // Classified like a rejected password, since no key can be read.
        "NOAUTH" => (
            FailureClass::Connect.into(),
            Some("the server requires a password; set `password: ${secret:name}`"),
        ),
        "NOPERM" => (
            status(403),
            Some(
                "the Redis user may not read some keys; grant it `+@read +@transaction` and their key pattern",
            ),
        ),
        _ => (
            status(500),
            Some("the server rejected the request with an unrecognized error"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No connection and 5xx count for the breaker, the others are the key's own.
    #[test]
    fn server_errors_differ_from_key_errors() {
        for (code, class, status) in [
            ("LOADING", FailureClass::Status, 503),
            ("MASTERDOWN", FailureClass::Status, 503),
            ("BUSY", FailureClass::Status, 503),
            ("NOAUTH", FailureClass::Connect, 0),
            ("ERR", FailureClass::Status, 500),
            ("WRONGTYPE", FailureClass::Malformed, 0),
            ("MOVED", FailureClass::Redirect, 0),
            ("NOPERM", FailureClass::Status, 403),
        ] {
            let (failed, _) = classify(code);
            assert_eq!((failed.class, failed.status), (class, status), "{code}");
        }
    }
}
