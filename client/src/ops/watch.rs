//! Watch: streams changes as a node applies them. If the node fails, or ends the watch because it
//! lost the leader, the watch resumes on another node from its last position.
//!
//! ```text
//! start ─► messages ─► lost ─► another node, from the last token ─► messages …
//!   └──────────────────────────── compacted everywhere: the initial state again, or an error
//! ```

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::{
    Revision, Scope, ShardId, Token, reason,
    v1::{self, watch_event, watch_request},
};
use tonic::Streaming;

use crate::{
    Answer, Client, Error, Replica,
    ops::read::{ReadOptions, encoded},
    transport::{
        call::Call,
        deadline::Deadline,
        retry::{Backoff, CallKind},
    },
    types::{answer, times::duration},
};

/// The node's default progress interval.
const PROGRESS_DEFAULT: Duration = Duration::from_secs(5);
/// A node is abandoned after this many progress intervals of silence, plus `SILENCE_SLACK`.
const PROGRESS_MISSED: u32 = 3;
const SILENCE_SLACK: Duration = Duration::from_secs(1);

/// A request that watches for changes. Created by [`Client::watch`] and [`Client::watch_many`].
#[derive(Debug, Clone)]
#[must_use = "call `stream` to start the watch"]
pub struct Watch {
    client: Client,
    request: v1::WatchRequest,
    /// The position to start after, or the minimum position of the initial state.
    token: Option<Token>,
    timeout: Option<Duration>,
}

/// An unbounded stream of watch messages. Created by [`Watch::stream`]. It ends after an error;
/// start a new watch from the last session token to resume.
#[must_use = "a stream reads nothing until it is polled"]
pub struct WatchStream(BoxStream<'static, Result<Watched, Error>>);

/// The changes since the previous message. A progress message has no events.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Watched {
    /// Whether this message starts the initial state, in which case the caller must discard what it
    /// knew before. Set again if the initial state is resent because messages were lost.
    pub begins: bool,
    pub events: Vec<Event>,
    /// The position after these events, from which [`Watch::after`] resumes. `None` until the
    /// initial state is complete.
    pub token: Option<Token>,
    pub replica: Replica,
}

/// One change.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Event {
    pub cause: Cause,
    pub subject: Subject,
    pub shard: ShardId,
    /// The revision of the change, which orders the changes of a key. A change that is already part
    /// of the initial state may be delivered afterwards; the key's known revision is then the same
    /// or higher.
    pub revision: Revision,
    /// The time of the change. `None` in the initial state.
    pub at: Option<SystemTime>,
    /// Whether the subject was removed.
    pub removed: bool,
    /// The entry. It includes the value only if the value is new and was requested. `None` for
    /// removals and bulk changes.
    pub answer: Option<Answer>,
    pub tags: Vec<String>,
}

/// The key or keys that a change affects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    Key(Bytes),
    /// Every entry in the scope that was last changed before this event.
    Many(Scope),
    /// A tag that this client is not permitted to see. Any entry may be affected.
    Unnamed,
}

/// The cause of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// Not a change: the entry is part of the initial state.
    Stored,
    Set,
    /// The TTL or stale windows changed, but the value did not.
    Touch,
    Delete,
    /// The key was fetched from its upstream. The version shows whether the value changed.
    Refresh,
    Invalidate,
    /// The entry expired and was removed.
    Sweep,
    /// A bulk Invalidate, or a bulk Delete if `removed` is set.
    Barrier,
    /// The entry was removed to free disk space or to stay within its policy's `max_bytes`.
    Evict,
    /// A cause added in a later API version.
    Other(i32),
}

impl Watch {
    pub(crate) fn new(client: Client, target: watch_request::Target) -> Self {
        Self {
            client,
            request: v1::WatchRequest {
                target: Some(target),
                ..Default::default()
            },
            token: None,
            timeout: None,
        }
    }

    /// Starts after the position in this session token instead of now. With
    /// [`first_state`](Self::first_state), the initial state is at least as recent as the token.
    ///
    /// The session token of any read or write can be used. For a scan with several pages, use that
    /// of the first page.
    pub fn after(mut self, token: Token) -> Self {
        self.token = Some(token);
        self
    }

