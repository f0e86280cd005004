//! Communication with peers: this node's identity, its view of each peer, and the channels to them.
//!
//! Every request header names the sender, the receiver and the cluster, and carries the sender's
//! time. Every response header carries the time and the replica's status. A request that does not
//! match is rejected on arrival, and both sides log the rejection.

mod acknowledged;
pub(crate) mod beats;
pub(crate) mod call;
mod channel;
mod dial;
pub(crate) mod feature_limit;
pub(crate) mod multiplex;
pub(crate) mod pacing;
pub(crate) mod packed;
pub(crate) mod proposals;
pub(crate) mod reachability;
mod roster;
mod round_trips;
pub(crate) mod time_estimate;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    ShardId,
    limits::PEER_MESSAGE_BYTES_MAX,
    peer::{Header, Member, ReplyHeader, StateHash, replica_service_client::ReplicaServiceClient},
    timeline::Millis,
    v1::NodeProblem,
};
use parking_lot::Mutex;
use tonic::{Status, metadata::AsciiMetadataValue};

use self::time_estimate::{ClockReading, ClockSample, TimeEstimate};
pub use self::{
    call::CallError,
    dial::{Encrypted, PeerLinks},
};
pub(crate) use self::{
    call::{MemberRpc, call_address},
    channel::ChannelPurpose,
};
use self::{channel::Channels, pacing::PeerChannel};

pub(crate) use self::{
    acknowledged::{ACKNOWLEDGED, Acknowledged},
    roster::Roster,
};
use self::{reachability::LinkTable, roster::PeerRejection, round_trips::RoundTrips};
use crate::{
    runtime::{HashMap, clock::Clock, events::Events},
    state::State,
    storage::space::{DiskCapacity, DiskUsage},
};

/// The version of the peer protocol.
pub(crate) const PROTOCOL: u32 = 1;
/// The minimum interval between logs of the same rejection. A rejected peer retries forever.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// How late a response is assumed to be if the send time of its request is unknown.
const UNTIMED_DELAY: Duration = Duration::from_secs(1);
/// The limit on remembered rejections.
const LOGGED_MAX: usize = 64;
/// The message prefix by which the sender recognizes a rejection.
const REFUSED: &str = "peer refused: ";
/// The metadata key that marks a rejection which a new handshake may resolve.
const STRANGER: &str = "holdfast-stranger";
/// The metadata of a refusal by a node that waits for its disk: [`DISK_FULL`] or [`DISK_HANGS`].
const STALLED: &str = "holdfast-stalled";
const DISK_FULL: &str = "full";
const DISK_HANGS: &str = "hangs";
/// The start of the rejection of a sender from another cluster.
const OTHER_CLUSTER: &str = "the sender belongs to cluster";
const WHY_CLOSED: &str =
    "peer traffic is suspended: this node's disk is stalled or the node is out of service";

/// This node's identity within its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: String,
    pub epoch: u64,
    pub node_id: u64,
    pub incarnation: u64,
    /// Identifies this process of the node.
    pub session: u64,
}

/// A peer's status, from its latest response.
#[derive(Debug, Clone, Copy, Default)]
pub struct PeerView {
    /// Monotonic.
    pub heard_at: Duration,
    /// The peer's wall clock minus our monotonic clock, accurate to about a round trip. Steps of
    /// our own wall clock do not affect it.
    pub wall_ahead_of_monotonic_ms: i64,
    /// The peer's opaque timestamp of the response, from which it measures its lag.
    pub mark: Option<u64>,
    /// The tail latency of the peer's log syncs.
    pub sync_time: Duration,
    pub disk_used_permille: u32,
    pub file_system_is_full: bool,
    /// The peer lost acknowledged log entries, and does not vote until it has them again.
    pub log_is_short: bool,
    pub feature_level: u32,
    pub applied_index: u64,
    pub revision: u64,
    /// The peer's hash at the newest index where hashes are compared.
    pub state_hash: Option<StateHash>,
    /// The peer's state differs from the majority's.
    pub diverged: bool,
}

/// A peer's latest response header.
struct PeerReport {
    view: PeerView,
    clock: ClockSample,
    capacity: DiskCapacity,
}

