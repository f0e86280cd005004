//! Finds a source for each shard of a watch: the local replica, or else one holder after another.
//!
//! Replicas retain different histories, and one that a move has just created has almost none. A watch
//! therefore fails with COMPACTED only after every holder within reach has been asked.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::future::join_all;
use holdfast_error::{Code, Error};
use holdfast_proto::{Revision, ShardId, Token, peer::WatchCursor, reason};
use holdfast_raft::{Deadline, Route};

use super::{
    EventSource, Watch,
    follow::RelayedShards,
    local::{ResumeError, ShardWatch},
};
use crate::watch::OpenResult;

/// How long a new watch looks for holders, and any watch for one with a longer history.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a running watch looks for holders before it ends: enough for an election.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one holder may take to reach the cursors.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const RESUME_PAUSE: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Local,
    Peer(u64),
}

/// One round of the search for a shard's source.
#[derive(Default)]
struct SourceSearch {
    cursor: WatchCursor,
    asked: Vec<Holder>,
    /// The start of the longest history among the holders whose history is too short.
    oldest: Option<Revision>,
    /// The last refusal for another reason.
    error: Option<Error>,
}

impl Watch {
    /// Finds the sources of a new watch.
    pub(super) async fn begin(
        &mut self,
        cursors: Vec<WatchCursor>,
        deadline: &Deadline,
    ) -> Result<(), Error> {
        self.attach(cursors, SEARCH_TIMEOUT, deadline).await
    }

    /// Finds new sources for the detached shards.
    pub(super) async fn resume(&mut self) -> Result<(), Error> {
        // A source that fails as soon as it is attached must not make the watch spin.
        tokio::time::sleep(RESUME_PAUSE).await;
        let cursors = self.detached.drain(..).map(|shard| shard.cursor).collect();
        let deadline = self.watches.router.clock().deadline(RESUME_TIMEOUT);
        self.attach(cursors, RESUME_TIMEOUT, &deadline).await
    }

    /// Opens the shards on this node's replicas.
    pub(super) async fn open_local(
        &self,
        cursors: &[WatchCursor],
        deadline: &Deadline,
    ) -> OpenResult {
        let mut opening = Vec::with_capacity(cursors.len());
        for cursor in cursors {
            opening.push(ShardWatch::open(self, cursor, deadline));
        }
        let mut opened = OpenResult::default();
        for (result, cursor) in join_all(opening).await.into_iter().zip(cursors) {
            match result {
                Ok(shard) => opened.sources.push(EventSource::Local(shard)),
                Err(refusal) => opened.refusals.push((cursor.shard, refusal)),
            }
        }
        opened
    }

