//! No call outlives its deadline, even without a quorum, when forwarded to an unresponsive leader,
//! or when the caller sets none. These tests check that the node itself ends each call, and with
//! which error. The scenario `calls_without_a_quorum_end_by_their_deadline` checks when.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use holdfast_proto::{
    reason,
    v1::{self, Consistency, cache_service_client::CacheServiceClient},
};
use holdfast_tests::{
    cluster::{Cluster, PATIENCE},
    wire::{WireError, text},
};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use tokio::task::JoinSet;
use tonic::{Code, Request, Status, body::Body};
use tracing::info;

use crate::processes;

const HASTY: Duration = Duration::from_millis(400);

/// A client that sends the deadline [`HASTY`] and leaves it to the node to end the call. A tonic
/// channel would cancel the call at that deadline, and hide the node's error.
struct HastyClient(CacheServiceClient<Client<HttpConnector, Body>>);

impl HastyClient {
    fn to(cluster: &Cluster, node: usize) -> anyhow::Result<Self> {
        let origin = format!("http://{}", cluster.addresses(node).client).parse()?;
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new())
            .http2_only(true)
            .build(connector);
        Ok(Self(CacheServiceClient::with_origin(client, origin)))
    }

    async fn set(&self, key: &str, value: &str) -> Result<(), Status> {
        let mut request = Request::new(v1::SetRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        });
        request.set_timeout(HASTY);
        self.0.clone().set(request).await.map(drop)
    }

    async fn get_linearizable(&self, key: &str) -> Result<(), Status> {
        let mut request = Request::new(v1::GetRequest {
            key: key.to_owned().into(),
            consistency: Consistency::Linearizable.into(),
            ..Default::default()
        });
        request.set_timeout(HASTY);
        self.0.clone().get(request).await.map(drop)
    }
}

/// Returns the outcome of a call that only the node can end.
async fn ended<T>(
    what: &str,
    call: impl Future<Output = Result<T, Status>>,
) -> anyhow::Result<Result<T, WireError>> {
    let ended = tokio::time::timeout(PATIENCE, call).await;
    let outcome = ended.with_context(|| format!("{what} never ends"))?;
    Ok(outcome.map_err(|status| WireError::of(&status)))
}

