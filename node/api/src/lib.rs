//! The front ends for gRPC and REST, the admin port, and the services through which peers read this node's shards.
//!
//! ```text
//!                         ┌─ gRPC ──────► grpc ────────────────────────┐
//! client port ─► router ──┤                                            ├─► request ─► cache
//!                         └─ any other ─► http: rest, cachish, dache ──┘
//! admin port ──► admin: probes, metrics and the web page
//! peer port ───► peer
//! ```
//! These front ends only translate. Permissions, metrics and cache semantics are the same for all of them.

pub mod admin;
pub mod diagnosis;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod grpc;
pub mod http;
mod members;
pub mod peer;
pub mod router;
pub mod usage;

mod json;
