//! Fences the members of a cluster that a recovery has replaced.
//!
//! Every `Hello` and its response announce the successor that the sender knows of. A node obeys an
//! announcement only if it names the node's own cluster and a later epoch. Restored and forked
//! clusters have no predecessors, so they announce nothing.
//!
//! A recovery from a copy must fence nothing, and both sides check for one. The successor announces
//! itself only after it has looked for its source (`lineage::source`). A member that is told
//! looks for the source too, and remembers a copy for good (`lineage::copies`).
//!
//! ```text
//! member ─► superseded: out of service ─► data set aside (backup::rejoin) ─► joins the successor
//! ```

pub(crate) mod rivals;

use std::time::Duration;

use holdfast_proto::peer::{
    ClusterRecord, HelloRequest, HelloResponse, IdentityRecord, Member, NodeState, Predecessor,
    Retired, SourceCheck, Successor, Superseded,
};
use holdfast_proto::v1::{NodeProblem, ProblemKind};

use super::{
    lineage::{
        copies,
        source::{self, SOURCE_IS_LIVE, SourceVerdict},
    },
    local::LocalNode,
};
use crate::transport::call_address;

/// How long the response to a `Hello` waits for the source. It is shorter than the timeouts of a
/// `Hello` and of a connection attempt, so a probe that fails sooner was refused.
const SOURCE_WAIT: Duration = Duration::from_millis(400);
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of further probes before a silent source counts as gone.
const SOURCE_RETRIES: usize = 3;

/// Returns the cluster that superseded this node's, until this node has joined it.
pub(super) fn successor(local: &LocalNode) -> Option<Successor> {
    local.identity().record().superseded?.successor
}

/// Returns the successor to announce: the one that superseded this node's cluster, or else this
/// node's own cluster if it may fence a predecessor.
pub(super) fn announcement(local: &LocalNode) -> Option<Successor> {
    let record = local.identity().record();
    if let Some(superseded) = &record.superseded {
        let successor = superseded.successor.clone();
        return successor.filter(|successor| !copies::is_known(&record, successor));
    }
    let cluster = record.cluster?;
    describe(local, &cluster, source::split(&cluster.predecessors).1)
}

/// Describes this node's own cluster with all its predecessors, if it has any and is not superseded.
pub(super) fn lineage(local: &LocalNode) -> Option<Successor> {
    let record = local.identity().record();
    let cluster = record.cluster.filter(|_| record.superseded.is_none())?;
    describe(local, &cluster, &cluster.predecessors)
}

fn describe(
    local: &LocalNode,
    cluster: &ClusterRecord,
    replaced: &[Predecessor],
) -> Option<Successor> {
    if replaced.is_empty() {
        return None;
    }
    let others = other_members(local).into_iter();
    let mut peer_addresses = vec![local.options().peer_address.clone()];
    peer_addresses.extend(others.map(|member| member.peer_address));
    let source = |old: &Predecessor| Some(old.source.as_ref()?.member.as_ref()?.incarnation);
    Some(Successor {
        cluster_id: cluster.cluster_id.clone(),
        epoch: cluster.epoch,
        replaces: replaced.iter().map(|old| old.cluster_id.clone()).collect(),
        peer_addresses,
        sources: replaced.iter().filter_map(source).collect(),
    })
}

/// Returns the members of replaced clusters that may not know of the successor yet.
pub(super) fn former_members(local: &LocalNode) -> Vec<Member> {
    let record = local.identity().record();
    if let Some(superseded) = record.superseded {
        return superseded.peers;
    }
    let mut current = other_members(local);
    current.push(local.myself());
    let has_joined = |former: &Member| {
        let mut members = current.iter();
        members.any(|member| member.peer_address == former.peer_address)
    };
    let predecessors = record.cluster.unwrap_or_default().predecessors;
    let (_, confirmed) = source::split(&predecessors);
    let former = confirmed.iter().flat_map(|old| old.members.clone());
    former.filter(|member| !has_joined(member)).collect()
}

