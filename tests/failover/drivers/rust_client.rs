//! Drives the Rust client in the failover matrix. Arguments: the key prefix, then the endpoints.

#![forbid(unsafe_code)]

use std::{error::Error, time::Duration};

use holdfast_client::{Client, Follow};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let prefix = arguments.next().ok_or("name a key prefix")?;
    let endpoints: Vec<String> = arguments.collect();
    // Behind one address, the nodes' own addresses count as unreachable.
    let follow = if endpoints.len() > 1 {
        Follow::Members
    } else {
        Follow::Nobody
    };
    let builder = Client::builder().endpoints(endpoints).follow(follow);
    let client = builder.build()?;
    for number in 0..u64::MAX {
        let key = format!("{prefix}{number}");
        match client.set(&key, number.to_string()).await {
            Ok(_) => println!("ack {key} {number}"),
            Err(error) => println!("error {error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
