//! The node's heartbeat loop. It checks the election timers of all shards, and sends each peer one
//! *Beat* per heartbeat interval, which lists the shards that this node leads. A node that leads none
//! sends fewer Beats, which only test the links between the voters and all members.
//!
//! A Beat does not reach openraft. A shard therefore also sends its own heartbeats while a follower
//! declines its part of the Beat, or is behind and not advancing. Those
//! heartbeats exchange votes, carry the commit index and detect a log that has lost entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use holdfast_proto::{
    ShardId,
    peer::{BeatRequest, BeatResponse, ReplyHeader, ShardBeat},
};
use tonic::Status;

use super::local::{LocalNode, OpenReplicas};
use crate::{
    consensus::{
        election::campaign::CHECK_INTERVAL, network::HEARTBEAT_TIMEOUT, timeouts::RaftTimeouts,
    },
    runtime::task::every,
    transport::beats::BeatLink,
};

/// A gap this long between two checks means that the process was paused.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(200);
/// How often the members to probe are read from the roster.
const LIST_MEMBERS_EVERY: Duration = Duration::from_millis(250);
/// How long shard 0 must be leaderless before other shards use local round trips. It outlasts an ordinary election.
const LOCAL_PACE_AFTER: Duration = Duration::from_secs(2);

/// Runs the loop until the node closes.
pub(crate) async fn run(local: Arc<LocalNode>) {
    let mut every = every(CHECK_INTERVAL);
    let opened = loop {
        every.tick().await;
        if let Some(opened) = local.opened() {
            break opened;
        }
    };
    let mut sender = BeatSender::default();
    let (mut checked_at, mut beat_at) = (local.clock().monotonic(), Duration::ZERO);
    let mut was_frozen = false;
    loop {
        let answered = tokio::select! {
            biased;
            answered = poll_fn(|context| sender.poll_response(context)) => Some(answered),
            _ = every.tick() => None,
        };
        let now = local.clock().monotonic();
        let pace = opened.routes.first().pace();
        if let Some(answered) = answered {
            sender.record(opened, answered, now, pace);
            continue;
        }
        // Send now if the next check would be too late.
        if now.saturating_sub(beat_at) + CHECK_INTERVAL > pace.heartbeat() {
            beat_at = now;
            sender.send(opened, now, pace);
        }
        let is_frozen = is_pace_frozen(opened);
        if std::mem::replace(&mut was_frozen, is_frozen) || is_frozen {
            let held = opened.routes.held();
            for replica in held.iter().filter(|replica| replica.shard() != 0) {
                replica.beats().use_local_round_trip(is_frozen);
            }
        }
        let was_paused = now.saturating_sub(checked_at) >= PAUSE_THRESHOLD;
        checked_at = now;
        for replica in opened
            .routes
            .held()
            .iter()
            .filter(|replica| !replica.is_resting(now))
        {
            replica.campaign().check_timer(now, was_paused);
        }
    }
}

/// Returns true if shard 0 cannot store new timeouts, although placed shards may still have a quorum.
fn is_pace_frozen(opened: &OpenReplicas) -> bool {
    let outage = opened.routes.first().leaderless_for();
    outage.is_some_and(|outage| outage >= LOCAL_PACE_AFTER) && opened.routes.is_placed()
}

/// Answers a peer's Beat.
pub(super) fn answer(local: &LocalNode, request: &BeatRequest) -> Result<BeatResponse, Status> {
    let arrived_at = local.clock().monotonic();
    let Some(opened) = local.opened().filter(|_| !local.is_closing()) else {
        return Err(Status::unavailable("this node's replicas are not open"));
    };
    let header = opened.peers.check_raft(request.header.as_ref())?;
    opened.peers.acknowledged().note(&header.acknowledged);
    let (mut acks, mut declined) = (Vec::with_capacity(request.shards.len()), Vec::new());
    for beat in &request.shards {
        let replica = opened.replica(beat.shard);
        match replica.and_then(|replica| replica.beats().answer(header, beat)) {
            Some(ack) => acks.push(ack),
            None => declined.push(beat.shard),
        }
    }
    let held = local.clock().monotonic().saturating_sub(arrived_at);
    Ok(BeatResponse {
        header: Some(ReplyHeader {
            held_us: u32::try_from(held.as_micros()).ok(),
            ..opened.peers.reply(None)
        }),
        acks,
        declined,
        reachability: Some(opened.peers.reachability()),
    })
}

/// Returns the peers whose links to this node matter to a leader: all but those between two learners.
fn members_to_probe(opened: &OpenReplicas) -> Vec<u64> {
    let me = opened.peers.identity().node_id;
    let voters = opened.routes.first().voters();
    let members = opened.peers.members().into_iter().map(|member| member.id);
    members
        .filter(|id| *id != me && (voters.contains(&me) || voters.contains(id)))
        .collect()
}

