//! TxnService over plain gRPC: transactions, counters and atomic reads.

mod access;
mod effects;
mod quotas;
mod requests;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    reason,
    v1::{self, txn_compare::Condition, txn_op::Op, txn_service_client::TxnServiceClient},
};
use holdfast_tests::{
    cluster::{Cluster, PATIENCE},
    wire::WireError,
};
use tonic::{Code, Request, Response, Status, transport::Channel};

use crate::in_process;

/// A TxnService client for one node. It retries only requests that an election refused.
#[derive(Clone)]
struct TxnWire {
    stub: TxnServiceClient<Channel>,
    token: Option<&'static str>,
}

impl TxnWire {
    fn to(cluster: &Cluster, node: usize) -> Self {
        let stub = TxnServiceClient::new(cluster.channel(node));
        Self {
            stub: stub.max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX),
            token: None,
        }
    }

    async fn txn(&self, request: v1::TxnRequest) -> Result<v1::TxnResponse, Status> {
        self.send(request, |mut stub, request| async move {
            stub.txn(request).await
        })
        .await
    }

    async fn incr(&self, request: v1::IncrRequest) -> Result<v1::IncrResponse, Status> {
        self.send(request, |mut stub, request| async move {
            stub.incr(request).await
        })
        .await
    }

    async fn atomic_get(
        &self,
        keys: &[&str],
        consistency: v1::Consistency,
    ) -> Result<v1::AtomicGetResponse, Status> {
        let request = v1::AtomicGetRequest {
            keys: keys.iter().copied().map(bytes).collect(),
            consistency: consistency.into(),
            ..Default::default()
        };
        self.send(request, |mut stub, request| async move {
            stub.atomic_get(request).await
        })
        .await
    }

    /// Returns the current values as text, with `-` for a miss.
    async fn values(&self, keys: &[&str]) -> Result<Vec<String>, Status> {
        let read = self.atomic_get(keys, v1::Consistency::Linearizable).await?;
        Ok(read.answers.iter().map(text).collect())
    }

    async fn send<Q: Clone, R, F>(
        &self,
        message: Q,
        call: impl Fn(TxnServiceClient<Channel>, Request<Q>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let patience = holdfast_raft::Clock::system().deadline(PATIENCE);
        loop {
            let mut request = Request::new(message.clone());
            request.set_timeout(PATIENCE);
            if let Some(token) = self.token {
                let value = format!("Bearer {token}").parse().unwrap();
                request.metadata_mut().insert("authorization", value);
            }
            match call(self.stub.clone(), request).await {
                Err(status) if was_leaderless(&status) && !patience.has_passed() => {
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                }
                result => return result.map(Response::into_inner),
            }
        }
    }
}

