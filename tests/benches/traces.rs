//! What tracing costs a Get that is not traced: CPU of a node that sends traces, asked by a caller who
//! does not record its own, by that of a node that sends none. Both run side by side and are asked in
//! turn, so that the machine's moods fall on both alike. A process may be a little faster than the
//! same one started again: both are started several times.
//!
//! ```text
//! cargo bench … --bench traces
//! ```

#![forbid(unsafe_code)]

use std::{fs, time::Duration};

use anyhow::Context as _;
use futures::future::try_join_all;
use holdfast_proto::v1::{self, cache_service_client::CacheServiceClient};
use holdfast_tests::cluster::{Cluster, Place, Programs, Setup};
use tonic::{Request, transport::Channel};

const PROGRAMS: Programs = Programs {
    holdfastd: env!("CARGO_BIN_EXE_holdfastd-under-test"),
    holdfast: env!("CARGO_BIN_EXE_holdfast-under-test"),
};
const STARTS: usize = 8;
/// Of one start: each node is asked so often in turn.
const SLICES: usize = 40;
const CALLERS: usize = 16;
/// Of each caller in a slice.
const GETS: usize = 200;
const KEY: &str = "key";
/// As most callers have it, who record one request of many.
const UNRECORDED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";

/// One node, and a caller's connection to it.
struct MeasuredNode {
    cluster: Cluster,
    cache: CacheServiceClient<Channel>,
    pid: u32,
}

fn main() -> anyhow::Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut ratios = Vec::new();
        for _ in 0..STARTS {
            ratios.push(ratio().await?);
        }
        ratios.sort_by(f64::total_cmp);
        let mean = ratios.iter().sum::<f64>() / STARTS as f64;
        let (low, high) = (ratios[0], ratios[STARTS - 1]);
        println!("\nA Get that is not traced\n\n| | found | asked |\n|--|--|--|");
        println!("| CPU with tracing / without | {mean:.3} ({low:.3} to {high:.3}) | ≤ 1.01 |");
        Ok(())
    })
}

/// Of one start of both nodes.
async fn ratio() -> anyhow::Result<f64> {
    // Nobody is there: what is recorded by mistake costs as much.
    let sends = ["env", "OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:9"];
    let (without, with) = (
        MeasuredNode::start(&[]).await?,
        MeasuredNode::start(&sends).await?,
    );
    // Not counted: connections are made, and memory is taken.
    for asked in [&without, &with, &without, &with] {
        asked.cpu_of_slice().await?;
    }
    let mut ratios = Vec::with_capacity(SLICES);
    for slice in 0..SLICES {
        // Who is asked first has the colder caches.
        let (of_without, of_with) = match slice % 2 {
            0 => {
                let first = without.cpu_of_slice().await?;
                (first, with.cpu_of_slice().await?)
            }
            _ => {
                let first = with.cpu_of_slice().await?;
                (without.cpu_of_slice().await?, first)
            }
        };
        ratios.push(of_with.as_secs_f64() / of_without.as_secs_f64());
    }
    ratios.sort_by(f64::total_cmp);
    without.cluster.stop().await?;
    with.cluster.stop().await?;
    Ok(ratios[SLICES / 2])
}

impl MeasuredNode {
    async fn start(wrapper: &[&str]) -> anyhow::Result<Self> {
        let setup = Setup::new(PROGRAMS, Place::Processes).nodes(1, 1);
        let mut cluster = setup.in_memory().configure()?;
        cluster.start_with(0, wrapper).await?;
        cluster.ready(0).await?;
        cluster.leader().await?;
        cluster.client(0).set(KEY, b"value").await?;
        Ok(Self {
            cache: CacheServiceClient::new(cluster.channel(0)),
            pid: cluster.pid(0).context("a process")?,
            cluster,
        })
    }

    async fn cpu_of_slice(&self) -> anyhow::Result<Duration> {
        let before = cpu_of(self.pid)?;
        let callers = (0..CALLERS).map(|_| async {
            let mut cache = self.cache.clone();
            for _ in 0..GETS {
                let mut get = Request::new(v1::GetRequest {
                    key: KEY.into(),
                    ..Default::default()
                });
                let parent = UNRECORDED.parse()?;
                get.metadata_mut().insert("traceparent", parent);
                cache.get(get).await?;
            }
            anyhow::Ok(())
        });
        try_join_all(callers).await?;
        Ok(cpu_of(self.pid)?.saturating_sub(before))
    }
}

/// Of all threads of a process so far, to the nanosecond.
fn cpu_of(pid: u32) -> anyhow::Result<Duration> {
    let mut nanoseconds = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end meanwhile.
        let stat = fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
        let on_cpu = stat.split(' ').next().and_then(|time| time.parse().ok());
        nanoseconds += on_cpu.unwrap_or(0u64);
    }
    Ok(Duration::from_nanos(nanoseconds))
}