/// That a write failed as one without a quorum does, in the node's own words.
fn check_failed(what: &str, error: &WireError) -> anyhow::Result<()> {
    ensure!(
        [Code::Unavailable, Code::DeadlineExceeded].contains(&error.code),
        "{what}: {error:?}"
    );
    ensure!(
        [reason::NO_LEADER, reason::NO_QUORUM, reason::DEADLINE].contains(&&*error.reason),
        "{what}: {error:?}"
    );
    let applied = error.metadata(reason::APPLIED);
    ensure!(
        [reason::APPLIED_NO, reason::APPLIED_UNKNOWN].contains(&applied),
        "{what} does not say whether it was applied: {error:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p7_without_a_quorum_every_call_ends_by_its_deadline() -> anyhow::Result<()> {
    let cluster = processes().start().await?;
    let leader = cluster.leader_of(&[0, 1, 2]).await?;
    let wire = cluster.wire(leader)?;
    wire.set("k", "kept", None).await?;
    let hasty = HastyClient::to(&cluster, leader)?;

    info!("--- the quorum is frozen, and the leader does not know");
    for node in (0..3).filter(|&node| node != leader) {
        cluster.pause(node)?;
    }
    let mut refused = Vec::new();
    for round in 0..3 {
        let key = format!("without a quorum {round}");
        let error = ended("a Set", hasty.set(&key, "lost"))
            .await?
            .err()
            .context("a Set was acknowledged without a quorum")?;
        check_failed("a Set", &error)?;
        if error.metadata(reason::APPLIED) == reason::APPLIED_NO {
            refused.push(key);
        }
        let read = ended("a Get", hasty.get_linearizable("k")).await?;
        let error = read
            .err()
            .context("a LINEARIZABLE Get was answered without a quorum")?;
        ensure!(
            [Code::Unavailable, Code::DeadlineExceeded].contains(&error.code)
                && !error.reason.is_empty(),
            "a Get: {error:?}"
        );
    }

    info!("--- it knows: nothing was applied, and it says so");
    cluster
        .until("nobody leads", async || {
            matches!(cluster.admin(leader, "/readyz/write").await, Ok((503, _)))
        })
        .await?;
    let error = ended("a Set", hasty.set("refused", "lost"))
        .await?
        .err()
        .context("a Set was acknowledged")?;
    ensure!(
        (error.code, error.metadata(reason::APPLIED)) == (Code::Unavailable, reason::APPLIED_NO),
        "{error:?}"
    );
    refused.push("refused".to_owned());

    info!("--- who names no deadline has the default");
    let stub = CacheServiceClient::new(cluster.channel(leader));
    let mut calls: JoinSet<anyhow::Result<()>> = JoinSet::new();
    let cache = stub.clone();
    calls.spawn(async move {
        let request = v1::SetRequest {
            key: "patient".into(),
            value: "lost".into(),
            ..Default::default()
        };
        let error = ended("a Set", async { cache.clone().set(request).await })
            .await?
            .err()
            .context("a Set")?;
        ensure!(
            (error.code, error.metadata(reason::APPLIED))
                == (Code::Unavailable, reason::APPLIED_NO),
            "{error:?}"
        );
        Ok(())
    });
    refused.push("patient".to_owned());
    let cache = stub.clone();
    calls.spawn(async move {
        let request = v1::DeleteRequest {
            target: Some(v1::delete_request::Target::Key("k".into())),
            ..Default::default()
        };
        let error = ended("a Delete", async { cache.clone().delete(request).await })
            .await?
            .err()
            .context("a Delete")?;
        ensure!(
            (error.code, error.metadata(reason::APPLIED))
                == (Code::Unavailable, reason::APPLIED_NO),
            "{error:?}"
        );
        Ok(())
    });
    let cache = stub.clone();
    calls.spawn(async move {
        let request = v1::GetRequest {
            key: "k".into(),
            consistency: Consistency::Linearizable.into(),
            ..Default::default()
        };
        let error = ended("a Get", async { cache.clone().get(request).await })
            .await?
            .err()
            .context("a Get")?;
        ensure!(
            [Code::Unavailable, Code::DeadlineExceeded].contains(&error.code)
                && !error.reason.is_empty(),
            "{error:?}"
        );
        Ok(())
    });
    calls.spawn(async move {
        let request = v1::BatchGetRequest {
            keys: vec!["k".into(), "l".into()],
            consistency: Consistency::Linearizable.into(),
            ..Default::default()
        };
        match ended("a BatchGet", async {
            stub.clone().batch_get(request).await
        })
        .await?
        {
            // Each key has an answer of its own, if the batch has one.
            Ok(batch) => {
                let errors = batch.get_ref().results.iter().filter(|key| {
                    matches!(key.result, Some(v1::batch_get_result::Result::Error(_)))
                });
                ensure!(errors.count() == 2, "{batch:?}");
            }
            Err(error) => ensure!(
                [Code::Unavailable, Code::DeadlineExceeded].contains(&error.code)
                    && !error.reason.is_empty(),
                "{error:?}"
            ),
        }
        Ok(())
    });
    while let Some(call) = calls.join_next().await {
        call??;
    }

    info!("--- the quorum is back, and what was said not to be applied is not there");
    for node in (0..3).filter(|&node| node != leader) {
        cluster.resume(node)?;
    }
    cluster
        .until("writes go on", async || {
            hasty.set("after", "all").await.is_ok()
        })
        .await?;
    for key in refused {
        ensure!(
            text(
                &wire
                    .get(&key, Consistency::Linearizable, &Bytes::new())
                    .await?
            )
            .is_empty(),
            "`{key}` was said not to be applied"
        );
    }
    ensure!(
        text(
            &wire
                .get("k", Consistency::Linearizable, &Bytes::new())
                .await?
        ) == "kept"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_forwarded_to_a_frozen_leader_ends_by_its_callers_deadline() -> anyhow::Result<()> {
    let cluster = processes().start().await?;
    let leader = cluster.leader_of(&[0, 1, 2]).await?;
    let follower = (leader + 1) % 3;
    let hasty = HastyClient::to(&cluster, follower)?;
    // The ways are there before anything freezes.
    cluster
        .until("the follower forwards", async || {
            hasty.set("k", "kept").await.is_ok()
        })
        .await?;

    info!("--- the leader is frozen, and the follower does not know");
    cluster.pause(leader)?;
    let (written, read) = tokio::join!(
        ended("a forwarded Set", hasty.set("k", "perhaps")),
        ended("a LINEARIZABLE Get", hasty.get_linearizable("k")),
    );
    let error = written?
        .err()
        .context("a frozen leader acknowledged a Set")?;
    ensure!(
        (error.code, &*error.reason) == (Code::DeadlineExceeded, reason::DEADLINE),
        "{error:?}"
    );
    // It is on its way: whether the leader takes it when it wakes, nobody can know.
    ensure!(
        error.metadata(reason::APPLIED) == reason::APPLIED_UNKNOWN,
        "{error:?}"
    );
    if let Err(error) = read? {
        ensure!(
            [Code::Unavailable, Code::DeadlineExceeded].contains(&error.code)
                && !error.reason.is_empty(),
            "{error:?}"
        );
    }

    info!("--- another one leads");
    cluster
        .until("writes go on", async || {
            hasty.set("k", "after").await.is_ok()
        })
        .await?;
    cluster.resume(leader)?;
    let known = async || matches!(cluster.admin(leader, "/readyz/write").await, Ok((200, _)));
    cluster.until("the old leader follows", known).await?;
    let read = cluster
        .wire(leader)?
        .get("k", Consistency::Linearizable, &Bytes::new())
        .await?;
    ensure!(
        text(&read) == "after",
        "what ran out of time came after all, over a later write: `{}`",
        text(&read)
    );
    Ok(())
}
