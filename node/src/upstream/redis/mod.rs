//! The upstream `redis`: the strings of a Redis or Valkey that is there already, so that Holdfast can
//! stand in front of it while a team moves.
//!
//! ```text
//! keys ─► MULTI PTTL STRLEN GETRANGE EXEC, of each ─► one write, one round trip ─► short values whole
//!                                                                                  long ones once more
//! ```
//! Not `MGET`: that takes a list for nothing, says no time to live, and sends values whole, however long
//! they are. `GETRANGE` sends no more than is asked for, and next to `PTTL` in one transaction an empty
//! string is told from none. That takes the server some three times as long as `MGET`. Each key has a
//! transaction of its own, so that one which is refused spoils no other.
//!
//! Promises that what one key is wrong about fails it alone, and that a call holds no more than it has
//! room for. Must never change anything there.

mod connection;

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::v1::FailureClass;
use http::HeaderMap;
use parking_lot::Mutex;
use redis::{Pipeline, ServerError, Value as Reply};
use tokio_rustls::TlsConnector;

pub use self::connection::{Address, InvalidAddress};
use self::connection::{Dialer, Server};
use super::{
    Bounds, Content, FetchFailed, Fetched, InvalidUpstream, Kind, Parts, Said, Source, Value,
    batches::{BatchSource, Batches, Wanted},
    bodies::{ROOM_FREE_BYTES, Room},
    tls::Tls,
};
use crate::upstream::{secret::Secrets, template::TextTemplate};

/// What the long values of one call may hold together: as much as the largest that may be configured.
const LONG_BYTES_MAX: u64 = 64 << 20;
/// What is sent of one key, and comes back.
const COMMANDS: usize = 5;
const NO_DATA_COMMANDS: &str = "the server does not know the commands for reading keys; if it is a Redis Sentinel, \
    which is not supported, set `url` to the primary or a replica";

/// What the configuration says of a redis upstream.
#[derive(Debug, Clone)]
pub struct RedisSpec {
    pub address: Address,
    /// The name of a secret.
    pub password: Option<String>,
    pub tls: Tls,
    /// What a key is called there. No secrets in it.
    pub key: TextTemplate,
    pub time_to_live: TimeToLive,
    pub bounds: Bounds,
}

/// What a key's remaining time to live there means here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeToLive {
    /// The value is served no longer than that, fresh or stale.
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

/// One Redis, asked for many keys at a time.
#[derive(Debug)]
struct Redis {
    server: Server,
    key: TextTemplate,
    time_to_live: TimeToLive,
    bytes_max: u64,
    room: Room,
}

type Answer = Result<Fetched, FetchFailed>;

/// One key of a call.
struct Asked {
    /// Among the answers.
    place: usize,
    name: Vec<u8>,
    /// So many of its value's first bytes.
    bytes: u64,
}

/// What there is of a key.
struct Found {
    ends_in: Option<Duration>,
    /// Of all of it.
    bytes: u64,
    begins: Vec<u8>,
}

