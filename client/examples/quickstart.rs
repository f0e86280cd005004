//! Writes, reads and deletes a key in the cluster at `HOLDFAST_ENDPOINTS`.

#![forbid(unsafe_code)]

use std::{error::Error, time::Duration};

use holdfast_client::{Client, Lookup};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("HOLDFAST_ENDPOINTS").unwrap_or("127.0.0.1:7400".into());
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;

    let stored = client
        .set("example/greeting", "hello")
        .ttl(Duration::from_secs(60))
        .await?;

    match client.get("example/greeting").await?.lookup() {
        Lookup::Fresh(value) => println!("fresh: {value:?}"),
        Lookup::Stale { value, age } => println!("{value:?}, stale, {age:?} old"),
        Lookup::Negative | Lookup::Miss => return Err("the key is missing after the write".into()),
    }

    // Write only if the value has not changed since the read.
    client
        .set("example/greeting", "good evening")
        .if_version(stored.version)
        .await?;
    client.delete("example/greeting").await?;
    Ok(())
}
