//! Errors that an API reports in the body of a response with status 200.

use anyhow::ensure;

use super::*;
use crate::{in_process, stored};

#[tokio::test]
async fn error_in_the_body_fails_the_fetch() {
    const POST: &str = "method: POST";
    const ERRORS: &str = r#"{"errors": [{"message": "timeout"}], "data": null}"#;
    let origin = Origin::start().await.unwrap();
    for (settings, body, fails) in [
        (POST, ERRORS, true),
        (POST, r#"{"errors": [ ], "data": 1}"#, false),
        (POST, r#"{"errors": 3}"#, false),
        (POST, r#"{"data": {"errors": [1]}}"#, false),
        (POST, "[1]", false),
        ("method: POST, pointer: /data", r#"{"data": null}"#, false),
        ("method: GET", ERRORS, false),
        ("method: POST, fail_if: []", ERRORS, false),
        ("method: POST, fail_if: [/error]", ERRORS, false),
        ("fail_if: [/error, /a/code]", r#"{"a": {"code": 7}}"#, true),
        (
            "fail_if: [/error, /a/code]",
            r#"{"error": null, "a": {"code": 0}}"#,
            false,
        ),
        (
            "fail_if: [/error], pointer: /a",
            r#"{"error": "no", "a": 1}"#,
            true,
        ),
    ] {
        origin.respond(Behaviour::json(body));
        let spec = configured(&format!("url: '{}', {settings}", origin.url("/")));
        let failed = body_or_class(spec).await.err();
        assert_eq!(
            failed,
            fails.then_some(FailureClass::Malformed),
            "{settings}: {body}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graphql_error_with_no_store_keeps_the_good_value() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::json(r#"{"data": "pro"}"#));
    let extra = format!(
        "upstreams: {{api: {{http: {{url: '{}', method: POST, pointer: /data}}}}}}\npolicies: [{{match: plan, upstream: api, ttl: 1min, stale_while_revalidate: 1d}}]",
        origin.url("/")
    );
    let cluster = in_process().nodes(1, 1).extra(extra).start().await?;
    let client = cluster.client(0);
    stored(&client, "plan").await?;

    let error = Answer::json(r#"{"errors": [{}], "data": null}"#);
    origin.respond(Behaviour::Answer(error.header("cache-control", "no-store")));
    cluster.advance(Duration::from_secs(120)).await?;
    let has_failed = async || {
        let found = client.get("plan").await;
        found.is_ok_and(|found| found.answer.last_error.is_some())
    };
    cluster.until("the refresh fails", has_failed).await?;
    let answer = client.get("plan").await?.answer;
    ensure!(answer.value.as_deref() == Some(b"pro"), "{answer:?}");
    cluster.stop().await
}
