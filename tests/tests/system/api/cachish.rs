//! cachish's acceptance cases, run over plain HTTP on configured paths.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{
    cluster::{Cluster, Setup},
    origin::{Behaviour, Origin},
    web::{Web, header},
};
use http::Method;

use crate::{api::security::hash, in_process, stored};

const MINUTE: Duration = Duration::from_secs(60);
const PATH: &str = "/heroku/database-url";

/// One node that has cachish's usual item, a public one, and two clients.
async fn node(origin: &Origin, more: &str) -> anyhow::Result<Cluster> {
    let [web, retired, ops] = ["web-token", "old-token", "ops-token"].map(hash);
    let url = origin.url("/{1}");
    let setup = in_process().in_memory().nodes(1, 1).extra(format!(
        "auth:
  clients:
    web: {{token_sha256: ['{web}'], read: ['heroku/*']}}
    retired: {{token_sha256: ['{retired}'], read: []}}
    ops: {{token_sha256: ['{ops}'], read: ['*'], admin: true}}
  public: {{read: [github/meta]}}
upstreams: {{vars: {{http: {{url: '{url}'}}}}}}
policies: [{{match: '*/*', upstream: vars, ttl: 1min, stale_while_revalidate: 0s, stale_if_error: forever, soft_timeout: 4s}}]
doors:
  cachish:
    items: {{{PATH}: heroku/database-url, /github/meta: github/meta}}
{more}"
    ));
    let setup = Setup {
        token: "ops-token".into(),
        ..setup
    };
    setup.start().await
}

fn web(cluster: &Cluster) -> Web {
    Web::new(cluster.addresses(0).client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac01_and_ac02_bearer_and_basic_tokens_work() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::json("{\"MYKEY\":\"MYVALUE\"}"));
    let cluster = node(&origin, "").await?;
    // The token as the user's name, without a password.
    for shown in [
        "Bearer web-token",
        "bearer web-token",
        "Basic d2ViLXRva2VuOg==",
    ] {
        let answer = web(&cluster).with("authorization", shown).get(PATH).await?;
        ensure!(answer.status() == 200, "{shown}: {answer:?}");
        assert_eq!(answer.body(), "{\"MYKEY\":\"MYVALUE\"}");
        assert_eq!(header(&answer, "x-cache"), "miss");
        assert_eq!(header(&answer, "content-type"), "application/json");
        ensure!(header(&answer, "server").contains("Cachish"), "{answer:?}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac03_unknown_path_needs_auth_before_404() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    for (more, without_credentials) in [("", 401), ("    public_404: true", 404)] {
        let cluster = node(&origin, more).await?;
        for path in [
            "/some/path",
            "/heroku/database-url/some/subpath",
            "/heroku/database-url/",
        ] {
            let answer = web(&cluster).get(path).await?;
            ensure!(answer.status() == without_credentials, "{path}: {answer:?}");
        }
        let web = web(&cluster).with("authorization", "Bearer web-token");
        assert_eq!(web.get("/heroku/other").await?.status(), 404);
        assert_eq!(web.send(Method::POST, PATH, "").await?.status(), 405);
        cluster.stop().await?;
    }
    assert_eq!(origin.calls(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac04_and_ac05_each_refusal_has_its_status() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = node(&origin, "").await?;
    assert_eq!(web(&cluster).get(PATH).await?.status(), 401);
    for (shown, status) in [
        ("", 401),
        ("foo", 400),
        ("unknown thing", 400),
        ("lots of stuff", 400),
        ("Bearer guessed", 403),
        ("Basic Z3Vlc3NlZDo=", 403),
        ("Bearer old-token", 403),
    ] {
        let answer = web(&cluster).with("authorization", shown).get(PATH).await?;
        ensure!(answer.status() == status, "{shown}: {answer:?}");
    }
    assert_eq!(origin.calls(), 0);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac06_a_public_item_needs_no_credentials() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::json("{\"git\":[\"1.2.3.4/32\"]}"));
    let cluster = node(&origin, "").await?;
    let answer = web(&cluster).get("/github/meta").await?;
    assert_eq!(
        (answer.status().as_u16(), answer.body().as_ref()),
        (200, &b"{\"git\":[\"1.2.3.4/32\"]}"[..])
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac07_and_ac08_failure_gives_503_or_stale() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::status(500));
    let cluster = node(&origin, "").await?;
    let web = web(&cluster).with("authorization", "Bearer web-token");
    let failed = web.get(PATH).await?;
    assert_eq!(
        (failed.status().as_u16(), failed.body().as_ref()),
        (503, &b"Upstream failure"[..])
    );
    assert_eq!(header(&failed, "x-cache"), "miss");

    const STORED: &str = "{\"MYKEY\":\"MYCACHEDVALUE\"}";
    origin.respond(Behaviour::json(STORED));
    cluster.advance(MINUTE).await?;
    stored(&cluster.client(0), "heroku/database-url").await?;
    origin.respond(Behaviour::status(500));
    cluster.advance(24 * 60 * MINUTE).await?;
    let old = web.get(PATH).await?;
    assert_eq!(
        (old.status().as_u16(), old.body().as_ref()),
        (200, STORED.as_bytes())
    );
    assert_eq!(header(&old, "x-cache"), "hit");
    cluster.stop().await
}
