//! Tests the output and exit codes of `incr`, `txn` and `atomic-get`.

use anyhow::ensure;

use super::{User, holdfast, run};
use crate::in_process;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incr_and_atomic_get_print_values() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let user = User::of(&cluster, 0);
    assert_eq!(user.done("incr a --ttl 1h").await?.text(), "value  1\n");
    assert_eq!(user.done("incr a --by -5 -o raw").await?.text(), "-4\n");
    assert_eq!(user.json("incr a --by 0").await?["value"], -4);

    user.done("set b text").await?;
    let refused = user.types("incr b -o json").await?;
    assert_eq!(refused.code, Some(6));
    assert_eq!(refused.error()?["reason"], "NOT_INTEGER");
    assert_eq!(user.types("incr a --by 1.5").await?.code, Some(2));

    let read = user.json("atomic-get a b").await?;
    assert_eq!(read["answers"][1]["value"], "text");
    ensure!(read["answers"][0]["ttl_ms"].is_i64(), "{read}");
    let missed = user.types("mget a absent b -o raw").await?;
    assert_eq!(missed.code, Some(3));
    assert_eq!(missed.text(), "-4\n\ntext\n");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_reports_its_outcome_in_the_exit_code() -> anyhow::Result<()> {
    const CREATE: &str = r#"{"compare": [{"key": "k", "version_equals": 0}],
        "then": [{"set": {"key": "k", "value": "text"}}], "otherwise": [{"get": {"key": "k"}}]}"#;
    let cluster = in_process().nodes(1, 1).start().await?;
    let user = User::of(&cluster, 0);
    let txn = async |format: &str, input: &str| {
        let mut command = holdfast(["-e", user.endpoint.as_str(), "-o", format, "txn"]);
        run(&mut command, input.as_bytes()).await
    };

    let file = cluster.dir().join("txn.json");
    std::fs::write(&file, CREATE)?;
    let created = user.json(&format!("txn {}", file.display())).await?;
    assert_eq!(created["results"][0]["written"], true);
    let repeated = txn("table", CREATE).await?;
    ensure!(
        repeated.code == Some(6) && repeated.text().contains("text"),
        "{repeated:?}"
    );

    let aborted = txn("json", r#"{"then": [{"add": {"key": "k", "delta": 1}}]}"#).await?;
    assert_eq!(aborted.code, Some(6));
    assert_eq!(aborted.error()?["field"], "then[0]");
    let input = r#"{"on_error": "continue", "then": [{"add": {"key": "k", "delta": 1}}]}"#;
    let continued = txn("json", input).await?;
    assert_eq!(continued.code, Some(8));
    assert_eq!(
        continued.json()?["results"][0]["error"]["reason"],
        "NOT_INTEGER"
    );

    for (input, field) in [("", "file"), ("[]", "file"), (r#"{"else": []}"#, "else")] {
        let refused = txn("json", input).await?;
        assert_eq!(refused.code, Some(2), "{refused:?}");
        assert_eq!(refused.error()?["field"], field);
    }
    cluster.stop().await
}
