//! Sends a follower's reads to the leader: due and short-lived keys promptly, the rest once a second,
//! and all known access times to a new leader. This bypasses the Raft log; if a report is lost with its
//! leader, the key's next reader requests the refresh.
//!
//! Messages are bounded, with one in flight per shard. A key that was read on any node stays
//! refreshed across leader changes and moves, as long as a holder that knows of the read is alive.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use holdfast_eviction::access_times::{Access, KeyHash, ReadReport, ReadScale};
use holdfast_policy::Refresh;
use holdfast_proto::{Key, ShardId, peer::ReportReadsRequest, timeline::Millis};
use holdfast_raft::{InMemory, Leader, task};
use holdfast_upstream::directives::millis;

use super::{LastReport, ReadTracker};
use crate::{outcome::Need, queue::FetchCause};

/// The batching interval for due keys.
const DUE_EVERY: Duration = Duration::from_millis(50);
/// Replaces it on a node without upstreams, where no key is due.
const WITHOUT_UPSTREAMS_EVERY: Duration = Duration::from_millis(100);
/// The batching interval for read keys.
const READ_EVERY: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_millis(500);
/// Access times per message: about 900 KiB.
const TIMES_MAX: usize = 50_000;
/// Keys per message: a few MiB even with the longest keys.
const KEYS_MAX: usize = 4_000;
/// How often a node that has given up a shard tries to send its access times to the leader.
const HANDOVER_ATTEMPTS: usize = 10;

impl ReadTracker {
    pub(crate) async fn report_reads(&self) {
        let mut reconfigured = self.node.reconfigured.subscribe();
        let (mut waited, mut is_synced) = (Duration::ZERO, false);
        loop {
            let interval = if self.node.has_upstreams() {
                DUE_EVERY
            } else {
                WITHOUT_UPSTREAMS_EVERY
            };
            task::until_next(interval).await;
            waited += interval;
            self.access_times.tick();
            if !is_synced || matches!(reconfigured.has_changed(), Ok(true)) {
                reconfigured.mark_unchanged();
                is_synced = self.sync_access_times().await;
            }
            let has_reads = waited >= READ_EVERY;
            if has_reads {
                waited = Duration::ZERO;
            }
            let is_idle = has_reads && !self.access_times.take_activity();
            let report = self.access_times.take_report(has_reads);
            let by_shard = self.by_shard(report).into_iter();
            let reports = by_shard.map(|(shard, report)| self.report(shard, report));
            futures::future::join_all(reports).await;
            if is_idle && is_synced {
                tokio::select! {
                    () = self.access_times.activity() => {}
                    _ = reconfigured.changed() => is_synced = false,
                }
                waited = READ_EVERY;
            }
        }
    }

    /// Handles a follower's report, truncated to the size limit of one message.
    pub(crate) fn receive_report(&self, mut report: ReadReport) {
        report.read.truncate(KEYS_MAX);
        report.due.truncate(KEYS_MAX);
        self.apply_report(report);
    }

    /// Records reported reads, and refreshes the keys that are due.
    fn apply_report(&self, report: ReadReport) {
        let rules = self.node.rules.load();
        let apply = |(key, read_at): &(Key, Millis), due: bool| {
            let Some(replica) = self.node.replica_of(key) else {
                return;
            };
            // A report may be late, and the key refreshed since.
            let read_at = replica.now().min(*read_at);
            let Some(policy) = rules.policy(key) else {
                let hashed = KeyHash::of(key);
                return self
                    .access_times
                    .record(hashed, read_at, ReadScale::Unscored);
            };
            let view = match replica.in_memory(key) {
                InMemory::Found(view) => Some(view),
                InMemory::Absent | InMemory::Unknown => None,
            };
            let assumed = ReadScale::Assumed(millis(policy.ttl));
            let scale = view.as_ref().map_or(assumed, ReadScale::of);
            self.access_times.record(KeyHash::of(key), read_at, scale);
            // A key that was not due when it was read may have become due in transit.
            let cause = match policy.refresh {
                _ if due => FetchCause::Requested,
                Refresh::Never => return,
                // The reader of an expired entry has asked for a call itself.
                _ if view.is_some_and(|view| read_at >= view.timeline().stale_until()) => return,
                _ if rules.policy_set().explicit(key).refreshes_by_rate => FetchCause::Due,
                _ => FetchCause::Requested,
            };
            self.flights
                .request_refresh_with(policy, &replica, key, cause, Need::IfDue);
        };
        report.read.iter().for_each(|read| apply(read, false));
        report.due.iter().for_each(|read| apply(read, true));
    }

