//! A policy's `max_bytes` refuses the transactions that would add to it, and no others.

use anyhow::{Context, ensure};
use holdfast_proto::{reason, v1};
use holdfast_tests::cluster::{PATIENCE, until};
use redis::AsyncConnectionConfig;

use super::{TxnWire, add, delete, get, incr, operation, refusal, set, then};
use crate::in_process;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_policy_refuses_new_keys_and_accepts_counters_and_renames() -> anyhow::Result<()> {
    let config = "policies: [{match: fixed/*, max_bytes: 1024KiB}]";
    let cluster = in_process()
        .nodes(1, 1)
        .extra(config)
        .resp()
        .start()
        .await?;
    let wire = TxnWire::to(&cluster, 0);
    wire.incr(incr("fixed/counter")).await?;
    let labels = [r#"policy="fixed/*""#];
    until("the policy's entries are counted", async || {
        let bytes = cluster.metric(0, "holdfast_policy_stored_bytes", &labels);
        bytes.await.is_ok_and(|bytes| bytes > 0.0)
    })
    .await?;

    let (value, mut count) = ("x".repeat(50_000), 0);
    let error = loop {
        let store = then([add("stored", 1), set(&format!("fixed/{count}"), &value)]);
        match wire.txn(store).await {
            Ok(_) => count += 1,
            refused => break refusal(refused)?,
        }
        ensure!(count < 60, "{count} values were accepted");
    };
    ensure!(error.reason == reason::DISK_FULL, "{error:?}");
    ensure!(error.metadata(reason::APPLIED) == reason::APPLIED_NO);
    ensure!(count >= 20, "only {count} values were accepted");
    ensure!(wire.values(&["stored"]).await? == [count.to_string()]);

    let unused_branch = v1::TxnRequest {
        otherwise: vec![operation(set("fixed/new", "v"))],
        ..then([get("stored")])
    };
    ensure!(refusal(wire.txn(unused_branch).await)?.reason == reason::DISK_FULL);
    ensure!(refusal(wire.incr(incr("fixed/new")).await)?.reason == reason::DISK_FULL);
    ensure!(wire.incr(incr("fixed/counter")).await?.value == 2);
    wire.txn(then([set("fixed/0", &value), set("other", "v")]))
        .await?;

    let client = redis::Client::open(format!("redis://{}", cluster.addresses(0).resp))?;
    let patient = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(PATIENCE))
        .set_response_timeout(Some(PATIENCE));
    let connected = client.get_multiplexed_async_connection_with_config(&patient);
    let mut connection = connected.await?;
    for (name, from, to, is_accepted) in [
        ("RENAME", "fixed/0", "fixed/renamed", true),
        ("RENAME", "other", "fixed/new", false),
        ("COPY", "fixed/1", "fixed/new", false),
    ] {
        let mut command = redis::cmd(name);
        command.arg(from).arg(to);
        let reply = command.query_async::<()>(&mut connection).await;
        if is_accepted {
            reply?;
        } else {
            let error = reply.err().context(name)?;
            ensure!(error.to_string().contains("max_bytes"), "{error}");
        }
    }

    let freed = then(["fixed/renamed", "fixed/1", "fixed/2"].map(delete));
    let results = wire.txn(freed).await?.results;
    ensure!(results.iter().all(|result| result.existed));
    until("new keys are accepted again", async || {
        wire.incr(incr("fixed/new")).await.is_ok()
    })
    .await?;
    cluster.stop().await
}
