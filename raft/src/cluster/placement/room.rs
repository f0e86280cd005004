//! Judges whether shards fit on a member, for the planner and for an operator's commands.
//!
//! Every holder's quota makes a shard evict, so only the entries that cannot be evicted must fit into a
//! member's capacity. One file system makes no shard evict, so it must have space for the others too.

use std::{collections::BTreeMap, ops::Add, time::Duration};

use futures::future::join_all;
use holdfast_proto::{
    ShardId,
    peer::{ReportRequest, ReportResponse, ShardMap},
};

use crate::cluster::{
    local::{LocalNode, OpenReplicas},
    reports::{report_routes, unevictable},
};

/// A member's capacity, as a [`Fit::percent`].
const CAPACITY_PERCENT: u64 = 100;
/// The capacity leaves space for the log and for garbage. Writes fail a little above this share of it.
const LIMIT_PERCENT: u64 = 150;
/// Equal members estimate their capacities a little differently.
const TOLERANCE_PERCENT: u64 = 110;
/// Both timeouts grow by two round trips.
const REPORT_TIMEOUT: Duration = Duration::from_millis(750);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(6);

/// The members' fresh reports, by ID. A silent member has none.
pub(super) type Reports = BTreeMap<u64, ReportResponse>;

/// The members' space and the shards' sizes. In the default, everything fits.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Room {
    members: BTreeMap<u64, MemberSpace>,
    /// Omits the shards that no holder has counted.
    shards: BTreeMap<ShardId, Load>,
    /// The plan previews a command. It waits neither for measurements nor for room, so that the
    /// command can be refused with the member that would be [overfull](Self::overfull).
    pub(super) is_preview: bool,
}

/// In logical bytes. A capacity of 0 is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct MemberSpace {
    capacity: u64,
    quota_capacity: u64,
    file_system_capacity: u64,
    is_full: bool,
}

/// The logical size of one or more shards.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Load {
    pub(super) total: u64,
    pub(super) unevictable: u64,
}

/// How a member would fare with a shard and its other replicas.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Fit {
    /// The share of its capacity that cannot be evicted. `None` until both are measured.
    percent: Option<u64>,
    /// Its file system is full, or would be.
    pub(super) is_full: bool,
}

impl Room {
    /// Takes every entry to be evictable, because finding out takes a scan.
    pub(super) fn new(reports: &Reports) -> Self {
        let fullest = reports.values().max_by_key(|report| stored_bytes(report));
        let space = |(&id, report)| (id, MemberSpace::new(report, fullest.unwrap_or(report)));
        Self {
            members: reports.iter().map(space).collect(),
            shards: loads(reports),
            is_preview: false,
        }
    }

    /// Takes what cannot be evicted from a measurement. That includes a shard's growth since then, and
    /// all of a shard that it lacks.
    pub(super) fn measured(mut self, measurement: &BTreeMap<ShardId, Load>) -> Self {
        for (shard, load) in &mut self.shards {
            let then = measurement.get(shard).copied().unwrap_or_default();
            let growth = load.total.saturating_sub(then.total);
            load.unevictable = load.total.min(then.unevictable + growth);
        }
        self
    }

    pub(super) fn load_of(&self, shard: ShardId) -> Load {
        self.shards.get(&shard).copied().unwrap_or_default()
    }

    /// Returns how a member fares with `shard`, given the load of its `other` shards.
    pub(super) fn fit(&self, member: u64, shard: ShardId, other: Load) -> Fit {
        let space = self.members.get(&member).copied().unwrap_or_default();
        let load = other + self.load_of(shard);
        let is_measured = space.capacity > 0 && self.shards.contains_key(&shard);
        let percent = if is_measured {
            Some(percent(load.unevictable, space.capacity))
        } else {
            // If no member knows its capacity, there is nothing to wait for.
            (self.is_preview || self.members.values().all(|it| it.capacity == 0)).then_some(0)
        };
        Fit {
            percent,
            is_full: space.is_full || space.overflows_file_system(load),
        }
    }

    /// Returns why a member should not receive `shard`, as a sentence without its subject.
    pub(super) fn obstacle(&self, map: &ShardMap, member: u64, shard: ShardId) -> Option<String> {
        let mut other = self.load_on(map, member);
        if map.shard(shard)?.targets(member) {
            other = other.without(self.load_of(shard));
        }
        let fit = self.fit(member, shard, other);
        match fit.percent {
            _ if fit.is_full => Some(
                "has too little free space on its file system; free some, or add a node".to_owned(),
            ),
            None => Some("waits for its capacity and the shard's size to be measured".to_owned()),
            Some(_) => self.excess(member, other + self.load_of(shard)),
        }
    }

    /// Returns a member that gains more than it has room for from `before` to `after`, and its obstacle.
    pub(super) fn overfull(&self, before: &ShardMap, after: &ShardMap) -> Option<(u64, String)> {
        self.members.keys().find_map(|&member| {
            let load = self.load_on(after, member);
            let gains = load.unevictable > self.load_on(before, member).unevictable;
            Some((member, self.excess(member, load).filter(|_| gains)?))
        })
    }

    /// Returns true if it takes a measurement to tell whether a member becomes [overfull](Self::overfull).
    pub(super) fn needs_measurement(&self, before: &ShardMap, after: &ShardMap) -> bool {
        let worst = self.clone().measured(&BTreeMap::new());
        worst.overfull(before, after).is_some()
    }

    /// Returns the load of shard 0 and of the shards whose targets include a member.
    fn load_on(&self, map: &ShardMap, member: u64) -> Load {
        let held = map.placements().filter(|(_, it)| it.targets(member));
        held.fold(self.load_of(0), |sum, (shard, _)| sum + self.load_of(shard))
    }

