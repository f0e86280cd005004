//! Lists the proxies' calls on this node, and holds the progress that their readers follow.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use holdfast_eviction::access_times::own_key;
use holdfast_fetch::{
    FetchOutcome, FetchReport, PendingFill,
    queue::table::{CallTable, TableCall},
};
use holdfast_policy::proxy::Disposition;
use holdfast_proto::{Key, Revision, ShardId, timeline::Millis};
use holdfast_upstream::http::reverse::{ProxyRequest, StoredResponse};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    Fault, ProxyRead, ProxyState,
    body::BodyBuffer,
    decide::share::{Audience, CallStage},
    entry::KeyEntry,
};

/// So many shared calls of one key overlap. Further readers share the next.
const OVERLAP_MAX: usize = 4;

#[derive(Default)]
pub(super) struct ProxiedCalls(Mutex<Calls>);

#[derive(Default)]
struct Calls {
    table: CallTable<Arc<SharedCall>>,
    last_number: u64,
}

/// One call to the origin.
pub(super) struct SharedCall {
    pub(super) number: u64,
    shard: ShardId,
    pub(super) request: ProxyRequest,
    /// The ID of the read that has sent the request, or 0.
    pub(super) read_id: u64,
    /// Other readers may wait for it.
    is_shared: bool,
    /// It waits for no other call of its key.
    pub(super) is_first: bool,
    /// A flight waits for its commit.
    pub(super) is_awaited: AtomicBool,
    progress: watch::Sender<Progress>,
    /// Cancelled once the origin has responded or been silent for long, so that another call may start.
    pub(super) settled: CancellationToken,
    pub(super) cancelled: CancellationToken,
}

#[derive(Clone, Default)]
pub(super) struct Progress {
    /// The claim is on its way to the leader.
    pub(super) is_claiming: bool,
    /// Since when the claim has been waiting for the running call of another node, on the monotonic clock.
    pub(super) awaits_call_since: Option<Duration>,
    pub(super) start: Option<Moment>,
    /// The origin has not responded within `fetch_timeout`.
    pub(super) is_silent: bool,
    /// The head of a response whose body is arriving, and may yet be stored.
    pub(super) arriving: Option<Arc<Received>>,
    /// The origin has done its part, and the outcome waits only for a commit.
    pub(super) is_committing: bool,
    pub(super) outcome: Option<Outcome>,
    /// The result for readers of other protocols, once the commit has ended.
    pub(super) report: Option<FetchReport>,
}

/// A monotonic time, with the shard's log time and its last known revision.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub(super) at: Duration,
    pub(super) log_time: Millis,
    pub(super) revision: Revision,
}

#[derive(Clone)]
pub(super) enum Outcome {
    Response(Arc<Received>),
    Failed(Fault, Option<Arc<Received>>),
    /// The key's entry or backoff has changed before the call was made, perhaps by a call that it `has_waited` for.
    Needless {
        /// The entry, for a node that does not hold its shard.
        found: Option<Box<KeyEntry>>,
        has_waited: bool,
    },
    /// The shard's leader cannot be reached, and this node does not hold the shard.
    Unavailable,
    /// The call has ended without a result. Its readers start over.
    Cancelled,
}

/// A response, and what its readers must know to share it.
pub(super) struct Received {
    pub(super) response: StoredResponse,
    /// The body, unless `response` has it.
    pub(super) body: Option<Arc<BodyBuffer>>,
    pub(super) disposition: Disposition,
    /// Set unless its status or headers reserve it for the call's own reader.
    pub(super) sharing: Option<Sharing>,
    /// The revision of its commit, or of the withdrawal or demotion that it stands for.
    pub(super) revision: Option<Revision>,
    /// Its entry, if readers get it ahead of the commit.
    pub(super) pending: Option<Arc<PendingFill>>,
    pub(super) age_ms: Millis,
}

pub(super) struct Sharing {
    pub(super) audience: Audience,
    /// It reflects the changes up to this revision.
    pub(super) revision: Revision,
}

/// Keeps a call in the table until it is dropped.
pub(super) struct ListedCall {
    state: Arc<ProxyState>,
    pub(super) key: Key,
    pub(super) call: Arc<SharedCall>,
    /// The call that must be settled before this one starts.
    pub(super) predecessor: Option<CancellationToken>,
}

/// The result of asking for a new call.
pub(super) enum Admission {
    Started(ListedCall),
    /// Another reader has just started one.
    Joined(Arc<SharedCall>),
}

impl ProxiedCalls {
    /// Returns the key's latest call that readers may wait for.
    pub(super) fn latest_shared(&self, key: &Key) -> Option<Arc<SharedCall>> {
        self.0.lock().latest_shared(key).cloned()
    }

    /// Returns the key's calls.
    pub(super) fn of(&self, key: &Key) -> Vec<Arc<SharedCall>> {
        self.0.lock().table.of(key).to_vec()
    }

