//! The HTTP proxy on a node that does not hold a URL's shard.

use std::{fs::OpenOptions, io::Write as _};

use holdfast_tests::{
    cluster::free_ports,
    origin::{Answer, Behaviour, Origin},
    web::{Web, header},
};

use super::{placed, remote_key, until_settled};
use crate::in_process;

const NODES: usize = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_serves_urls_of_other_nodes() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let upstream = format!(
        "upstreams: {{api: {{http: {{url: \"{}\"}}}}}}",
        origin.url("/")
    );
    let mut cluster = placed(in_process(), NODES, 7).extra(upstream).configure()?;
    let ports = free_ports(NODES)?;
    for (node, port) in ports.iter().enumerate() {
        let mut file = OpenOptions::new()
            .append(true)
            .open(cluster.config_file(node))?;
        writeln!(
            file,
            "\nproxies: {{api: {{listen: \"{port}\", upstream: api, allow_writes: true}}}}"
        )?;
    }
    cluster.start_together(&Vec::from_iter(0..NODES)).await?;
    let status = until_settled(&cluster, 0).await?;
    cluster.ready(0).await?;
    let web = Web::new(ports[0]);
    let path = |prefix| remote_key(&cluster, &status, 0, prefix).replacen("api", "", 1);
    let counted = |control: &'static str| {
        Behaviour::compute(move |_, call| {
            Answer::text(call.to_string()).header("cache-control", control)
        })
    };

    let shared = path("api/shared-");
    origin.respond_at(&shared, counted("max-age=600"));
    let fetched = web.get(&shared).await?;
    assert!(
        !header(&fetched, "cache-status").contains("hit"),
        "{fetched:?}"
    );
    let is_hit = async || {
        web.get(&shared)
            .await
            .is_ok_and(|it| header(&it, "cache-status").contains("hit"))
    };
    cluster.until("the response is cached", is_hit).await?;

    // A write removes the response from every holder before it is answered.
    assert!(web.put(&shared, "new").await?.status().is_success());
    let written = origin.calls_of(&shared);
    let call: u64 = std::str::from_utf8(web.get(&shared).await?.body())?.parse()?;
    assert!(call > written, "call {call} precedes the write");

    // A private response returns to its caller, without a second call.
    let private = path("api/private-");
    origin.respond_at(&private, counted("private"));
    assert_eq!(web.get(&private).await?.body(), "1");
    assert_eq!(web.get(&private).await?.body(), "2");

    // The holder fetches with the caller's headers.
    let varied = path("api/varied-");
    let by_language = Behaviour::by_request(|request| {
        let language = request.headers.get("accept-language");
        Answer::text(language.map_or_else(Vec::new, |it| it.as_bytes().to_vec()))
            .header("cache-control", "max-age=600")
            .header("vary", "accept-language")
    });
    origin.respond_at(&varied, by_language);
    for language in ["de", "fr", "de", "fr"] {
        let response = web
            .clone()
            .with("accept-language", language)
            .get(&varied)
            .await?;
        assert_eq!(response.body(), language);
    }

    let failing = path("api/failing-");
    origin.respond_at(
        &failing,
        Behaviour::Answer(Answer::new(503, "text/plain", "origin is down")),
    );
    let failed = web.get(&failing).await?;
    assert_eq!(failed.status(), 503);
    assert_eq!(failed.body(), "origin is down");
    cluster.stop().await
}
