//! The page under /ui, opened in Chromium: `admin_page.py` clicks through it.

use anyhow::ensure;
use holdfast_raft::task::blocking;
use holdfast_tests::{
    cluster::http_get,
    origin::{Behaviour, Origin},
    tools::{outcome, tool},
    web::{Web, header},
};
use http::Method;

use crate::{in_process, users};

const SCRIPT: &str =
    "<img src=x onerror=document.title='owned'><script>document.title='owned'</script>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_view_opens_and_what_is_stored_stays_text() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("fetched"));
    let cluster = in_process()
        .in_memory()
        .extra(users(&origin, "", ", ttl: 1min"))
        .start()
        .await?;
    let client = cluster.client(0);
    client
        .set(SCRIPT, SCRIPT)
        .stale_while_revalidate(std::time::Duration::from_secs(3600))
        .await?;
    client.get("user/7").await?;
    origin.respond(Behaviour::status(502));
    ensure!(client.get("user/8").await.is_err());
    let pictures = tempfile::tempdir()?;
    let mut python = tool("python3");
    python
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/system/external/admin_page.py"
        ))
        .arg(format!("http://{}", cluster.addresses(0).admin))
        .arg(pictures.path());
    let clicked = blocking(move || outcome(&mut python)).await?;
    assert_eq!(clicked.map_err(anyhow::Error::msg)?.trim(), "all views");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_other_site_may_frame_it_or_ask_for_its_users() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let addresses = cluster.addresses(0);
    let page = Web::new(addresses.admin).get("/ui/").await?;
    let policy = header(&page, "content-security-policy");
    ensure!(
        policy.contains("frame-ancestors 'none'") && policy.contains("script-src 'self'"),
        "{page:?}"
    );
    ensure!(
        !String::from_utf8_lossy(page.body()).contains("http"),
        "it needs nothing from elsewhere"
    );
    for address in [addresses.admin, addresses.client] {
        let own = Web::new(address).with("origin", &format!("http://{address}"));
        assert_eq!(
            own.post("/v1/invalidate", "{\"key\": \"a\"}")
                .await?
                .status(),
            200
        );
        for site in ["https://example.com", "null", "http://127.0.0.1:1"] {
            let other = Web::new(address).with("origin", site);
            for (method, path) in [(Method::POST, "/v1/invalidate"), (Method::GET, "/v1/kv/a")] {
                let refused = other
                    .send(method, path, "{\"key\": \"a\", \"value\": \"x\"}")
                    .await?;
                ensure!(refused.status() == 403, "{site} {path}: {refused:?}");
            }
        }
    }
    assert_eq!(http_get(addresses.admin, "/ui/nothing").await?.0, 404);
    cluster.stop().await
}