/// Describes the conflicts with rivals, and with predecessors that run and are not fenced yet.
pub(super) fn problems(local: &LocalNode) -> Vec<NodeProblem> {
    let mut problems = rivals::problems(local);
    let cluster = local.identity().record().cluster.unwrap_or_default();
    for old in source::split(&cluster.predecessors).0 {
        if local.sightings().is_responding(&old.cluster_id) {
            let text = format!(
                "cluster {}, from which this one was recovered, still runs and is not fenced yet; keep clients away from it",
                old.cluster_id
            );
            problems.push(NodeProblem::new(ProblemKind::PredecessorRunning, text));
        }
    }
    problems
}

/// Handles what a `Hello` says about recoveries. Returns true if this node ignored its announcement
/// because the successor's source is live.
pub(super) async fn handle_request(local: &LocalNode, hello: &HelloRequest) -> bool {
    if let Some(other) = &hello.lineage {
        rivals::meet(local, other);
    }
    note_former_member(local, hello);
    match &hello.successor {
        Some(successor) => learn(local, successor).await,
        None => false,
    }
}

/// Handles what the response to a `Hello` says about recoveries. `sent` is the cluster that the
/// request announced.
pub(super) async fn handle_response(local: &LocalNode, sent: Option<&str>, hello: &HelloResponse) {
    let own = local.identity().record().cluster.map(|it| it.cluster_id);
    if let Some(sent) = sent.filter(|_| hello.source_is_live) {
        if own.as_deref() == Some(sent) {
            let verdict = SourceVerdict::Copy(SOURCE_IS_LIVE);
            record_verdict(local, &hello.cluster_id, verdict);
        } else {
            note_copy(local, sent);
        }
    }
    if own.as_ref() == Some(&hello.cluster_id) {
        for cluster_id in &hello.copies {
            note_copy(local, cluster_id);
        }
    }
    if let Some(other) = &hello.lineage {
        rivals::meet(local, other);
    }
    if let Some(successor) = &hello.successor {
        learn(local, successor).await;
    }
}

/// Durably records a verdict on the recovery from `cluster_id`. After one on a copy, this cluster is
/// a fork: it gives up that predecessor and the earlier ones.
pub(super) fn record_verdict(local: &LocalNode, cluster_id: &str, verdict: SourceVerdict) {
    let edited = local.identity().edit(|record| {
        let Some(cluster) = &mut record.cluster else {
            return;
        };
        let all = &mut cluster.predecessors;
        let Some(index) = all.iter().position(|old| old.cluster_id == cluster_id) else {
            return;
        };
        match verdict {
            SourceVerdict::Copy(_) => {
                let next = all.get(index + 1).map(|next| next.cluster_id.clone());
                let copy = next.unwrap_or_else(|| cluster.cluster_id.clone());
                copies::note(record, &copy);
            }
            SourceVerdict::Reached(check) => {
                if let Some(source) = &mut all[index].source {
                    source.set_check(check);
                }
            }
        }
    });
    match (edited, verdict) {
        (Ok(false), _) => {}
        (Ok(true), SourceVerdict::Copy(why)) => tracing::warn!(
            "this cluster does not supersede cluster {cluster_id}, because {why}. Both keep running, independently; send clients to only one"
        ),
        (Ok(true), SourceVerdict::Reached(SourceCheck::Confirmed)) => {
            tracing::info!("the nodes of cluster {cluster_id} are fenced from now on");
        }
        (Ok(true), SourceVerdict::Reached(_)) => tracing::warn!(
            "the recovery may have run on a copy, so cluster {cluster_id} is fenced only once its nodes have responded for a while without the recovered node"
        ),
        // The next round arrives at the verdict again.
        (Err(error), _) => tracing::error!(%error, "cannot record the outcome of the recovery"),
    }
}

