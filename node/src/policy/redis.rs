//! The settings of the Redis listener. They are defined here so that both `config` and `api` can
//! name them.

use std::time::Duration;

/// The `redis` section of the configuration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RedisSettings {
    pub(crate) mode: RedisMode,
    /// A node that is further behind turns its Redis clients away. `None` means no bound.
    pub(crate) max_staleness: Option<Duration>,
    pub(crate) consistency: RedisConsistency,
}

/// The kind of Redis server that a node presents itself as.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RedisMode {
    #[default]
    Standalone,
    Cluster,
}

/// The writes that a read sees.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RedisConsistency {
    /// Those that this node acknowledged.
    #[default]
    Local,
    /// Those that any node acknowledged.
    Linearizable,
}
