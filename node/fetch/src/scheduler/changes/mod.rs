//! Applies change notifications from upstreams: a changed key is invalidated and refetched, and a
//! changed tag is invalidated. The invalidation is replicated, so that any later fetch is in full.
//!
//! Every node listens, and the leader of the key's shard acts, as does a holder in failover mode.
//! Notifications that were missed or could not be applied are made up for by [`recovery`].

mod recovery;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{join, join_all},
};
use holdfast_eviction::access_times::AccessTimes;
use holdfast_policy::rules::Rules;
use holdfast_proto::{
    Key, Scope,
    peer::{AddBarrier, Invalidate, command::Op, outcome},
};
use holdfast_raft::{Replica, task};
use holdfast_upstream::{ChangeFeed, Upstream, UpstreamEvent};
use tokio::sync::Notify;

use self::recovery::GapRecovery;
use crate::{
    commands::commit, context::NodeContext, due::ROUNDING_MS, failover::Failover, flight::Flights,
    queues::FetchQueues, verdicts::Breakers,
};

/// Maximum concurrent invalidations, which are batched into shared commits.
const CONCURRENT_INVALIDATIONS: usize = 256;

pub(crate) struct ChangeListener {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) queues: Arc<FetchQueues>,
    pub(crate) breakers: Arc<Breakers>,
    pub(crate) failover: Arc<Failover>,
    pub(crate) flights: Arc<Flights>,
    pub(crate) access_times: Arc<AccessTimes>,
}

struct FollowedUpstream {
    upstream: Arc<Upstream>,
    /// Signals, by shard, that notifications may have been lost.
    gaps: Vec<Arc<Notify>>,
    has_subscribed: AtomicBool,
}

impl ChangeListener {
    /// Listens to the configured upstreams, and starts over after a reload.
    pub(crate) async fn run(self: Arc<Self>) {
        if !self.node.wait_for_membership().await {
            return;
        }
        let mut reloaded = self.node.reloaded.subscribe();
        loop {
            let rules = self.node.rules.load_full();
            for queue in self.queues.all().values() {
                queue.gaps.retain(|_| false);
            }
            let feeds = ChangeFeed::of_all(rules.upstreams()).into_iter();
            let followed = join_all(feeds.map(|feed| self.follow_feed(&rules, feed)));
            tokio::select! {
                _ = reloaded.changed() => {}
                () = async {
                    followed.await;
                    std::future::pending().await
                } => {}
            }
        }
    }

    async fn follow_feed(self: &Arc<Self>, rules: &Arc<Rules>, feed: ChangeFeed) {
        let shards = self.node.replicas.shards();
        let followed = |upstream| FollowedUpstream {
            upstream,
            gaps: (0..shards).map(|_| Arc::default()).collect(),
            has_subscribed: AtomicBool::new(false),
        };
        let all: &Vec<FollowedUpstream> = &feed.upstreams.into_iter().map(followed).collect();
        let recover = |replica: Arc<Replica>| {
            let recoveries = all.iter().map(|followed| {
                let gap = followed.gaps[replica.shard() as usize].clone();
                // A replica that opens later has missed the subscription, which is the first gap.
                if followed.has_subscribed.load(Ordering::Relaxed) {
                    gap.notify_one();
                }
                let recovery = GapRecovery {
                    listener: self.clone(),
                    rules: rules.clone(),
                    queue: self.queues.get(followed.upstream.name()),
                    replica: replica.clone(),
                    gap,
                };
                recovery.run()
            });
            join_all(recoveries).map(drop)
        };
        let apply = |(index, event): (usize, UpstreamEvent)| async move {
            let upstream = &all[index].upstream;
            if matches!(event, UpstreamEvent::Subscribed) {
                all[index].has_subscribed.store(true, Ordering::Relaxed);
            }
            let concerned = match event {
                UpstreamEvent::TagChanged(_) => &all[..],
                _ => &all[index..=index],
            };
            let replicas = match &event {
                UpstreamEvent::Changed(key) => {
                    if let Some(first) = self.node.stand_in(key) {
                        self.failover.add_notice(upstream.name(), first, &event);
                    }
                    Vec::from_iter(self.node.replica_of(key).map(|it| it.into_owned()))
                }
                _ => self.node.replicas.held().to_vec(),
            };
            let mut tasks = Vec::with_capacity(replicas.len());
            for replica in replicas {
                let (name, event) = (upstream.name().to_owned(), event.clone());
                let applied = self.clone().apply_event(name, replica.clone(), event);
                // In its own task, so that a reload does not interrupt it.
                tasks.push((replica.shard(), task::spawn(applied)));
            }
            for (shard, applied) in tasks {
                if !applied.await.unwrap_or(false) {
                    for followed in concerned {
                        followed.gaps[shard as usize].notify_one();
                    }
                }
            }
        };
        let applied = feed
            .events
            .for_each_concurrent(CONCURRENT_INVALIDATIONS, apply)
            .boxed();
        let recovered = self.node.replicas.for_each_replica(recover).boxed();
        join(recovered, applied).await;
    }

