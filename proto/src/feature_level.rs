//! The feature levels that this release supports. A shard's level says which commands, formats and
//! rules all its members know. It is stored and sent between releases, and never falls.

/// The lowest level at which a shard takes writes. A leader first raises older data to it, and a peer
/// that does not support it is refused. Only apply knows the levels below, because old logs replay.
pub const FLOOR: u32 = 20;
/// The highest level that this release supports.
pub const LATEST: u32 = 20;
