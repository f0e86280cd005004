//! Parses the placement settings in the `cluster` section.

use crate::{
    Cluster, Engine,
    fields::{EXPECT_MAX, Fields, Located, SIZE_MAX},
    tree::Value,
};

/// Completes a sentence about placement.
pub const MEMORY_ENGINE_REFUSAL: &str = "needs `storage.engine: rocksdb`: with the memory engine, a restart of a few nodes loses every copy of a shard. Use `holdfastd dev` to try it in memory";

/// A lower rate is probably a wrong unit.
const MOVE_RATE_MIN: u64 = 64 << 10;

/// The placement settings in the `cluster` section of the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlacementSettings {
    /// The voters of each shard, or 0 to keep every shard on every node. Used only at formation.
    pub replicas: u32,
    /// Used only at formation.
    pub region_copies: u32,
    /// The bytes per second at which this node receives replicas.
    pub move_rate: u64,
    /// Set only in development clusters and simulations.
    pub allows_memory_engine: bool,
}

impl Default for PlacementSettings {
    fn default() -> Self {
        Self {
            replicas: 0,
            region_copies: 1,
            move_rate: 64 << 20,
            allows_memory_engine: false,
        }
    }
}

pub(crate) fn placement(
    fields: &mut Fields<'_>,
    cluster: &Cluster,
    engine: Engine,
    is_development: bool,
) -> PlacementSettings {
    let default = PlacementSettings::default();
    let allows_memory_engine = is_development || cfg!(holdfast_sim);
    let replicas = replicas(fields);
    if let Some(Located { value, place }) = &replicas {
        let is_durable = cfg!(feature = "rocksdb") && engine == Engine::Rocksdb;
        let refuse = |why: &str| {
            let reason = format!("`cluster.replicas` {value} {why}");
            fields.problems.add(place, reason);
        };
        if u64::from(*value) > cluster.expect {
            refuse(&format!(
                "is more than `cluster.expect` {}, the number of voters; raise that, or use `all`",
                cluster.expect
            ));
        }
        if cluster.shards == 1 {
            refuse(
                "needs more than one shard, because every node holds shard 0; raise `cluster.shards`",
            );
        }
        if !is_durable && !allows_memory_engine {
            refuse(MEMORY_ENGINE_REFUSAL);
        }
    }
    PlacementSettings {
        replicas: replicas.map_or(default.replicas, |set| set.value),
        region_copies: fields
            .integer("region_copies", 0..=EXPECT_MAX)
            .map_or(default.region_copies, |set| set.value as u32),
        move_rate: fields
            .size("move_rate", MOVE_RATE_MIN..=SIZE_MAX)
            .unwrap_or(default.move_rate),
        allows_memory_engine,
    }
}

/// Returns `None` for `all`.
fn replicas(fields: &mut Fields<'_>) -> Option<Located<u32>> {
    let tree = fields.take("replicas")?;
    let count = match &tree.value {
        Value::Text(text) if text == "all" => return None,
        Value::Text(text) => text.parse().ok(),
        Value::Integer(count) => u32::try_from(*count).ok(),
        _ => None,
    };
    if let Some(count @ (3 | 5)) = count {
        return Some(Located::new(count, tree.place));
    }
    let reason = "`cluster.replicas` must be `all`, 3 or 5";
    fields.problems.add(&tree.place, reason);
    None
}
