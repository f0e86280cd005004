//! The topology, settings and fault kinds of a run.
//!
//! A seed enables only some of the fault kinds (swarm testing): with all of them at once, the
//! cluster would rarely be healthy for long enough to reach its deeper states.

use std::{ops::RangeInclusive, time::Duration};

use holdfast_proto::SlotRule;

use super::{FaultKind, NodeId, World};

const NODES_MAX: usize = 9;

#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// Nodes are numbered in this order: voters, learners, spares.
    pub(crate) voters: usize,
    pub(crate) learners: usize,
    /// Nodes that start later and may become voters.
    pub(crate) spares: usize,
    /// The region of each node. Missing entries are region 0.
    pub(crate) regions: Vec<usize>,
    /// The zone of each node. A node without an entry has none.
    pub(crate) zones: Vec<usize>,
    pub(crate) leader_region: Option<usize>,
    pub(crate) shards: u16,
    pub(crate) slot_rule: SlotRule,
    /// `None` if every node holds every shard throughout the run.
    pub(crate) placement: Option<Placement>,
    pub(crate) failover_after: Option<Duration>,
    pub(crate) auto_promote: bool,
    pub(crate) log_keep_entries: u64,
    /// The size of the memory tier. It may be below the configurable minimum, so that small values
    /// cause disk reads.
    pub(crate) memory_bytes: Option<u64>,
    /// Shrinks the write-behind buffers and the log's tail in memory.
    pub(crate) small_buffers: bool,
    /// The cluster begins as those of 0.1.4 do, so a new replica may replay the whole log.
    pub(crate) founds_at_zero: bool,
    /// One way, within a region.
    pub(crate) latency: Duration,
    /// One way, between regions.
    pub(crate) region_latency: Duration,
    /// The most that is added to a link's latency at random.
    pub(crate) jitter: Duration,
    pub(crate) sync_time: RangeInclusive<Duration>,
    /// The initial offset of each node's wall clock, in milliseconds. Missing entries are 0.
    pub(crate) clock_offsets: Vec<i64>,
    /// How long clients send requests.
    pub(crate) duration: Duration,
    /// The kinds that the nemesis picks from. Some bring faults of other kinds with them.
    pub(crate) faults: Vec<FaultKind>,
    /// Whether each fault lasts until writes have resumed. Otherwise faults also hit elections.
    pub(crate) checks_liveness: bool,
}

/// The placement with which the cluster forms.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Placement {
    /// The voters of each shard. With 0, the nemesis enables placement later.
    pub(crate) replicas: u32,
    pub(crate) region_copies: u32,
}

impl Default for Placement {
    fn default() -> Self {
        Self {
            replicas: 3,
            region_copies: 1,
        }
    }
}

impl Plan {
    /// Returns three nearby voters with one shard, default settings and no faults.
    pub(crate) fn calm() -> Self {
        Self {
            voters: 3,
            learners: 0,
            spares: 0,
            regions: Vec::new(),
            zones: Vec::new(),
            leader_region: None,
            shards: 1,
            slot_rule: SlotRule::WholeKey,
            placement: None,
            failover_after: None,
            auto_promote: true,
            log_keep_entries: 100_000,
            memory_bytes: None,
            small_buffers: false,
            founds_at_zero: false,
            latency: ms(1),
            region_latency: ms(1),
            jitter: Duration::ZERO,
            sync_time: ms(1)..=ms(3),
            clock_offsets: Vec::new(),
            duration: Duration::from_secs(20),
            faults: Vec::new(),
            checks_liveness: false,
        }
    }

