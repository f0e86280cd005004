//! Recovers single shards of a running cluster with placement, on an operator's request.
//!
//! ```text
//! plan      any node       asks every member (`survey`, `epochs`), and chooses a source and a founder
//! upload    the founder    receives the shard's files, if the source is an image
//! record    shard 0        names the founder; only its removal from the roster undoes that
//! founder   the founder    builds a state in which it is the only voter, and installs it
//! moves     as always      the founder records `MarkPlaced`, and the planner adds replicas
//! ```
//! Nothing changes before the record, and every later step can be repeated.

mod epochs;
pub(super) mod founder;
mod plan;
pub(super) mod survey;
pub(super) mod upload;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::{
    ShardId,
    peer::{
        ChangePlacement, FoundShardRequest, LogId, Member, RosterRecord, ShardFounder, ShardMap,
        ShardPlacement, StoreUploadRequest, SurveyShardsRequest, command::Op, outcome,
    },
    reason, v1,
};
use tonic::Code;

use self::plan::{AllowedSources, ShardDiagnosis, Survey};
use crate::{
    cluster::{
        local::{LocalNode, OpenReplicas},
        placement,
    },
    consensus::snapshot::engine_family,
    error::ChangeError,
    replica::{ReadRequirement, Replica},
    runtime::clock::Deadline,
    storage::Budget,
    transport::{CallError, MemberRpc},
};

/// For each set of stores that is open beside the node's own.
const BUDGET: Budget = Budget {
    block_cache_bytes: 8 << 20,
    write_buffer_bytes: 32 << 20,
};
/// How long a survey waits for a member that did not answer its last report.
const SILENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the record is repeated that conflicts with the moves of other shards.
const ATTEMPTS: usize = 10;
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Runs one of the operator's requests.
pub(crate) struct RecoveryCoordinator<'n> {
    opened: &'n OpenReplicas,
    deadline: &'n Deadline,
}

impl<'n> RecoveryCoordinator<'n> {
    pub(crate) fn new(local: &'n LocalNode, deadline: &'n Deadline) -> Result<Self, ChangeError> {
        let why = match (local.why_retired(), local.opened()) {
            (None, Some(opened)) => return Ok(Self { opened, deadline }),
            (why, _) => why.unwrap_or_else(|| "this node does not belong to a cluster yet".into()),
        };
        Err(failed(reason::NOT_READY, why))
    }

    pub(crate) async fn plan(
        &self,
        request: v1::PlanRecoveryRequest,
    ) -> Result<v1::PlanRecoveryResponse, ChangeError> {
        let roster = self.current_roster().await?;
        let map = map_of(&roster)?;
        self.check_image(request.image.as_ref())?;
        // Decoding has cut a longer list short.
        let most = holdfast_proto::Token::SHARDS_MAX as usize;
        if request.shards.len() > most {
            return Err(ChangeError::Refused(format!("name at most {most} shards")));
        }
        let mut shards = request.shards.clone();
        shards.sort_unstable();
        shards.dedup();
        for &shard in &shards {
            placement_of(map, shard)?;
        }
        if shards.is_empty() {
            shards = map.placements().map(|(shard, _)| shard).collect();
        }
        let survey = self.survey(&roster, map, &shards).await?;
        let offer = AllowedSources {
            image: request.image.as_ref(),
            allows_empty: request.allows_empty,
        };
        let shards = survey.plan(&shards, offer);
        let is_planned = |shard: ShardId| shards.iter().any(|it| it.shard == shard);
        if let Some(&shard) = request.shards.iter().find(|&&shard| !is_planned(shard)) {
            return Err(has_quorum(shard));
        }
        let silent = roster
            .members
            .iter()
            .filter(|it| !survey.answers.contains_key(&it.id));
        Ok(v1::PlanRecoveryResponse {
            shards,
            silent: silent.map(|member| member.name.clone()).collect(),
        })
    }

    pub(crate) async fn upload(&self, part: v1::UploadShardRequest) -> Result<(), ChangeError> {
        let roster = self.opened.routes.first().state().roster();
        placement_of(map_of(&roster)?, part.shard)?;
        let founder = member_named(&roster, &part.founder)?;
        let request = StoreUploadRequest {
            header: None,
            upload: Some(part),
        };
        self.call(founder, request).await.map(drop)
    }

