//! Snapshots are inspected and restored from pipes.

use std::{
    io::Write as _,
    process::{Command, Output, Stdio},
};

use anyhow::{Context as _, ensure};
use holdfast_tests::cluster::Cluster;
use serde_json::Value;

use super::{REFUSED, output_text, save, start_all, succeeded};
use crate::{
    cli::{commands::holdfast, configuration},
    processes,
};

fn piped(mut command: Command, input: &[u8]) -> anyhow::Result<Output> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.stdin(Stdio::piped()).spawn()?;
    // A command that refuses its input may exit before it has read all of it.
    let _ = child.stdin.take().context("stdin")?.write_all(input);
    Ok(child.wait_with_output()?)
}

fn restore(cluster: &Cluster, from: &str, input: &[u8]) -> anyhow::Result<Output> {
    let config = cluster.config_file(0).to_string_lossy();
    let arguments = ["restore", "--config", &config, "--from", from];
    piped(
        configuration::holdfastd(cluster.dir(), &arguments, &[]),
        input,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_piped_snapshot_is_restored_only_if_it_is_intact() -> anyhow::Result<()> {
    let setup = || processes().nodes(1, 1).shards(2);
    let keys = || (0..10).map(|number| format!("key/{number}"));
    let cluster = setup().start().await?;
    for key in keys() {
        cluster.client(0).set(&key, &key).await?;
    }
    let (file, summary) = save(&cluster, 0)?;
    let intact = std::fs::read(file)?;
    cluster.stop().await?;
    assert_eq!(summary["size_bytes"], intact.len());
    let mut flipped = intact.clone();
    flipped[intact.len() - 1] ^= 1;

    for from in ["-", "/dev/fd/0"] {
        let mut restored = setup().configure()?;
        for (input, error) in [
            (&flipped[..], "damaged"),
            (&intact[..intact.len() / 2], "is truncated"),
            (b"", "not a Holdfast snapshot"),
        ] {
            let refused = restore(&restored, from, input)?;
            assert_eq!(refused.status.code(), REFUSED);
            ensure!(
                output_text(&refused).contains(error),
                "{}",
                output_text(&refused)
            );
            ensure!(!restored.data_dir(0).exists(), "{error}");
        }
        succeeded(&restore(&restored, from, &intact)?)?;
        assert_eq!(restore(&restored, from, &intact)?.status.code(), REFUSED);
        start_all(&mut restored).await?;
        for key in keys() {
            assert_eq!(restored.client(0).get(&key).await?.value_str(), Some(&*key));
        }
        restored.stop().await?;

        let status = piped(
            holdfast(["-o", "json", "snapshot", "status", from]),
            &intact,
        )?;
        assert_eq!(serde_json::from_slice::<Value>(&status.stdout)?, summary);
    }
    Ok(())
}