    /// Starts with all stored entries, and sends them again if the watch loses its position.
    /// [`Watched::begins`] marks each start.
    pub fn first_state(mut self) -> Self {
        self.request.first_state = true;
        self
    }

    /// Includes new values in the events.
    pub fn with_values(mut self) -> Self {
        self.request.with_values = true;
        self
    }

    /// Sets the interval of progress messages when nothing changes, from 100 ms to 1 minute.
    /// Defaults to 5 s. The client switches to another node after three intervals of silence.
    pub fn progress_interval(mut self, interval: Duration) -> Self {
        self.request.progress_interval = Some(duration(interval));
        self
    }

    /// Overrides the client's timeout for starting the watch, and for resuming it on another node.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    pub fn stream(self) -> WatchStream {
        let position = match (&self.token, self.request.first_state) {
            (Some(token), false) => ResumePoint::After(token.clone()),
            _ => ResumePoint::Begin,
        };
        let driver = WatchDriver {
            watch: self,
            position,
            messages: None,
            begins: false,
            has_begun: false,
            outage: None,
        };
        let messages = stream::try_unfold(driver, |mut driver| async {
            let watched = driver.next().await?;
            Ok(Some((watched, driver)))
        });
        WatchStream(messages.boxed())
    }
}

impl Stream for WatchStream {
    type Item = Result<Watched, Error>;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl std::fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchStream").finish_non_exhaustive()
    }
}

/// Drives a running watch and resumes it after failures.
struct WatchDriver {
    watch: Watch,
    position: ResumePoint,
    messages: Option<Streaming<v1::WatchResponse>>,
    /// Whether the next message starts the initial state.
    begins: bool,
    /// Whether a node has ever accepted the watch. Errors before that are not retried here.
    has_begun: bool,
    /// Set from a failure until the next message.
    outage: Option<Outage>,
}

/// The retry state of a watch that has lost its node.
struct Outage {
    /// The deadline after which the error is returned to the caller.
    until: Deadline,
    backoff: Backoff,
}

enum ResumePoint {
    /// Start as the caller requested.
    Begin,
    After(Token),
}

impl WatchDriver {
    async fn next(&mut self) -> Result<Watched, Error> {
        loop {
            let error = match self.message().await {
                Ok(response) => return self.handle_message(response),
                Err(error) => error,
            };
            self.messages = None;
            if !self.has_begun {
                return Err(error);
            }
            let (client, timeout) = (&self.watch.client, self.watch.timeout);
            client.shared.watches.move_on();
            let outage = self.outage.get_or_insert_with(|| Outage {
                until: client.deadline(timeout),
                backoff: Backoff::new(u32::MAX),
            });
            let is_compacted = error.reason() == reason::COMPACTED;
            if is_compacted && self.watch.request.first_state {
                // No node retains all changes after the last token.
                self.position = ResumePoint::Begin;
            } else if !error.is_retryable() {
                return Err(error);
            }
            match outage.backoff.pause() {
                Some(pause) if pause < outage.until.left() => tokio::time::sleep(pause).await,
                _ => return Err(error),
            }
        }
    }

    /// Returns the next message, opening the stream first if needed.
    async fn message(&mut self) -> Result<v1::WatchResponse, Error> {
        let messages = match &mut self.messages {
            Some(messages) => messages,
            None => {
                let begun = self.begin().await?;
                self.begins =
                    self.watch.request.first_state && matches!(self.position, ResumePoint::Begin);
                self.has_begun = true;
                self.messages.insert(begun)
            }
        };
        let progress = self.watch.request.progress_interval;
        let progress = progress.and_then(|progress| Duration::try_from(progress).ok());
        let silence = progress.unwrap_or(PROGRESS_DEFAULT) * PROGRESS_MISSED + SILENCE_SLACK;
        match tokio::time::timeout(silence, messages.message()).await {
            Ok(Ok(Some(response))) => Ok(response),
            Ok(Ok(None)) => Err(Error::watch_ended("the node ended the watch unexpectedly")),
            Ok(Err(status)) => Err(Error::from_status(&status, false)),
            Err(_) => Err(Error::watch_ended("no watch progress from the node")),
        }
    }

