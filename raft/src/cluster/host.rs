//! Opens and deletes this node's replicas, and divides the node's budgets among them.
//!
//! The log's `Incomplete` mark makes each step safe to repeat after a crash. At startup, the disk
//! decides which replicas open, whatever the map says: the map may be older than their logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use holdfast_proto::{
    ShardId, SlotTable,
    peer::{Formation, IncompleteRecord, LogId, Member, ShardMap},
};

use super::{
    concurrent::try_concurrently,
    founding::{Founding, FoundingQueue},
    local::{LocalNode, OpenReplicas},
};
use crate::{
    replica::{Replica, ReplicaParts},
    route::{Route, RouteTable},
    runtime::{failpoint, task},
};

/// The memory tier of a shard without slots.
const KEYLESS_MEMORY_BYTES: u64 = 64 << 10;

/// Changes the set of open replicas. A node has one.
pub(crate) struct ReplicaHost<'n> {
    local: &'n LocalNode,
    opened: &'n OpenReplicas,
    /// The shards without a replica whose state may still have files.
    dropped: BTreeSet<ShardId>,
}

pub(crate) enum Dropped {
    Yes,
    /// The replica's log has a later membership than the one that dropped this node.
    StillMember,
}

/// Opens the replicas that are on disk, or all of them if the node knew no placement when it joined.
/// `parts.memory_bytes_max` is the budget of the whole node.
pub(crate) async fn open_all(
    parts: ReplicaParts,
    table: SlotTable,
    formation: Option<&Formation>,
    joined_with: Option<&ShardMap>,
) -> io::Result<OpenReplicas> {
    let (log, stores) = (parts.log.clone(), parts.stores.clone());
    let (shards, opens_all) = (table.shards(), joined_with.is_none());
    let found = task::blocking_io(move || {
        let (mut marks, mut held) = (BTreeMap::new(), vec![0]);
        for shard in 1..shards {
            let mark = log.incomplete(shard)?;
            let is_held = match mark {
                Some(mark) => !mark.is_dropped,
                None => opens_all || stores.has_state(shard)? || log.has_vote(shard)?,
            };
            held.extend(is_held.then_some(shard));
            marks.extend(mark.map(|mark| (shard, mark)));
        }
        Ok((marks, held))
    });
    let (marks, held) = found.await?;
    parts.stores.set_shards(states_expected(
        &held,
        joined_with.filter(|_| held.len() == 1),
    ));
    let open = |shard: ShardId| {
        let is_arriving = marks.contains_key(&shard);
        let parts = ReplicaParts {
            shard,
            is_arriving,
            memory_bytes_max: memory_share(parts.memory_bytes_max, &table, &held, shard),
            ..parts.clone()
        };
        // A marked shard has had members since the formation.
        open_replica(parts, formation.filter(|_| !is_arriving))
    };
    // Shard 0 goes first, because it stores the Raft timeouts that the others start with.
    let first = open(0).await?;
    let others: Vec<_> = held[1..].iter().copied().map(open).collect();
    let others = try_concurrently(others).await?;
    let routes = RouteTable::new(&parts.peers, shards, first.clone(), others);
    for (shard, mark) in marks {
        routes.all()[shard as usize].note_log_index(mark.highest_index);
    }
    parts.snapshots.follow_map(routes.watch_map());
    routes.learn_map(joined_with);
    routes.learn_map(first.state().roster().placement.as_ref());
    Ok(OpenReplicas {
        peers: parts.peers.clone(),
        routes,
        rosters: Default::default(),
        table,
        parts,
        foundings: FoundingQueue::default(),
        open_failures: Default::default(),
        blocked_moves: Default::default(),
    })
}

impl<'n> ReplicaHost<'n> {
    pub(crate) fn new(local: &'n LocalNode, opened: &'n OpenReplicas) -> Self {
        let absent = opened
            .routes
            .all()
            .iter()
            .filter(|it| it.replica().is_none());
        Self {
            local,
            opened,
            dropped: absent.map(Route::shard).collect(),
        }
    }

