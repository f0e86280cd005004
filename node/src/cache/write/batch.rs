//! Sets that came together: formed by one look at the rules, written together, and answered with one look at
//! who answers.
//!
//! Promises the answer that a Set by itself would have, or none at all: then it was not applied, and is to
//! be asked by itself.

use std::sync::Arc;

use futures::future::join_all;
use holdfast_proto::{peer::command::Op, v1};
use holdfast_raft::{Deadline, Replica};

use super::done;
use crate::{
    cache::{Acknowledged, Cache},
    error::Error,
    policy::rules::Rules,
};

type Written = Result<Acknowledged<v1::SetResponse>, Error>;

/// Those of one shard, each with its place among all.
struct Shard<'c> {
    replica: &'c Arc<Replica>,
    places: Vec<usize>,
    commands: Vec<(Op, Option<v1::RequestId>)>,
}

impl Cache {
    /// What each came to.
    pub(crate) async fn set_together(
        &self,
        requests: impl ExactSizeIterator<Item = v1::SetRequest>,
        deadline: &Deadline,
    ) -> Vec<Option<Written>> {
        let mut all: Vec<Option<Written>> = (0..requests.len()).map(|_| None).collect();
        let shards = self.formed(requests, &self.rules.load_full());
        let writes = shards.into_iter().map(|shard| async {
            let written = self.write_together(shard.replica, shard.commands, deadline);
            (shard.places, written.await)
        });
        for (places, written) in join_all(writes).await {
            for (place, written) in places.into_iter().zip(written) {
                all[place] = written;
            }
        }
        all
    }

    /// Without those that are wrong, or that another node is to form.
    fn formed(
        &self,
        requests: impl ExactSizeIterator<Item = v1::SetRequest>,
        rules: &Rules,
    ) -> Vec<Shard<'_>> {
        let mut shards: Vec<Shard<'_>> = Vec::with_capacity(1);
        let count = requests.len();
        for (place, request) in requests.enumerate() {
            let Ok((replica, op, request_id)) = self.form_set(request, rules) else {
                continue;
            };
            let is_it = |shard: &Shard<'_>| Arc::ptr_eq(shard.replica, replica);
            let shard = match shards.iter().position(is_it) {
                Some(known) => &mut shards[known],
                None => shards.push_mut(Shard {
                    replica,
                    places: Vec::with_capacity(count),
                    commands: Vec::with_capacity(count),
                }),
            };
            shard.places.push(place);
            shard.commands.push((op, request_id));
        }
        let by_others = |shard: &Shard<'_>| self.others_judge(shard.replica, rules);
        shards.retain(|shard| !by_others(shard));
        shards
    }

    async fn write_together(
        &self,
        replica: &Arc<Replica>,
        commands: Vec<(Op, Option<v1::RequestId>)>,
        deadline: &Deadline,
    ) -> Vec<Option<Written>> {
        let Ok(peers) = self.peers() else {
            return Vec::new();
        };
        let revisions = self.shard_revisions();
        let outcomes = replica.write_together(commands, deadline).await;
        let leader = self.leader_elsewhere(replica);
        let (position, _) = self.position(&peers, &[(replica, replica.standing())]);
        let epoch = peers.identity().epoch;
        let written = |outcome| {
            let version = done(outcome)?.revision;
            let token = self.write_token(epoch, replica.shard(), version);
            let response = v1::SetResponse {
                version,
                replica: Some(position.clone()),
                token: token.with_other_shards(&revisions).encode(),
            };
            let leader = leader.clone();
            Ok(Acknowledged { response, leader })
        };
        let answers = outcomes.into_iter().map(|outcome| match outcome {
            Ok(outcome) => Some(written(outcome)),
            Err(failed) if failed.not_applied() => None,
            Err(failed) => Some(Err(failed.into())),
        });
        let named = |answer: Written| answer.map_err(|error| error.with_leader(leader.clone()));
        answers.map(|answer| answer.map(named)).collect()
    }
}
