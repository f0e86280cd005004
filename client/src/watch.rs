//! Watch: every change as it is applied, told by whichever node can. A watch whose node is gone goes
//! on at another one, where it was. So does one whose node has lost the leader: the node ends it.
//!
//! ```text
//! begin ─► messages ─► lost ─► another node, from the last token ─► messages …
//!   └──────────────────────────── compacted everywhere: the first state again, or an error
//! ```

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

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
    answer::{self, Answer, Replica},
    call::Call,
    client::Client,
    deadline::Deadline,
    error::Error,
    read::{ReadOptions, encoded},
    retry::{Backoff, Kind},
    times::duration,
};

/// What a node does if nobody says how often.
const PROGRESS_DEFAULT: Duration = Duration::from_secs(5);
/// A node that is silent for so many times as long as it said, and a moment, is given up.
const PROGRESS_MISSED: u32 = 3;
const MOMENT: Duration = Duration::from_secs(1);

/// Follows changes. From [`Client::watch`] and [`Client::watch_many`].
#[derive(Debug, Clone)]
#[must_use = "a watch begins with its stream"]
pub struct Watch {
    client: Client,
    request: v1::WatchRequest,
    /// Behind what to begin, or what the first state has to have.
    token: Option<Token>,
    timeout: Option<Duration>,
    /// Whether a node tells it of changes, for who has to know.
    is_told: Arc<AtomicBool>,
}

/// All that a watch is told, message by message, without an end. From [`Watch::stream`]. After an
/// error it ends; another watch goes on after the last token.
#[must_use = "a stream reads nothing until it is polled"]
pub struct WatchStream(BoxStream<'static, Result<Watched, Error>>);

/// What changed since the message before; often nothing, where the node only says that it goes on.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Watched {
    /// Here begins what is stored now: whatever was known from before is void. Comes again if the
    /// first state had to be read again, since a part of it or of what followed was lost.
    pub begins: bool,
    pub events: Vec<Event>,
    /// Behind all of these events: where another watch goes on ([`Watch::after`]). None until the
    /// first state is complete.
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
    /// Of two changes of a key the one with the higher revision is the later one. After a first state
    /// a change may come that is in it already: what is known of the key has its revision, or a higher
    /// one.
    pub revision: Revision,
    /// None in the first state.
    pub at: Option<SystemTime>,
    /// Nothing is stored of it any more.
    pub removed: bool,
    /// The entry, with its value only where that is new and was asked for. None if it is removed, and
    /// where the change is not one key's.
    pub answer: Option<Answer>,
    pub tags: Vec<String>,
}

/// What changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    Key(Bytes),
    /// Every entry in it whose last change is older.
    Many(Scope),
    /// Any entry may be one of them: this client may not know the tag.
    Unnamed,
}

