//! Bootstraps a cluster, maintains its membership and this node's identity, and serves peer RPCs.
//! `placement` decides which members hold a shard, and `leaders` which of its voters leads it.

pub(crate) mod bootstrap;
mod catch_up;
pub(crate) mod concurrent;
pub(crate) mod foreign;
pub(crate) mod founding;
pub(crate) mod heartbeats;
pub(crate) mod host;
pub(crate) mod identity;
pub(crate) mod leaders;
pub(crate) mod lineage;
pub(crate) mod local;
pub(crate) mod membership;
pub(crate) mod membership_server;
pub(crate) mod placement;
mod progress;
mod propose;
pub(crate) mod replica_server;
pub(crate) mod reports;
pub(crate) mod succession;
pub(crate) mod tasks;
