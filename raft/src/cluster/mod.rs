//! Bootstraps a cluster, maintains its membership, and keeps this node's identity in it.

pub(crate) mod bootstrap;
pub(crate) mod identity;
pub(crate) mod local;
pub(crate) mod membership;
pub(crate) mod membership_server;
pub(crate) mod progress;
pub(crate) mod replica_server;
pub(crate) mod tasks;
