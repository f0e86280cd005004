//! The Holdfast server: the process `holdfastd`, and the node that it assembles from the crates below this one.
//!
//! `cli` has the commands and the life of the process. [`server`] builds, reloads and stops one node, and is the
//! only code that knows all front ends. A node keeps no global state, so many can run in one process.
//!
//! `docs/dev/architecture.md` has a map of the crates.

// The default is too low to prove that the futures of the Redis listener are `Send`.
#![recursion_limit = "256"]

pub mod server;

mod cli;

pub use cli::{allocators::Allocator, dev::distance, main, main_with};
pub use server::{Node, StartError};
