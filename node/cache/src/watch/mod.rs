//! Watch: streams the stored entries if requested, then every change, with periodic progress messages.
//!
//! ```text
//! client ◄─ filter ◄─┬─ local: one shard on this node's replica
//!                    └─ relay: one stream per holder ◄─ serve: the same watch, on its replicas
//! ```
//! Each shard has one source at a time, and a cursor that any replica can continue from. With placement,
//! `attach` finds another source for the shards of one that fails.
//!
//! A client receives nothing that it may not read. Each message's token resumes the watch on any
//! node. A watch that cannot continue ends with the reason.

mod attach;
mod dispatch;
mod events;
pub(crate) mod follow;
mod interests;
mod local;
mod serve;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_error::{Code, Error};
use holdfast_policy::rules::CurrentRules;
use holdfast_proto::{ShardId, peer::WatchCursor, reason, v1};
use holdfast_raft::{ReadPosition, ReadRequirement, Replica, ScanContent};
use holdfast_request::{Call, Permit, raft_events};
use holdfast_telemetry::metrics::Metrics;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub(crate) use self::dispatch::has_lost_leader;
use self::{
    dispatch::WatchDispatcher,
    events::{EventBatch, EventFilter},
    follow::RelayedShards,
    local::{ShardProgress, ShardWatch},
};
use crate::{
    read::{
        forward::ConsistencyGate,
        options::{ConsistencyParams, ReadOptions},
    },
    router::{Router, position::ShardPosition},
    target::Target,
    watch::local::ResumeError,
};

pub(crate) type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Error>>;

const PROGRESS_DEFAULT: Duration = Duration::from_secs(5);
const PROGRESS_MIN: Duration = Duration::from_millis(100);
const PROGRESS_MAX: Duration = Duration::from_secs(60);

/// A validated Watch request.
struct WatchParams {
    /// The original request, for other holders.
    request: v1::WatchRequest,
    target: Target,
    options: ReadOptions,
    content: ScanContent,
    progress: Duration,
}

/// The state of a running watch.
pub(crate) struct Watch {
    watches: Arc<Watches>,
    params: WatchParams,
    filter: EventFilter,
    consumer: WatchConsumer,
    sources: Vec<EventSource>,
    /// The shards whose source has failed.
    detached: Vec<ShardProgress>,
    /// The source that goes first in the next message, so that a busy one cannot starve the others.
    turn: usize,
    /// Notified when a source has events to read.
    wake: Arc<Notify>,
    /// Cancelled when the client's identity or permissions may have changed.
    until_access_changes: Option<CancellationToken>,
    /// The first state and a token have been sent.
    has_begun: bool,
}

/// Who receives the messages of a watch.
#[derive(Clone)]
enum WatchConsumer {
    Client(Call),
    /// The client's node, which filters the events, and replaces this node if it fails.
    Peer {
        is_busy: bool,
    },
}

/// Where the events of some shards come from.
pub(crate) enum EventSource {
    Local(ShardWatch),
    Relayed(RelayedShards),
}

/// The watches of this node's clients, and those that it runs for other nodes.
pub struct Watches {
    router: Router,
    rules: CurrentRules,
    gate: Arc<ConsistencyGate>,
    dispatcher: WatchDispatcher,
}

impl Watches {
    pub(crate) fn new(
        router: &Router,
        rules: &CurrentRules,
        gate: &Arc<ConsistencyGate>,
        metrics: &Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            rules: rules.clone(),
            gate: gate.clone(),
            dispatcher: WatchDispatcher::new(raft_events::observer(metrics)),
        })
    }

    pub(crate) async fn stop(&self) {
        self.dispatcher.stop().await;
    }

    /// Returns a token that is cancelled when [`Self::stop`] begins.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        self.dispatcher.stopping()
    }

    pub(crate) async fn watch(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        call: &Call,
    ) -> Result<WatchStream, Error> {
        let params = check(request)?;
        self.check_running()?;
        self.router.require_peers()?;
        let routes = match &params.target {
            Target::Key(key) => std::slice::from_ref(self.router.route_of(key)?),
            Target::Many(_) => self.router.data_routes()?,
        };
        let cursors = routes.iter().map(|route| params.start(route.shard()));
        let cursors = cursors.collect();
        let mut watch = Watch::new(self.clone(), params, WatchConsumer::Client(call.clone()));
        watch.begin(cursors, &call.deadline).await?;
        let messages = stream::unfold(Some(watch), |watch| async {
            let mut watch = watch?;
            let batch = watch.next_batch().await;
            let message = batch.and_then(|batch| watch.message(batch));
            let is_ok = message.is_ok();
            Some((message, is_ok.then_some(watch)))
        });
        Ok(messages.boxed())
    }

    /// Fails if the node is out of service or shutting down.
    fn check_running(&self) -> Result<(), Error> {
        if let Some(why) = self.router.why_retired() {
            return Err(Error::not_ready(Some(why)));
        }
        if self.stopping().is_cancelled() {
            Err(Error::new(
                reason::NOT_READY,
                "the node is shutting down; resume the watch on another node from its last token",
            ))
        } else {
            Ok(())
        }
    }
}