    pub(crate) fn random(world: World) -> Self {
        let is_placed = world.chance(0.5);
        let (voters, shards) = if is_placed {
            (
                world.pick(&[3, 4, 4, 4, 4, 5, 5, 6, 7]),
                world.pick(&[2, 2, 3, 3, 3, 4, 5]),
            )
        } else {
            (
                world.pick(&[1, 2, 2, 3, 3, 3, 3, 3, 4, 5]),
                world.pick(&[1, 1, 1, 1, 2, 2, 3, 4, 5, 6, 7, 8]),
            )
        };
        let learners = world.pick(&[0, 0, 0, 1, 1, 2]);
        let faults = random_faults(world, voters, learners);
        let changes_members = faults.contains(&FaultKind::Membership);
        let needs_snapshots = faults.contains(&FaultKind::NearlyFullDisk);
        let spares = if changes_members { world.index(3) } else { 0 };
        let spares = spares.min(NODES_MAX - voters - learners);
        let region_count = world.pick(&[1, 1, 1, 1, 2, 3]);
        let regions = (0..voters + learners + spares).map(|_| world.index(region_count));
        let regions: Vec<usize> = regions.collect();
        let zoned = if is_placed && world.chance(0.5) {
            regions.len()
        } else {
            0
        };
        let rules = [
            SlotRule::WholeKey,
            SlotRule::HashTags,
            SlotRule::HashTags,
            SlotRule::Redis,
            SlotRule::Redis,
        ];
        Self {
            voters,
            learners,
            spares,
            leader_region: (region_count > 1 && world.chance(0.5)).then(|| regions[0]),
            regions,
            shards,
            zones: (0..zoned).map(|_| world.index(3)).collect(),
            slot_rule: if shards > 1 {
                world.pick(&rules)
            } else {
                SlotRule::WholeKey
            },
            placement: is_placed.then(|| Placement {
                replicas: world.pick(&[0, 3, 3, 3, 3, if voters > 5 { 5 } else { 3 }]),
                region_copies: world.pick(&[1, 1, 2]),
            }),
            failover_after: world.chance(0.35).then(|| world.millis(1000..3000)),
            auto_promote: world.chance(0.7),
            log_keep_entries: if needs_snapshots {
                world.pick(&[2, 8])
            } else {
                world.pick(&[2, 8, 32, 100_000])
            },
            memory_bytes: world.pick(&[None, None, Some(4 << 10), Some(64 << 10)]),
            small_buffers: world.chance(0.5),
            founds_at_zero: world.chance(0.5),
            latency: ms(world.pick(&[0, 1, 1, 2, 5])),
            region_latency: world.millis(10..40),
            jitter: ms(world.pick(&[0, 1, 3, 10])),
            sync_time: world.pick(&[ms(0)..=ms(2), ms(1)..=ms(5), ms(2)..=ms(25)]),
            clock_offsets: Vec::new(),
            duration: Duration::from_secs(world.range(20..31)),
            faults,
            checks_liveness: world.chance(2.0 / 3.0),
        }
    }

    pub(crate) fn node_count(&self) -> usize {
        self.voters + self.learners + self.spares
    }

    pub(crate) fn is_learner(&self, node: NodeId) -> bool {
        (self.voters..self.voters + self.learners).contains(&node)
    }

    pub(crate) fn region(&self, node: NodeId) -> usize {
        self.regions.get(node).copied().unwrap_or(0)
    }

    /// Returns the longest one-way latency of any healthy link, with jitter.
    pub(crate) fn latency_max(&self) -> Duration {
        let has_regions = self.regions.iter().any(|&region| region != 0);
        let between_regions = self.region_latency * u32::from(has_regions);
        self.latency.max(between_regions) + self.jitter
    }

    /// Returns the one-way latency of a healthy link, without jitter.
    pub(crate) fn latency_between(&self, a: NodeId, b: NodeId) -> Duration {
        if self.region(a) == self.region(b) {
            self.latency
        } else {
            self.region_latency
        }
    }
}

fn random_faults(world: World, voters: usize, learners: usize) -> Vec<FaultKind> {
    let has_links = voters + learners > 1;
    let probability = |kind: FaultKind| match kind {
        FaultKind::Crash => 0.6,
        FaultKind::Partition if has_links => 0.6,
        FaultKind::OneWayPartition | FaultKind::Delay | FaultKind::Reset if has_links => 0.4,
        // Two voters have no redundancy, which makes their changes the most delicate.
        FaultKind::Membership if voters == 2 => 0.7,
        // With placement, only a cluster with a voter to spare can remove one.
        FaultKind::Membership if voters > 3 => 0.6,
        FaultKind::Transfer if voters > 1 => 0.3,
        FaultKind::Restart | FaultKind::SlowDisk | FaultKind::Membership => 0.3,
        FaultKind::FullDisk | FaultKind::ClockStep => 0.25,
        FaultKind::BrokenLink if voters > 2 => 0.35,
        // Most attempts find the cluster unfit to lose a disk.
        FaultKind::Wipe if voters > 2 => 0.6,
        FaultKind::NearlyFullDisk if has_links => 0.4,
        FaultKind::Pause | FaultKind::Suspend | FaultKind::Stall => 0.25,
        FaultKind::ClockDrift => 0.15,
        FaultKind::UpstreamOutage => 0.7,
        _ => 0.0,
    };
    let kinds = FaultKind::ALL.iter().copied();
    kinds
        .filter(|&kind| world.chance(probability(kind)))
        .collect()
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
