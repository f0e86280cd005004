//! Freshness and stale windows under `Age`, `s-maxage`, `stale-if-error` and 304 responses.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_modified_replaces_only_the_headers_it_carries() -> anyhow::Result<()> {
    const DATE: (&str, &str) = ("date", "Thu, 31 Dec 2099 23:00:00 GMT");
    const LATER: (&str, &str) = ("date", "Thu, 31 Dec 2099 23:05:00 GMT");
    const EXPIRES: (&str, &str) = ("expires", "Thu, 31 Dec 2099 23:20:00 GMT");
    const STRICT: (&str, &str) = ("cache-control", "max-age=600, must-revalidate");
    const DEFAULT_WINDOW: u32 = 30 * 24 * 60;
    // The headers of the 200 and of the 304, then the minutes fresh and the minutes stale.
    let cases = [
        ("bare", vec![STRICT], vec![], 10, 0),
        ("other-header", vec![STRICT], vec![DATE, EXPIRES], 10, 0),
        (
            "replaced",
            vec![STRICT],
            vec![("cache-control", "max-age=900")],
            15,
            DEFAULT_WINDOW,
        ),
        (
            "cleared",
            vec![STRICT],
            vec![("cache-control", "public")],
            60,
            DEFAULT_WINDOW,
        ),
        (
            "expires",
            vec![DATE, EXPIRES],
            vec![LATER],
            15,
            DEFAULT_WINDOW,
        ),
    ];
    let origin = Origin::start().await?;
    let mut cluster = cluster(users(&origin, "ttl: 1h")).await?;
    for (name, first, second, ..) in cases.clone() {
        origin.respond_at(
            &format!("/{name}"),
            Behaviour::by_request(move |request| {
                if request.headers.contains_key("if-none-match") {
                    with_headers(Answer::new(304, "text/plain", ""), &second)
                } else {
                    with_headers(Answer::text("v").header("etag", "\"1\""), &first)
                }
            }),
        );
        stored(&cluster.client(0), &format!("user/{name}")).await?;
    }

    // The next leader knows the directives only from the replicated entries.
    let leader = cluster.leader().await?;
    cluster.stop_node(leader).await?;
    let client = cluster.client(cluster.leader().await?);
    for (name, _, _, fresh, stale) in cases {
        let key = format!("user/{name}");
        for _ in 0..2 {
            client.get(key.as_str()).no_cache().await?;
            let request = origin.last_request().context("no request")?;
            ensure!(request.headers.contains_key("if-none-match"), "{name}");
            let answer = read(&client, &key).await?;
            ensure!(
                is_about(ttl(&answer), fresh * MINUTE)
                    && is_about(answer.expires_in, (fresh + stale) * MINUTE),
                "{name}: {answer:?}"
            );
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_bounds_apply_after_age_is_subtracted() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = cluster(users(&origin, "min_ttl: 1min, max_ttl: 5min")).await?;
    for (age, fresh) in [("3600", 5), ("86280, 0", 2), ("90000", 1)] {
        let headers = [("cache-control", "max-age=86400"), ("age", age)];
        origin.respond(Behaviour::Answer(with_headers(Answer::text("v"), &headers)));
        let answer = stored(&cluster.client(0), &format!("user/{fresh}"))
            .await?
            .answer;
        ensure!(
            is_about(ttl(&answer), fresh * MINUTE) && answer.age >= 60 * MINUTE,
            "{age}: {answer:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_stale_windows_yield_to_the_origin() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = cluster(users(&origin, "ttl: 1h")).await?;
    for (control, served) in [
        ("s-maxage=60", 1),
        ("max-age=60, stale-if-error=60", 2),
        ("s-maxage=60, stale-while-revalidate=120", 3),
        ("max-age=240, must-revalidate", 4),
    ] {
        origin.respond(controlled("v", control));
        let answer = stored(&cluster.client(0), &format!("user/{served}"))
            .await?
            .answer;
        ensure!(
            is_about(answer.expires_in, served * MINUTE),
            "{control}: {answer:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn age_older_than_the_epoch_does_not_extend_freshness() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = cluster(users(&origin, "min_ttl: 1min")).await?;
    // RFC 9111 §1.2.2 gives this value for an overflow.
    let headers = [("cache-control", "max-age=3600"), ("age", "2147483648")];
    origin.respond(Behaviour::Answer(with_headers(Answer::text("v"), &headers)));
    let answer = stored(&cluster.client(0), "user/old").await?.answer;
    ensure!(is_about(ttl(&answer), MINUTE), "{answer:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_or_unmatchable_response_is_not_fresh() -> anyhow::Result<()> {
    const PAST: &str = "Fri, 31 Dec 1999 23:00:00 GMT";
    const HOUR: (&str, &str) = ("cache-control", "max-age=3600");
    let origin = Origin::start().await?;
    let cluster = single_node(users(&origin, "ttl: 1h, min_ttl: 1min")).await?;
    for (name, headers, fresh) in [
        ("expired", vec![("expires", PAST)], 1),
        ("old", vec![HOUR, ("date", PAST)], 1),
        ("wrong-clock", vec![("date", PAST)], 60),
        ("vary-all", vec![HOUR, ("vary", "accept, *")], 1),
        ("vary-alone", vec![("vary", "*")], 1),
        ("vary-some", vec![HOUR, ("vary", "accept")], 60),
    ] {
        origin.respond(Behaviour::Answer(with_headers(Answer::text("v"), &headers)));
        let found = stored(&cluster.client(0), &format!("user/{name}")).await?;
        let answer = found.answer;
        ensure!(is_about(ttl(&answer), fresh * MINUTE), "{name}: {answer:?}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_date_makes_a_value_stale_but_not_due() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::by_request(|request| {
        let answer = if request.headers.contains_key("if-none-match") {
            Answer::new(304, "text/plain", "")
        } else {
            Answer::text("v")
                .header("etag", "\"1\"")
                .header("cache-control", "max-age=3600")
        };
        answer.header("date", "Fri, 31 Dec 1999 23:00:00 GMT")
    }));
    let cluster = single_node(users(&origin, "ttl: 1h")).await?;
    let client = cluster.client(0);
    stored(&client, "user/7").await?;
    cluster.advance(5 * SECOND).await?;
    let answer = read(&client, "user/7").await?;
    ensure!(
        answer.state == State::Stale && !answer.refresh_due,
        "{answer:?}"
    );
    assert_eq!(origin.calls(), 1);

    // The 304 inherits the lifetime, and its own date uses that up.
    cluster.advance(2 * MINUTE).await?;
    let is_revalidated = async || {
        let answer = read(&client, "user/7").await;
        answer.is_ok_and(|answer| !answer.refresh_due)
    };
    cluster.until("it is revalidated", is_revalidated).await?;
    let answer = read(&client, "user/7").await?;
    ensure!(
        answer.state == State::Stale && origin.calls() > 1,
        "{answer:?}"
    );
    cluster.stop().await
}
