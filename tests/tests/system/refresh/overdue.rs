//! A leader stays responsive while millions of keys are overdue for refresh. The `overdue` part of
//! the `refresh` benchmark limits the latency, and the lateness of the refreshes.

use std::time::Duration;

use anyhow::ensure;
use holdfast_proto::v1::State;
use holdfast_tests::{
    origin::{Behaviour, Origin},
    overdue,
};

use crate::processes;

/// They take about 40 s, which is longer than the leader needs to look at all overdue keys.
const REFRESHES: u64 = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_million_overdue_keys_stall_neither_reads_nor_writes_nor_a_refresh()
-> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v"));
    let cluster = overdue::start(processes(), &origin).await?;
    let wire = cluster.wire(0)?;
    ensure!(wire.read("user/hot").await?.0 == State::Fresh);

    let requests = async {
        loop {
            let read = wire.read("user/hot").await?;
            ensure!(read.1 == "v", "{read:?}");
            wire.set("plain", "v", None).await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let refreshes = async {
        for refresh in 1..=REFRESHES {
            let is_refreshed = async || origin.calls_of("/hot") > refresh;
            cluster.until("the key is refreshed", is_refreshed).await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        failed = requests => return failed,
        refreshed = refreshes => refreshed?,
    }
    cluster.stop().await
}
