//! Remembers the clusters that were recovered from a copy. The evidence is a source that responds,
//! so without this record every restart of the source would let such a cluster fence the original.

use holdfast_proto::peer::{IdentityRecord, Successor};

const REMEMBERED_MAX: usize = 256;

/// Records that cluster `cluster_id` was recovered from a copy. If that is the node's own cluster
/// or one of its predecessors, the node gives up the predecessors before it.
pub(crate) fn note(record: &mut IdentityRecord, cluster_id: &str) {
    if !record.copies.iter().any(|known| known == cluster_id) {
        if record.copies.len() >= REMEMBERED_MAX {
            record.copies.remove(0);
        }
        record.copies.push(cluster_id.to_owned());
    }
    if let Some(cluster) = &mut record.cluster {
        let all = &mut cluster.predecessors;
        if cluster.cluster_id == cluster_id {
            all.clear();
        } else if let Some(index) = all.iter().position(|old| old.cluster_id == cluster_id) {
            *all = all.split_off(index);
        }
    }
}

/// Returns true if a recovery between the node's own cluster and `successor` ran on a copy.
pub(crate) fn is_known(record: &IdentityRecord, successor: &Successor) -> bool {
    let own = record.cluster.as_ref().map(|cluster| &cluster.cluster_id);
    let line = successor.replaces.iter().chain([&successor.cluster_id]);
    line.rev()
        .take_while(|id| Some(*id) != own)
        .any(|id| record.copies.contains(id))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{ClusterRecord, Predecessor};

    use super::*;

    fn member_of(cluster_id: &str) -> IdentityRecord {
        IdentityRecord {
            cluster: Some(ClusterRecord {
                cluster_id: cluster_id.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn copy_and_its_successors_fence_nothing_before_it() {
        for (own, cluster_id, replaces, expected) in [
            ("a", "copy", vec!["a"], true),
            ("a", "c", vec!["a", "copy"], true),
            ("a", "c", vec!["a"], false),
            ("copy", "c", vec!["a", "copy"], false),
        ] {
            let mut record = member_of(own);
            note(&mut record, "copy");
            let successor = Successor {
                cluster_id: cluster_id.into(),
                replaces: replaces.into_iter().map(String::from).collect(),
                ..Default::default()
            };
            assert_eq!(is_known(&record, &successor), expected, "{successor:?}");
        }
    }

    #[test]
    fn member_that_learns_of_a_fork_gives_up_the_earlier_predecessors() {
        let all = ["a", "b"].map(|id| Predecessor {
            cluster_id: id.into(),
            ..Default::default()
        });
        for (copy, given_up) in [("other", 0), ("a", 0), ("b", 1), ("c", 2)] {
            let mut record = member_of("c");
            record.cluster.as_mut().unwrap().predecessors = all.to_vec();
            note(&mut record, copy);
            assert_eq!(record.cluster.unwrap().predecessors, all[given_up..]);
        }
    }
}
