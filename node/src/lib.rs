//! The Holdfast server. Each module depends only on those below it.
//!
//! | Module | Job |
//! |--|--|
//! | `fuzz` | Entry points for fuzzers; only in test and fuzz builds |
//! | `cli` | The commands of `holdfastd`, and the life of its process |
//! | [`server`] | Builds, reloads and stops one node |
//! | `redis` | The Redis server: commands, scripts and discovery |
//! | `proxy` | The HTTP proxy's front end |
//! | [`api`] | Protocol front ends: gRPC, REST, the admin port and peer RPCs |
//! | [`config`] | Parses and validates the configuration |
//! | [`cache`] | The read path, the write path, watches and leases |
//! | [`refresh`] | Fetches values from upstreams, once per key in the cluster |
//! | `eviction` | Removes the entries that are read least when space runs out |
//! | `access_times` | Records when and how often keys are read |
//! | [`request`] | Admission: authentication, rate limits, capacity, deadlines and request logs |
//! | [`policy`] | Matches keys to policies, and computes lifetimes |
//! | [`telemetry`] | Logs, metrics and traces |
//! | [`net`] | Listeners, connection limits and TLS |
//! | [`error`] | The error that clients receive |
//!
//! [`upstream`] is a crate below all of these: the clients for HTTP, gRPC, PostgreSQL, Redis and file origins.

// The default is too low to prove that the futures of the Redis listener are `Send`.
#![recursion_limit = "256"]

pub mod api;
pub mod cache;
pub mod config;
pub mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod net;
pub mod policy;
pub mod refresh;
pub mod request;
pub mod server;
pub mod telemetry;

mod access_times;
mod cli;
mod eviction;
mod proxy;
mod redis;

pub use cli::{allocators::Allocator, dev::distance, main, main_with};
#[doc(inline)]
pub use holdfast_upstream as upstream;
pub use server::{Node, StartError};