    /// Opens an empty replica, which does not vote or serve until it has caught up. Fails with
    /// `ResourceBusy` while a reader holds the state of an earlier one.
    pub(crate) async fn open_arriving(&mut self, route: &Route) -> io::Result<()> {
        let (shard, log) = (route.shard(), &self.opened.parts.log);
        let mark = |is_dropped| IncompleteRecord {
            highest_index: route.highest_log_index(),
            is_dropped,
        };
        // An earlier attempt may have left files.
        self.dropped.insert(shard);
        if !log.incomplete(shard)?.is_some_and(|mark| mark.is_dropped) {
            log.mark_incomplete(shard, mark(true)).await?;
        }
        self.delete_state(shard).await?;
        log.mark_incomplete(shard, mark(false)).await?;
        failpoint!("move.marked");
        self.open(shard, true).await?;
        tracing::info!(shard, "opened an empty replica");
        Ok(())
    }

    /// Deletes a replica, unless it has a membership entry after `placed_at`.
    pub(crate) async fn drop_replica(
        &mut self,
        route: &Route,
        placed_at: Option<LogId>,
    ) -> io::Result<Dropped> {
        let Some(replica) = route.replica().map(std::borrow::Cow::into_owned) else {
            return Ok(Dropped::Yes);
        };
        let position = |id: Option<LogId>| id.map(|id| (id.term, id.index));
        let is_later = |entry: Option<LogId>| position(entry) > position(placed_at);
        if is_later(replica.group().latest_membership_id().await?) {
            return Ok(Dropped::StillMember);
        }
        let (shard, opened) = (route.shard(), self.opened);
        opened.routes.remove(&replica);
        let latest = replica.stop_for_deletion().await?;
        route.note_log_index(replica.highest_log_index());
        // An entry may have arrived since the first check.
        if is_later(latest) {
            let is_arriving = opened.parts.log.incomplete(shard)?.is_some();
            drop(replica);
            self.reopen(shard, is_arriving).await?;
            return Ok(Dropped::StillMember);
        }
        let mark = IncompleteRecord {
            highest_index: route.highest_log_index(),
            is_dropped: true,
        };
        opened.parts.log.mark_incomplete(shard, mark).await?;
        failpoint!("move.dropped");
        self.release(&replica);
        self.dropped.insert(shard);
        self.share_budgets(None).await;
        Ok(Dropped::Yes)
    }

    /// Replaces whatever this node has of a shard with a state in which it is the only voter.
    ///
    /// A crash leaves the old replica or the new one, or a mark under which the new one is deleted before
    /// it has served. The vote comes first, because no log may end in a later term than its vote.
    pub(crate) async fn found(&mut self, founding: Founding) -> io::Result<()> {
        let (shard, entry, opened) = (founding.shard, founding.entry, self.opened);
        let (route, log) = (&opened.routes.all()[shard as usize], &opened.parts.log);
        if let Some(replica) = route.replica().map(std::borrow::Cow::into_owned) {
            opened.routes.remove(&replica);
            replica.stop_for_deletion().await?;
            route.note_log_index(replica.highest_log_index());
            self.release(&replica);
        }
        if !founding.continues_replica {
            let mark = IncompleteRecord {
                highest_index: route.highest_log_index(),
                is_dropped: true,
            };
            log.mark_incomplete(shard, mark).await?;
        }
        let me = opened.peers.identity().node_id;
        log.vote_as_founder(shard, entry.term, me).await?;
        failpoint!("found.voted");
        let stores = opened.parts.stores.clone();
        let install = move || stores.install_state(shard, founding.files.path()).map(drop);
        task::blocking_io(install).await?;
        failpoint!("found.installed");
        log.restart_after(shard, entry).await?;
        self.dropped.remove(&shard);
        self.reopen(shard, false).await
    }

    /// Frees what the node keeps in memory for a stopped replica.
    fn release(&self, replica: &Replica) {
        let shard = replica.shard();
        replica.release_log();
        self.opened.peers.forget_shard(shard);
        self.opened.parts.snapshots.forget(shard);
        self.local.catch_up().forget(shard);
    }

    /// Deletes the files of dropped replicas. Returns true if a reader still holds some.
    pub(crate) async fn delete_dropped_states(&mut self) -> bool {
        for shard in self.dropped.clone() {
            if let Err(error) = self.delete_state(shard).await
                && error.kind() != io::ErrorKind::ResourceBusy
                && self.opened.peers.is_news(&error.to_string())
            {
                tracing::warn!(%error, shard, "cannot delete the files of a former replica");
            }
        }
        !self.dropped.is_empty()
    }

