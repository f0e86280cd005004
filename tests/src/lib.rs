//! The harness for system tests: clusters, mock upstreams, fault injection and checkers.

#![forbid(unsafe_code)]

pub mod certificates;
pub mod cluster;
pub mod distance;
pub mod frames;
pub mod history;
pub mod links;
pub mod loader;
pub mod origin;
pub mod overdue;
pub mod reads;
pub mod servers;
pub mod slow_disk;
pub mod speed;
pub mod tools;
pub mod web;
pub mod wire;
pub mod writes;

// Only their features are needed: see Cargo.toml.
use criterion as _;
use fred as _;