impl WatchParams {
    /// Returns the cursor at which the watch starts in a shard.
    fn start(&self, shard: ShardId) -> WatchCursor {
        let in_first_state = self.request.first_state;
        WatchCursor {
            shard,
            after: match &self.options.requirement {
                ReadRequirement::Token(token) if !in_first_state => Some(token.watch_start(shard)),
                _ => None,
            },
            keys_sent: 0,
            in_first_state,
            first_state_from: in_first_state.then(|| self.target.prefix()),
        }
    }
}

impl Watch {
    /// Creates a watch that has no sources yet.
    fn new(watches: Arc<Watches>, params: WatchParams, consumer: WatchConsumer) -> Self {
        let (principal, until_access_changes) = match &consumer {
            WatchConsumer::Client(call) => (call.principal().clone(), call.until_access_changes()),
            // The default principal may read everything.
            WatchConsumer::Peer { .. } => (Arc::default(), None),
        };
        Self {
            filter: EventFilter {
                target: params.target.clone(),
                content: params.content,
                principal,
                rules: watches.rules.load_full(),
            },
            watches,
            params,
            consumer,
            sources: Vec::new(),
            detached: Vec::new(),
            turn: 0,
            wake: Arc::default(),
            until_access_changes,
            has_begun: false,
        }
    }

    /// Returns the next events, or none after the progress interval.
    async fn next_batch(&mut self) -> Result<EventBatch, Error> {
        let progress = tokio::time::sleep(self.params.progress);
        tokio::pin!(progress);
        loop {
            if !self.detached.is_empty() {
                Box::pin(self.resume()).await?;
            }
            self.check_can_continue()?;
            self.filter.rules = self.watches.rules.load_full();
            self.check_local(ShardWatch::begin_message)?;
            let batch = self.collect_events().await?;
            // With placement, a shard that has lost its leader moves even while others are busy.
            let is_idle = batch.events.is_empty();
            let needs_leader = self.has_begun && (is_idle || self.watches.router.is_placed());
            self.check_local(|shard, _| shard.check_receives_changes(needs_leader))?;
            let begins = !self.has_begun && self.progress().all(|it| !it.cursor.in_first_state);
            self.has_begun |= begins;
            if begins || !is_idle {
                return Ok(batch);
            }
            if !self.detached.is_empty() {
                continue;
            }
            let (stopping, access) = (self.watches.stopping(), &self.until_access_changes);
            tokio::select! {
                () = self.wake.notified() => {}
                () = &mut progress => return Ok(batch),
                () = stopping.cancelled() => {}
                () = cancelled(access.as_ref()) => {}
            }
        }
    }

    /// Takes the available events of the sources in turn, until a message is full.
    async fn collect_events(&mut self) -> Result<EventBatch, Error> {
        let mut batch = EventBatch::new(self.consumer.is_busy());
        for n in 0..self.sources.len() {
            let turn = (self.turn + n) % self.sources.len();
            let has_room = match &mut self.sources[turn] {
                EventSource::Local(shard) => {
                    let collected = shard.collect_events(&self.filter, &mut batch).await;
                    collected.map(|()| true)
                }
                EventSource::Relayed(relay) => relay.collect_events(&self.filter, &mut batch),
            };
            match has_room {
                Ok(true) if !batch.is_full() => continue,
                Ok(true) => self.turn = turn + 1,
                Ok(false) => self.turn = turn,
                Err(error) => self.detach(turn, error)?,
            }
            break;
        }
        Ok(batch)
    }

    fn check_can_continue(&self) -> Result<(), Error> {
        self.watches.check_running()?;
        let access = self.until_access_changes.as_ref();
        if access.is_some_and(CancellationToken::is_cancelled) {
            let message = "access rules changed; resume the watch from its last token";
            return Err(Error::new(reason::ACCESS_CHANGED, message));
        }
        Ok(())
    }

    /// Detaches the local shards that fail a check.
    fn check_local(
        &mut self,
        check: impl Fn(&mut ShardWatch, &Router) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut index = 0;
        while let Some(source) = self.sources.get_mut(index) {
            if let EventSource::Local(shard) = source
                && let Err(error) = check(shard, &self.watches.router)
            {
                self.detach(index, error)?;
            } else {
                index += 1;
            }
        }
        Ok(())
    }

    /// Removes a source that has failed. Returns its error if no other holder can take its place.
    fn detach(&mut self, index: usize, error: Error) -> Result<(), Error> {
        let can_resume = matches!(self.consumer, WatchConsumer::Client(_))
            && self.watches.router.is_placed()
            && error.code() == Code::Unavailable;
        if !can_resume {
            return Err(error);
        }
        tracing::debug!(%error, "a watch looks for another holder");
        let source = self.sources.remove(index);
        self.detached.extend(source.progress());
        Ok(())
    }