impl RedisSpec {
    /// With every default.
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
        let tls = match spec.address.is_tls {
            true => {
                let mut tls = spec.tls.client(&parts.shared.system_roots)?;
                // It is no HTTP that will be spoken.
                tls.alpn_protocols.clear();
                Some(TlsConnector::from(Arc::new(tls)))
            }
            false => None,
        };
        Ok(Self {
            server: Server::new(Dialer {
                upstream: parts.name.to_owned(),
                address: spec.address.clone(),
                password,
                tls,
                connect_timeout: spec.bounds.connect_timeout,
                clock: parts.shared.clock.clone(),
                told: Mutex::default(),
            }),
            key: spec.key.clone(),
            time_to_live: spec.time_to_live,
            bytes_max: spec.bounds.max_body_bytes,
            room: Room::default(),
        })
    }

    /// In two rounds at most: short values come with the first, and of the others it says how much room
    /// they take.
    async fn fetch(&self, wanted: &[Wanted]) -> Result<Vec<Answer>, FetchFailed> {
        let mut answers = vec![Err(FailureClass::Refused.into()); wanted.len()];
        let share = (ROOM_FREE_BYTES / wanted.len().max(1) as u64).max(1);
        let asked = wanted.iter().enumerate().filter_map(|(place, wanted)| {
            let name = self.name_of(wanted)?;
            Some(Asked {
                place,
                name,
                bytes: share,
            })
        });
        let mut long = self.read(asked.collect(), &mut answers).await?;
        let mut bytes = 0;
        long.retain(|asked| {
            let has_room = bytes + asked.bytes <= LONG_BYTES_MAX;
            match has_room {
                true => bytes += asked.bytes,
                // Not its own fault: with fewer others it comes.
                false => answers[asked.place] = Err(FailureClass::Overloaded.into()),
            }
            has_room
        });
        if !long.is_empty() {
            let _held = self.room.hold(bytes).await;
            // What has grown meanwhile stays incomplete.
            self.read(long, &mut answers).await?;
        }
        Ok(answers)
    }

    fn name_of(&self, wanted: &Wanted) -> Option<Vec<u8>> {
        let captures: Vec<&[u8]> = wanted.captures.iter().map(|part| &**part).collect();
        let filled = self
            .key
            .fill_bytes(&wanted.key, &captures, &Secrets::default());
        filled.ok()
    }

    /// Answers for each, and returns those whose values are longer than was asked for.
    async fn read(
        &self,
        asked: Vec<Asked>,
        answers: &mut [Answer],
    ) -> Result<Vec<Asked>, FetchFailed> {
        let mut commands = Pipeline::with_capacity(asked.len() * COMMANDS);
        for Asked { name, bytes, .. } in &asked {
            commands.cmd("MULTI");
            commands.cmd("PTTL").arg(name);
            commands.cmd("STRLEN").arg(name);
            commands.cmd("GETRANGE").arg(name).arg(0).arg(bytes - 1);
            commands.cmd("EXEC");
        }
        let mut replies = self.server.ask(&commands).await?.into_iter();
        let mut long = Vec::new();
        for asked in asked {
            let found = self.found(replies.by_ref().take(COMMANDS).collect());
            let is_long = |found: &Found| found.bytes > found.begins.len() as u64;
            answers[asked.place] = match found {
                Ok(found) if found.bytes > self.bytes_max => Err(FailureClass::TooLarge.into()),
                Ok(found) if is_long(&found) => {
                    let bytes = found.bytes;
                    long.push(Asked { bytes, ..asked });
                    Err(FailureClass::Incomplete.into())
                }
                Ok(found) => Ok(self.fetched(found)),
                Err(failed) => Err(failed),
            };
        }
        Ok(long)
    }

    /// What the replies to the commands of one key come to. The first error is the cause of those that
    /// follow.
    fn found(&self, replies: Vec<Reply>) -> Result<Found, FetchFailed> {
        let mut executed = Vec::new();
        for reply in replies {
            match reply {
                Reply::ServerError(error) => return Err(self.failed(&error)),
                Reply::Array(replies) => executed = replies,
                _ => {}
            }
        }
        match <[Reply; 3]>::try_from(executed) {
            Ok([Reply::Int(-2), ..]) => Err(FetchFailed::NOT_FOUND),
            Ok(
                [
                    Reply::Int(left_ms),
                    Reply::Int(bytes),
                    Reply::BulkString(begins),
                ],
            ) => Ok(Found {
                // -1 if it has no end.
                ends_in: u64::try_from(left_ms).ok().map(Duration::from_millis),
                bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
                begins,
            }),
            Ok([.., Reply::ServerError(error)]) => Err(self.failed(&error)),
            _ => Err(FailureClass::Malformed.into()),
        }
    }

    fn fetched(&self, found: Found) -> Fetched {
        let ends_in = match self.time_to_live {
            TimeToLive::Keep => found.ends_in,
            TimeToLive::Ignore => None,
        };
        Fetched {
            content: Content::Value(Value {
                body: Bytes::from(found.begins),
                content_type: String::new(),
            }),
            said: Said {
                ends_in,
                ..Said::default()
            },
            validators: None,
        }
    }

    /// As HTTP would say it. What is wrong with more than the key goes into the log too, in our words.
    fn failed(&self, error: &ServerError) -> FetchFailed {
        let (failed, mut problem) = meaning(error.code());
        if error
            .details()
            .is_some_and(|details| details.starts_with("unknown command"))
        {
            problem = Some(NO_DATA_COMMANDS);
        }
        match problem {
            Some(problem) => {
                self.server.tell(problem);
                failed.because(problem)
            }
            None => failed.because(format_args!("the server replied {}", error.code())),
        }
    }
}

impl BatchSource for Redis {
    fn fetch_batch<'a>(
        &'a self,
        wanted: &'a [Wanted],
        _: &'a HeaderMap,
    ) -> BoxFuture<'a, Result<Vec<Answer>, FetchFailed>> {
        Box::pin(self.fetch(wanted))
    }
}

/// What an error means, by its first word, and what is to be done if it will not pass by itself.
fn meaning(code: &str) -> (FetchFailed, Option<&'static str>) {
    let status = |status| FetchFailed {
        class: FailureClass::Status,
        status,
        retry_after: None,
    };
    match code {
        // There is something, and no string.
        "WRONGTYPE" => (FailureClass::Malformed.into(), None),
        "LOADING" | "MASTERDOWN" | "BUSY" | "TRYAGAIN" | "CLUSTERDOWN" => (status(503), None),
        "MOVED" | "ASK" => (
            FailureClass::Redirect.into(),
            Some(
                "this is one node of a Redis Cluster, which has only some of the keys; clusters are not supported",
            ),
        ),
        // As where a password is refused: nothing can be had.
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
    fn what_is_wrong_with_the_server_is_told_from_what_is_wrong_with_a_key() {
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
            let (failed, _) = meaning(code);
            assert_eq!((failed.class, failed.status), (class, status), "{code}");
        }
    }
}
