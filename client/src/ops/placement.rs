//! The admin API for placing shards on subsets of the nodes. Every request is safe to repeat.

use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    v1::{self, placement_service_client::PlacementServiceClient},
};

use crate::{
    Client, Error,
    transport::{connection::Connection, retry::CallKind, stub::Channel},
    types::answer::non_empty,
};

/// A change of the placement. Created by [`Cluster::set_placement`](crate::Cluster::set_placement).
/// Settings that are not named keep their values.
///
/// ```no_run
/// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let change = client.cluster().set_placement().replicas(3);
/// println!("{} bytes to copy", change.dry_run().await?.copied_bytes);
/// change.apply().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy)]
#[must_use = "call `apply` or `dry_run` to send the request"]
pub struct SetPlacement<'a> {
    client: &'a Client,
    replicas: Option<u32>,
    region_copies: Option<u32>,
    paused: Option<bool>,
}

/// The moves that a change of the placement causes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlacementPlan {
    /// The number of replicas to create.
    pub created: u32,
    /// The number of replicas to delete.
    pub deleted: u32,
    /// The logical size of the replicas to create.
    pub copied_bytes: u64,
    /// The members of each shard but shard 0 once all moves have ended, unless nodes fail or join.
    pub shards: Vec<ShardPlan>,
}

/// The planned members of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardPlan {
    pub shard: u32,
    pub voters: Vec<String>,
    pub learners: Vec<String>,
}

/// The placement settings of a cluster, and their consequences.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlacementStatus {
    /// The number of voters of each shard, or `None` if every node holds every shard.
    pub replicas: Option<u32>,
    /// The least number of copies of each shard in each region, limited by the region's nodes.
    pub region_copies: u32,
    /// Whether no new move starts.
    pub paused: bool,
    /// The members that are giving up their replicas before they are removed.
    pub leaving: Vec<String>,
    /// The node whose capacity per shard makes some shard evict first.
    pub limiting_node: Option<String>,
    /// The logical bytes that all shards could hold with that node's capacity per shard.
    pub capacity_bytes: u64,
    pub zone_risks: Vec<ZoneRisk>,
    /// Whether there is no move left to start.
    pub is_balanced: bool,
}

/// A zone whose loss would leave some shards without a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ZoneRisk {
    pub region: String,
    pub zone: String,
    pub shards: Vec<u32>,
}

/// A change of a shard's members that is in progress or blocked.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardMove {
    /// The nodes that gain a replica.
    pub to: Vec<String>,
    /// The nodes that lose a replica.
    pub from: Vec<String>,
    /// One of `opening`, `copying`, `switching` and `finishing`, or `blocked` if the move does not start
    /// for lack of room. A later release may add steps.
    pub step: String,
    /// The bytes of a snapshot that the destinations have received.
    pub received_bytes: u64,
    /// The log entries that the slowest destination lacks.
    pub entries_behind: u64,
    /// A human-readable reason why the move does not advance.
    pub obstacle: Option<String>,
}

impl<'a> SetPlacement<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self {
            client,
            replicas: None,
            region_copies: None,
            paused: None,
        }
    }

    /// Sets the number of voters of each shard: 3 or 5.
    pub fn replicas(mut self, voters: u32) -> Self {
        self.replicas = Some(voters);
        self
    }

    /// Keeps every shard on every node.
    pub fn on_all_nodes(self) -> Self {
        self.replicas(0)
    }

    /// Sets the least number of copies of each shard in each region. Initially 1.
    pub fn region_copies(mut self, copies: u32) -> Self {
        self.region_copies = Some(copies);
        self
    }

    pub(crate) fn paused(mut self, paused: bool) -> Self {
        self.paused = Some(paused);
        self
    }

    /// Records the change and returns its plan. The moves follow in the background, and
    /// [`Cluster::status`](crate::Cluster::status) shows them.
    pub async fn apply(self) -> Result<PlacementPlan, Error> {
        self.send(CallKind::IdempotentWrite).await
    }

    /// Checks the change and returns its plan, without changing anything.
    pub async fn dry_run(self) -> Result<PlacementPlan, Error> {
        self.send(CallKind::Read).await
    }

    async fn send(self, kind: CallKind) -> Result<PlacementPlan, Error> {
        let request = v1::SetPlacementRequest {
            replicas: self.replicas,
            region_copies: self.region_copies,
            paused: self.paused,
            dry_run: !kind.is_mutation(),
        };
        let send = |wire, request| async move { stub(wire).set_placement(request).await };
        Ok(self.client.admin(kind, request, send).await?.into())
    }
}

pub(super) fn stub(wire: Connection) -> PlacementServiceClient<Channel> {
    PlacementServiceClient::new(wire.channel()).max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
}

impl From<v1::SetPlacementResponse> for PlacementPlan {
    fn from(plan: v1::SetPlacementResponse) -> Self {
        let shards = plan.shards.into_iter().map(|shard| ShardPlan {
            shard: shard.shard,
            voters: shard.voters,
            learners: shard.learners,
        });
        Self {
            created: plan.created,
            deleted: plan.deleted,
            copied_bytes: plan.copied_bytes,
            shards: shards.collect(),
        }
    }
}

impl From<v1::PlacementStatus> for PlacementStatus {
    fn from(placement: v1::PlacementStatus) -> Self {
        let zone_risks = placement.zone_risks.into_iter().map(|risk| ZoneRisk {
            region: risk.region,
            zone: risk.zone,
            shards: risk.shards,
        });
        Self {
            replicas: (placement.replicas > 0).then_some(placement.replicas),
            region_copies: placement.region_copies,
            paused: placement.paused,
            leaving: placement.leaving,
            limiting_node: non_empty(placement.limiting_node),
            capacity_bytes: placement.capacity_bytes,
            zone_risks: zone_risks.collect(),
            is_balanced: placement.is_balanced,
        }
    }
}

impl From<v1::ShardMove> for ShardMove {
    fn from(moving: v1::ShardMove) -> Self {
        Self {
            to: moving.to,
            from: moving.from,
            step: moving.step,
            received_bytes: moving.received_bytes,
            entries_behind: moving.entries_behind,
            obstacle: non_empty(moving.obstacle),
        }
    }
}