    pub(crate) async fn recover(
        &self,
        request: v1::RecoverShardRequest,
    ) -> Result<(), ChangeError> {
        let (recovery, image) = (request.recovery.unwrap_or_default(), request.image.as_ref());
        let roster = self.current_roster().await?;
        let (map, shard) = (map_of(&roster)?, recovery.shard);
        let placement = placement_of(map, shard)?;
        self.check_image(image)?;
        let member = member_named(&roster, &recovery.founder)?;
        let is_recorded = placement
            .founder
            .is_some_and(|it| (it.member, it.generation) == (member.id, recovery.generation));
        if !is_recorded {
            let survey = self.survey(&roster, map, &[shard]).await?;
            let allows_empty = recovery.source() == v1::ShardSource::Empty;
            let choice = match survey.diagnose(
                shard,
                placement,
                AllowedSources {
                    image,
                    allows_empty,
                },
            ) {
                ShardDiagnosis::HasQuorum => return Err(has_quorum(shard)),
                ShardDiagnosis::Blocked(why) => {
                    return Err(ChangeError::Refused(format!("shard {shard}: {why}")));
                }
                ShardDiagnosis::Lost(choice) => choice,
            };
            let founder = survey.founder(shard, placement, member.id);
            if (choice.source, founder.generation) != (recovery.source(), recovery.generation)
                || !choice.founders.contains(&member.id)
            {
                return Err(has_changed(shard));
            }
            self.record(founder).await?;
        }
        let uploaded = image.and_then(|image| image.shards.get(shard as usize));
        let found = FoundShardRequest {
            header: None,
            shard,
            generation: recovery.generation,
            source: recovery.source,
            upload_id: request.upload_id,
            size_bytes: uploaded.map_or(0, |it| it.size_bytes),
        };
        self.call(member, found).await?;
        self.until_placed(shard, recovery.generation).await
    }

    /// Reads the roster and the map linearizably.
    async fn current_roster(&self) -> Result<Arc<RosterRecord>, ChangeError> {
        let (first, everything) = (self.opened.routes.first(), ReadRequirement::Everything);
        let seen = first.wait_until_seen(&everything, self.deadline.left(), self.deadline);
        seen.await.map_err(|error| {
            let why = format!(
                "shard 0 must have a quorum, but {error}; if most of the cluster's voters are lost, run `holdfastd recover` first"
            );
            failed(reason::NO_QUORUM, why)
        })?;
        Ok(first.state().roster())
    }

    fn check_image(&self, image: Option<&v1::RecoveryImage>) -> Result<(), ChangeError> {
        let Some(image) = image else { return Ok(()) };
        let (shards, rule) = (self.opened.table.shards(), self.opened.table.rule().name());
        if image.shards.len() != shards as usize || image.slot_rule != rule {
            return Err(ChangeError::Refused(format!(
                "the snapshot has {} shards and the slot rule `{}`, but the cluster has {shards} and `{rule}`; convert it with `holdfastd reshard`",
                image.shards.len(),
                image.slot_rule
            )));
        }
        let engine = engine_family(self.opened.parts.stores.engine_version());
        if engine_family(&image.engine) != engine {
            return Err(ChangeError::Refused(format!(
                "the snapshot was written by the `{}` engine, but the cluster uses `{engine}`",
                image.engine
            )));
        }
        Ok(())
    }

