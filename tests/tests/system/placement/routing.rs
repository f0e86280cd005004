//! Requests for keys, through a node that does not hold their shard.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use holdfast_proto::v1::{
    self, Consistency, LeaseState, State, batch_get_result::Result as KeyResult,
    cache_service_client::CacheServiceClient, refresh_request::Target,
    txn_service_client::TxnServiceClient,
};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Gate, Origin},
    web::{Web, header},
    wire::{Wire, WireError, state, text},
};
use tonic::Code;

use super::{holders, placed, remote_key, shard_of, start, status};
use crate::{in_process, processes};

const TIMEOUT: Duration = Duration::from_secs(30);

fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest {
        key: bytes(key),
        ..Default::default()
    }
}

async fn batch_get(
    cluster: &Cluster,
    keys: &[String],
    consistency: Consistency,
) -> anyhow::Result<Vec<KeyResult>> {
    let request = v1::BatchGetRequest {
        keys: keys.iter().map(|key| bytes(key)).collect(),
        consistency: consistency.into(),
        ..Default::default()
    };
    let mut client = CacheServiceClient::new(cluster.channel(0));
    let results = client.batch_get(request).await?.into_inner().results;
    results
        .into_iter()
        .map(|it| it.result.context("a key has no result"))
        .collect()
}

fn value_of(result: &KeyResult) -> Option<&[u8]> {
    match result {
        KeyResult::Answer(answer) => answer.value.as_deref(),
        KeyResult::Error(error) => panic!("{error:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_the_shard_serves_every_request() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    let url = origin.url("/{1}");
    let extra = format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}, fetch_timeout: 60s}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl: 1h, hard_timeout: 60s}}]"
    );
    let cluster = start(placed(in_process(), 5, 7).extra(extra)).await?;
    let (status, wire) = (status(&cluster, 0).await?, cluster.wire(0)?.within(TIMEOUT));
    let key = |prefix| remote_key(&cluster, &status, 0, prefix);
    reads_and_writes(&cluster, &wire, &key("plain-")).await?;
    batches(&cluster, &wire).await?;
    transactions(&cluster, &key("counter-")).await?;
    leases(&cluster, &wire, &key("leased-")).await?;
    fetches(&cluster, &wire, &origin, &key("user/")).await?;
    miss_delays_no_hit(&wire, &origin, &key("user/slow-")).await?;
    rest(&cluster, &key("user/rest-")).await?;
    cluster.stop().await
}

async fn reads_and_writes(cluster: &Cluster, wire: &Wire, key: &str) -> anyhow::Result<()> {
    assert_eq!(wire.read(key).await?.0, State::Miss);
    let set = wire.set(key, "one", None).await?;
    let receiver = set.replica.context("no replica")?;
    assert_eq!(receiver.replica_lag_ms, None);
    for consistency in [Consistency::Session, Consistency::Linearizable] {
        let read = wire.get(key, consistency, &set.token).await?;
        assert_eq!(text(&read), "one");
        let holder = read.replica.context("no replica")?;
        assert_ne!(holder.node_id, receiver.node_id);
        assert!(holder.revision >= set.version);
    }
    let mut bounded = get(key);
    bounded.set_consistency(Consistency::Bounded);
    bounded.max_staleness = Some(TIMEOUT.try_into()?);
    bounded.if_version_not = Some(set.version);
    let unchanged = wire.send_get(bounded).await?.answer.context("no answer")?;
    assert_eq!((unchanged.version, unchanged.value), (set.version, None));

    // The library sends its Gets over an Exchange stream.
    let found = cluster.client(0).get(key).await?;
    assert_eq!(found.answer.value.as_deref(), Some(&b"one"[..]));

    let touch = v1::TouchRequest {
        key: bytes(key),
        ttl: Some(Duration::from_secs(600).try_into()?),
        ..Default::default()
    };
    let touched = CacheServiceClient::new(cluster.channel(0))
        .touch(touch)
        .await?;
    assert!(touched.into_inner().existed);

    let large = "x".repeat(300 << 10);
    let set = wire.set(key, &large, None).await?;
    assert!(text(&wire.get(key, Consistency::Session, &set.token).await?) == large);

    let deleted = wire.delete(key, None).await?;
    assert!(deleted.existed);
    let read = wire.get(key, Consistency::Session, &deleted.token).await?;
    assert_eq!(state(&read), State::Miss);
    Ok(())
}

