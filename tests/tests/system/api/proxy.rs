//! The HTTP proxy's main path on three nodes. The suites in `tests/proxy` cover its rules.

use std::{fs::OpenOptions, io::Write as _, net::SocketAddr, time::Duration};

use holdfast_tests::{
    cluster::{Cluster, free_ports, until},
    origin::{Answer, Behaviour, Gate, Origin},
    web::{Web, header},
};

use crate::in_process;

/// Gives each node a proxy for the upstream `api`, and returns their addresses.
pub(crate) fn add_proxies(cluster: &Cluster) -> anyhow::Result<Vec<SocketAddr>> {
    let ports = free_ports(cluster.len())?;
    for (node, port) in ports.iter().enumerate() {
        let mut file = OpenOptions::new()
            .append(true)
            .open(cluster.config_file(node))?;
        writeln!(
            file,
            "\nproxies: {{api: {{listen: \"{port}\", upstream: api, allow_writes: true}}}}"
        )?;
    }
    Ok(ports)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_fetch_serves_every_node_through_an_outage() -> anyhow::Result<()> {
    let mut origin = Origin::start().await?;
    let page = Answer::text("Ada").header("cache-control", "public, max-age=600");
    origin.respond(Behaviour::Answer(page));
    let url = origin.url("/");
    let config = format!("upstreams: {{api: {{http: {{url: \"{url}\"}}}}}}");
    let mut cluster = in_process().extra(config).configure()?;
    let proxies = Vec::from_iter(add_proxies(&cluster)?.into_iter().map(Web::new));
    cluster.start_together(&[0, 1, 2]).await?;
    cluster.settle().await?;

    let fetched = proxies[cluster.follower().await?].get("/users/1").await?;
    assert_eq!(fetched.body(), "Ada");
    for proxy in &proxies {
        until("the node has the response", async || {
            let response = proxy.get("/users/1").await;
            response.is_ok_and(|response| header(&response, "cache-status").contains("hit"))
        })
        .await?;
    }
    assert_eq!(origin.calls_of("/users/1"), 1);

    origin.stop().await?;
    cluster.advance(Duration::from_secs(3600)).await?;
    for proxy in &proxies {
        let stale = proxy.get("/users/1").await?;
        assert_eq!(stale.body(), "Ada");
        let status = header(&stale, "cache-status");
        assert!(status.contains("STALE"), "{status}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_who_waits_for_the_origin_is_not_taken_for_stalled() -> anyhow::Result<()> {
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    origin.respond(Behaviour::text("report").after(&gate));
    let url = origin.url("/");
    let config = format!("upstreams: {{api: {{http: {{url: \"{url}\"}}}}}}");
    let mut cluster = in_process().extra(config).configure()?;
    let proxies = add_proxies(&cluster)?;
    cluster.start_together(&[0, 1, 2]).await?;
    cluster.settle().await?;

    let proxy = Web::new(proxies[cluster.follower().await?]);
    // Only the clock that finds stalled callers moves, and not the timer of `response_timeout`.
    let wait = async {
        origin.reached(1).await?;
        cluster.advance(Duration::from_secs(3600)).await?;
        // The node looks for such callers every second.
        tokio::time::sleep(Duration::from_millis(2500)).await;
        gate.open();
        anyhow::Ok(())
    };
    let (response, ()) = tokio::try_join!(proxy.put("/reports/1", "{}"), wait)?;
    assert_eq!(response.body(), "report");
    cluster.stop().await
}
