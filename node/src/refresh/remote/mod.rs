//! Carries fetch requests and read reports from followers to the leader.

pub(crate) mod client;
pub(crate) mod reports;
pub(crate) mod server;