    /// Asks every member. Fails unless each answers or is known to be silent.
    async fn survey<'r>(
        &self,
        roster: &'r RosterRecord,
        map: &'r ShardMap,
        shards: &[ShardId],
    ) -> Result<Survey<'r>, ChangeError> {
        let (peers, reports) = (&self.opened.peers, self.opened.routes.reports());
        let (short_deadline, mut calls) = (self.deadline.at_most(SILENT_TIMEOUT), Vec::new());
        for member in &roster.members {
            let request = SurveyShardsRequest {
                header: None,
                shards: shards.to_vec(),
            };
            let deadline = if reports.is_reachable(member.id) {
                self.deadline
            } else {
                &short_deadline
            };
            calls.push(peers.call(peers.header(member.id, 0), deadline, request));
        }
        let mut answers = BTreeMap::new();
        for (member, answer) in roster.members.iter().zip(join_all(calls).await) {
            match answer {
                Ok(answer) => _ = answers.insert(member.id, answer),
                Err(_) if !reports.is_reachable(member.id) => {}
                Err(error) => return Err(call_failed(member, error)),
            }
        }
        Ok(Survey {
            roster,
            map,
            answers,
        })
    }

    async fn record(&self, founder: ShardFounder) -> Result<(), ChangeError> {
        let first = self.opened.routes.first();
        for _ in 0..ATTEMPTS {
            let roster = self.current_roster().await?;
            let change = ChangePlacement {
                founder: Some(founder),
                ..placement::unchanged(&roster, self.opened.table.shards())
            };
            let written = first.write(Op::ChangePlacement(change), None, self.deadline);
            if !matches!(written.await?.result, Some(outcome::Result::Rejected(_))) {
                return Ok(());
            }
        }
        Err(has_changed(founder.shard))
    }

    /// Waits until the founder leads the shard, and this node knows it.
    async fn until_placed(&self, shard: ShardId, generation: u64) -> Result<(), ChangeError> {
        let routes = &self.opened.routes;
        while !self.deadline.has_passed() {
            let roster = routes.first().state().roster();
            let is_placed = placement_of(map_of(&roster)?, shard)?.placed_generation >= generation;
            if is_placed
                && routes
                    .get(shard)
                    .is_some_and(|route| route.leader().is_some())
            {
                return Ok(());
            }
            routes.reports().hurry_all();
            tokio::time::sleep(POLL_EVERY).await;
        }
        Err(ChangeError::Unfinished)
    }

    async fn call<Q: MemberRpc>(
        &self,
        member: &Member,
        request: Q,
    ) -> Result<Q::Reply, ChangeError> {
        let peers = &self.opened.peers;
        let called = peers.call(peers.header(member.id, 0), self.deadline, request);
        called.await.map_err(|error| call_failed(member, error))
    }
}

/// Orders log IDs as Raft does.
fn position(id: Option<LogId>) -> (u64, u64) {
    id.map_or((0, 0), |id| (id.term, id.index))
}

/// Returns true if a shard can be recovered from this replica.
fn has_data(replica: &Replica) -> bool {
    !replica.is_arriving() && replica.state().is_usable() && replica.last_log_id().is_some()
}

fn map_of(roster: &RosterRecord) -> Result<&ShardMap, ChangeError> {
    let why = "placement is not enabled, so every node holds every shard; after the loss of a quorum, run `holdfastd recover`";
    roster
        .placement
        .as_ref()
        .ok_or_else(|| ChangeError::Refused(why.into()))
}

fn placement_of(map: &ShardMap, shard: ShardId) -> Result<&ShardPlacement, ChangeError> {
    map.shard(shard).ok_or_else(|| {
        let last = map.shards.len().saturating_sub(1);
        ChangeError::Refused(format!(
            "only shards 1 to {last} can be recovered, not shard {shard}"
        ))
    })
}

fn member_named<'r>(roster: &'r RosterRecord, name: &str) -> Result<&'r Member, ChangeError> {
    let member = roster.members.iter().find(|member| member.name == name);
    member.ok_or_else(|| ChangeError::NoMember(name.to_owned()))
}

fn has_quorum(shard: ShardId) -> ChangeError {
    ChangeError::Refused(format!("shard {shard} has a quorum, and needs no recovery"))
}

fn has_changed(shard: ShardId) -> ChangeError {
    ChangeError::Refused(format!(
        "the members or sources of shard {shard} have changed since the plan; run the command again"
    ))
}

fn call_failed(member: &Member, error: CallError) -> ChangeError {
    let name = &member.name;
    match error {
        CallError::Timeout => ChangeError::Unfinished,
        CallError::Refused(status) => match status.code() {
            Code::Aborted => ChangeError::Refused(format!("on `{name}`: {}", status.message())),
            // The member's copy of the deadline may pass first.
            Code::Cancelled | Code::DeadlineExceeded => ChangeError::Unfinished,
            _ => failed(
                reason::NOT_READY,
                format!("on `{name}`: {}", status.message()),
            ),
        },
        error => failed(reason::NOT_READY, format!("`{name}`: {error}")),
    }
}

fn failed(reason: &str, message: String) -> ChangeError {
    ChangeError::Remote {
        reason: reason.to_owned(),
        message,
    }
}
