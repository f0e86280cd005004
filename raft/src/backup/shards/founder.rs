//! Makes this node the only voter of a shard for which the map names it as the founder.
//!
//! The new state is built beside the old replica, and is far ahead of it in term, index and revision. Any
//! other survivor therefore needs a snapshot, and no version is issued twice.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use futures::{FutureExt as _, future::Shared};
use holdfast_proto::{
    ShardId,
    peer::{FoundShardRequest, LogId, Member, RosterRecord, ShardFounder, UpstreamRecord, Vote},
    v1::ShardSource,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{BUDGET, epochs::EpochArchive, has_data, position, upload};
use crate::{
    backup::{
        MEMORY_BYTES,
        new_cluster::{SoleVoter, first_revision, rewrite_state},
        salvage::{adopt_state, apply_log, copy_state},
        transfers::TransferDirs,
    },
    cluster::{founding::Founding, local::LocalNode},
    consensus::snapshot::ScratchDir,
    error::invalid_data,
    replica::{ReadRequirement, Replica, ReplicaParts},
    runtime::task::{self, Tasks},
    state::{State, record},
    storage::{Engine, LogMark, Stores, permissions},
};

/// Exceeds the terms and entries that the lost voters can have had beyond those that anyone knows.
const JUMP: u64 = 1 << 32;
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

type FoundingResult = Shared<oneshot::Receiver<Result<(), String>>>;

pub(in crate::backup) struct Founder {
    local: Arc<LocalNode>,
    pub(in crate::backup) epochs: Arc<EpochArchive>,
    pub(in crate::backup) uploads: TransferDirs,
    /// By shard and generation, until a request has received the outcome.
    running: Mutex<BTreeMap<(ShardId, u64), FoundingResult>>,
}

enum Source {
    Replica(Arc<Replica>),
    Epoch(Arc<EpochArchive>),
    Upload(Arc<ScratchDir>, u64),
    Empty,
}

/// The inputs from which a shard's new state is built.
struct FoundingJob {
    parts: ReplicaParts,
    founder: ShardFounder,
    member: Member,
    roster: Arc<RosterRecord>,
    /// The upstreams that are paused now, whatever they were in the source.
    paused: Vec<UpstreamRecord>,
    source: Source,
}

impl Founder {
    pub(in crate::backup) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            epochs: Arc::new(EpochArchive::new(local.clone())),
            uploads: TransferDirs::new(local.clock().clone()),
            running: Mutex::default(),
            local,
        }
    }

    /// Starts the work unless it is running, and waits for it. It continues if the caller gives up.
    pub(in crate::backup) async fn found(
        self: &Arc<Self>,
        tasks: &Tasks,
        request: FoundShardRequest,
    ) -> Result<(), String> {
        let key = (request.shard, request.generation);
        let start = || {
            let (this, stopping) = (self.clone(), tasks.stopping().clone());
            let (done, outcome) = oneshot::channel();
            tasks.spawn_apart("recover a shard", async move {
                let work = Box::pin(this.run(request));
                if let Some(result) = stopping.run_until_cancelled(work).await {
                    let _ = done.send(result.map_err(|error| error.to_string()));
                }
            });
            outcome.shared()
        };
        let outcome = self.running.lock().entry(key).or_insert_with(start).clone();
        let result = outcome.clone().await;
        // Another request may have started a new attempt by now.
        self.running.lock().retain(|_, it| !it.ptr_eq(&outcome));
        result.unwrap_or_else(|_| Err("the node is stopping".to_owned()))
    }

    async fn run(&self, request: FoundShardRequest) -> io::Result<()> {
        let (opened, shard) = (self.local.until_opened().await, request.shard);
        let first = opened.routes.first();
        let deadline = first.deadline(CONFIRM_TIMEOUT);
        let seen = first.wait_until_seen(&ReadRequirement::Everything, CONFIRM_TIMEOUT, &deadline);
        seen.await
            .map_err(|error| io::Error::other(format!("shard 0: {error}")))?;
        let (roster, me) = (first.state().roster(), first.node_id());
        opened.routes.learn_map(roster.placement.as_ref());
        let placement = roster.placement.as_ref().and_then(|map| map.shard(shard));
        let is_mine = |it: &ShardFounder| (it.member, it.generation) == (me, request.generation);
        let founder = placement.and_then(|it| it.founder).filter(is_mine);
        let member = roster.members.iter().find(|member| member.id == me);
        let (Some(founder), Some(member)) = (founder, member.cloned()) else {
            return Err(invalid_data("this node is not the shard's founder"));
        };

        let replica = opened.replica(shard).map(std::borrow::Cow::into_owned);
        let replica = replica.filter(|replica| has_data(replica));
        let is_alone =
            |it: &Arc<Replica>| matches!(&it.group().voter_sets()[..], [only] if only.ids == [me]);
        let is_placed = placement.is_some_and(|it| it.pending_founder().is_none());
        if is_placed || replica.as_ref().is_some_and(is_alone) {
            return Ok(());
        }
        let source = self.source(&request, replica)?;
        tracing::warn!(shard, source = ?request.source(), "recovering a shard as its only voter");
        let applied = first.state().applied_record();
        let paused = applied
            .upstreams
            .iter()
            .filter(|it| it.paused)
            .map(|it| UpstreamRecord {
                name: it.name.clone(),
                paused: true,
                ..UpstreamRecord::default()
            });
        let job = FoundingJob {
            paused: paused.collect(),
            parts: opened.parts.clone(),
            founder: ShardFounder {
                // Shows if the cluster's revisions began ahead of the clock.
                highest_revision: founder.highest_revision.max(first.applied().revision),
                ..founder
            },
            member,
            roster,
            source,
        };
        let founding = task::blocking_io(move || job.build()).await?;
        if !opened.foundings.install(founding).await {
            return Err(io::Error::other("the node is stopping"));
        }
        Ok(())
    }

    fn source(
        &self,
        request: &FoundShardRequest,
        replica: Option<Arc<Replica>>,
    ) -> io::Result<Source> {
        match (request.source(), replica) {
            (ShardSource::Replica, Some(replica)) => Ok(Source::Replica(replica)),
            (ShardSource::Epoch, None) => Ok(Source::Epoch(self.epochs.clone())),
            (ShardSource::Image, None) => {
                let dir = self.uploads.remove((request.upload_id, request.shard));
                Ok(Source::Upload(
                    dir.ok_or_else(upload::interrupted)?,
                    request.size_bytes,
                ))
            }
            (ShardSource::Empty, None) => Ok(Source::Empty),
            _ => Err(invalid_data(
                "the shard's best source has changed; run the command again",
            )),
        }
    }
}

