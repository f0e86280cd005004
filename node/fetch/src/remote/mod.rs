//! Carries fetch requests from followers to the leader.

pub(crate) mod client;
pub mod leader_check;
pub(crate) mod server;
