//! Carries fetch requests and read reports from followers to the leader.

pub(crate) mod client;
mod reports;
pub(crate) mod server;
