//! The commands, formats and behaviours that a shard uses only once all its members support them.
//!
//! A feature's level is stored and sent between releases, so it never changes.

/// A capability that arrived with a feature level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// `Revalidated`, `NotFound`, validators, `keep_ms`, `age_ms`, and the fence of removed entries.
    Revalidation,
    /// The leader confirms the lag of its followers.
    LagProofs,
    /// The leader obeys the options of a forwarded read.
    ForwardedReadOptions,
    /// Barriers, the tags of a `NotFound`, `SetBreaker` and `PauseUpstream`.
    Barriers,
    /// `swept_at_ms`.
    SweepTimes,
    /// Leases on keys.
    Leases,
    /// `instead_of`, which replaces a voter in one step.
    VoterReplacement,
    /// Compressed log entries between regions.
    PackedEntries,
    /// `Touch`.
    Touch,
    /// `ProposeMany`.
    ForwardedBatches,
    /// `Directives` and `Withdrawn`.
    Directives,
    /// `ExtendStaleIfError`.
    ExtendStaleIfError,
    /// `keep_ttl`.
    KeepTtl,
    /// `Evict`.
    Eviction,
    /// The tag index and `IndexTags`.
    TagIndex,
    /// Prefix barriers have the limit of tag barriers.
    MorePrefixBarriers,
    /// A settled barrier can be retired at any age.
    EarlyBarrierRetirement,
    /// `Txn` and hash tags.
    Transactions,
    /// Databases other than 0, which barriers keep apart.
    Databases,
    /// `Beat`, ticks on demand, and state hashes by log time.
    IdleTicks,
    /// Shard 0 holds the circuit breakers of all shards.
    ClusterBreakers,
    /// A replica may discard its state to make room for a snapshot.
    DiscardedStates,
    /// `HoldUpstream`.
    UpstreamHolds,
    /// `ReserveCalls`.
    CallReservations,
    /// A fetched entry records its `source`.
    FetchSources,
    /// A policy's `tags` in `Txn`.
    PolicyTagsInTxn,
    /// A sweep removes tombstones that have not expired.
    EarlyTombstoneRetirement,
    /// `HashEdit` and `guards_next`.
    RedisHashes,
    /// An expiry row may come due before its entry expires.
    EarlyExpiryRows,
    /// A small value is written to its `Entry` row.
    InlineValues,
    /// The slot rule `redis`.
    RedisSlots,
    /// The shard map: `ChangePlacement`, `MarkPlaced` and `Incomplete` marks.
    Placement,
    /// `ValuePatch`, and a proxy's responses whose head and body are encrypted apart.
    ValuePatches,
    /// A fetch or lease that only an invalidation overtook stores its result as stale. Followers also accept
    /// an unstored "not found".
    OvertakenResults,
    /// `RenewLease`, leases that lapse without it, and a lease's "not found".
    RenewedLeases,
}

impl Feature {
    /// The highest feature level that this version supports.
    pub const LATEST_LEVEL: u32 = Self::RenewedLeases.level();

    /// Returns the first level that has this feature.
    #[inline]
    pub const fn level(self) -> u32 {
        match self {
            Self::Revalidation | Self::LagProofs | Self::ForwardedReadOptions => 2,
            Self::Barriers => 3,
            Self::SweepTimes => 4,
            Self::Leases => 5,
            Self::VoterReplacement | Self::PackedEntries => 6,
            Self::Touch | Self::ForwardedBatches => 7,
            Self::Directives | Self::ExtendStaleIfError | Self::KeepTtl => 8,
            Self::Eviction
            | Self::TagIndex
            | Self::MorePrefixBarriers
            | Self::EarlyBarrierRetirement => 9,
            Self::Transactions | Self::Databases => 10,
            Self::IdleTicks | Self::ClusterBreakers => 11,
            Self::DiscardedStates => 12,
            Self::UpstreamHolds
            | Self::CallReservations
            | Self::FetchSources
            | Self::PolicyTagsInTxn
            | Self::EarlyTombstoneRetirement => 13,
            Self::RedisHashes => 14,
            Self::EarlyExpiryRows | Self::InlineValues => 15,
            Self::RedisSlots => 16,
            Self::Placement => 17,
            Self::ValuePatches => 18,
            Self::OvertakenResults => 19,
            Self::RenewedLeases => 20,
        }
    }

    /// Returns whether a shard or node at `level` has this feature.
    #[inline]
    pub const fn is_in(self, level: u32) -> bool {
        level >= self.level()
    }
}