impl FoundingJob {
    /// Blocks.
    fn build(self) -> io::Result<Founding> {
        let (parts, founder, shard) = (&self.parts, &self.founder, self.founder.shard);
        let (work, files) = (
            parts.snapshots.scratch("recover"),
            parts.snapshots.scratch("found"),
        );
        permissions::create_directories(work.path())?;
        let engine = match parts.stores.state_dir(shard) {
            Some(_) => Engine::Rocksdb,
            None => Engine::Memory,
        };
        let stores = Stores::open(engine, work.path(), BUDGET)?;
        // Nothing frees space for these stores, so a write to a full disk must fail.
        stores.stop_waiting();
        let log = parts.log.store()?;
        let state = match &self.source {
            Source::Replica(replica) => {
                let state = copy_state(
                    replica.state().store().as_ref(),
                    shard,
                    &stores,
                    work.path(),
                )?;
                apply_log(&state, log.as_ref(), &|_, _| {})?;
                state
            }
            Source::Epoch(epochs) => epochs.salvage(shard, &stores, work.path())?,
            Source::Upload(dir, size_bytes) => {
                upload::finish(dir.path(), *size_bytes)?;
                adopt_state(dir.path(), shard, &stores)?
            }
            Source::Empty => State::unloaded(&stores, shard, MEMORY_BYTES)?,
        };
        if !state.is_usable() {
            return Err(invalid_data("the source's state is diverged or discarded"));
        }

        let (applied, identity) = (state.applied_record(), parts.peers.identity());
        let vote: Option<Vote> = record::decode_optional("vote", log.mark(shard, LogMark::Vote)?)?;
        let (term, index) = position(applied.last_applied);
        let entry = LogId {
            term: term
                .max(founder.highest_term)
                .max(vote.map_or(0, |it| it.term))
                + JUMP,
            index: index.max(founder.highest_index) + JUMP,
        };
        // A fixed jump would not pass an earlier recovery from the same source, and would put the shard
        // ahead of the clock on which a later restore relies.
        let highest = applied.revision.max(founder.highest_revision);
        let revision = first_revision(highest, applied.log_time_ms, identity.epoch, &parts.clock)?;
        let change = SoleVoter {
            cluster_id: &identity.cluster_id,
            member: &self.member,
            roster: &self.roster,
            entry,
            revision,
            upstreams: Some(&self.paused),
        };
        rewrite_state(&state, &change)?;
        state.checkpoint(files.path())?;
        Ok(Founding {
            shard,
            files,
            entry,
            continues_replica: matches!(self.source, Source::Replica(_)),
        })
    }
}