    /// Records another node's access times from before this node led the shard.
    pub(crate) fn receive_access_times(
        &self,
        shard: ShardId,
        hashes: &[u64],
        read_at: &[Millis],
        rates: &[u32],
    ) {
        for ((&hash, &at), &rate) in hashes.iter().zip(read_at).zip(rates).take(TIMES_MAX) {
            let access = Access::from_peer(at, rate);
            self.access_times.merge(KeyHash(hash), access);
        }
        if !hashes.is_empty() {
            self.scheduler.request_rescan(shard);
        }
    }

    /// Sends all known access times once to the leader of each of this node's shards. They include the
    /// reads reported to this node while it led. Returns whether every shard has a leader that has them.
    pub(crate) async fn sync_access_times(&self) -> bool {
        let (mut informed, mut is_complete) = (BTreeSet::new(), true);
        for replica in self.node.replicas.held().iter() {
            let (shard, leader) = (replica.shard(), replica.leader());
            is_complete &= self.inform_leader(shard, leader, &mut informed).await;
        }
        is_complete
    }

    /// Sends the access times of a shard that this node has given up, unless the leader has them. The
    /// replica may have closed before it heard of that leader.
    pub(crate) async fn hand_over_access_times(&self, shard: ShardId) {
        for _ in 0..HANDOVER_ATTEMPTS {
            let route = self.node.replicas.route_to(shard);
            let (leader, informed) = (route.and_then(|it| it.leader()), &mut BTreeSet::new());
            if self.inform_leader(shard, leader, informed).await {
                return;
            }
            tokio::time::sleep(READ_EVERY).await;
        }
    }

    /// Returns whether the shard has a leader that has this node's access times. `informed` collects
    /// the nodes that have just received them.
    async fn inform_leader(
        &self,
        shard: ShardId,
        leader: Option<Leader>,
        informed: &mut BTreeSet<u64>,
    ) -> bool {
        let Some(leader) = leader else {
            return false;
        };
        let known = self.reported.load().get(&shard).copied();
        if leader.is_self || known.is_some_and(|reported| reported.leader == leader) {
            return true;
        }
        let is_repeat = informed.contains(&leader.id);
        let is_sent = self.send_access_times(shard, leader, is_repeat).await;
        if is_sent {
            informed.insert(leader.id);
        }
        is_sent
    }

    /// Sends the access times of a shard's keys, and returns whether the leader received them. With hash
    /// tags, a key's hash does not give its shard, so a leader gets the times of all keys. If it has just
    /// received them for another shard (`is_repeat`), one is enough to mark this shard as reported.
    async fn send_access_times(&self, shard: ShardId, leader: Leader, is_repeat: bool) -> bool {
        let mut times: Vec<(KeyHash, Access)> = Vec::new();
        for time in self.access_times.all().flatten() {
            match self.node.replicas.shard_of_hash(time.0.0) {
                Some(owner) if owner != shard => {}
                None if is_repeat && !times.is_empty() => break,
                _ => times.push(time),
            }
        }
        // Send at least one message, because the response carries the leader's policy hash.
        let parts = times.len().div_ceil(TIMES_MAX).max(1);
        let mut policy_hash = None;
        for part in 0..parts {
            let times = times.chunks(TIMES_MAX).nth(part).unwrap_or_default();
            let message = ReportReadsRequest {
                read_before: times.iter().map(|(key, _)| key.0).collect(),
                read_before_at_ms: times.iter().map(|(_, access)| access.at).collect(),
                read_before_rates: times.iter().map(|(_, it)| it.peer_rate()).collect(),
                ..Default::default()
            };
            policy_hash = self.send(shard, leader, message).await;
            if policy_hash.is_none() {
                return false;
            }
        }
        if let Some(policy_hash) = policy_hash {
            self.remember_report(shard, leader, policy_hash);
        }
        true
    }