#[derive(Default)]
struct BeatSender {
    followers: BTreeMap<u64, Follower>,
    /// The shards that send their own heartbeats along with the next Beat.
    unsettled: BTreeSet<ShardId>,
    /// The peers that get Beats even if this node leads no shard, and when to list them again.
    probed: Vec<u64>,
    list_at: Duration,
}

/// A peer that gets this node's Beats.
struct Follower {
    link: BeatLink,
    /// For each shard in which it is behind, its applied index and since when it has reported that.
    behind: BTreeMap<ShardId, (u64, Duration)>,
}

struct AnsweredBeat {
    peer: u64,
    sent_at: Duration,
    response: BeatResponse,
}

impl BeatSender {
    fn send(&mut self, opened: &OpenReplicas, now: Duration, pace: RaftTimeouts) {
        let mut beats = BTreeMap::<u64, Vec<ShardBeat>>::new();
        if now >= self.list_at {
            (self.probed, self.list_at) = (members_to_probe(opened), now + LIST_MEMBERS_EVERY);
        }
        if !opened.peers.is_closed() {
            beats.extend(self.probed.iter().map(|&peer| (peer, Vec::new())));
            for replica in opened
                .routes
                .held()
                .iter()
                .filter(|replica| !replica.is_resting(now))
            {
                replica
                    .beats()
                    .collect(|peer, beat| beats.entry(peer).or_default().push(beat));
            }
        }
        self.followers.retain(|peer, _| beats.contains_key(peer));
        let timeout = pace.response_timeout(HEARTBEAT_TIMEOUT);
        for (peer, shards) in beats {
            let follower = self.followers.entry(peer).or_insert_with(|| Follower {
                link: BeatLink::new(opened.peers.clone(), peer),
                behind: BTreeMap::new(),
            });
            if shards.is_empty() {
                follower.behind.clear();
            } else if follower.link.needs_heartbeats() {
                self.unsettled.extend(shards.iter().map(|beat| beat.shard));
            }
            follower.link.send(shards, now, timeout);
        }
        for shard in std::mem::take(&mut self.unsettled) {
            if let Some(replica) = opened.replica(shard) {
                replica.campaign().request_heartbeat();
            }
        }
    }

    fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<AnsweredBeat> {
        for (&peer, follower) in &mut self.followers {
            if let Poll::Ready((sent_at, response)) = follower.link.poll_response(context) {
                return Poll::Ready(AnsweredBeat {
                    peer,
                    sent_at,
                    response,
                });
            }
        }
        Poll::Pending
    }

    fn record(
        &mut self,
        opened: &OpenReplicas,
        answered: AnsweredBeat,
        now: Duration,
        pace: RaftTimeouts,
    ) {
        let (peer, response) = (answered.peer, answered.response);
        let (Some(follower), Some(of_node)) = (self.followers.get_mut(&peer), response.header)
        else {
            return;
        };
        self.unsettled.extend(response.declined);
        let sync_time = Duration::from_millis(of_node.sync_ms.into());
        for ack in response.acks {
            let Some(replica) = opened.replica(ack.shard) else {
                continue;
            };
            let reply = ReplyHeader {
                applied_index: ack.applied_index,
                revision: ack.revision,
                mark: Some(ack.mark),
                state_hash: ack.state_hash,
                diverged: ack.diverged,
                ..of_node
            };
            opened
                .peers
                .heard_since(ack.shard, peer, Some(&reply), answered.sent_at);
            let last_index = replica.log_last_index();
            let stuck_for = follower.stuck_for(ack.shard, ack.applied_index, last_index, now);
            if stuck_for > pace.heartbeat() {
                self.unsettled.insert(ack.shard);
            }
            // A follower whose disk hangs still answers Beats, but not heartbeats. Once those have
            // had time to take over, only they renew the lease. A follower that is known to be slow may
            // be needed before the cluster's timeouts allow for it.
            let patience = replica.pace().allowing_for(sync_time).lease() + pace.heartbeat();
            if stuck_for < patience {
                replica
                    .beats()
                    .renew_lease(peer, ack.term, answered.sent_at);
            }
        }
    }
}

impl Follower {
    /// Returns how long the follower has been behind the leader's `last` index without advancing.
    fn stuck_for(&mut self, shard: ShardId, applied: u64, last: u64, now: Duration) -> Duration {
        if applied >= last {
            self.behind.remove(&shard);
            return Duration::ZERO;
        }
        let (index, since) = self.behind.entry(shard).or_insert((applied, now));
        if *index != applied {
            (*index, *since) = (applied, now);
        }
        now.saturating_sub(*since)
    }
}