    async fn begin(&self) -> Result<Streaming<v1::WatchResponse>, Error> {
        let Watch {
            client,
            request,
            token,
            timeout,
            ..
        } = &self.watch;
        let (token, first_state) = match &self.position {
            ResumePoint::After(token) => (Some(token.clone()), false),
            // The initial state has the same consistency as any read in this session.
            ResumePoint::Begin if request.first_state => {
                let options = ReadOptions {
                    token: token.clone(),
                    ..ReadOptions::default()
                };
                (options.token_for(client), true)
            }
            ResumePoint::Begin => (None, false),
        };
        let request = v1::WatchRequest {
            token: encoded(token.as_ref()),
            first_state,
            ..request.clone()
        };
        let shared = &client.shared;
        let call = Call::new(
            &shared.watches,
            CallKind::Read,
            client.deadline(*timeout),
            &shared.retry_policy,
        );
        // The stream is unbounded, so it has no gRPC deadline.
        let begun = call.run(|channel, _| {
            let request = tonic::Request::new(request.clone());
            async move { channel.cache().watch(request).await }
        });
        client.reset_session_if_rejected(token, begun.await)
    }

    fn handle_message(&mut self, response: v1::WatchResponse) -> Result<Watched, Error> {
        self.outage = None;
        let token = answer::token(&response.token, false)?;
        let token = (!response.token.is_empty()).then_some(token);
        if let Some(token) = &token {
            self.position = ResumePoint::After(token.clone());
            // Later reads must reflect a change that was seen, but need not wait for mere progress.
            if !response.events.is_empty() {
                self.watch.client.see(token);
            }
        }
        Ok(Watched {
            begins: std::mem::take(&mut self.begins),
            events: response.events.into_iter().map(Event::from).collect(),
            token,
            replica: answer::replica(response.replica, false)?,
        })
    }
}

impl From<v1::WatchEvent> for Event {
    fn from(event: v1::WatchEvent) -> Self {
        use watch_event::Target;
        Self {
            cause: event.cause.into(),
            subject: match event.target {
                Some(Target::Key(key)) => Subject::Key(key),
                Some(Target::Tag(tag)) => Subject::Many(Scope::Tag(tag)),
                Some(Target::Prefix(prefix)) => Subject::Many(Scope::Prefix(prefix)),
                Some(Target::All(_)) => Subject::Many(Scope::All),
                None => Subject::Unnamed,
            },
            shard: event.shard,
            revision: event.revision,
            at: event.at.and_then(answer::instant),
            removed: event.removed,
            answer: event.answer.map(Answer::from),
            tags: event.tags,
        }
    }
}

impl From<i32> for Cause {
    fn from(cause: i32) -> Self {
        use v1::ChangeCause as Wire;
        match Wire::try_from(cause) {
            Ok(Wire::Stored) => Self::Stored,
            Ok(Wire::Set) => Self::Set,
            Ok(Wire::Touch) => Self::Touch,
            Ok(Wire::Delete) => Self::Delete,
            Ok(Wire::Refresh) => Self::Refresh,
            Ok(Wire::Invalidate) => Self::Invalidate,
            Ok(Wire::Sweep) => Self::Sweep,
            Ok(Wire::Barrier) => Self::Barrier,
            Ok(Wire::Evict) => Self::Evict,
            Ok(Wire::Unspecified) | Err(_) => Self::Other(cause),
        }
    }
}

impl Cause {
    /// Returns the name used in the gRPC API, without its prefix.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stored => "STORED",
            Self::Set => "SET",
            Self::Touch => "TOUCH",
            Self::Delete => "DELETE",
            Self::Refresh => "REFRESH",
            Self::Invalidate => "INVALIDATE",
            Self::Sweep => "SWEEP",
            Self::Barrier => "BARRIER",
            Self::Evict => "EVICT",
            Self::Other(_) => "UNKNOWN",
        }
    }
}