/// A node's connections to its peers, and what it knows about them.
pub struct Peers {
    clock: Clock,
    time_estimate: TimeEstimate,
    identity: Identity,
    events: Arc<dyn Events>,
    channels: Channels,
    feature_limit: Arc<feature_limit::FeatureLimit>,
    views: Mutex<HashMap<(ShardId, u64), PeerReport>>,
    roster: Roster,
    acknowledged: Acknowledged,
    /// Excludes the peer's processing time.
    round_trips: RoundTrips,
    /// Until when each peer counts as unreachable, in monotonic time.
    unreachable_until: Mutex<HashMap<u64, Duration>>,
    links: Mutex<LinkTable>,
    /// The tail latency of completed log syncs.
    sync_ms: AtomicU32,
    /// The age of the log write in flight.
    writing_ms: AtomicU32,
    /// While set, this node neither sends to peers nor accepts their requests.
    closed: AtomicBool,
    /// Like `closed`, but permanent.
    retired: AtomicBool,
    disk_used_bytes: AtomicU64,
    disk_limit_bytes: AtomicU64,
    disk_used_permille: AtomicU32,
    file_system_is_full: AtomicBool,
    disk_capacity: Mutex<DiskCapacity>,
    /// The number of replicas that have lost acknowledged log entries.
    short_logs: AtomicU32,
    /// When each rejection was last logged, in monotonic time.
    logged: Mutex<HashMap<String, Duration>>,
}

