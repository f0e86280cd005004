//! The promises, each held to by real servers. One binary, so that the workspace is linked once.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on must stop")]

mod admin_page;
#[cfg(feature = "rocksdb")]
mod backup;
mod bad_input;
mod bundle;
mod busy_threads;
mod cachish_door;
mod client_api;
#[cfg(feature = "rocksdb")]
mod client_library;
mod clocks;
mod command_line;
mod configuration;
mod consistency;
mod dache_door;
#[cfg(feature = "rocksdb")]
mod disks;
mod distance;
#[cfg(feature = "rocksdb")]
mod divergence;
#[cfg(feature = "rocksdb")]
mod durability;
#[cfg(feature = "rocksdb")]
mod failover;
mod fairness;
mod fencing;
mod first_minutes;
mod forming;
#[cfg(feature = "rocksdb")]
mod health;
#[cfg(target_os = "linux")]
mod hostile;
#[cfg(feature = "rocksdb")]
mod isolation;
mod lag;
mod leases;
#[cfg(feature = "rocksdb")]
mod linearizability;
mod loader_examples;
mod membership;
mod membership_truth;
mod moving_in;
mod negative;
mod never_cold;
mod nginx;
mod operation;
mod origin_headers;
#[cfg(feature = "rocksdb")]
mod overdue;
mod proposals;
mod python;
mod read_controls;
mod refresh;
mod refresh_rules;
#[cfg(target_os = "linux")]
mod regions;
mod reload;
mod request_paths;
mod resp;
mod rest;
mod rolling_configuration;
#[cfg(feature = "rocksdb")]
mod rolling_restarts;
mod scopes;
mod security;
mod seeds;
mod servers;
#[cfg(feature = "rocksdb")]
mod slow_disks;
#[cfg(feature = "rocksdb")]
mod snapshots;
mod stale;
#[cfg(feature = "rocksdb")]
mod stored_releases;
mod tidy;
#[path = "../deploy/tools.rs"]
mod tools;
mod tracing;
#[cfg(target_os = "linux")]
mod untaken;
mod unwanted;
mod upstream_auth;
mod upstream_file;
mod upstream_grpc;
mod upstream_http;
#[cfg(target_os = "linux")]
mod upstream_names;
mod upstream_postgres;
mod upstream_redis;
mod upstream_requests;
mod upstream_secrets;
mod upstreams;
mod watch;

use anyhow::Context as _;
use holdfast_client::{Client, Found};
use holdfast_tests::{
    cluster::{Cluster, Place, Programs, Setup, until},
    origin::Origin,
};
#[cfg(feature = "rocksdb")]
use rand::{SeedableRng, rngs::StdRng};

/// What is built with the tests, never a stale one.
const PROGRAMS: Programs = Programs {
    holdfastd: env!("CARGO_BIN_EXE_holdfastd-under-test"),
    holdfast: env!("CARGO_BIN_EXE_holdfast-under-test"),
};

/// Three nodes in this process.
fn in_process() -> Setup {
    Setup::new(PROGRAMS, Place::InProcess)
}

/// Three nodes in this process that all understand everything, with this of configuration.
async fn cluster(extra: String) -> anyhow::Result<Cluster> {
    let cluster = in_process().extra(extra).start().await?;
    cluster.until_level(3).await?;
    Ok(cluster)
}

/// Upstream `users` behind the keys `user/*`, with this of the upstream and of the policy.
fn users(origin: &Origin, upstream: &str, policy: &str) -> String {
    let url = origin.url("/{1}");
    format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}{upstream}}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl_jitter: 0{policy}}}]"
    )
}

/// What a read finds once it is stored. Where a commit takes longer than a reader waits for it, the
/// first ones are given the value without a version or a lifetime.
async fn stored(client: &Client, key: &str) -> anyhow::Result<Found> {
    let mut read = None;
    until(&format!("`{key}` is stored"), async || {
        let found = client.get(key).await;
        let has_ended = found.as_ref().map_or(true, |found| found.answer.stored);
        read = Some(found);
        has_ended
    })
    .await?;
    Ok(read.context("a read")??)
}

/// Three nodes as child processes.
fn processes() -> Setup {
    Setup::new(PROGRAMS, Place::Processes)
}

/// A number that the environment may set.
fn from_environment<N: std::str::FromStr>(name: &str) -> Option<N> {
    std::env::var(name).ok().map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is no number"))
    })
}

/// What is random in a test is the same again with the seed that it prints.
fn seed() -> u64 {
    let seed = from_environment("HOLDFAST_SEED").unwrap_or_else(rand::random);
    println!("HOLDFAST_SEED={seed}");
    seed
}

#[cfg(feature = "rocksdb")]
fn seeded() -> StdRng {
    StdRng::seed_from_u64(seed())
}

/// A random number below a bound, with a seed that is printed.
#[cfg(feature = "rocksdb")]
fn seeded_below(bound: usize) -> usize {
    rand::RngExt::random_range(&mut seeded(), 0..bound)
}
