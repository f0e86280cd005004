//! Transactions, counters and atomic reads over REST.

use anyhow::ensure;
use holdfast_tests::{
    cluster::Cluster,
    web::{Web, header, json},
};
use serde_json::{Value, json as object};

use crate::in_process;

fn web(cluster: &Cluster, node: usize) -> Web {
    Web::new(cluster.addresses(node).client)
}

async fn post(web: &Web, path: &str, body: &Value, status: u16) -> anyhow::Result<Value> {
    let response = web.post(path, body.to_string()).await?;
    ensure!(response.status() == status, "{path}: {response:?}");
    json(&response)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_is_visible_on_every_node_with_its_token() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().start().await?;
    let follower = web(&cluster, cluster.follower().await?);
    let large = "x".repeat(200_000);
    let txn = object!({
        "compare": [{"key": "binary", "exists": false}],
        "then": [
            {"add": {"key": "count", "delta": -3}},
            {"set": {"key": "binary", "value_base64": "/wA=", "ttl": "1h", "tags": ["t"]}},
            {"set": {"key": "large", "value": large}},
        ],
        "otherwise": [{"get": {"key": "count"}}],
    });
    let response = follower.post("/v1/txn", txn.to_string()).await?;
    let written = json(&response)?;
    assert_eq!(written["succeeded"], true, "{written}");
    assert_eq!(written["results"][0]["number"], -3);
    assert_eq!(written["token"], header(&response, "holdfast-token"));

    let keys = object!({"keys": ["count", "binary", "large", "absent"]});
    for node in 0..cluster.len() {
        let session =
            web(&cluster, node).with("holdfast-token", header(&response, "holdfast-token"));
        let read = post(&session, "/v1/atomic-get", &keys, 200).await?;
        let answers = &read["answers"];
        assert_eq!(answers[0]["version"], written["revision"]);
        assert_eq!(answers[1]["value_base64"], "/wA=");
        ensure!(answers[2]["value"] == large);
        assert_eq!(answers[3]["state"], "MISS");
    }

    let repeated = post(&follower, "/v1/txn", &txn, 200).await?;
    assert_eq!(repeated["succeeded"], false);
    assert_eq!(repeated["results"][0]["value"], "-3");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_request_id_is_applied_once() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().start().await?;
    let id = |seq: u64| object!({"client": "0123456789abcdef", "seq": seq});
    let incr = object!({"key": "count", "delta": 5, "request_id": id(1)});
    let txn = object!({"request_id": id(2), "then": [
        {"add": {"key": "count", "delta": 10}},
        {"set": {"key": "large", "value": "x".repeat(5_000)}},
        {"get": {"key": "large"}},
    ]});
    for node in 0..cluster.len() {
        let web = web(&cluster, node);
        assert_eq!(post(&web, "/v1/incr", &incr, 200).await?["value"], 5);
        let outcome = post(&web, "/v1/txn", &txn, 200).await?;
        assert_eq!(outcome["results_dropped"], node > 0);
    }
    let next = post(
        &web(&cluster, 0),
        "/v1/incr",
        &object!({"key": "count"}),
        200,
    )
    .await?;
    assert_eq!(next["value"], 16);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_request_names_its_field_and_changes_nothing() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let web = web(&cluster, 0);
    let after_set = |op: Value| object!({"then": [{"set": {"key": "k", "value": "text"}}, op]});
    for (path, body, status, field) in [
        (
            "/v1/incr",
            object!({"key": "k", "delta": 1.5}),
            400,
            "delta",
        ),
        ("/v1/incr", object!({"key": "k", "by": 2}), 400, "by"),
        ("/v1/incr?delta=2", object!({"key": "k"}), 400, "query"),
        ("/v1/txn", object!([]), 400, "body"),
        (
            "/v1/txn",
            after_set(object!({"put": {}})),
            400,
            "then[1].put",
        ),
        (
            "/v1/txn",
            after_set(object!({"set": {}})),
            400,
            "then[1].set.key",
        ),
        (
            "/v1/txn",
            after_set(object!({"add": {"key": "k", "delta": 1}})),
            409,
            "then[1]",
        ),
    ] {
        let problem = post(&web, path, &body, status).await?;
        assert_eq!(problem["field"], field, "{problem}");
        assert_eq!(problem["applied"], "no", "{problem}");
    }
    let conditional = web.clone().with("if-match", "\"7\"");
    post(&conditional, "/v1/incr", &object!({"key": "k"}), 400).await?;
    assert_eq!(web.get("/v1/kv/k").await?.status(), 404);
    cluster.stop().await
}
