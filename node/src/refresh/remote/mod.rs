//! Carries fetch requests from followers to the leader.

pub(crate) mod client;
pub(crate) mod server;
