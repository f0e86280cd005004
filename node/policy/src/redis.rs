//! The settings of the Redis listener. They are defined here so that both `config` and `redis` can
//! name them.

use std::time::Duration;

/// The limit on configured master names, and on those that a node remembers from its clients.
pub const MASTER_NAMES_MAX: usize = 32;
pub const MASTER_NAME_BYTES_MAX: usize = 128;

/// The `redis` section of the configuration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RedisSettings {
    pub mode: RedisMode,
    /// A node that is further behind turns its Redis clients away, and no holder that is answers them.
    /// `None` means no bound.
    pub max_staleness: Option<Duration>,
    pub consistency: RedisConsistency,
}

/// What discovery tells clients about this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RedisIdentity {
    /// The host and port of `advertise.resp`, if it is set.
    pub advertise: Option<(String, u16)>,
    /// `redis.master_names`.
    pub master_names: Vec<String>,
}

/// The kind of Redis server that a node presents itself as.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RedisMode {
    #[default]
    Standalone,
    Cluster,
}

/// The writes that a read sees.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RedisConsistency {
    /// Those that this node acknowledged.
    #[default]
    Local,
    /// Those that any node acknowledged.
    Linearizable,
}

impl RedisMode {
    /// Returns the mode's name, in the configuration and in Redis.
    pub fn name(self) -> &'static str {
        match self {
            Self::Standalone => "standalone",
            Self::Cluster => "cluster",
        }
    }
}

/// Returns whether the name fits into Sentinel's messages, whose fields are separated by spaces.
pub fn is_master_name(name: &str) -> bool {
    (1..=MASTER_NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_whitespace)
}
