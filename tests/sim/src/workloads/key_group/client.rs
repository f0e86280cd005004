//! A client that retries each write with one request ID until it knows the outcome.

use std::time::Duration;

use bytes::Bytes;
use holdfast_cache::Cache;
use holdfast_error::Error;
use holdfast_proto::{Token, reason, v1};
use holdfast_request::Call;

use super::Span;
use crate::world::World;

pub(crate) const TIMEOUT: Duration = Duration::from_millis(1_500);
/// Attempts that a write still gets after the run has ended.
const LATE_ATTEMPTS: u32 = 3;

#[derive(Debug, Clone)]
pub(crate) enum Write {
    Set(v1::SetRequest),
    Touch(v1::TouchRequest),
    Delete(v1::DeleteRequest),
    Invalidate(v1::InvalidateRequest),
    Complete(v1::CompleteLeaseRequest),
    Abandon(v1::AbandonLeaseRequest),
}

#[derive(Debug, Clone)]
pub(crate) enum Outcome {
    Applied {
        /// Requires the write's revision in each shard that it changed.
        token: Token,
        existed: bool,
    },
    Rejected,
    /// The run ended first.
    Unknown,
}

pub(crate) struct Client {
    world: World,
    id: Bytes,
    seq: u64,
}

impl Client {
    pub(crate) fn new(world: World) -> Self {
        Self {
            world,
            id: (0..16).map(|_| world.range(0..256) as u8).collect(),
            seq: 0,
        }
    }

    pub(crate) fn next_request_id(&mut self) -> v1::RequestId {
        self.seq += 1;
        v1::RequestId {
            client: self.id.clone(),
            seq: self.seq,
            done_below: self.seq,
        }
    }

    pub(crate) async fn write(&mut self, write: Write) -> (Span, Outcome) {
        let (world, id) = (self.world, self.next_request_id());
        let start = world.now();
        let (mut is_in_doubt, mut late_attempts) = (false, 0);
        while late_attempts < LATE_ATTEMPTS {
            let (write, id) = (write.clone(), id.clone());
            let reply = world.request(world.any_node(), TIMEOUT, |cache, call| async move {
                write.send(id, &cache, &call).await
            });
            let reply = reply.await;
            let span = Span {
                start,
                end: reply.end,
            };
            match reply.result {
                Ok((token, existed)) => {
                    world.acknowledged(reply.node);
                    let token = decode(&token);
                    return (span, Outcome::Applied { token, existed });
                }
                // LEASE_LOST is an outcome that a retry repeats. Other errors describe one attempt.
                Err(failure) if failure.reason() == reason::LEASE_LOST => {
                    return (span, Outcome::Rejected);
                }
                Err(failure) if failure.is_not_applied() && !is_in_doubt => {
                    return (span, Outcome::Rejected);
                }
                Err(_) => is_in_doubt = true,
            }
            late_attempts += u32::from(!world.is_running());
            world.pause(10..150).await;
        }
        let end = Span::NEVER;
        (Span { start, end }, Outcome::Unknown)
    }
}

impl Write {
    /// Returns the response's token, and whether the key or the lease existed.
    async fn send(
        self,
        id: v1::RequestId,
        cache: &Cache,
        call: &Call,
    ) -> Result<(Bytes, bool), Error> {
        macro_rules! send {
            ($method:ident, $request:ident) => {{
                $request.request_id = Some(id);
                cache.$method($request, call).await?.response
            }};
        }
        Ok(match self {
            Self::Set(mut request) => (send!(set, request).token, true),
            Self::Complete(mut request) => (send!(complete_lease, request).token, true),
            Self::Touch(mut request) => {
                let response = send!(touch, request);
                (response.token, response.existed)
            }
            Self::Delete(mut request) => {
                let response = send!(delete, request);
                (response.token, response.existed)
            }
            Self::Invalidate(mut request) => {
                let response = send!(invalidate, request);
                (response.token, response.existed)
            }
            Self::Abandon(mut request) => {
                let response = send!(abandon_lease, request);
                (response.token, response.existed)
            }
        })
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Applied { token, existed } => {
                let revisions: Vec<_> = token.seen().collect();
                write!(f, "applied at {revisions:?}, existed {existed}")
            }
            Self::Rejected => f.write_str("rejected"),
            Self::Unknown => f.write_str("unknown"),
        }
    }
}

pub(crate) fn decode(token: &[u8]) -> Token {
    let token = Token::decode(token).expect("a node sends valid tokens");
    token.unwrap_or_default()
}
