//! The operations of the client. Most are request builders that run when they are awaited.

mod builder;
pub(crate) mod cluster;
pub(crate) mod diagnosis;
#[cfg(feature = "json")]
pub(crate) mod json;
pub(crate) mod lease;
pub(crate) mod load;
pub(crate) mod placement;
pub(crate) mod read;
pub(crate) mod recovery;
pub(crate) mod refresh;
pub(crate) mod scan;
#[cfg(feature = "tower")]
pub(crate) mod service;
pub(crate) mod snapshot;
pub(crate) mod txn;
pub(crate) mod upstreams;
pub(crate) mod watch;
pub(crate) mod write;