/// Some shards' values are small enough for one round trip, and others need a reservation.
async fn batches(cluster: &Cluster, wire: &Wire) -> anyhow::Result<()> {
    let keys: Vec<String> = (0..40).map(|number| format!("batch-{number}")).collect();
    let value = |index: usize| keys[index].repeat(if index < 6 { 20_000 } else { 1 });
    for (index, key) in keys.iter().enumerate().skip(1) {
        wire.set(key, &value(index), None).await?;
    }
    let results = batch_get(cluster, &keys, Consistency::Linearizable).await?;
    assert_eq!((results.len(), value_of(&results[0])), (keys.len(), None));
    for (index, result) in results.iter().enumerate().skip(1) {
        assert!(
            value_of(result) == Some(value(index).as_bytes()),
            "key {index}"
        );
    }
    Ok(())
}

async fn transactions(cluster: &Cluster, tag: &str) -> anyhow::Result<()> {
    let keys = ["a", "b"].map(|name| bytes(&format!("{{{tag}}}{name}")));
    let add = |key: &Bytes| v1::TxnOp {
        op: Some(v1::txn_op::Op::Add(v1::TxnAdd {
            key: key.clone(),
            delta: 7,
            ttl: None,
        })),
    };
    let mut client = TxnServiceClient::new(cluster.channel(0));
    let txn = v1::TxnRequest {
        then: keys.iter().map(add).collect(),
        ..Default::default()
    };
    let read = v1::AtomicGetRequest {
        token: client.txn(txn).await?.into_inner().token,
        keys: keys.to_vec(),
        ..Default::default()
    };
    let answers = client.atomic_get(read).await?.into_inner().answers;
    let values: Vec<_> = answers.into_iter().map(|answer| answer.value).collect();
    assert_eq!(values, [Some(bytes("7")), Some(bytes("7"))]);
    Ok(())
}

async fn leases(cluster: &Cluster, wire: &Wire, key: &str) -> anyhow::Result<()> {
    let mut client = CacheServiceClient::new(cluster.channel(0));
    let lease = async || {
        let request = v1::GetRequest {
            lease: true,
            ..get(key)
        };
        let lease = wire.send_get(request).await?.lease.context("no lease")?;
        assert_eq!(lease.state(), LeaseState::Won);
        anyhow::Ok(lease.id)
    };
    let abandon = v1::AbandonLeaseRequest {
        key: bytes(key),
        lease_id: lease().await?,
        ..Default::default()
    };
    assert!(client.abandon_lease(abandon).await?.into_inner().existed);
    let complete = v1::CompleteLeaseRequest {
        key: bytes(key),
        lease_id: lease().await?,
        value: bytes("computed"),
        ..Default::default()
    };
    let token = client.complete_lease(complete).await?.into_inner().token;
    assert_eq!(
        text(&wire.get(key, Consistency::Session, &token).await?),
        "computed"
    );
    Ok(())
}

async fn fetches(cluster: &Cluster, wire: &Wire, origin: &Origin, key: &str) -> anyhow::Result<()> {
    let cached = v1::GetRequest {
        only_if_cached: true,
        ..get(key)
    };
    assert_eq!(state(&wire.send_get(cached).await?), State::Miss);
    assert_eq!(origin.calls(), 0);
    let mut last: u64 = wire.read(key).await?.1.parse()?;

    for target in [Target::Key(bytes(key)), Target::Prefix(bytes("user/"))] {
        let request = v1::RefreshRequest {
            target: Some(target),
            wait: true,
        };
        let mut client = CacheServiceClient::new(cluster.channel(0));
        let refreshed = client.refresh(request).await?.into_inner();
        assert_eq!((refreshed.keys, refreshed.refreshed), (1, 1));
        let read = wire
            .get(key, Consistency::Session, &refreshed.token)
            .await?;
        let call: u64 = text(&read).parse()?;
        assert!(call > last, "call {call} after {last}");
        last = call;
    }

    // The key is fetched again although nobody reads it.
    let calls = origin.calls();
    assert!(wire.invalidate(key, None).await?.existed);
    origin.reached(calls + 1).await
}