    fn excess(&self, member: u64, load: Load) -> Option<String> {
        let (needed, capacity) = (load.unevictable, self.members.get(&member)?.capacity);
        (capacity > 0 && needed > capacity).then(|| {
            format!(
                "would hold {needed} bytes that cannot be evicted, but has room for {capacity}; add a node, raise `storage.max_bytes`, or delete keys"
            )
        })
    }
}

impl Fit {
    pub(super) fn has_room(self) -> bool {
        !self.is_full && self.percent.is_some_and(|it| it <= CAPACITY_PERCENT)
    }

    /// Returns true if an optional move from `source` is worth making. Members that are all over their
    /// capacity still even out.
    pub(super) fn relieves(self, source: Self) -> bool {
        let is_emptier = |(own, source): (u64, u64)| own < source.min(LIMIT_PERCENT);
        self.has_room() || !self.is_full && self.percent.zip(source.percent).is_some_and(is_emptier)
    }

    /// Returns true unless the member, as a voter, would stop writes that these `voters` accept.
    pub(super) fn keeps_writes(self, voters: impl Iterator<Item = Self>) -> bool {
        let fullest = voters.filter_map(|it| it.percent).max().unwrap_or(0);
        let most = LIMIT_PERCENT.max(fullest.saturating_mul(TOLERANCE_PERCENT) / 100);
        self.percent.is_some_and(|it| it <= most)
    }
}

impl MemberSpace {
    /// A member learns from its own entries how well they compress, so an empty one can underestimate
    /// its capacity severalfold. It then gets the density of the `fullest` member.
    fn new(report: &ReportResponse, fullest: &ReportResponse) -> Self {
        let own = u128::from(report.capacity_bytes);
        let estimate = u128::from(report.disk_limit_bytes) * u128::from(fullest.capacity_bytes);
        let estimate = estimate.checked_div(fullest.disk_limit_bytes.into());
        let is_empty = stored_bytes(report) < report.capacity_bytes / 10;
        let estimate =
            estimate.filter(|&it| is_empty && it * 100 > own * u128::from(LIMIT_PERCENT));
        let scaled = |bytes: u64| {
            let scaled = estimate.map(|it| u128::from(bytes).saturating_mul(it) / own);
            scaled.map_or(bytes, |it| u64::try_from(it).unwrap_or(u64::MAX))
        };
        Self {
            capacity: scaled(report.capacity_bytes),
            quota_capacity: scaled(report.quota_capacity_bytes),
            file_system_capacity: scaled(report.file_system_capacity_bytes),
            is_full: report.file_system_full,
        }
    }

    fn overflows_file_system(self, load: Load) -> bool {
        let kept = load.total.min(self.quota_capacity);
        self.file_system_capacity > 0 && percent(kept, self.file_system_capacity) > LIMIT_PERCENT
    }
}

impl Load {
    pub(super) fn without(self, other: Self) -> Self {
        Self {
            total: self.total.saturating_sub(other.total),
            unevictable: self.unevictable.saturating_sub(other.unevictable),
        }
    }
}

impl Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            total: self.total + other.total,
            unevictable: self.unevictable + other.unevictable,
        }
    }
}

/// Asks members for their capacities and the sizes of their replicas.
pub(super) async fn survey(local: &LocalNode, opened: &OpenReplicas, ids: &[u64]) -> Reports {
    ask(local, opened, ids, false).await
}

/// Asks members how much of the shards that they lead eviction cannot remove.
pub(super) async fn measure(
    local: &LocalNode,
    opened: &OpenReplicas,
    ids: &[u64],
) -> BTreeMap<ShardId, Load> {
    let reports = ask(local, opened, ids, true).await;
    let replicas = reports.values().flat_map(|report| &report.shards);
    let measured = replicas.filter_map(|replica| {
        let (total, unevictable) = (replica.stored_bytes?, replica.unevictable_bytes?);
        Some((replica.shard, Load { total, unevictable }))
    });
    measured.collect()
}

async fn ask(local: &LocalNode, opened: &OpenReplicas, ids: &[u64], measures: bool) -> Reports {
    let peers = &opened.peers;
    let timeout = if measures {
        MEASURE_TIMEOUT
    } else {
        REPORT_TIMEOUT
    };
    let mut requests = Vec::new();
    for &id in ids {
        requests.push(async move {
            if id == peers.identity().node_id {
                let mut report = report_routes(local);
                if measures {
                    unevictable::add_to(&mut report, local).await;
                }
                return Some((id, report));
            }
            let request = ReportRequest {
                routes_only: true,
                measures_unevictable: measures,
                header: None,
            };
            let deadline = local.clock().deadline(timeout + peers.round_trip(id) * 2);
            let response = peers.call(peers.header(id, 0), &deadline, request).await;
            Some((id, response.ok()?))
        });
    }
    join_all(requests).await.into_iter().flatten().collect()
}

/// Returns each shard's size on the replica that is furthest ahead.
fn loads(reports: &Reports) -> BTreeMap<ShardId, Load> {
    let mut replicas = Vec::from_iter(reports.values().flat_map(|report| &report.shards));
    replicas.sort_by_key(|replica| replica.applied_index);
    let counted = replicas.into_iter().filter_map(|replica| {
        let (total, unevictable) = (replica.stored_bytes?, 0);
        Some((replica.shard, Load { total, unevictable }))
    });
    counted.collect()
}

fn stored_bytes(report: &ReportResponse) -> u64 {
    report.shards.iter().filter_map(|it| it.stored_bytes).sum()
}

/// Rounds up, so that any excess counts.
fn percent(bytes: u64, capacity: u64) -> u64 {
    bytes.saturating_mul(100).div_ceil(capacity)
}