/// Why it changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// It did not: it was stored when the watch began.
    Stored,
    Set,
    /// The same value has other times.
    Touch,
    Delete,
    /// Its upstream was asked. The version tells whether the value is another one.
    Refresh,
    Invalidate,
    /// It was past its last instant.
    Sweep,
    /// An Invalidate, or a Delete if it is removed, of many at once.
    Barrier,
    /// Of a later version.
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
            is_told: Arc::default(),
        }
    }

    /// Says there at each moment whether a node tells it of changes, as far as it knows.
    pub(crate) fn telling(mut self, is_told: Arc<AtomicBool>) -> Self {
        self.is_told = is_told;
        self
    }

    /// Everything after what this token has seen, instead of from now on. With
    /// [`first_state`](Self::first_state): what is stored is no older than that.
    ///
    /// The token of any read or write will do. Of a scan with several pages, use the first page's.
    pub fn after(mut self, token: Token) -> Self {
        self.token = Some(token);
        self
    }

    /// Begins with everything that is stored, and with all of it again should the watch lose its
    /// place: [`Watched::begins`] says so.
    pub fn first_state(mut self) -> Self {
        self.request.first_state = true;
        self
    }

    /// Each new value comes with its change.
    pub fn with_values(mut self) -> Self {
        self.request.with_values = true;
        self
    }

    /// How often a message comes though nothing changes: 100 ms to 1 min, 5 s if not said. A node that
    /// is silent for three times as long is left for another one.
    pub fn progress_interval(mut self, interval: Duration) -> Self {
        self.request.progress_interval = Some(duration(interval));
        self
    }

    /// The total time to begin, and to go on at another node after one is lost, instead of the
    /// client's.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    pub fn stream(self) -> WatchStream {
        let position = match (&self.token, self.request.first_state) {
            (Some(token), false) => Position::After(token.clone()),
            _ => Position::Begin,
        };
        let following = Following {
            watch: self,
            position,
            messages: None,
            begins: false,
            has_begun: false,
            trouble: None,
        };
        let messages = stream::try_unfold(following, |mut following| async {
            let watched = following.next().await?;
            Ok(Some((watched, following)))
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

/// A watch under way.
struct Following {
    watch: Watch,
    position: Position,
    messages: Option<Streaming<v1::WatchResponse>>,
    /// The next message is the first one of a first state.
    begins: bool,
    /// A node took it once: then others may stand in.
    has_begun: bool,
    /// Since the last message.
    trouble: Option<Trouble>,
}

/// A watch that was lost and is not found again yet.
struct Trouble {
    /// When whoever watches has to know.
    until: Deadline,
    backoff: Backoff,
}

/// Where it goes on.
enum Position {
    /// As it was asked for.
    Begin,
    After(Token),
}

impl Following {
    async fn next(&mut self) -> Result<Watched, Error> {
        loop {
            let error = match self.message().await {
                Ok(response) => return self.taken(response),
                Err(error) => error,
            };
            self.messages = None;
            self.watch.is_told.store(false, Ordering::Release);
            if !self.has_begun {
                return Err(error);
            }
            let (client, timeout) = (&self.watch.client, self.watch.timeout);
            client.shared.watches.move_on();
            let trouble = self.trouble.get_or_insert_with(|| Trouble {
                until: client.deadline(timeout),
                backoff: Backoff::new(u32::MAX),
            });
            let is_compacted = error.reason() == reason::COMPACTED;
            if is_compacted && self.watch.request.first_state {
                // Nobody knows all that came after the last token.
                self.position = Position::Begin;
            } else if !error.is_retryable() {
                return Err(error);
            }
            match trouble.backoff.pause() {
                Some(pause) if pause < trouble.until.left() => tokio::time::sleep(pause).await,
                _ => return Err(error),
            }
        }
    }

    /// The next one, from a node that is asked first if none is.
    async fn message(&mut self) -> Result<v1::WatchResponse, Error> {
        let messages = match &mut self.messages {
            Some(messages) => messages,
            None => {
                let begun = self.begin().await?;
                self.begins =
                    self.watch.request.first_state && matches!(self.position, Position::Begin);
                self.has_begun = true;
                self.messages.insert(begun)
            }
        };
        let progress = self.watch.request.progress_interval;
        let progress = progress.and_then(|progress| Duration::try_from(progress).ok());
        let silence = progress.unwrap_or(PROGRESS_DEFAULT) * PROGRESS_MISSED + MOMENT;
        match tokio::time::timeout(silence, messages.message()).await {
            Ok(Ok(Some(response))) => Ok(response),
            Ok(Ok(None)) => Err(Error::watch_ended(
                "the node ended the watch without a word",
            )),
            Ok(Err(status)) => Err(Error::from_status(&status, false)),
            Err(_) => Err(Error::watch_ended("the node said nothing for too long")),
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
            Position::After(token) => (Some(token.clone()), false),
            // What is stored is read as any read of this session.
            Position::Begin if request.first_state => {
                let options = ReadOptions {
                    token: token.clone(),
                    ..ReadOptions::default()
                };
                (options.token_for(client), true)
            }
            Position::Begin => (None, false),
        };
        let request = v1::WatchRequest {
            token: encoded(token.as_ref()),
            first_state,
            ..request.clone()
        };
        let shared = &client.shared;
        let call = Call::new(
            &shared.watches,
            Kind::Read,
            client.deadline(*timeout),
            &shared.patience,
        );
        // Without a deadline of its own on the wire: it has no end.
        let begun = call.run(|channel, _| {
            let request = tonic::Request::new(request.clone());
            async move { channel.cache().watch(request).await }
        });
        client.session_of(token, begun.await)
    }

    fn taken(&mut self, response: v1::WatchResponse) -> Result<Watched, Error> {
        self.trouble = None;
        self.watch.is_told.store(true, Ordering::Release);
        let token = answer::token(&response.token, false)?;
        let token = Some(token).filter(|_| !response.token.is_empty());
        if let Some(token) = &token {
            self.position = Position::After(token.clone());
            // Who knows of a change reads nothing older. That time passes is nothing to wait for.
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
            Ok(Wire::Unspecified) | Err(_) => Self::Other(cause),
        }
    }
}

impl Cause {
    /// As in the contract, without its prefix.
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
            Self::Other(_) => "UNKNOWN",
        }
    }
}
