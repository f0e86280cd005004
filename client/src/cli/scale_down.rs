//! `holdfast check-scale-down`: verifies that nodes which are about to be deleted do not vote.
//! With placement, they must not be members at all, and the command can remove them.

use std::time::Duration;

use clap::Args;

use super::{
    Outcome,
    failure::{Failure, print_stderr},
    output::{Output, OutputFormat},
    placement::removal::MemberRemoval,
    times::timeout,
};
use crate::{Client, ClusterStatus, NodeStatus};

#[derive(Debug, Args)]
pub(super) struct ScaleDownArguments {
    /// Names of the nodes that will be deleted
    #[arg(required = true)]
    names: Vec<String>,
    /// Only warn if the membership cannot be read, for example before the first deployment
    #[arg(long)]
    pub(super) best_effort: bool,
    /// With placement, move the nodes' replicas and remove the members, instead of refusing
    #[arg(long)]
    remove: bool,
    /// How long --remove waits for the replicas to move
    #[arg(long, value_parser = timeout, default_value = "24h", requires = "remove")]
    within: Duration,
}

pub(super) async fn check(
    client: &Client,
    arguments: ScaleDownArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let status = client.cluster().status().await?;
    let members = placed_members(&status, &arguments.names);
    if arguments.remove && !members.is_empty() {
        let removal = MemberRemoval::new(client, output.format == OutputFormat::Table);
        let removed = Box::pin(removal.finish(members, arguments.within)).await;
        // The members are known to hold replicas, so `--best-effort` must not tolerate any failure.
        removed.map_err(|failure| Failure::Refused(failure.to_string()))?;
    } else {
        refuse_voters(&status, &arguments.names)?;
        refuse_holders(&members)?;
    }
    let json = serde_json::json!({ "safe": true });
    output.scalar("safe", true.to_string(), &json)?;
    Ok(Outcome::Ok)
}

/// Implements `--best-effort`, which also covers credentials that cannot be loaded.
pub(super) fn tolerate(failure: Failure) -> Result<Outcome, Failure> {
    if matches!(failure, Failure::Refused(_)) {
        return Err(failure);
    }
    print_stderr(&format!(
        "warning: the membership was not checked: {failure}"
    ));
    Ok(Outcome::Ok)
}

/// Refuses every voter, even if a majority would remain: the rest could not restart safely.
fn refuse_voters(status: &ClusterStatus, names: &[String]) -> Result<(), Failure> {
    let shards = &status.per_shard;
    if shards.iter().all(|shard| shard.voters.is_empty()) {
        let message = "the node that responded is not a cluster member; ask another node";
        return Err(Failure::Unfinished(message.to_owned()));
    }
    let voters: Vec<&str> = names
        .iter()
        .filter(|name| shards.iter().any(|shard| shard.voters.contains(name)))
        .map(String::as_str)
        .collect();
    if voters.is_empty() {
        return Ok(());
    }
    Err(Failure::Refused(format!(
        "deleting these voters can lose the quorum: {}; first run `holdfast member remove NAME` for each",
        voters.join(", ")
    )))
}

/// Returns the named members if the cluster has placement.
fn placed_members<'s>(status: &'s ClusterStatus, names: &[String]) -> Vec<&'s NodeStatus> {
    let nodes = status.nodes.iter();
    nodes
        .filter(|node| status.placement.is_some() && names.contains(&node.name))
        .collect()
}

/// Refuses learners too, because they may hold their region's only copy of a shard.
fn refuse_holders(members: &[&NodeStatus]) -> Result<(), Failure> {
    if members.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = members.iter().map(|node| node.name.as_str()).collect();
    Err(Failure::Refused(format!(
        "these members must first give up their replicas: {}; run `holdfast member remove NAME` for each",
        names.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;

    use super::*;
    use crate::test_support::operators::{placed_status, status};

    fn verdict(status: v1::StatusResponse, names: &[&str]) -> Result<(), Failure> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        refuse_voters(&status.into(), &names)
    }

    #[test]
    fn voters_of_any_shard_are_refused() {
        let mut status = status();
        status.per_shard.push(v1::ShardStatus {
            shard: 1,
            voters: vec!["d".into()],
            learners: vec!["e".into()],
            ..Default::default()
        });
        assert!(verdict(status.clone(), &["e", "removed"]).is_ok());
        let refused = verdict(status, &["c", "d", "e"]).unwrap_err();
        assert!(refused.to_string().contains(": c, d;"), "{refused}");
        assert_eq!(tolerate(refused).unwrap_err().exit_code(), 6);
    }

    #[test]
    fn any_member_is_refused_with_placement() {
        let names = ["c".to_owned(), "removed".to_owned()];
        assert!(placed_members(&status().into(), &names).is_empty());
        let placed = ClusterStatus::from(placed_status());
        let refused = refuse_holders(&placed_members(&placed, &names)).unwrap_err();
        assert!(refused.to_string().contains(": c;"), "{refused}");
    }

    #[test]
    fn unknown_membership_passes_only_with_best_effort() {
        let unknown = verdict(v1::StatusResponse::default(), &["a"]).unwrap_err();
        assert_eq!(tolerate(unknown).unwrap(), Outcome::Ok);
    }
}
