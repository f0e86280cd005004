//! Runs each example loader in `deploy/examples` unmodified and reads through a node.

use std::{
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, ensure};
use holdfast_client::{Answer, State};
use holdfast_tests::cluster::{free_ports, until};

use crate::{
    client::python::python,
    stored,
    upstream::grpc::{cluster, entry, read_all},
};

/// A loader as a child process.
struct Example(Child);

impl Drop for Example {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Reads its prices through a node, with the configuration that lies beside it.
async fn run(mut example: Command) -> anyhow::Result<()> {
    const CONFIGURATION: &str = include_str!("../../../../deploy/examples/holdfastd.yaml");
    let address = free_ports(1)?[0];
    example.arg(address.to_string()).stdout(Stdio::null());
    let _example = Example(example.spawn()?);
    until("the loader listens", async || {
        tokio::net::TcpStream::connect(address).await.is_ok()
    })
    .await?;
    let configuration = CONFIGURATION.replace("127.0.0.1:50051", &address.to_string());
    ensure!(configuration != CONFIGURATION, "it names another address");
    let cluster = cluster(configuration).await?;
    let client = cluster.client(0);
    let keys = ["price/tea", "price/coffee", "price/none"].map(str::to_owned);
    let answers = read_all(&client, &keys).await;
    let [tea, coffee, none] = answers.try_into().ok().context("three answers")?;
    let price = |answer: Result<Answer, String>| {
        let answer = answer.map_err(anyhow::Error::msg)?;
        let price: serde_json::Value = serde_json::from_slice(&answer.value.context("no price")?)?;
        anyhow::Ok((price["cents"].as_u64(), answer.content_type))
    };
    let json = || Some("application/json".to_owned());
    assert_eq!(price(tea)?, (Some(350), json()));
    assert_eq!(price(coffee)?, (Some(420), json()));
    ensure!(none.is_ok_and(|none| none.state == State::Negative));

    let before = stored(&client, "price/tea").await?.answer;
    client.refresh("price/tea").wait().await?;
    let after = entry(&client, "price/tea").await?;
    ensure!(after.changed > after.version && after.version == before.version);
    assert_eq!(
        (after.tags, after.etag),
        (vec!["prices".into()], Some("version 1".into()))
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_in_rust_loads_prices() -> anyhow::Result<()> {
    run(Command::new(env!("CARGO_BIN_EXE_loader-example"))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Python packages"]
async fn the_example_in_python_loads_prices() -> anyhow::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let generated = tempfile::tempdir()?;
    let out = generated.path().display();
    let compiled = python()
        .args(["-m", "grpc_tools.protoc", "-I"])
        .arg(root.join("proto/holdfast/v1"))
        .args([
            format!("--python_out={out}"),
            format!("--grpc_python_out={out}"),
        ])
        .arg("loader.proto")
        .output()?;
    let stderr = String::from_utf8_lossy(&compiled.stderr);
    ensure!(compiled.status.success(), "{stderr}");
    let mut example = python();
    example
        .arg(root.join("deploy/examples/loader-python/loader.py"))
        .env("PYTHONPATH", generated.path())
        .env("PYTHONDONTWRITEBYTECODE", "1");
    run(example).await
}