    /// Applies an event to one shard. Returns false if that leaves a gap.
    async fn apply_event(
        self: Arc<Self>,
        upstream: String,
        replica: Arc<Replica>,
        event: UpstreamEvent,
    ) -> bool {
        if let Some(key) = self.failover.add_notice(&upstream, &replica, &event)
            && self.node.is_failing_over(&replica)
        {
            // The new value must count as fetched after the notification.
            tokio::time::sleep(Duration::from_millis(2 * ROUNDING_MS)).await;
            self.flights.refetch_changed(key);
        }
        match event {
            UpstreamEvent::Changed(key) => self.apply_change(&upstream, &key).await,
            UpstreamEvent::TagChanged(tag) => self.invalidate_tag(&upstream, &replica, tag).await,
            _ => false,
        }
    }

    /// Returns false if this node does not lead the shard or cannot commit.
    async fn invalidate_tag(&self, upstream: &str, replica: &Replica, tag: String) -> bool {
        if replica.leads().is_none() {
            return false;
        }
        let op = Op::AddBarrier(AddBarrier {
            scope: Some(Scope::Tag(tag).into()),
            deletes: false,
        });
        let error = match commit(replica, op).await {
            Ok(Some(outcome::Result::Rejected(rejected))) => rejected.message,
            Ok(_) => return true,
            Err(error) => error.to_string(),
        };
        tracing::warn!(upstream, %error, "cannot invalidate a changed tag; the upstream's entries will be refetched");
        false
    }

    /// Invalidates and refetches `key` if it belongs to `upstream` and is stored or being fetched.
    /// Returns false if this node does not lead the key's shard or cannot commit.
    async fn apply_change(&self, upstream: &str, key: &Key) -> bool {
        let rules = self.node.rules.load_full();
        let policy = rules.policy(key);
        let Some(policy) = policy.filter(|policy| *policy.upstream == *upstream) else {
            return true;
        };
        let replica = self.node.replica_of(key);
        let Some(replica) = replica.filter(|replica| replica.leads().is_some()) else {
            return false;
        };
        // Check the flight first: it may be about to store the old value.
        let is_in_flight = self.queues.in_flight_since(key, policy).is_some()
            || self.queues.get(upstream).has_late(key);
        if !is_in_flight && matches!(replica.peek(key).await, Ok(None)) {
            return true;
        }
        let op = Op::Invalidate(Invalidate {
            key: key.as_bytes().clone(),
        });
        match commit(&replica, op).await {
            Ok(Some(outcome::Result::Done(done))) => {
                if done.existed {
                    self.flights.refetch_changed(key);
                }
                true
            }
            Ok(_) => false,
            Err(error) => {
                tracing::warn!(upstream, %error, "cannot invalidate a changed key; it will be revalidated");
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::{future::BoxFuture, stream::BoxStream};
    use holdfast_policy::Policies;
    use holdfast_raft::Clock;
    use holdfast_upstream::{
        CacheDirectives, Content, Embedded, FetchFailed, FetchParams, Fetched, Limits, Shared,
        Source, SourceChanges, Spec, Upstreams, Value,
    };
    use tokio::sync::watch;
    use tokio_stream::wrappers::WatchStream;

    use super::*;
    use crate::{
        commands::COMMIT_TIMEOUT,
        test_support::{Node, key, policy},
    };

    /// Gives the number of the call, and tells of a key once somebody says that it has changed.
    #[derive(Debug)]
    struct NotifyingSource {
        calls: AtomicUsize,
        changed: watch::Sender<Option<Key>>,
    }

    impl Source for NotifyingSource {
        fn fetch<'a>(&'a self, _: FetchParams<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
            let call = self.calls.fetch_add(1, Ordering::SeqCst) + 1;
            let fetched = Fetched {
                content: Content::Value(Value {
                    body: call.to_string().into(),
                    content_type: String::new(),
                }),
                http_directives: None,
                said: CacheDirectives::default(),
                validators: None,
            };
            Box::pin(std::future::ready(Ok(fetched)))
        }

        fn changes(&self) -> &dyn SourceChanges {
            self
        }
    }

    impl SourceChanges for NotifyingSource {
        fn events(&self) -> Option<BoxStream<'static, UpstreamEvent>> {
            let changed = WatchStream::from_changes(self.changed.subscribe());
            let changed = changed.filter_map(std::future::ready);
            Some(changed.map(UpstreamEvent::Changed).boxed())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn change_notification_refetches_an_unread_key() {
        let (_, node) = Node::alone(policy()).await;
        let source = Arc::new(NotifyingSource {
            calls: AtomicUsize::new(0),
            changed: watch::Sender::new(None),
        });
        let spec = Spec::Embedded(Embedded(source.clone()));
        let (limits, shared) = (Limits::default(), Shared::new(Clock::system()));
        let upstream = Upstream::new("u".to_owned(), &spec, limits, &Arc::default(), &shared);
        let rules = Rules::new(
            Policies::from_iter([policy()]),
            Upstreams::from_iter([upstream.unwrap()]),
        );
        node.obeys(rules);
        node.fetch(&key("a"), COMMIT_TIMEOUT).await;
        node.applied(|node| node.value(&key("a")).as_deref() == Some("1"))
            .await;
        // Nothing is stored of this one, and nobody wants it.
        while source.changed.receiver_count() == 0 {
            tokio::task::yield_now().await;
        }
        source.changed.send_replace(Some(key("absent")));
        source.changed.send_replace(Some(key("a")));
        node.applied(|node| node.value(&key("a")).as_deref() == Some("2"))
            .await;
        assert_eq!(source.calls.load(Ordering::SeqCst), 2);
    }
}
