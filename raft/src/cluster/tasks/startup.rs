//! Holds back a starting node's readiness while the cluster has a leader that has not reached it,
//! for example because DNS still returns the node's previous address. Its writes would fail although
//! those of every other node succeed. So they would while its data is below the lowest feature level.
//!
//! Reads must survive a lost quorum, so the gate also opens if no reachable peer reports a leader.
//! It never closes again. The wait for the feature level has no such end.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use holdfast_proto::peer::{ReportRequest, ReportResponse, ShardReport};

use super::NodeMaintenance;
use crate::{
    cluster::local::OpenReplicas,
    replica::first_state,
    runtime::{clock::Deadline, task::every},
    transport::{CallError, Peers, needs_handshake},
};

const POLL_EVERY: Duration = Duration::from_millis(100);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a peer may refuse requests while it verifies this process.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a report of a leader counts, so that one lost response does not open the gate.
const REPORT_VALID_FOR: Duration = Duration::from_secs(2);
/// How long to wait for an election if a quorum of other voters responds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a new cluster's first commits, whoever responds. It has no data to serve yet.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct StartupGate {
    is_open: AtomicBool,
    is_leader_reported: AtomicBool,
}

impl NodeMaintenance {
    /// Returns the reason the gate is closed. Returns `None` for a node without replicas.
    pub(crate) fn why_awaiting_leader(&self) -> Option<String> {
        let (gate, opened) = (&self.startup, self.local.opened()?);
        if gate.is_open.load(Ordering::Relaxed) {
            return why_awaiting_floor(opened);
        }
        if !has_routes(opened) {
            return Some("asking the other members for their shards".to_owned());
        }
        if is_founding(opened) {
            return Some("waiting for the new cluster's first election".to_owned());
        }
        if let Some(why) = why_awaiting_floor(opened) {
            return Some(why);
        }
        if opened
            .routes
            .serving()
            .iter()
            .all(|replica| replica.leader().is_some())
        {
            gate.is_open.store(true, Ordering::Relaxed);
            return None;
        }
        Some(if gate.is_leader_reported.load(Ordering::Relaxed) {
            format!(
                "the cluster has a leader, but it has not reached this node at {}; if this lasts, check DNS, firewalls and `advertise.peer`",
                self.local.options().peer_address
            )
        } else {
            "asking the other members for the leader".to_owned()
        })
    }

    /// Asks the other members for their leaders until the gate opens.
    pub(crate) async fn await_leader(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let mut every = every(POLL_EVERY);
        let clock = self.local.clock();
        let election = clock.deadline(ELECTION_TIMEOUT);
        let founding = clock.deadline(FOUNDING_TIMEOUT);
        let mut reported: Option<Deadline> = None;
        // A node that has suspended peer traffic cannot hear from a leader, but serves reads.
        while self.why_awaiting_leader().is_some() && !opened.peers.is_closed() {
            self.update_peers(opened);
            let reports = request_reports(&opened.peers).await;
            if reports_unheard_leader(opened, &reports) {
                reported = Some(clock.deadline(REPORT_VALID_FOR));
                let gate = &self.startup;
                gate.is_leader_reported.store(true, Ordering::Relaxed);
            }
            let has_leader = reported.as_ref().is_some_and(|until| !until.has_passed());
            let is_electing = (has_quorum(opened, &reports) && !election.has_passed())
                || (is_founding(opened) && !founding.has_passed());
            if !has_leader && !is_electing && has_routes(opened) {
                break;
            }
            every.tick().await;
        }
        self.startup.is_open.store(true, Ordering::Relaxed);
    }
}

/// Returns true while a shard that this node founded has applied no leader's entry.
fn is_founding(opened: &OpenReplicas) -> bool {
    let serving = opened.routes.serving();
    let mut founded = serving.iter().filter(|replica| !replica.must_catch_up());
    founded.any(|replica| replica.applied().index <= first_state::LAST_ENTRY.index)
}

fn why_awaiting_floor(opened: &OpenReplicas) -> Option<String> {
    let serving = opened.routes.serving();
    serving
        .iter()
        .find_map(|replica| replica.why_awaiting_floor())
}

/// Returns true once this node knows where to send requests for the shards that it does not hold.
fn has_routes(opened: &OpenReplicas) -> bool {
    !opened.routes.is_placed() || opened.routes.reports().has_first_round()
}

/// Returns the ID and the report of each other member that responds.
async fn request_reports(peers: &Peers) -> Vec<(u64, ReportResponse)> {
    let mut ids: Vec<u64> = peers.members().iter().map(|member| member.id).collect();
    ids.retain(|&id| id != peers.identity().node_id);
    let reports = join_all(ids.into_iter().map(|id| request_report(peers, id))).await;
    reports.into_iter().flatten().collect()
}

async fn request_report(peers: &Peers, id: u64) -> Option<(u64, ReportResponse)> {
    let handshake = peers.clock().deadline(HANDSHAKE_TIMEOUT);
    loop {
        let deadline = peers.clock().deadline(REPORT_TIMEOUT);
        let request = ReportRequest::default();
        match peers.call(peers.header(id, 0), &deadline, request).await {
            Ok(report) => return Some((id, report)),
            Err(CallError::Refused(status))
                if needs_handshake(&status) && !handshake.has_passed() => {}
            Err(_) => return None,
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Returns true if a peer reports a leader for a shard in which this node has none.
fn reports_unheard_leader(opened: &OpenReplicas, reports: &[(u64, ReportResponse)]) -> bool {
    let is_unheard = |report: &ShardReport| {
        let replica = opened.routes.get(report.shard).and_then(|it| it.local());
        report.leader != 0 && replica.is_some_and(|replica| replica.leader().is_none())
    };
    let mut shards = reports.iter().flat_map(|(_, report)| &report.shards);
    shards.any(is_unheard)
}

/// Returns true if the peers that responded can elect a leader without this node.
fn has_quorum(opened: &OpenReplicas, reports: &[(u64, ReportResponse)]) -> bool {
    let voters = opened.routes.first().voters();
    let responding = reports.iter().filter(|(id, _)| voters.contains(id));
    responding.count() > voters.len() / 2
}