    async fn delete_state(&mut self, shard: ShardId) -> io::Result<()> {
        let stores = self.opened.parts.stores.clone();
        task::blocking_io(move || stores.remove_state(shard)).await?;
        failpoint!("move.deleted");
        self.dropped.remove(&shard);
        Ok(())
    }

    /// Opens a replica that was just closed, once its readers have released the store.
    async fn reopen(&self, shard: ShardId, is_arriving: bool) -> io::Result<()> {
        loop {
            match self.open(shard, is_arriving).await {
                Err(error)
                    if error.kind() == io::ErrorKind::ResourceBusy && !self.local.is_closing() =>
                {
                    tokio::time::sleep(crate::replica::RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    async fn open(&self, shard: ShardId, is_arriving: bool) -> io::Result<()> {
        let parts = ReplicaParts {
            shard,
            is_arriving,
            must_catch_up: true,
            memory_bytes_max: self.share_budgets(Some(shard)).await,
            ..self.opened.parts.clone()
        };
        let replica = Replica::open(parts, None).await?;
        // One that is opened again serves once it is current.
        replica.service().set_withdrawn(!is_arriving);
        self.opened.routes.insert(replica);
        Ok(())
    }

    /// Divides the budgets among the open replicas and `added`. Returns the memory of `added`.
    async fn share_budgets(&self, added: Option<ShardId>) -> u64 {
        let (opened, replicas) = (self.opened, self.opened.routes.held());
        let held = replicas.iter().map(|replica| replica.shard()).chain(added);
        let held: Vec<ShardId> = held.collect();
        let states = states_expected(&held, opened.routes.map().as_deref());
        opened.parts.stores.set_shards(states);
        let share =
            |shard| memory_share(opened.parts.memory_bytes_max, &opened.table, &held, shard);
        let with_share = |replica: &Arc<Replica>| (replica.state().clone(), share(replica.shard()));
        let states: Vec<_> = replicas.iter().map(with_share).collect();
        let resize = move || {
            for (state, bytes) in states {
                state.resize_memory(bytes);
            }
        };
        // A panic is reported by its hook, and leaves the old budgets.
        let _ = task::blocking(resize).await;
        added.map_or(0, share)
    }
}

/// Returns the number of states that divide the engine's budgets. A state keeps the buffers that it
/// opens with, so a node that is still filling allows for as many as the others hold.
fn states_expected(held: &[ShardId], map: Option<&ShardMap>) -> u32 {
    let placements = map.into_iter().flat_map(ShardMap::placements);
    let replicas: Vec<u64> = placements.flat_map(|(_, it)| it.target()).collect();
    let members: BTreeSet<&u64> = replicas.iter().collect();
    let average = replicas.len().checked_div(members.len()).unwrap_or(0);
    held.len().max(average + 1) as u32
}

fn memory_share(total: u64, table: &SlotTable, held: &[ShardId], shard: ShardId) -> u64 {
    let with_keys = table.data_shards();
    if !with_keys.contains(&shard) {
        return KEYLESS_MEMORY_BYTES.min(total);
    }
    let sharing = held.iter().filter(|held| with_keys.contains(held));
    total / sharing.count().max(1) as u64
}

/// Opens a replica, and on a founding member initialises its Raft group.
async fn open_replica(
    parts: ReplicaParts,
    formation: Option<&Formation>,
) -> io::Result<Arc<Replica>> {
    let replica = Replica::open(parts, formation).await?;
    if let Some(formation) = formation {
        initialize_group(&replica, formation).await?;
    }
    Ok(replica)
}

/// Initialises the Raft group. Every founding member does so with the same formation; a replica
/// that already has a log is left unchanged.
async fn initialize_group(replica: &Replica, formation: &Formation) -> io::Result<()> {
    let raft = replica.raft();
    if raft.is_initialized().await.map_err(io::Error::other)? {
        return Ok(());
    }
    let members: BTreeMap<u64, Member> = formation
        .members
        .iter()
        .map(|member| (member.id, member.clone()))
        .collect();
    raft.initialize(members).await.map_err(io::Error::other)
}
