//! `holdfast check-scale-down`: verifies that nodes which are about to be deleted do not vote.

use clap::Args;

use super::{
    Outcome,
    failure::{Failure, print_stderr},
    output::Output,
};
use crate::{Client, ClusterStatus};

#[derive(Debug, Args)]
pub(super) struct ScaleDownArguments {
    /// Names of the nodes that will be deleted
    #[arg(required = true)]
    names: Vec<String>,
    /// Only warn if the membership cannot be read, for example before the first deployment
    #[arg(long)]
    pub(super) best_effort: bool,
}

pub(super) async fn check(
    client: &Client,
    arguments: ScaleDownArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let status = client.cluster().status().await?;
    refuse_voters(&status, &arguments.names)?;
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

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;

    use super::*;
    use crate::test_support::operators::status;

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
    fn unknown_membership_passes_only_with_best_effort() {
        let unknown = verdict(v1::StatusResponse::default(), &["a"]).unwrap_err();
        assert_eq!(tolerate(unknown).unwrap(), Outcome::Ok);
    }
}
