//! Passes a session token between two services in a header, so that the second service sees the
//! first one's writes. Uses the cluster at `HOLDFAST_ENDPOINTS`.

#![forbid(unsafe_code)]

use std::error::Error;

use holdfast_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("HOLDFAST_ENDPOINTS").unwrap_or("127.0.0.1:7400".into());
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;

    let header = take_order(&client.session()).await?;
    let status = show_order(&client, &header).await?;
    println!("the order is {status}");
    match status.as_str() {
        "paid" => Ok(()),
        _ => Err("the second service was behind".into()),
    }
}

async fn take_order(orders: &Client) -> Result<String, Box<dyn Error>> {
    orders.set("example/order/7", "paid").await?;
    Ok(orders.export_session())
}

async fn show_order(shop: &Client, header: &str) -> Result<String, Box<dyn Error>> {
    let user = shop.continue_session(header)?;
    let found = user.get("example/order/7").await?;
    Ok(found.value_str().unwrap_or("unknown").to_owned())
}