/// Records a caller from a predecessor that is not fenced yet. It may have an address that this node
/// does not know or cannot reach.
fn note_former_member(local: &LocalNode, hello: &HelloRequest) {
    let (Some(member), Some(cluster)) = (&hello.self_, local.identity().record().cluster) else {
        return;
    };
    let (pending, _) = source::split(&cluster.predecessors);
    if pending.iter().any(|old| old.cluster_id == hello.cluster_id) {
        let caller = HelloResponse {
            self_: Some(member.clone()),
            cluster_id: hello.cluster_id.clone(),
            ..Default::default()
        };
        local.sightings().note_caller(member.incarnation, caller);
    }
}

/// Handles a peer's announcement. Returns true if it is ignored because its source is live.
async fn learn(local: &LocalNode, successor: &Successor) -> bool {
    let record = local.identity().record();
    if !applies_to(&record, successor) {
        return false;
    }
    if copies::is_known(&record, successor) {
        return true;
    }
    if record.superseded.is_some() {
        obey(local, successor);
        return false;
    }
    let wait = local.clock().deadline(SOURCE_WAIT);
    match wait.limit(live_source(local, successor)).await {
        Ok(Some(name)) => {
            refute(local, successor, &name);
            return true;
        }
        Ok(None) => obey(local, successor),
        Err(_) => local.sightings().note_undecided(successor),
    }
    false
}

/// Decides on an announcement whose source was slow to respond.
pub(super) async fn settle(local: &LocalNode, successor: &Successor) {
    for _ in 0..SOURCE_RETRIES {
        if let Some(name) = live_source(local, successor).await {
            refute(local, successor, &name);
            return;
        }
    }
    obey(local, successor);
}

/// Records that `successor` fences nothing, because its source `name` runs.
fn refute(local: &LocalNode, successor: &Successor, name: &str) {
    let news = format!(
        "cluster {} was recovered from a copy of `{name}`, which still runs, so it does not supersede this cluster",
        successor.cluster_id
    );
    if local.peers().is_some_and(|peers| peers.is_news(&news)) {
        tracing::warn!("{news}");
    }
    note_copy(local, &successor.cluster_id);
}

fn note_copy(local: &LocalNode, cluster_id: &str) {
    let identity = local.identity();
    match identity.edit(|record| copies::note(record, cluster_id)) {
        Ok(false) => {}
        Ok(true) => {
            tracing::info!("cluster {cluster_id} is a fork, and fences no node from now on")
        }
        Err(error) => tracing::error!(%error, "cannot record that cluster {cluster_id} is a fork"),
    }
}

/// Returns the name of the successor's source, if it runs as a member of this node's cluster.
async fn live_source(local: &LocalNode, successor: &Successor) -> Option<String> {
    let is_source = |member: &Member| successor.sources.contains(&member.incarnation);
    let me = local.myself();
    if is_source(&me) {
        return Some(me.name);
    }
    let source = other_members(local).into_iter().find(is_source)?;
    let probe = HelloRequest {
        is_probe: true,
        ..Default::default()
    };
    let deadline = local.clock().deadline(SOURCE_TIMEOUT);
    let links = &local.options().peer_links;
    let hello = call_address(&source.peer_address, links, &deadline, probe).await;
    let hello = hello.ok()?;
    let is_live = hello.state() == NodeState::Formed && hello.self_.as_ref().is_some_and(is_source);
    is_live.then_some(source.name)
}

/// Takes this node out of service durably, if `successor` supersedes its cluster.
fn obey(local: &LocalNode, successor: &Successor) {
    let record = local.identity().record();
    if local.is_closing() || !applies_to(&record, successor) || copies::is_known(&record, successor)
    {
        return;
    }
    let Some(mut superseded) = record.superseded.or_else(|| fence(local)) else {
        return;
    };
    superseded.successor = Some(successor.clone());
    let retired = record.cluster.map(|cluster| Retired {
        reason: format!(
            "superseded by epoch {}: a recovery replaced cluster {} with cluster {}. {}",
            successor.epoch,
            cluster.cluster_id,
            successor.cluster_id,
            remedy(local, superseded.rejoins)
        ),
        ..Default::default()
    });
    if let Some(retired) = &retired {
        local.show_retired(retired.clone());
    }
    // After a failure the node stays out of service, and the next announcement retries the write.
    if let Err(error) = local.identity().supersede(superseded, retired) {
        tracing::error!(%error, "cannot record that this node's cluster was superseded");
    }
}