    /// Gives every shard a source. Asks the holders again and again for up to `timeout`.
    async fn attach(
        &mut self,
        cursors: Vec<WatchCursor>,
        timeout: Duration,
        deadline: &Deadline,
    ) -> Result<(), Error> {
        let (retries, history_retries) =
            (deadline.at_most(timeout), deadline.at_most(SEARCH_TIMEOUT));
        let mut searches: BTreeMap<_, _> = cursors.into_iter().map(SourceSearch::entry).collect();
        loop {
            self.check_can_continue()?;
            let requests = self.next_requests(&mut searches);
            let is_last_round = requests.is_empty();
            let mut opening = Vec::with_capacity(requests.len());
            for (holder, cursors) in &requests {
                opening.push(self.open(*holder, cursors, deadline));
            }
            for opened in join_all(opening).await {
                self.record(opened, &mut searches)?;
            }
            let Some(failed) = searches.values().next() else {
                return Ok(());
            };
            if !is_last_round && !deadline.has_passed() {
                continue;
            }
            let is_compacted = |search: &SourceSearch| {
                search.oldest.is_some() && (search.error.is_none() || history_retries.has_passed())
            };
            if is_last_round && searches.values().any(is_compacted) {
                return Err(self.compacted(&searches)?);
            }
            if retries.has_passed() {
                let error = failed.error.clone();
                let error = error.filter(|error| error.code() == Code::Unavailable);
                return Err(error.unwrap_or_else(|| no_holder(failed.cursor.shard)));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            let cursors = searches.into_values().map(|search| search.cursor);
            searches = cursors.map(SourceSearch::entry).collect();
        }
    }

    /// Groups the shards by the next holder to ask. A holder that already relays other shards gets one
    /// new stream for all of them.
    fn next_requests(
        &mut self,
        searches: &mut BTreeMap<ShardId, SourceSearch>,
    ) -> BTreeMap<Holder, Vec<WatchCursor>> {
        let mut requests: BTreeMap<Holder, Vec<WatchCursor>> = BTreeMap::new();
        for (&shard, search) in searches.iter_mut() {
            let route = self.watches.router.route_to(shard);
            if let Some(holder) = route.and_then(|route| search.next_holder(route)) {
                let cursor = search.cursor.clone();
                requests.entry(holder).or_default().push(cursor);
            }
        }
        self.sources.retain(|source| {
            let EventSource::Relayed(relay) = source else {
                return true;
            };
            let holder = Holder::Peer(relay.holder());
            let Some(cursors) = requests.get_mut(&holder) else {
                return true;
            };
            for progress in source.progress() {
                cursors.push(progress.cursor.clone());
                let (shard, mut search) = SourceSearch::entry(progress.cursor);
                search.asked.push(holder);
                searches.insert(shard, search);
            }
            false
        });
        requests
    }

    async fn open(
        &self,
        holder: Holder,
        cursors: &[WatchCursor],
        deadline: &Deadline,
    ) -> OpenResult {
        let attempt = deadline.at_most(OPEN_TIMEOUT);
        match holder {
            Holder::Local if self.watches.router.is_placed() => {
                self.open_local(cursors, &attempt).await
            }
            Holder::Local => self.open_local(cursors, deadline).await,
            Holder::Peer(id) => Box::pin(RelayedShards::open(self, id, cursors, &attempt)).await,
        }
    }

    /// Adds a node's sources to the watch. Fails on a refusal that every holder would repeat.
    fn record(
        &mut self,
        opened: OpenResult,
        searches: &mut BTreeMap<ShardId, SourceSearch>,
    ) -> Result<(), Error> {
        for progress in opened.sources.iter().flat_map(EventSource::progress) {
            searches.remove(&progress.cursor.shard);
        }
        self.sources.extend(opened.sources);
        for (shard, refusal) in opened.refusals {
            let Some(search) = searches.get_mut(&shard) else {
                continue;
            };
            match refusal {
                ResumeError::Compacted(oldest) => {
                    search.oldest = Some(oldest.min(search.oldest.unwrap_or(oldest)));
                }
                ResumeError::Failed(error)
                    if self.watches.router.is_placed()
                        && matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) =>
                {
                    search.error = Some(error);
                }
                ResumeError::Failed(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the error for a history that is too short, with the oldest token that a watch can start at.
    fn compacted(&self, searches: &BTreeMap<ShardId, SourceSearch>) -> Result<Error, Error> {
        let mut oldest = Token::new(self.watches.router.require_peers()?.identity().epoch);
        for progress in self.progress() {
            oldest.see(progress.cursor.shard, progress.cursor.after());
        }
        for (&shard, search) in searches {
            oldest.see(shard, search.oldest.unwrap_or(search.cursor.after()));
        }
        let subject = if self.watches.router.is_placed() {
            "no holder still retains"
        } else {
            "this node no longer retains"
        };
        let message =
            format!("{subject} all changes after the token; start a new watch without it");
        Ok(Error::new(reason::COMPACTED, message)
            .with(reason::FIELD, "token")
            .with(reason::OLDEST, URL_SAFE_NO_PAD.encode(oldest.encode())))
    }
}

impl SourceSearch {
    fn entry(cursor: WatchCursor) -> (ShardId, Self) {
        let search = Self {
            cursor,
            ..Self::default()
        };
        (search.cursor.shard, search)
    }

    /// Returns the best holder that this round has not asked yet.
    fn next_holder(&mut self, route: &Route) -> Option<Holder> {
        let (local, peers) = (route.local().map(|_| Holder::Local), route.holders());
        let peers = peers.iter().copied().map(Holder::Peer);
        let mut holders = local.into_iter().chain(peers);
        let holder = holders.find(|holder| !self.asked.contains(holder))?;
        self.asked.push(holder);
        Some(holder)
    }
}

/// Fails with NOT_READY, on which clients try another node. On NO_LEADER they would wait for this one.
fn no_holder(shard: ShardId) -> Error {
    let message = format!("no node that holds shard {shard} responds; retry later");
    Error::new(reason::NOT_READY, message)
}
