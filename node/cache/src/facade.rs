//! Builds the parts of the cache, and passes each public method to its part. Only this file can reach
//! the fields of [`Cache`].

use std::sync::{Arc, Weak};

use arc_swap::Guard;
use holdfast_error::Error;
use holdfast_fetch::Refresher;
use holdfast_policy::rules::{CurrentRules, Rules};
use holdfast_proto::v1;
use holdfast_raft::Replicas;
use holdfast_request::{Call, raft_events};
use holdfast_telemetry::metrics::Metrics;
use tokio_util::sync::CancellationToken;

use crate::{
    Acknowledged, Settings,
    fanout::{inspect::Inspector, query::Fanout},
    manual_refresh::ManualRefresh,
    read::{
        ReadPath, atomic::AtomicReads, forward::ConsistencyGate, freshness::Evaluator,
        hits::HitReader, lease::Leases, remote::RemoteReads, unheld::UnheldReads,
    },
    relay::{CallHandler, Relay, coalesce::SharedCalls},
    router::{Router, leaders::LeaderHints, tokens::SessionTokens},
    tracking::Tracker,
    txn::{EntryLoader, turns::Turns},
    upstreams::UpstreamAdmin,
    watch::{WatchStream, Watches},
    write::{Mutation, WritePath, pause::WritePauses, propagation::Propagation, purge::Purges},
};

/// The entry point for all protocol front ends. One per node.
pub struct Cache {
    router: Router,
    rules: CurrentRules,
    refresher: Arc<Refresher>,
    tokens: Arc<SessionTokens>,
    leaders: Arc<LeaderHints>,
    gate: Arc<ConsistencyGate>,
    evaluator: Arc<Evaluator>,
    loader: Arc<EntryLoader>,
    turns: Arc<Turns>,
    pauses: Arc<WritePauses>,
    writes: Arc<WritePath>,
    purges: Arc<Purges>,
    leases: Arc<Leases>,
    hits: Arc<HitReader>,
    remote: Arc<RemoteReads>,
    reads: Arc<ReadPath>,
    atomic: Arc<AtomicReads>,
    fanout: Arc<Fanout>,
    refreshes: Arc<ManualRefresh>,
    upstreams: Arc<UpstreamAdmin>,
    watches: Arc<Watches>,
    tracker: Arc<Tracker>,
}

macro_rules! accessors {
    ($($vis:vis $field:ident: $type:ty,)+) => {$(
        #[inline]
        $vis fn $field(&self) -> &$type {
            &self.$field
        }
    )+};
}