    /// Returns the call that has sent a read's own request, unless it has ended.
    pub(super) fn running_for(&self, read: &ProxyRead) -> Option<Arc<SharedCall>> {
        self.of(&read.key).into_iter().find(|call| {
            read.id != 0 && call.read_id == read.id && call.progress().outcome.is_none()
        })
    }

    pub(super) fn oldest_start(&self, shard: ShardId) -> Option<Revision> {
        self.0.lock().table.oldest_start(shard)
    }
}

impl ProxyState {
    /// Adds a call. A shared one names the latest shared call that its reader has turned down, or 0.
    pub(super) fn admit(
        self: &Arc<Self>,
        key: &Key,
        shard: ShardId,
        request: &ProxyRequest,
        read_id: u64,
        shared_after: Option<u64>,
    ) -> Admission {
        let mut calls = self.calls.0.lock();
        if let Some((latest, known)) = calls.latest_shared(key).zip(shared_after)
            && latest.number > known
        {
            return Admission::Joined(latest.clone());
        }
        calls.last_number += 1;
        // A request's key is a slice of the whole message, which the call must not keep alive.
        let key = own_key(key).unwrap_or_else(|| key.clone());
        calls.table.limit_silent(&key);
        let mut unsettled = (calls.table.of(&key).iter().rev())
            .filter(|other| other.is_shared && !other.settled.is_cancelled());
        let predecessor = shared_after.and_then(|_| unsettled.nth(OVERLAP_MAX - 1));
        let call = Arc::new(SharedCall {
            number: calls.last_number,
            shard,
            request: request.clone(),
            read_id,
            is_shared: shared_after.is_some(),
            is_first: predecessor.is_none(),
            is_awaited: AtomicBool::new(false),
            progress: watch::Sender::default(),
            settled: CancellationToken::new(),
            cancelled: CancellationToken::new(),
        });
        let listed = ListedCall {
            state: self.clone(),
            predecessor: predecessor.map(|other| other.settled.clone()),
            key: key.clone(),
            call: call.clone(),
        };
        calls.table.add(key, call);
        Admission::Started(listed)
    }
}

impl Calls {
    fn latest_shared(&self, key: &Key) -> Option<&Arc<SharedCall>> {
        self.table.of(key).iter().rfind(|call| call.is_shared)
    }
}

impl TableCall for SharedCall {
    fn shard(&self) -> ShardId {
        self.shard
    }

    fn started(&self) -> Option<Revision> {
        self.start().map(|start| start.revision)
    }

    fn is_silent(&self) -> bool {
        matches!(self.progress().stage(), CallStage::Silent)
    }

    fn has_readers(&self) -> bool {
        SharedCall::has_readers(self)
    }

    fn cancel(&self) {
        self.cancelled.cancel();
    }
}

impl Progress {
    pub(super) fn stage(&self) -> CallStage {
        match &self.outcome {
            Some(Outcome::Response(received)) => match received.audience() {
                Audience::Within(reusable_for) => CallStage::Responded { reusable_for },
                Audience::OwnReader => CallStage::Closed,
            },
            Some(_) => CallStage::Closed,
            None if self.is_silent && self.arriving.is_none() && !self.is_committing => {
                CallStage::Silent
            }
            None if self.start.is_some() => CallStage::Running,
            None => CallStage::Queued,
        }
    }

    /// Returns since when the origin has had this call's request, or that of the call which it waits for.
    pub(super) fn sent_at(&self) -> Option<Duration> {
        self.awaits_call_since.or(self.start.map(|start| start.at))
    }
}

impl Received {
    pub(super) fn audience(&self) -> Audience {
        self.sharing
            .as_ref()
            .map_or(Audience::OwnReader, |sharing| sharing.audience)
    }
}

impl SharedCall {
    /// Makes the caller a reader, until it drops the result.
    pub(super) fn subscribe(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    pub(super) fn has_readers(&self) -> bool {
        self.readers() > 0
    }

    pub(super) fn readers(&self) -> usize {
        self.progress.receiver_count()
    }

    /// Resolves once the call has no readers.
    pub(super) async fn abandoned(&self) {
        self.progress.closed().await;
    }

    pub(super) fn progress(&self) -> watch::Ref<'_, Progress> {
        self.progress.borrow()
    }

    pub(super) fn start(&self) -> Option<Moment> {
        self.progress.borrow().start
    }

    pub(super) fn publish(&self, change: impl FnOnce(&mut Progress)) {
        self.progress.send_modify(change);
    }

    pub(super) fn respond(&self, received: Received) {
        let outcome = Outcome::Response(Arc::new(received));
        self.publish(|progress| progress.outcome = Some(outcome));
    }
}

impl Drop for ListedCall {
    fn drop(&mut self) {
        let is_own = |call: &Arc<SharedCall>| Arc::ptr_eq(call, &self.call);
        self.state.calls.0.lock().table.remove(&self.key, is_own);
        self.call.settled.cancel();
        self.call.publish(|progress| {
            progress.outcome.get_or_insert(Outcome::Cancelled);
            progress
                .report
                .get_or_insert(FetchOutcome::NotLeading.into());
        });
    }
}
