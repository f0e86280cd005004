//! Fences the members of a cluster that a recovery has replaced.
//!
//! Every `Hello` and its response announce the successor that the sender knows of. A node obeys an
//! announcement only if it names the node's own cluster and a later epoch. Restored and forked
//! clusters have no predecessors, so they announce nothing.
//!
//! ```text
//! member ─► superseded: out of service ─► data set aside (backup::rejoin) ─► joins the successor
//! ```

use holdfast_proto::peer::{IdentityRecord, Member, Retired, Successor, Superseded};

use super::local::LocalNode;

/// Returns the cluster that superseded this node's, until this node has joined it.
pub(super) fn successor(local: &LocalNode) -> Option<Successor> {
    local.identity().record().superseded?.successor
}

/// Returns the successor to announce: the one that superseded this node's cluster, or else this
/// node's own cluster if it has predecessors.
pub(super) fn announcement(local: &LocalNode) -> Option<Successor> {
    let record = local.identity().record();
    if let Some(superseded) = record.superseded {
        return superseded.successor;
    }
    let cluster = record.cluster?;
    if cluster.predecessors.is_empty() {
        return None;
    }
    let others = other_members(local).into_iter();
    let mut peer_addresses = vec![local.options().peer_address.clone()];
    peer_addresses.extend(others.map(|member| member.peer_address));
    let predecessors = cluster.predecessors.into_iter();
    Some(Successor {
        cluster_id: cluster.cluster_id,
        epoch: cluster.epoch,
        replaces: predecessors.map(|old| old.cluster_id).collect(),
        peer_addresses,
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
    let predecessors = record.cluster.into_iter().flat_map(|own| own.predecessors);
    let former = predecessors.flat_map(|old| old.members);
    former.filter(|member| !has_joined(member)).collect()
}

/// Handles a peer's announcement. If it supersedes this node's cluster, the node durably goes out
/// of service.
pub(super) fn learn(local: &LocalNode, successor: &Successor) {
    let record = local.identity().record();
    if local.is_closing() || !applies_to(&record, successor) {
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
        local.show_retired(retired.reason.clone());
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
    let was_voter = opened
        .replicas()
        .any(|replica| replica.voters().contains(&me) || replica.settled_voters().contains(&me));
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
        "This node was a voter and may hold writes that the new cluster lacks. Run `holdfastd rejoin` with its configuration to set its data aside and join the new cluster"
    } else {
        "Restart this node to join the new cluster"
    }
}

fn other_members(local: &LocalNode) -> Vec<Member> {
    let Some(peers) = local.peers() else {
        return Vec::new();
    };
    let mut members = peers.members();
    members.retain(|member| member.id != peers.identity().node_id);
    members
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::ClusterRecord;

    use super::*;

    fn recovered(cluster_id: &str, epoch: u64, replaces: &[&str]) -> Successor {
        Successor {
            cluster_id: cluster_id.into(),
            epoch,
            replaces: replaces.iter().map(|id| (*id).to_owned()).collect(),
            peer_addresses: Vec::new(),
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