impl Cache {
    pub fn new(
        replicas: Arc<Replicas>,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        settings: Settings,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this: &Weak<Self>| {
            let router = Router::new(replicas);
            let tokens = SessionTokens::new(&router);
            let relay = Relay::new(&router, &(this.clone() as Weak<dyn CallHandler>));
            let gate = ConsistencyGate::new(&router, &refresher, &settings, &metrics);
            let evaluator = Evaluator::new(&rules, &refresher, &metrics);
            let loader = EntryLoader::new(&router, &rules, &relay);
            let pauses = WritePauses::new(&router);
            let purges = Purges::new(&router, &tokens, &refresher, &Propagation::new(&router));
            let writes = WritePath::new(&router, &tokens, &rules, &refresher, &pauses, &purges);
            let leases = Leases::new(
                &router, &tokens, &rules, &gate, &evaluator, &relay, &writes, &metrics,
            );
            let hits = HitReader::new(&router, &rules, &refresher);
            let unheld = UnheldReads::new(&router, &rules, &refresher, &gate, &evaluator);
            let shared = SharedCalls::new(&router, &relay, &metrics);
            let remote = RemoteReads::new(&router, &relay, &shared, &unheld, &metrics);
            let reads = ReadPath::new(
                &router, &tokens, &rules, &refresher, &gate, &evaluator, &hits, &remote, &leases,
            );
            let inspector = Inspector::new(&router, &tokens, &rules, &refresher, &evaluator);
            let fanout = Fanout::new(&router, &gate, &inspector);
            let events = raft_events::observer(&metrics);
            Self {
                leaders: LeaderHints::new(&router),
                turns: Turns::new(&router),
                atomic: AtomicReads::new(&router, &evaluator, &reads, &writes),
                refreshes: ManualRefresh::new(
                    &router, &tokens, &rules, &refresher, &gate, &relay, &purges,
                ),
                upstreams: UpstreamAdmin::new(&router, &rules, &refresher, &fanout),
                watches: Watches::new(&router, &rules, &gate, &metrics),
                tracker: Tracker::new(&router, &rules, &refresher, &hits, events),
                router,
                rules,
                refresher,
                tokens,
                gate,
                evaluator,
                loader,
                pauses,
                writes,
                purges,
                leases,
                hits,
                remote,
                reads,
                fanout,
            }
        })
    }

    /// Ends every watch, and the tracking of keys. Clients resume on another node.
    pub async fn stop(&self) {
        self.tracker.stop().await;
        self.watches.stop().await;
    }

    pub async fn get(
        &self,
        request: v1::GetRequest,
        call: &Call,
    ) -> Result<v1::GetResponse, Error> {
        Ok(self.reads.get(request, call).await?.0)
    }

    pub async fn batch_get(
        &self,
        request: v1::BatchGetRequest,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        self.reads.batch_get(request, call).await
    }

    /// Reads stored values of one slot, and shows each transaction entirely or not at all.
    pub async fn atomic_get(
        &self,
        request: v1::AtomicGetRequest,
        call: &Call,
    ) -> Result<v1::AtomicGetResponse, Error> {
        self.atomic.get(request, call).await
    }

    /// Replaces a key's value, times and tags, by the policies of the key's leader.
    pub async fn set(
        &self,
        request: v1::SetRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::SetResponse>, Error> {
        self.writes.write_one(Mutation::Set(request), call).await
    }

    /// Gives a key's value new times. This node's policies apply, because a Touch carries no value
    /// that the leader's could refuse.
    pub async fn touch(
        &self,
        request: v1::TouchRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::TouchResponse>, Error> {
        self.writes.write_one(Mutation::Touch(request), call).await
    }

    /// Removes a key, or all keys in a scope. A fetch that began earlier cannot undo this.
    pub async fn delete(
        &self,
        request: v1::DeleteRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::DeleteResponse>, Error> {
        self.writes.write_one(Mutation::Delete(request), call).await
    }

    /// Marks a key, or all keys in a scope, as stale. They are refreshed, and served meanwhile.
    pub async fn invalidate(
        &self,
        request: v1::InvalidateRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::InvalidateResponse>, Error> {
        self.writes
            .write_one(Mutation::Invalidate(request), call)
            .await
    }

    /// Stores the value computed under a lease, unless the key has changed since the grant.
    pub async fn complete_lease(
        &self,
        request: v1::CompleteLeaseRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::CompleteLeaseResponse>, Error> {
        self.leases.complete(request, call).await
    }

    /// Releases a lease to the next reader; after a failure, only once a backoff has passed.
    pub async fn abandon_lease(
        &self,
        request: v1::AbandonLeaseRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::AbandonLeaseResponse>, Error> {
        self.leases.abandon(request, call).await
    }

    pub async fn refresh(
        self: &Arc<Self>,
        request: v1::RefreshRequest,
        call: &Call,
    ) -> Result<v1::RefreshResponse, Error> {
        self.refreshes.refresh(request, call).await
    }

    pub async fn watch(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        call: &Call,
    ) -> Result<WatchStream, Error> {
        self.watches.watch(request, call).await
    }

    pub async fn list_upstreams(&self, call: &Call) -> Result<v1::ListResponse, Error> {
        Ok(self.upstreams.list(call).await?.0)
    }

    /// Like [`Self::list_upstreams`], and also suggests lifetimes for their proxies.
    pub async fn list_upstreams_with_advice(
        &self,
        call: &Call,
    ) -> Result<(v1::ListResponse, v1::SuggestLifetimesResponse), Error> {
        self.upstreams.list(call).await
    }

    /// Pauses or resumes an upstream in every shard. Safe to retry if the outcome is unknown.
    pub async fn pause_upstream(
        &self,
        name: String,
        paused: bool,
        call: &Call,
    ) -> Result<(), Error> {
        self.upstreams.pause(name, paused, call).await
    }

    /// Returns a token that is cancelled when [`Self::stop`] begins.
    pub fn stopping(&self) -> &CancellationToken {
        self.watches.stopping()
    }

    /// Borrows the rules without a write to their reference count. A thread has few such guards, so a
    /// request that waits should clone the `Arc` instead.
    pub fn rules(&self) -> Guard<Arc<Rules>> {
        self.rules.load()
    }

    /// Has the proxies' pending fills under a prefix committed, for a request that reads the replicas.
    pub(crate) async fn flush_fills(&self, prefix: &[u8], call: &Call) {
        let fills = self.refresher.fills();
        Box::pin(fills.flush_prefix(prefix, &call.deadline)).await;
    }

    accessors! {
        pub router: Router,
        pub tokens: SessionTokens,
        pub leaders: LeaderHints,
        pub gate: Arc<ConsistencyGate>,
        pub(crate) evaluator: Arc<Evaluator>,
        pub loader: Arc<EntryLoader>,
        pub turns: Turns,
        pub pauses: Arc<WritePauses>,
        pub writes: WritePath,
        pub purges: Arc<Purges>,
        pub hits: HitReader,
        pub remote: RemoteReads,
        pub reads: ReadPath,
        pub atomic: AtomicReads,
        pub fanout: Arc<Fanout>,
        pub(crate) refreshes: Arc<ManualRefresh>,
        pub upstreams: UpstreamAdmin,
        pub watches: Arc<Watches>,
        pub tracker: Arc<Tracker>,
    }
}
