//! A transaction affects watches, leases, fetches and quotas as single writes do.

use anyhow::{Context, ensure};
use holdfast_proto::v1::{
    self, ChangeCause, cache_service_client::CacheServiceClient, txn_compare::Condition, txn_op::Op,
};
use holdfast_tests::{
    cluster::{PATIENCE, until},
    origin::{Behaviour, Gate, Origin},
};

use super::{TxnWire, add, bytes, compare, delete, get, incr, set, then};
use crate::{in_process, stored, users};

fn touch(key: &str) -> Op {
    Op::Touch(v1::TxnTouch {
        key: bytes(key),
        ttl: Some(prost_types::Duration {
            seconds: 3_600,
            nanos: 0,
        }),
        ..Default::default()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_gets_one_message_with_a_cause_per_key() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let follower = cluster.follower().await?;
    let wire = TxnWire::to(&cluster, follower);
    let before = wire.txn(then([set("b", "1"), set("c", "1")])).await?;
    let request = v1::WatchRequest {
        target: Some(v1::watch_request::Target::All(true)),
        token: before.token,
        ..Default::default()
    };
    let mut watcher = CacheServiceClient::new(cluster.channel(follower));
    let mut watch = watcher.watch(request).await?.into_inner();

    let ops = [set("a", "1"), add("a", 1), delete("b"), touch("c")];
    let written = wire.txn(then(ops)).await?;
    let mut events = Vec::new();
    while events.is_empty() {
        let message = tokio::time::timeout(PATIENCE, watch.message()).await??;
        events = message.context("the watch ended")?.events;
    }
    let mut causes: Vec<_> = events.iter().map(v1::WatchEvent::cause).collect();
    causes.sort();
    let wanted = [ChangeCause::Set, ChangeCause::Delete, ChangeCause::Touch];
    ensure!(causes == wanted, "{events:?}");
    ensure!(
        events
            .iter()
            .all(|event| event.revision == written.revision)
    );
    drop(watch);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unchanged_since_detects_a_touch_and_a_recreated_miss() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let wire = TxnWire::to(&cluster, 0);
    wire.txn(then([set("k", "v")])).await?;
    for (key, changes) in [
        ("k", vec![touch("k")]),
        ("miss", vec![set("miss", "v"), delete("miss")]),
    ] {
        let read = wire
            .atomic_get(&[key], v1::Consistency::Linearizable)
            .await?;
        let revision = read.replica.context("no replica")?.revision;
        let check = v1::TxnRequest {
            compare: vec![compare(key, Condition::UnchangedSince(revision))],
            ..Default::default()
        };
        ensure!(wire.txn(check.clone()).await?.succeeded);
        for change in changes {
            wire.txn(then([change])).await?;
        }
        ensure!(!wire.txn(check).await?.succeeded, "{key}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_voids_a_lease() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let request = v1::GetRequest {
        key: bytes("job"),
        lease: true,
        ..Default::default()
    };
    let leased = cluster.wire(0)?.send_get(request).await?;
    let wire = TxnWire::to(&cluster, 0);
    wire.incr(incr("job")).await?;

    let late = v1::CompleteLeaseRequest {
        key: bytes("job"),
        lease_id: leased.lease.context("no lease")?.id,
        value: bytes("late"),
        ..Default::default()
    };
    let mut holder = CacheServiceClient::new(cluster.channel(0));
    ensure!(holder.complete_lease(late).await.is_err());
    ensure!(wire.values(&["job"]).await? == ["1"]);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_fences_fetch_and_refreshes_invalidated_key() -> anyhow::Result<()> {
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    origin.respond(Behaviour::text("fetched").after(&gate));
    let policy = ", ttl: 1h, hard_timeout: 60s, stale_while_revalidate: 1h";
    let config = users(&origin, ", fetch_timeout: 60s", policy);
    let cluster = in_process().nodes(1, 1).extra(config).start().await?;
    let wire = TxnWire::to(&cluster, 0);
    wire.txn(then([get("user/1")])).await?;
    ensure!(wire.values(&["user/1"]).await? == ["-"]);
    ensure!(origin.calls() == 0, "a transaction or atomic read fetched");

    let reader = cluster.wire(0)?.within(PATIENCE);
    let read = tokio::spawn(async move { reader.read("user/1").await });
    origin.reached(1).await?;
    wire.txn(then([set("user/1", "set"), add("n", 1)])).await?;
    gate.open();
    read.await??;
    origin.idle().await?;
    // This fetch commits after the fenced one.
    stored(&cluster.client(0), "user/2").await?;
    ensure!(wire.values(&["user/1"]).await? == ["set"]);

    let key = bytes("user/1");
    let invalidate = Op::Invalidate(v1::TxnInvalidate { key });
    wire.txn(then([add("n", 1), invalidate])).await?;
    until("the invalidated key is refreshed", async || {
        let values = wire.values(&["user/1"]).await;
        values.is_ok_and(|values| values == ["fetched"])
    })
    .await?;
    cluster.stop().await
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_refuses_only_transactions_that_store() -> anyhow::Result<()> {
    use holdfast_proto::reason;

    use crate::capacity::fill::{fill_quota, noise};

    let setup = crate::processes().nodes(1, 1);
    let cluster = setup.extra("storage: {max_bytes: 32MiB}").start().await?;
    fill_quota(&cluster.client(0), 32 << 20, 100_000).await?;
    let wire = TxnWire::to(&cluster, 0);
    let store = Op::Set(v1::TxnSet {
        key: bytes("new"),
        value: noise(0, 1 << 20).into(),
        ..Default::default()
    });
    let error = super::refusal(wire.txn(then([delete("k0"), store])).await)?;
    ensure!(error.reason == reason::DISK_FULL, "{error:?}");
    ensure!(error.metadata(reason::APPLIED) == reason::APPLIED_NO);

    let freed = wire.txn(then([get("k1"), touch("k1"), delete("k0")]));
    ensure!(freed.await?.results.iter().all(|result| result.existed));
    ensure!(wire.values(&["k0", "new"]).await? == ["-", "-"]);
    cluster.stop().await
}
