//! Withdraws a node from readiness while one of its replicas cannot catch up.
//!
//! Old values are better than no endpoint, so a node withdraws only if a substitute can take its
//! clients. A node reports that it is stuck before it asks the others, and uses no answer from before
//! then, so the last one to become stuck never withdraws.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::peer::Member;

use super::NodeMaintenance;
use crate::{
    cluster::{local::OpenReplicas, reports::request_report},
    runtime::task::every,
};

const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// A member's last answer stands in for its late ones for this long.
const ANSWER_LASTS: Duration = Duration::from_secs(5);

/// When each member last answered that it is not stuck, unless it has answered otherwise since.
#[derive(Default)]
struct Answers(BTreeMap<u64, Duration>);

impl NodeMaintenance {
    /// Returns why this node should get no traffic although it could serve its old state.
    pub(crate) fn why_withdrawn(&self) -> Option<String> {
        self.withdrawal.lock().clone()
    }

    pub(crate) async fn withdraw_while_stuck(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let mut every = every(SAMPLE_EVERY);
        let mut answers = Answers::default();
        loop {
            every.tick().await;
            let why = self.decide_withdrawal(opened, &mut answers).await;
            *self.withdrawal.lock() = why;
        }
    }

    async fn decide_withdrawal(
        &self,
        opened: &OpenReplicas,
        answers: &mut Answers,
    ) -> Option<String> {
        let catch_up = self.local.catch_up();
        let replicas = opened.routes.serving();
        let stuck: Vec<_> = replicas
            .iter()
            .filter(|replica| catch_up.sample(replica))
            .collect();
        let Some(first) = stuck.first() else {
            answers.0.clear();
            return None;
        };
        let (shard, cause) = (first.shard(), catch_up.cause(first.shard())?);
        let Some(leader) = first.leader() else {
            // The last decision holds during an election.
            return self.why_withdrawn();
        };
        let others = substitutes(opened.peers.members(), opened.peers.identity().node_id);
        // The leader of every shard cannot be stuck, whether or not its report arrives.
        let leads_all = !opened.routes.is_placed()
            && replicas
                .iter()
                .all(|replica| replica.leader().is_some_and(|it| it.id == leader.id));
        let leader_serves = leads_all && others.iter().any(|member| member.id == leader.id);
        let ask = |member: Member| async move {
            let report = request_report(&self.local, &opened.peers, &member).await?;
            Some((member.id, report.is_stuck))
        };
        let reports = join_all(others.into_iter().map(ask)).await;
        let reports: Vec<(u64, bool)> = reports.into_iter().flatten().collect();
        answers.record(&reports, self.local.clock().monotonic());
        (leader_serves || answers.anyone_serves())
            .then(|| format!("cannot catch up with the leader of shard {shard}: {cause}"))
    }
}

impl Answers {
    /// Records whether each member that responded is stuck, and forgets old answers.
    fn record(&mut self, reports: &[(u64, bool)], now: Duration) {
        for &(id, is_stuck) in reports {
            if is_stuck {
                self.0.remove(&id);
            } else {
                self.0.insert(id, now);
            }
        }
        self.0
            .retain(|_, at| now.saturating_sub(*at) < ANSWER_LASTS);
    }

    fn anyone_serves(&self) -> bool {
        !self.0.is_empty()
    }
}

/// Returns the members that take over the clients of node `me`: those of its region and configured
/// role, which share a Service in the Helm chart. If there are none, any other member does.
fn substitutes(members: Vec<Member>, me: u64) -> Vec<Member> {
    let (own, mut others): (Vec<Member>, Vec<Member>) =
        members.into_iter().partition(|member| member.id == me);
    let is_alike = |member: &Member| {
        own.iter()
            .any(|it| it.region == member.region && it.learner_only == member.learner_only)
    };
    if others.iter().any(is_alike) {
        others.retain(is_alike);
    }
    others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substitutes_share_the_region_and_role_if_any_member_does() {
        let member = |(id, region, learner_only): (u64, &str, bool)| Member {
            id,
            region: region.to_owned(),
            learner_only,
            ..Default::default()
        };
        let members = [
            (1, "eu", false),
            (2, "eu", false),
            (3, "eu", true),
            (4, "us", true),
            (5, "us", true),
        ]
        .map(member);
        let of = |me: u64| -> Vec<u64> {
            let others = substitutes(members.to_vec(), me);
            others.iter().map(|member| member.id).collect()
        };
        assert_eq!(of(1), [2]);
        assert_eq!(of(4), [5]);
        assert_eq!(of(3), [1, 2, 4, 5]);
    }

    #[test]
    fn late_report_changes_no_decision() {
        let mut answers = Answers::default();
        let mut serves = |second: u64, reports: &[(u64, bool)]| {
            answers.record(reports, Duration::from_secs(second));
            answers.anyone_serves()
        };
        assert!(!serves(0, &[(1, true), (2, true)]));
        assert!(!serves(1, &[]));
        assert!(serves(2, &[(1, false), (2, true)]));
        assert!(serves(6, &[(2, true)]));
        assert!(!serves(7, &[(2, true)]), "the member is gone");
        assert!(serves(8, &[(1, false)]));
        assert!(!serves(9, &[(1, true)]));
    }
}
