//! The rules by which log entries below [`FLOOR`] were applied.
//!
//! Nothing new is written at those levels, but their entries still replay: after a restart, on a new
//! member, and in a recovery. They must have the effects that they had the first time, or versions would
//! shift and logged conditional writes would flip. The state hash cannot notice that if all replicas
//! replay alike. So no rule may be removed, and no level here may change.
//!
//! [`FLOOR`]: holdfast_proto::feature_level::FLOOR

/// A rule of apply, with what happened before its level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApplyRule {
    /// A removed fence raises the shard-wide one. Before, it was lost.
    ShardFence,
    /// A record stores `swept_at_ms`. Before, that was 0.
    SweepTimes,
    /// A Set obeys `keep_ttl`. Before, it ignored that.
    KeepTtl,
    /// Tags are indexed. Before, they had no rows.
    TagIndex,
    /// Prefix barriers have the limit of tag barriers. Before, it was `PREFIX_BARRIERS_MAX`.
    MorePrefixBarriers,
    /// A settled barrier can be retired. Before, it had to outlast any fetch.
    EarlyBarrierRetirement,
    /// Only a reserved prefix covers keys outside database 0. Before, any barrier did.
    Databases,
    /// The state is also hashed by log time. Before, only by log index.
    HashesByLogTime,
    /// A sweep removes tombstones that have not expired. Before, it skipped them.
    EarlyTombstoneRetirement,
    /// String operations refuse a Redis hash. Before, its content type meant nothing.
    RedisHashes,
    /// An expiry row may come due before its entry expires. Before, it moved with each write.
    EarlyExpiryRows,
    /// A small value is written to its `Entry` row. Before, it had a row of its own.
    InlineValues,
    /// A result that only an invalidation overtook is stored as stale. Before, it was fenced.
    OvertakenResults,
}

impl ApplyRule {
    /// Returns the first feature level with this rule.
    #[inline]
    pub(crate) const fn level(self) -> u32 {
        match self {
            Self::ShardFence => 2,
            Self::SweepTimes => 4,
            Self::KeepTtl => 8,
            Self::TagIndex | Self::MorePrefixBarriers | Self::EarlyBarrierRetirement => 9,
            Self::Databases => 10,
            Self::HashesByLogTime => 11,
            Self::EarlyTombstoneRetirement => 13,
            Self::RedisHashes => 14,
            Self::EarlyExpiryRows | Self::InlineValues => 15,
            Self::OvertakenResults => 19,
        }
    }

    #[inline]
    pub(crate) const fn holds_at(self, level: u32) -> bool {
        level >= self.level()
    }
}
