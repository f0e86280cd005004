//! Freshness and validators of values that are reached through redirects.

use super::*;

/// Serves `body` with the same tag as every other path. Its 304 has the tag `confirmed`.
fn tagged(body: &'static str, confirmed: &'static str) -> Behaviour {
    Behaviour::by_request(move |request| {
        if request.headers.contains_key("if-none-match") {
            Answer::new(304, "text/plain", "").header("etag", confirmed)
        } else {
            Answer::text(body)
                .header("etag", "\"1\"")
                .header("cache-control", "max-age=3600")
        }
    })
}

fn redirect(status: u16, to: &str, headers: &[(&str, &str)]) -> Behaviour {
    Behaviour::Answer(with_headers(
        Answer::status(status).header("location", to),
        headers,
    ))
}

/// Lets the value expire, and returns it once it has been fetched again.
async fn refetched(cluster: &Cluster, key: &str) -> anyhow::Result<Found> {
    cluster.advance(61 * MINUTE).await?;
    let client = cluster.client(0);
    let is_fresh = async || {
        let answer = read(&client, key).await;
        answer.is_ok_and(|answer| answer.stored && answer.state == State::Fresh)
    };
    cluster.until("it is fresh again", is_fresh).await?;
    read(&client, key).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_is_fresh_no_longer_than_its_redirects() -> anyhow::Result<()> {
    const SHORT: (&str, &str) = ("cache-control", "max-age=300");
    const LONG: (&str, &str) = ("cache-control", "max-age=86400");
    let origin = Origin::start().await?;
    origin.respond_at("/file", tagged("v", "\"1\""));
    origin.respond_at("/plain", Behaviour::text("v"));
    let cluster = single_node(users(&origin, "ttl: 10min, min_ttl: 1min")).await?;
    for (name, behaviour, fresh) in [
        ("short", redirect(302, "/file", &[SHORT]), 5),
        ("long", redirect(307, "/file", &[LONG]), 60),
        ("aged", redirect(302, "/file", &[SHORT, ("age", "120")]), 3),
        ("silent", redirect(303, "/file", &[]), 10),
        (
            "unstored",
            redirect(302, "/file", &[("cache-control", "no-store")]),
            1,
        ),
        ("permanent", redirect(301, "/file", &[]), 60),
        ("chain", redirect(308, "/short", &[LONG]), 5),
        ("to-plain", redirect(302, "/plain", &[LONG]), 10),
    ] {
        origin.respond_at(&format!("/{name}"), behaviour);
        let answer = stored(&cluster.client(0), &format!("user/{name}"))
            .await?
            .answer;
        ensure!(is_about(ttl(&answer), fresh * MINUTE), "{name}: {answer:?}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn validators_go_only_to_the_url_that_sent_them() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let latest = |to, control| {
        origin.respond_at("/latest", redirect(302, to, &[("cache-control", control)]));
    };
    origin.respond_at("/one", tagged("one", "\"1\""));
    origin.respond_at("/two", tagged("two", "\"1\""));
    latest("/one", "max-age=300");
    let cluster = single_node(users(&origin, "refresh: never")).await?;
    stored(&cluster.client(0), "user/latest").await?;

    // A 304 inherits the target's lifetime, within that of the present redirect.
    latest("/one", "max-age=900");
    let same = refetched(&cluster, "user/latest").await?;
    let request = origin.last_request().context("no request")?;
    ensure!(request.headers.contains_key("if-none-match"), "{request:?}");
    ensure!(is_about(ttl(&same), 15 * MINUTE), "{same:?}");

    latest("/two", "max-age=900");
    let moved = refetched(&cluster, "user/latest").await?;
    ensure!(moved.value.as_deref() == Some(b"two"), "{moved:?}");

    origin.respond_at("/latest", tagged("own", "\"1\""));
    let own = refetched(&cluster, "user/latest").await?;
    ensure!(own.value.as_deref() == Some(b"own"), "{own:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_modified_with_another_etag_is_fetched_in_full() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(tagged("old", "\"1\""));
    let cluster = single_node(users(&origin, "refresh: never")).await?;
    stored(&cluster.client(0), "user/7").await?;
    for (confirmed, expected) in [("W/\"1\"", "old"), ("\"2\"", "new")] {
        origin.respond(tagged("new", confirmed));
        let answer = refetched(&cluster, "user/7").await?;
        ensure!(
            answer.value.as_deref() == Some(expected.as_bytes()),
            "{confirmed}: {answer:?}"
        );
    }
    cluster.stop().await
}
