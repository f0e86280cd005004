//! The methods that other modules call on a replica.

pub(crate) mod evict;
pub(crate) mod lookup;
pub(crate) mod open;
pub(crate) mod read;
pub(crate) mod write;