    fn remember_report(&self, shard: ShardId, leader: Leader, policy_hash: u64) {
        let report = LastReport {
            leader,
            policy_hash,
        };
        self.reported.rcu(|reported| {
            let mut reported = (**reported).clone();
            reported.insert(shard, report);
            reported
        });
    }

    fn by_shard(&self, report: ReadReport) -> BTreeMap<ShardId, ReadReport> {
        let mut by_shard: BTreeMap<ShardId, ReadReport> = BTreeMap::new();
        let shard_of = |key: &Key| self.node.replicas.route(key).map(|route| route.shard());
        for read in report.read {
            let shard = shard_of(&read.0).unwrap_or_default();
            by_shard.entry(shard).or_default().read.push(read);
        }
        for read in report.due {
            let shard = shard_of(&read.0).unwrap_or_default();
            by_shard.entry(shard).or_default().due.push(read);
        }
        by_shard
    }

    pub(crate) async fn report(&self, shard: ShardId, report: ReadReport) {
        let Some(route) = self.node.replicas.route_to(shard) else {
            return;
        };
        let leads = route.local().is_some_and(|it| it.leads().is_some());
        match route.leader() {
            Some(leader) if leader.is_self && leads => self.apply_report(report),
            Some(leader) if !leader.is_self => {
                let mut is_delivered = true;
                for message in messages(report) {
                    // After one failure, further attempts would only add delay. The remaining
                    // messages wait for the next round or the next leader.
                    is_delivered = is_delivered
                        && self
                            .send(shard, leader, request_of(&message))
                            .await
                            .is_some();
                    if !is_delivered {
                        self.access_times.put_back(message);
                    }
                }
            }
            // Keep it for the next leader.
            _ => self.access_times.put_back(report),
        }
    }

    /// Sends one message. Returns the leader's policy hash, or `None` on failure.
    async fn send(
        &self,
        shard: ShardId,
        leader: Leader,
        report: ReportReadsRequest,
    ) -> Option<u64> {
        let peers = self.node.replicas.peers()?;
        let header = self.node.replicas.route_to(shard)?.header(leader.id);
        let deadline = self.node.clock.deadline(TIMEOUT);
        let response = peers.call(header, &deadline, report).await.ok()?;
        if let Some(reported) = self.reported.load().get(&shard)
            && reported.leader == leader
            && reported.policy_hash != response.policy_hash
        {
            self.remember_report(shard, leader, response.policy_hash);
        }
        Some(response.policy_hash)
    }
}

fn request_of(report: &ReadReport) -> ReportReadsRequest {
    let keys = |read: &[(Key, Millis)]| {
        let keys = read.iter().map(|(key, _)| key.as_bytes().clone());
        keys.collect()
    };
    let times = |read: &[(Key, Millis)]| read.iter().map(|&(_, at)| at).collect();
    ReportReadsRequest {
        read: keys(&report.read),
        due: keys(&report.due),
        read_at_ms: times(&report.read),
        due_at_ms: times(&report.due),
        ..Default::default()
    }
}

/// Splits a report into bounded messages, due keys first.
fn messages(report: ReadReport) -> impl Iterator<Item = ReadReport> {
    let cut = |read: Vec<(Key, Millis)>| {
        let parts = read.chunks(KEYS_MAX).map(<[_]>::to_vec);
        parts.collect::<Vec<_>>()
    };
    let due = cut(report.due).into_iter().map(|due| ReadReport {
        read: Vec::new(),
        due,
    });
    due.chain(cut(report.read).into_iter().map(|read| ReadReport {
        read,
        due: Vec::new(),
    }))
}