/// Returns true if `successor` replaces this node's cluster. A node that is already superseded
/// follows a later recovery of its successor, or a repeat of the same recovery from another node.
fn applies_to(record: &IdentityRecord, successor: &Successor) -> bool {
    let replaces = |id: &String| successor.replaces.contains(id);
    let superseded = record.superseded.as_ref();
    if let Some(known) = superseded.and_then(|superseded| superseded.successor.as_ref()) {
        let is_related = replaces(&known.cluster_id) || known.replaces.last().is_some_and(replaces);
        return is_related && successor.epoch > known.epoch;
    }
    let cluster = record.cluster.as_ref();
    record.retired.is_none()
        && cluster.is_some_and(|own| replaces(&own.cluster_id) && successor.epoch > own.epoch)
}

/// Ends all Raft traffic. Returns `None` if the replicas are not open yet.
fn fence(local: &LocalNode) -> Option<Superseded> {
    let opened = local.opened()?;
    opened.peers.retire();
    let me = opened.peers.identity().node_id;
    let was_voter =
        opened.routes.held().iter().any(|replica| {
            replica.voters().contains(&me) || replica.settled_voters().contains(&me)
        });
    Some(Superseded {
        successor: None,
        peers: other_members(local),
        rejoins: !was_voter,
    })
}

fn remedy(local: &LocalNode, rejoins: bool) -> &'static str {
    if rejoins {
        "This node sets its data aside and joins the new cluster by itself"
    } else if local.durable_dir().is_some() {
        "This node was a voter and may hold writes that the new cluster lacks. Run `holdfastd rejoin --config FILE` to set its data aside and join the new cluster"
    } else {
        "Restart this node to join the new cluster"
    }
}

pub(super) fn other_members(local: &LocalNode) -> Vec<Member> {
    let Some(peers) = local.peers() else {
        return Vec::new();
    };
    let mut members = peers.members();
    members.retain(|member| member.id != peers.identity().node_id);
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn recovered(cluster_id: &str, epoch: u64, replaces: &[&str]) -> Successor {
        Successor {
            cluster_id: cluster_id.into(),
            epoch,
            replaces: replaces.iter().map(|id| (*id).to_owned()).collect(),
            ..Default::default()
        }
    }

    fn member_of(cluster_id: &str, epoch: u64) -> IdentityRecord {
        IdentityRecord {
            cluster: Some(ClusterRecord {
                cluster_id: cluster_id.into(),
                epoch,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_later_epoch_of_the_own_cluster_fences() {
        let member = member_of("a", 10);
        assert!(applies_to(&member, &recovered("b", 11, &["a"])));
        assert!(applies_to(&member, &recovered("c", 12, &["a", "b"])));
        assert!(!applies_to(&member, &recovered("b", 10, &["a"])));
        assert!(!applies_to(&member, &recovered("b", 11, &["other"])));
        assert!(!applies_to(&member, &recovered("b", 11, &[])));

        let (empty, sibling) = (IdentityRecord::default(), member_of("b", 11));
        let removed = IdentityRecord {
            retired: Some(Retired::default()),
            ..member
        };
        for unaffected in [empty, sibling, removed] {
            assert!(!applies_to(&unaffected, &recovered("c", 12, &["a"])));
        }
    }

    #[test]
    fn a_superseded_node_follows_the_latest_recovery() {
        let rejoining = IdentityRecord {
            superseded: Some(Superseded {
                successor: Some(recovered("b", 11, &["a"])),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert!(applies_to(&rejoining, &recovered("c", 12, &["a", "b"])));
        assert!(applies_to(&rejoining, &recovered("c", 12, &["a"])));
        assert!(!applies_to(&rejoining, &recovered("b", 11, &["a"])));
        assert!(!applies_to(&rejoining, &recovered("c", 12, &["other"])));
    }
}
