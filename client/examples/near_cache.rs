//! Reads feature flags from an in-process cache that tracks the cluster at `HOLDFAST_ENDPOINTS`.

#![forbid(unsafe_code)]

use std::{error::Error, time::Duration};

use holdfast_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("HOLDFAST_ENDPOINTS").unwrap_or("127.0.0.1:7400".into());
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;

    client.set("flag/checkout", "old").await?;
    let flags = client
        .near_cache()
        .prefix("flag/")
        .max_staleness(Duration::from_secs(1))
        .start();

    // The first read goes to the cluster.
    while !flags.get("flag/checkout").await?.is_near {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    client.set("flag/checkout", "new").await?;
    // The session reads its own write, even through the near cache.
    let found = flags.get("flag/checkout").await?;
    println!(
        "{:?} within {:?}",
        found.answer.value, found.verified_within
    );
    match found.answer.value.as_deref() {
        Some(b"new") => Ok(()),
        other => Err(format!("read an outdated value: {other:?}").into()),
    }
}