impl Peers {
    /// Must be called on the Raft runtime.
    pub(crate) fn new(
        clock: Clock,
        identity: Identity,
        events: Arc<dyn Events>,
        links: Arc<PeerLinks>,
        feature_limit: Arc<feature_limit::FeatureLimit>,
    ) -> Self {
        Self {
            feature_limit,
            channels: Channels::new(links, clock.clone()),
            clock,
            time_estimate: TimeEstimate::default(),
            identity,
            events,
            views: Mutex::default(),
            roster: Roster::default(),
            acknowledged: Acknowledged::default(),
            round_trips: RoundTrips::default(),
            unreachable_until: Mutex::default(),
            links: Mutex::default(),
            sync_ms: AtomicU32::new(0),
            writing_ms: AtomicU32::new(0),
            closed: AtomicBool::new(false),
            retired: AtomicBool::new(false),
            disk_used_bytes: AtomicU64::new(0),
            disk_limit_bytes: AtomicU64::new(0),
            disk_used_permille: AtomicU32::new(0),
            file_system_is_full: AtomicBool::new(false),
            disk_capacity: Mutex::default(),
            short_logs: AtomicU32::new(0),
            logged: Mutex::default(),
        }
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(crate) fn feature_limit(&self) -> &feature_limit::FeatureLimit {
        &self.feature_limit
    }

    // ---- headers ----

    pub fn header(&self, to: u64, shard: ShardId) -> Header {
        Header {
            cluster_id: self.identity.cluster_id.clone(),
            epoch: self.identity.epoch,
            from: self.identity.node_id,
            from_incarnation: self.identity.incarnation,
            from_session: self.identity.session,
            acknowledged: Vec::new(),
            to,
            shard,
            protocol: PROTOCOL,
            now_ms: self.clock.wall_ms(),
            agreed: None,
            proof: None,
            refuses_values: false,
        }
    }

    pub fn reply(&self, state: Option<&State>) -> ReplyHeader {
        let applied = state.map(State::applied).unwrap_or_default();
        let capacity = self.disk_capacity();
        let clock = self.own_clock();
        ReplyHeader {
            now_ms: clock.wall,
            estimated_time_ms: Some(clock.estimate),
            keeps_time: clock.is_kept,
            disk_used_permille: self.disk_used_permille.load(Ordering::Relaxed),
            file_system_full: self.file_system_is_full(),
            quota_capacity_bytes: capacity.quota_bytes,
            file_system_capacity_bytes: capacity.file_system_bytes,
            log_is_short: self.short_logs.load(Ordering::Relaxed) > 0,
            feature_level: self.feature_limit.advertised(),
            applied_index: applied.index,
            revision: applied.revision,
            sync_ms: self.sync_ms.load(Ordering::Relaxed),
            held_us: None,
            mark: None,
            state_hash: state.and_then(State::hash),
            diverged: false,
        }
    }

    /// Checks that a request is addressed to this node and comes from a known member's process.
    pub fn check<'h>(&self, header: Option<&'h Header>) -> Result<&'h Header, Status> {
        if self.is_closed() {
            return Err(self.closed_refusal());
        }
        let header =
            header.ok_or_else(|| Status::invalid_argument("the peer header is missing"))?;
        let mine = &self.identity;
        let refusal = if header.protocol != PROTOCOL {
            format!(
                "the sender uses peer protocol {}, but the receiver uses {PROTOCOL}",
                header.protocol
            )
        } else if header.cluster_id != mine.cluster_id {
            format!(
                "{OTHER_CLUSTER} {}, but the receiver to {}",
                header.cluster_id, mine.cluster_id
            )
        } else if header.epoch != mine.epoch {
            format!(
                "the sender is in epoch {}, but the receiver in {}",
                header.epoch, mine.epoch
            )
        } else if header.to != mine.node_id {
            format!(
                "the request is for node {}, but reached node {}",
                header.to, mine.node_id
            )
        } else {
            return self.check_sender(header);
        };
        if self.is_news(&refusal) {
            tracing::warn!(from = header.from, %refusal, "a peer was refused");
        }
        Err(Status::failed_precondition(format!("{REFUSED}{refusal}")))
    }

    fn closed_refusal(&self) -> Status {
        let mut status = Status::unavailable(WHY_CLOSED);
        if !self.retired.load(Ordering::Relaxed) {
            let cause = if self.file_system_is_full() {
                DISK_FULL
            } else {
                DISK_HANGS
            };
            let cause = AsciiMetadataValue::from_static(cause);
            status.metadata_mut().insert(STALLED, cause);
        }
        status
    }

    /// Returns the problem of a peer that refused a call because it waits for its disk.
    pub(crate) fn suspension_in(error: &CallError) -> Option<NodeProblem> {
        let CallError::Refused(status) = error else {
            return None;
        };
        let cause = status.metadata().get(STALLED)?;
        Some(NodeProblem::suspension(cause == DISK_FULL))
    }

    fn check_sender<'h>(&self, header: &'h Header) -> Result<&'h Header, Status> {
        let mine = &self.identity;
        let is_self = header.from == mine.node_id
            && header.from_incarnation == mine.incarnation
            && header.from_session == mine.session;
        if is_self {
            return Ok(header);
        }
        self.roster
            .check(header)
            .map(|()| header)
            .map_err(|rejection| self.refused(header, rejection))
    }

    /// Like `check`, for Raft messages. The sender must also have verified this node, so it would
    /// know if this node's log had lost acknowledged entries.
    pub(crate) fn check_raft<'h>(&self, header: Option<&'h Header>) -> Result<&'h Header, Status> {
        let header = self.check(header)?;
        if header.from != self.identity.node_id
            && let Err(rejection) = self.roster.check_verified(header)
        {
            self.roster.reset_handshake(header.from);
            return Err(self.refused(header, rejection));
        }
        Ok(header)
    }

    fn refused(&self, header: &Header, rejection: PeerRejection) -> Status {
        let refusal = format!("node {} {rejection}", header.from);
        if rejection.should_log() && self.is_news(&refusal) {
            tracing::warn!(from = header.from, %refusal, "a peer was refused");
        }
        let mut status = Status::failed_precondition(format!("{REFUSED}{refusal}"));
        status
            .metadata_mut()
            .insert(STRANGER, AsciiMetadataValue::from_static("hello"));
        status
    }

    /// Handles a peer's rejection of this node. Schedules a new handshake if the peer does not know
    /// this process, which also reveals this node's membership status. Otherwise logs the
    /// rejection.
    pub(crate) fn note_refusal(&self, by: u64, address: &str, status: &Status) {
        if needs_handshake(status) {
            self.roster.reset_handshake(by);
            return;
        }
        let Some(refusal) = status.message().strip_prefix(REFUSED) else {
            return;
        };
        if refusal.starts_with(OTHER_CLUSTER) {
            // The peer's response to a `Hello` says whether its cluster has superseded this one.
            self.roster.reset_handshake(by);
        }
        if self.is_news(refusal) {
            tracing::warn!(by, address, %refusal, "a peer refused this node");
        }
    }

    /// Returns true if the rejection should be logged, because it has not been recently.
    pub(crate) fn is_news(&self, refusal: &str) -> bool {
        let now = self.clock.monotonic();
        let mut logged = self.logged.lock();
        logged.retain(|_, at| now.saturating_sub(*at) < LOG_EVERY);
        let is_news = !logged.contains_key(refusal) && logged.len() < LOGGED_MAX;
        if is_news {
            logged.insert(refusal.to_owned(), now);
        }
        is_news
    }

    // ---- peer status ----

    /// Records the response header from a peer's replica.
    pub fn heard(&self, shard: ShardId, from: u64, reply: Option<&ReplyHeader>) {
        let sent_at = self.clock.monotonic().saturating_sub(UNTIMED_DELAY);
        self.heard_since(shard, from, reply, sent_at);
    }

    /// Like [`Self::heard`], for a request that was sent at the monotonic time `sent_at`.
    pub(crate) fn heard_since(
        &self,
        shard: ShardId,
        from: u64,
        reply: Option<&ReplyHeader>,
        sent_at: Duration,
    ) {
        let Some(reply) = reply else { return };
        let heard_at = self.clock.monotonic();
        let view = PeerView {
            heard_at,
            wall_ahead_of_monotonic_ms: ahead_ms(reply.now_ms, heard_at),
            mark: reply.mark,
            sync_time: Duration::from_millis(reply.sync_ms.into()),
            disk_used_permille: reply.disk_used_permille,
            file_system_is_full: reply.file_system_full,
            log_is_short: reply.log_is_short,
            feature_level: reply.feature_level,
            applied_index: reply.applied_index,
            revision: reply.revision,
            state_hash: reply.state_hash,
            diverged: reply.diverged,
        };
        let capacity = DiskCapacity {
            quota_bytes: reply.quota_capacity_bytes,
            file_system_bytes: reply.file_system_capacity_bytes,
        };
        let mut views = self.views.lock();
        let known = views.get(&(shard, from)).map(|report| report.clock);
        let report = PeerReport {
            view,
            clock: ClockSample::new(reply, sent_at, heard_at).or_newer(known),
            capacity,
        };
        views.insert((shard, from), report);
    }

    /// Records a round trip: `took`, minus the time for which the peer held the request.
    pub(crate) fn measured(&self, peer: u64, took: Duration, reply: Option<&ReplyHeader>) {
        let Some(held_us) = reply.and_then(|reply| reply.held_us) else {
            return;
        };
        let round_trip = took.saturating_sub(Duration::from_micros(held_us.into()));
        self.round_trips
            .add(peer, round_trip, self.clock.monotonic());
    }

    /// Returns the round-trip time to a peer, or zero if it was never measured.
    pub fn round_trip(&self, peer: u64) -> Duration {
        self.round_trips.to(peer)
    }

    pub fn view(&self, shard: ShardId, peer: u64) -> Option<PeerView> {
        let views = self.views.lock();
        views.get(&(shard, peer)).map(|report| report.view)
    }

    /// Forgets what the peers reported about a shard that this node no longer holds.
    pub(crate) fn forget_shard(&self, shard: ShardId) {
        self.views.lock().retain(|&(of, _), _| of != shard);
    }

    /// Returns true if this node's disk is full, or a peer's was in its last report for any shard.
    pub(crate) fn knows_full_disk(&self) -> bool {
        const FULL_PERMILLE: u32 = 1000;
        if self.file_system_is_full() || self.disk_used_permille() >= FULL_PERMILLE {
            return true;
        }
        let views = self.views.lock();
        views.values().any(|report| {
            report.view.file_system_is_full || report.view.disk_used_permille >= FULL_PERMILLE
        })
    }

    /// Returns the disk capacity that a peer last reported.
    pub(crate) fn reported_capacity(&self, shard: ShardId, peer: u64) -> Option<DiskCapacity> {
        let views = self.views.lock();
        views.get(&(shard, peer)).map(|report| report.capacity)
    }

    pub(crate) fn time_estimate(&self) -> &TimeEstimate {
        &self.time_estimate
    }

    pub(crate) fn own_clock(&self) -> ClockReading {
        self.time_estimate.read(&self.clock)
    }

    /// Returns a member's clock at the monotonic time `now`, unless it has long been silent.
    pub(crate) fn clock_of(&self, shard: ShardId, id: u64, now: Duration) -> Option<ClockReading> {
        if id == self.identity.node_id {
            return Some(self.own_clock());
        }
        self.views.lock().get(&(shard, id))?.clock.at(now)
    }

    /// Returns a peer's wall clock minus ours.
    pub fn clock_offset_ms(&self, view: &PeerView) -> i64 {
        view.wall_ahead_of_monotonic_ms
            .saturating_sub(ahead_ms(self.clock.wall_ms(), self.clock.monotonic()))
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    pub(crate) fn acknowledged(&self) -> &Acknowledged {
        &self.acknowledged
    }

    pub fn members(&self) -> Vec<Member> {
        self.roster.members()
    }

    /// Returns a member, with the addresses that it last announced.
    pub fn member(&self, id: u64) -> Option<Member> {
        self.roster.member(id)
    }

    /// Returns true if both this node and the peer have a region, and the regions differ.
    pub fn is_in_another_region(&self, id: u64) -> bool {
        let region = |id| self.member(id).map(|member| member.region);
        let regions = region(self.identity.node_id).zip(region(id));
        regions.is_some_and(|(own, its)| own != its && !own.is_empty() && !its.is_empty())
    }

    // ---- the disk guard ----

    pub(crate) fn set_closed(&self, closed: bool) {
        self.closed.store(closed, Ordering::Relaxed);
    }

    /// Suspends peer traffic permanently.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }

    /// Returns true if peer traffic is suspended until the disk accepts writes again.
    pub(crate) fn is_stalled(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_stalled() || self.retired.load(Ordering::Relaxed)
    }

    /// Records that a replica's log has lost acknowledged entries, or has recovered them.
    pub(crate) fn set_log_is_short(&self, is_short: bool) {
        if is_short {
            self.short_logs.fetch_add(1, Ordering::Relaxed);
        } else {
            self.short_logs.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns the tail latency of this node's completed log syncs, which it reports to peers.
    pub(crate) fn completed_sync_time(&self) -> Duration {
        Duration::from_millis(self.sync_ms.load(Ordering::Relaxed).into())
    }

    /// Like `completed_sync_time`, or the age of the write in flight if that is more.
    pub(crate) fn sync_time(&self) -> Duration {
        let in_flight = Duration::from_millis(self.writing_ms.load(Ordering::Relaxed).into());
        self.completed_sync_time().max(in_flight)
    }

    pub(crate) fn set_sync_times(&self, completed: Duration, in_flight: Duration) {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        self.sync_ms.store(ms(completed), Ordering::Relaxed);
        self.writing_ms.store(ms(in_flight), Ordering::Relaxed);
    }

    pub(crate) fn set_disk(&self, fill: DiskUsage) {
        self.disk_used_bytes
            .store(fill.used_bytes, Ordering::Relaxed);
        self.disk_limit_bytes
            .store(fill.limit_bytes, Ordering::Relaxed);
        self.disk_used_permille
            .store(fill.used_permille, Ordering::Relaxed);
        self.file_system_is_full
            .store(fill.file_system_is_full, Ordering::Relaxed);
        *self.disk_capacity.lock() = fill.capacity;
    }

    /// Returns how many logical bytes this node can hold before eviction must start.
    pub fn disk_capacity(&self) -> DiskCapacity {
        *self.disk_capacity.lock()
    }

    /// Returns the size of this node's state and log files.
    pub fn disk_used_bytes(&self) -> u64 {
        self.disk_used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size that those files may reach, under the quota and on the file system.
    pub(crate) fn disk_limit_bytes(&self) -> u64 {
        self.disk_limit_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if this node's file system has no space left for values.
    pub fn file_system_is_full(&self) -> bool {
        self.file_system_is_full.load(Ordering::Relaxed)
    }

    pub fn disk_used_permille(&self) -> u32 {
        self.disk_used_permille.load(Ordering::Relaxed)
    }

    // ---- channels ----

    #[cfg(test)]
    pub(crate) fn open_channels(&self) -> Vec<ChannelPurpose> {
        self.channels.used_for()
    }

    pub(crate) fn replica_client(
        &self,
        address: &str,
        purpose: ChannelPurpose,
    ) -> ReplicaServiceClient<PeerChannel> {
        ReplicaServiceClient::new(self.channels.to(address, purpose))
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
    }
}

/// Returns true if a peer rejected a request because it does not know this process.
pub(crate) fn needs_handshake(status: &Status) -> bool {
    status.metadata().contains_key(STRANGER)
}

fn ahead_ms(wall: Millis, monotonic: Duration) -> i64 {
    i64::try_from(i128::from(wall) - monotonic.as_millis().cast_signed()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second_node(clock: Clock) -> Peers {
        let identity = Identity {
            cluster_id: "c".into(),
            epoch: 1,
            node_id: 2,
            incarnation: 22,
            session: 2,
        };
        Peers::new(
            clock,
            identity,
            Arc::new(()),
            Arc::default(),
            Arc::default(),
        )
    }

    #[tokio::test]
    async fn overtaken_response_does_not_set_a_peers_clock_back() {
        const HOUR_MS: Millis = 3_600_000;
        let clock = Clock::system();
        let peers = second_node(clock.clone());
        let reply = |hour: Millis| ReplyHeader {
            now_ms: hour * HOUR_MS,
            ..Default::default()
        };
        let hour = || peers.clock_of(0, 1, clock.monotonic()).unwrap().wall / HOUR_MS;
        let first = clock.monotonic();
        clock.advance(2 * UNTIMED_DELAY);
        let second = clock.monotonic() + UNTIMED_DELAY;
        peers.heard_since(0, 1, Some(&reply(2)), second);
        peers.heard_since(0, 1, Some(&reply(1)), first);
        peers.heard(0, 1, Some(&reply(1)));
        assert_eq!(hour(), 2);

        // The peer's clock has really been set back.
        clock.advance(2 * UNTIMED_DELAY);
        peers.heard(0, 1, Some(&reply(1)));
        assert_eq!(hour(), 1);
    }

    #[tokio::test]
    async fn a_request_that_is_not_meant_for_this_node_is_refused() {
        let peers = second_node(Clock::system());
        let member = Member {
            id: 1,
            incarnation: 11,
            ..Default::default()
        };
        peers.roster().begin_with([member.clone()]);
        peers.roster().meet(&member, 1);
        let good = Header {
            cluster_id: "c".into(),
            epoch: 1,
            from: 1,
            from_incarnation: 11,
            from_session: 1,
            to: 2,
            protocol: PROTOCOL,
            ..Default::default()
        };
        assert!(peers.check(Some(&good)).is_ok());
        let unjudged = peers.check_raft(Some(&good)).map(|_| ()).unwrap_err();
        assert!(
            unjudged.message().contains("has not verified"),
            "{unjudged}"
        );
        peers.roster().mark_verified_by(1, 1);
        assert!(peers.check_raft(Some(&good)).is_ok());
        for (header, why) in [
            (
                Header {
                    cluster_id: "d".into(),
                    ..good.clone()
                },
                "the sender belongs to cluster d",
            ),
            (
                Header {
                    epoch: 2,
                    ..good.clone()
                },
                "the sender is in epoch 2",
            ),
            (
                Header {
                    to: 3,
                    ..good.clone()
                },
                "the request is for node 3",
            ),
            (
                Header {
                    from_incarnation: 12,
                    ..good.clone()
                },
                "node 1 uses a member's id with a different data directory",
            ),
            (
                Header {
                    from: 9,
                    ..good.clone()
                },
                "node 9 is not in the member list",
            ),
            (
                Header {
                    from_session: 2,
                    ..good.clone()
                },
                "node 1 has not completed the peer handshake",
            ),
            (
                Header {
                    protocol: PROTOCOL + 1,
                    ..good
                },
                "the sender uses peer protocol",
            ),
        ] {
            let refused = peers.check(Some(&header)).map(|_| ()).unwrap_err();
            assert!(
                refused.message().starts_with(&format!("{REFUSED}{why}")),
                "{refused}"
            );
        }
    }
}