    /// Returns the progress in every shard, after the events that have been collected.
    fn progress(&self) -> impl Iterator<Item = ShardProgress> {
        let attached = self.sources.iter().flat_map(EventSource::progress);
        attached.chain(self.detached.iter().cloned())
    }

    /// Returns the replica whose role and clock the messages report.
    fn reporting_replica(&self) -> Option<&Replica> {
        match self.sources.first() {
            Some(EventSource::Local(shard)) => Some(shard.replica()),
            Some(EventSource::Relayed(_)) | None => self.watches.router.first_replica(),
        }
    }

    /// Builds a message for the client.
    fn message(&self, batch: EventBatch) -> Result<v1::WatchResponse, Error> {
        let positions = self.progress().map(|progress| ShardPosition {
            shard: progress.cursor.shard,
            read: ReadPosition {
                revision: progress.cursor.after(),
                current_at: progress.current_at,
            },
            visible: progress.cursor.after(),
        });
        let (router, local) = (&self.watches.router, self.reporting_replica());
        let (replica, mut token) =
            router.merge_positions(&*router.require_peers()?, local, positions);
        // The near caches of 0.1.4 wait until the position covers their session, which may name a shard 0 without keys.
        if matches!(self.params.target, Target::Many(_))
            && router.data_routes()?.len() < router.routes().len()
            && let Some(first) = router.first_replica()
            // An empty replica does not know the shard's first revision yet.
            && first.applied().index > 0
        {
            token.see(first.shard(), first.applied().revision);
        }
        Ok(v1::WatchResponse {
            events: batch.events,
            token: if self.has_begun {
                token.encode()
            } else {
                Bytes::new()
            },
            replica: Some(replica),
        })
    }
}

impl WatchConsumer {
    /// Returns whether the watch buffers of the client's node are busy.
    fn is_busy(&self) -> bool {
        match self {
            Self::Client(call) => call.permit().is_some_and(Permit::watch_buffers_are_busy),
            Self::Peer { is_busy } => *is_busy,
        }
    }
}

impl EventSource {
    fn progress(&self) -> impl Iterator<Item = ShardProgress> {
        let (local, relayed) = match self {
            Self::Local(shard) => (Some(shard.progress()), &[][..]),
            Self::Relayed(relay) => (None, relay.progress()),
        };
        local.into_iter().chain(relayed.iter().cloned())
    }
}

/// Resolves when `token` is cancelled; never, if there is none.
async fn cancelled(token: Option<&CancellationToken>) {
    match token {
        Some(token) => token.cancelled().await,
        None => std::future::pending().await,
    }
}

fn check(request: v1::WatchRequest) -> Result<WatchParams, Error> {
    let v1::WatchRequest {
        target,
        token,
        with_values,
        progress_interval,
        ..
    } = request.clone();
    let progress = match progress_interval.map(Duration::try_from) {
        None => PROGRESS_DEFAULT,
        Some(Ok(progress)) if (PROGRESS_MIN..=PROGRESS_MAX).contains(&progress) => progress,
        Some(_) => {
            let message = "must be between 100 ms and 1 min";
            return Err(Error::field("progress_interval", message));
        }
    };
    let target = target.try_into()?;
    Ok(WatchParams {
        target,
        options: ReadOptions::parse(ConsistencyParams {
            token,
            ..Default::default()
        })?,
        request,
        content: if with_values {
            ScanContent::Values
        } else {
            ScanContent::Records
        },
        progress,
    })
}

/// The outcome of asking one node for some shards.
#[derive(Default)]
pub(super) struct OpenResult {
    pub(super) sources: Vec<EventSource>,
    pub(super) refusals: Vec<(ShardId, ResumeError)>,
}

#[cfg(test)]
mod tests {
    use holdfast_error::Code;

    use super::*;

    #[test]
    fn invalid_watch_names_its_field() {
        let field = |change: fn(&mut v1::WatchRequest)| {
            let mut request = v1::WatchRequest {
                target: Some(v1::watch_request::Target::All(true)),
                ..Default::default()
            };
            change(&mut request);
            let error = check(request).err()?;
            assert_eq!(error.code(), Code::InvalidArgument);
            error.metadata("field").map(str::to_owned)
        };
        let interval = |seconds, nanos| Some(prost_types::Duration { seconds, nanos });
        assert_eq!(field(|_| ()), None);
        assert_eq!(field(|watch| watch.target = None).as_deref(), Some("key"));
        assert_eq!(
            field(|watch| watch.token = "nonsense".into()).as_deref(),
            Some("token")
        );
        for (seconds, nanos) in [(0, 0), (-1, 0), (0, 99_000_000), (61, 0)] {
            let request = v1::WatchRequest {
                target: Some(v1::watch_request::Target::All(true)),
                progress_interval: interval(seconds, nanos),
                ..Default::default()
            };
            let error = check(request).err().unwrap();
            assert_eq!(error.metadata("field"), Some("progress_interval"));
        }
    }
}
