//! System tests of the guarantees, against real servers. They form one binary, so that the
//! workspace is linked once.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on must stop")]

mod api;
mod capacity;
mod cli;
mod client;
mod cluster;
mod external;
mod guarantees;
mod linux;
mod operations;
#[cfg(feature = "rocksdb")]
mod placement;
mod refresh;
mod storage;
mod tidy;
mod upstream;

use anyhow::Context as _;
use holdfast_client::{Client, Found};
use holdfast_tests::{
    cluster::{Cluster, Place, Programs, Setup, until},
    origin::Origin,
};
#[cfg(feature = "rocksdb")]
use rand::{SeedableRng, rngs::StdRng};

/// The binaries built with the tests, so they are never stale. `make suite NAME=shipping` names others.
const PROGRAMS: Programs = Programs {
    holdfastd: match option_env!("HOLDFASTD_UNDER_TEST") {
        Some(path) => path,
        None => env!("CARGO_BIN_EXE_holdfastd-under-test"),
    },
    holdfast: match option_env!("HOLDFAST_UNDER_TEST") {
        Some(path) => path,
        None => env!("CARGO_BIN_EXE_holdfast-under-test"),
    },
};

/// Three in-process nodes.
fn in_process() -> Setup {
    Setup::new(PROGRAMS, Place::InProcess)
}

/// Three settled in-process nodes with extra configuration.
async fn cluster(extra: String) -> anyhow::Result<Cluster> {
    in_process().extra(extra).start().await
}

/// Configures upstream `users` for the keys `user/*`, with extra upstream and policy settings.
fn users(origin: &Origin, upstream: &str, policy: &str) -> String {
    let url = origin.url("/{1}");
    format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}{upstream}}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl_jitter: 0{policy}}}]"
    )
}

/// Reads a key once its value is stored. If a commit outlasts the reader's wait, earlier reads
/// return the value without a version or a lifetime.
async fn stored(client: &Client, key: &str) -> anyhow::Result<Found> {
    let mut read = None;
    until(&format!("`{key}` is stored"), async || {
        let found = client.get(key).await;
        let has_ended = found.as_ref().map_or(true, |found| found.answer.stored);
        read = Some(found);
        has_ended
    })
    .await?;
    Ok(read.context("no read")??)
}

/// Three nodes as child processes.
fn processes() -> Setup {
    Setup::new(PROGRAMS, Place::Processes)
}

/// Parses a number from an environment variable, if it is set.
fn from_environment<N: std::str::FromStr>(name: &str) -> Option<N> {
    std::env::var(name).ok().map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is no number"))
    })
}

/// The seed of a test's random choices. It is fixed unless `HOLDFAST_SEED` is set, as by `make suite NAME=soak`.
fn seed() -> u64 {
    let seed = from_environment("HOLDFAST_SEED").unwrap_or(1);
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