async fn miss_delays_no_hit(wire: &Wire, origin: &Origin, slow: &str) -> anyhow::Result<()> {
    let (gate, neighbour) = (Gate::closed(), format!("{{{slow}}}-stored"));
    let token = wire.set(&neighbour, "stored", None).await?.token;
    origin.respond(Behaviour::text("late").after(&gate));
    let calls = origin.calls();
    let hit = async {
        origin.reached(calls + 1).await?;
        let read = wire.get(&neighbour, Consistency::Session, &token).await;
        gate.open();
        anyhow::Ok(text(&read?))
    };
    let (miss, hit) = tokio::join!(wire.read(slow), hit);
    assert_eq!((&*miss?.1, &*hit?), ("late", "stored"));
    Ok(())
}

async fn rest(cluster: &Cluster, key: &str) -> anyhow::Result<()> {
    let (web, path) = (
        Web::new(cluster.addresses(0).client),
        format!("/v1/kv/{key}"),
    );
    let fetched = web.get(&path).await?;
    assert_eq!(fetched.body(), "late");
    let web = web.with("holdfast-token", header(&fetched, "holdfast-token"));
    let hit = web.get(&path).await?;
    assert_eq!(hit.body(), "late");
    assert!(
        !header(&fetched, "cache-status").contains("hit"),
        "{fetched:?}"
    );
    assert!(!header(&hit, "cache-status").contains("fwd="), "{hit:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_outlast_every_holder_but_the_last() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), 5, 7)).await?;
    let status = status(&cluster, 0).await?;
    let key = remote_key(&cluster, &status, 0, "key-");
    let mut left = holders(&cluster, &status, shard_of(&status, &key));
    let wire = cluster.wire(0)?.within(TIMEOUT);
    let token = wire.set(&key, "value", None).await?.token;
    let mut ids = Vec::new();
    for &holder in &left {
        let own = cluster.wire(holder)?;
        let has_value = async || own.read(&key).await.is_ok_and(|read| read.1 == "value");
        cluster.until("the holder has the value", has_value).await?;
        let read = own.get(&key, Consistency::Local, &token).await?;
        ids.push((read.replica.context("no replica")?.node_id, holder));
    }
    let once = wire.clone().once();
    // Returns the holder that has served a read.
    let read = async || {
        let read = once.get(&key, Consistency::Local, &Bytes::new()).await?;
        assert_eq!(text(&read), "value");
        let id = read.replica.context("no replica")?.node_id;
        let holder = ids.iter().find(|(known, _)| *known == id);
        anyhow::Ok(holder.context("the read names no holder")?.1)
    };

    let killed = read().await?;
    cluster.kill(killed)?;
    let frozen = read().await?;
    assert_ne!(frozen, killed);
    let is_written = async || wire.set(&key, "value", None).await.is_ok();
    cluster
        .until("the other holders take a write", is_written)
        .await?;

    cluster.pause(frozen)?;
    left.retain(|&holder| holder != killed && holder != frozen);
    assert_eq!([read().await?], left[..]);

    cluster.kill(frozen)?;
    cluster.kill(left[0])?;
    for key in [key.clone(), format!("{{{key}}}-absent")] {
        let error = once.read(&key).await.expect_err("no holder is left");
        assert_eq!(error.code(), Code::Unavailable, "{error:?}");
    }
    let error = once
        .set(&key, "lost", None)
        .await
        .expect_err("no holder is left");
    assert_eq!(WireError::of(&error).code, Code::Unavailable, "{error:?}");

    // A batch fails only for the keys of the lost shard.
    let mut keys = (0..).map(|number| format!("own-{number}"));
    let own = keys.find(|key| holders(&cluster, &status, shard_of(&status, key)).contains(&0));
    let keys = [key.clone(), own.context("the node holds no shard")?];
    let results = batch_get(&cluster, &keys, Consistency::Local).await?;
    assert!(
        matches!(&results[0], KeyResult::Error(error) if error.code == Code::Unavailable as i32),
        "{results:?}"
    );
    assert_eq!(value_of(&results[1]), None);
    Ok(())
}