fn was_leaderless(status: &Status) -> bool {
    status.code() == Code::Unavailable
        && WireError::of(status).metadata(reason::APPLIED) != reason::APPLIED_UNKNOWN
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn text(answer: &v1::Answer) -> String {
    let value = answer.value.as_deref().unwrap_or(b"-");
    String::from_utf8_lossy(value).into_owned()
}

fn then(ops: impl IntoIterator<Item = Op>) -> v1::TxnRequest {
    v1::TxnRequest {
        then: ops.into_iter().map(operation).collect(),
        ..Default::default()
    }
}

fn operation(op: Op) -> v1::TxnOp {
    v1::TxnOp { op: Some(op) }
}

fn compare(key: &str, condition: Condition) -> v1::TxnCompare {
    v1::TxnCompare {
        key: bytes(key),
        condition: Some(condition),
    }
}

fn get(key: &str) -> Op {
    Op::Get(v1::TxnGet { key: bytes(key) })
}

fn set(key: &str, value: &str) -> Op {
    Op::Set(v1::TxnSet {
        key: bytes(key),
        value: bytes(value),
        ..Default::default()
    })
}

fn delete(key: &str) -> Op {
    Op::Delete(v1::TxnDelete { key: bytes(key) })
}

fn add(key: &str, delta: i64) -> Op {
    Op::Add(v1::TxnAdd {
        key: bytes(key),
        delta,
        ttl: None,
    })
}

fn incr(key: &str) -> v1::IncrRequest {
    v1::IncrRequest {
        key: bytes(key),
        ..Default::default()
    }
}

fn request_id(seq: u64) -> Option<v1::RequestId> {
    Some(v1::RequestId {
        client: vec![7; 16].into(),
        seq,
        done_below: 0,
    })
}

fn refusal<T>(result: Result<T, Status>) -> anyhow::Result<WireError> {
    match result {
        Ok(_) => bail!("the request was accepted"),
        Err(status) => Ok(WireError::of(&status)),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_runs_the_branch_that_the_comparisons_choose() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let wire = TxnWire::to(&cluster, cluster.follower().await?);
    let request = v1::TxnRequest {
        compare: vec![compare("a", Condition::Exists(false))],
        otherwise: vec![operation(get("a")), operation(get("missing"))],
        ..then([set("a", "5"), add("a", 2), set("b", "x"), get("a")])
    };

    let first = wire.txn(request.clone()).await?;
    ensure!(first.succeeded && first.results[1].number == 7, "{first:?}");
    let answer = first.results[3].answer.as_ref().context("no answer")?;
    ensure!(text(answer) == "7" && answer.version == first.revision);

    let second = wire.txn(request).await?;
    let answers = second.results.iter().flat_map(|result| &result.answer);
    let read: Vec<_> = answers.map(text).collect();
    ensure!(!second.succeeded && read == ["7", "-"], "{second:?}");
    ensure!(second.revision == first.revision, "a read took a revision");
    ensure!(wire.values(&["b", "a", "c"]).await? == ["x", "7", "-"]);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_shards_combine_only_keys_of_one_slot() -> anyhow::Result<()> {
    let cluster = in_process().shards(3).hash_tags().start().await?;
    let wire = TxnWire::to(&cluster, 0);
    for tag in 0..12 {
        let (a, b) = (format!("{{{tag}}}a"), format!("{{{tag}}}b"));
        wire.txn(then([add(&a, -1), add(&b, 1)])).await?;
        ensure!(wire.values(&[&a, &b]).await? == ["-1", "1"]);
    }

    let error = refusal(wire.txn(then([add("{0}a", 1), add("{1}a", 1)])).await)?;
    ensure!(error.reason == reason::CROSS_SLOT, "{error:?}");
    ensure!(error.metadata(reason::APPLIED) == reason::APPLIED_NO);
    ensure!(refusal(wire.values(&["{0}a", "{1}a"]).await)?.reason == reason::CROSS_SLOT);
    ensure!(wire.values(&["{0}a"]).await? == ["-1"]);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_a_leader_change_is_applied_once() -> anyhow::Result<()> {
    let mut cluster = in_process().start().await?;
    let leader = cluster.leader().await?;
    let wire = TxnWire::to(&cluster, (leader + 1) % 3);
    let small = v1::IncrRequest {
        request_id: request_id(1),
        ..incr("n")
    };
    let large = v1::TxnRequest {
        request_id: request_id(2),
        ..then([set("big", &"x".repeat(5_000)), get("big"), add("n", 10)])
    };
    let counted = wire.incr(small.clone()).await?;
    let first = wire.txn(large.clone()).await?;
    ensure!(!first.results_dropped && first.results[2].number == 11);

    cluster.stop_node(leader).await?;
    cluster
        .leader_of(&[(leader + 1) % 3, (leader + 2) % 3])
        .await?;
    let again = wire.incr(small).await?;
    ensure!((again.value, again.version) == (1, counted.version));
    let retried = wire.txn(large).await?;
    ensure!(retried.results_dropped && retried.results.is_empty());
    ensure!(retried.succeeded && retried.revision == first.revision);
    ensure!(wire.values(&["n"]).await? == ["11"]);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn atomic_reads_keep_the_sum_and_need_no_quorum() -> anyhow::Result<()> {
    const TRANSFERS_MIN: i64 = 200;
    /// The different states that the reads must see.
    const STATES_MIN: usize = 11;
    let mut cluster = in_process().start().await?;
    let follower = cluster.follower().await?;
    let wire = TxnWire::to(&cluster, follower);
    let names: Vec<String> = (0..100).map(|key| format!("k{key}")).collect();
    let keys: Vec<&str> = names.iter().map(String::as_str).collect();
    let deltas = keys.iter().zip([1, -1].into_iter().cycle());
    let transfer = then(deltas.map(|(key, delta)| add(key, delta)));
    wire.txn(transfer.clone()).await?;
    wire.values(&keys).await?;

    let writer = wire.clone();
    let (enough, has_enough) = tokio::sync::watch::channel(false);
    let writes = tokio::spawn(async move {
        let mut transfers = 1;
        while transfers < TRANSFERS_MIN || !*has_enough.borrow() {
            writer.txn(transfer.clone()).await?;
            transfers += 1;
        }
        anyhow::Ok(transfers)
    });
    let mut states = std::collections::HashSet::new();
    let patience = cluster.clock.deadline(PATIENCE);
    while !writes.is_finished() {
        let is_enough = states.len() >= STATES_MIN;
        ensure!(
            is_enough || !patience.has_passed(),
            "the reads saw only {states:?}"
        );
        enough.send_replace(is_enough);
        for consistency in [v1::Consistency::Local, v1::Consistency::Linearizable] {
            let read = wire.atomic_get(&keys, consistency).await?;
            let numbers = read.answers.iter().map(|answer| text(answer).parse());
            let numbers = numbers.collect::<Result<Vec<i64>, _>>()?;
            ensure!(numbers.iter().all(|n| n.abs() == numbers[0]), "{numbers:?}");
            states.insert(numbers[0]);
        }
    }
    let transfers = writes.await??;

    let last = wire.values(&keys[..2]).await?;
    ensure!(last == [transfers.to_string(), (-transfers).to_string()]);
    for node in (0..3).filter(|&node| node != follower) {
        cluster.stop_node(node).await?;
    }
    let alone = wire.atomic_get(&keys[..2], v1::Consistency::Local).await?;
    ensure!(alone.answers.iter().map(text).eq(last));
    cluster.stop().await
}
