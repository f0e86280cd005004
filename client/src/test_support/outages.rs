//! Tests that the client leaves a lost region, and does not wait for a leader that has long been
//! gone.

use std::time::Duration;

use holdfast_proto::{reason, v1};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy, copy_bidirectional},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};

use super::{MockNode, PATIENCE, Step, black_hole, builder, nobody, unavailable};
use crate::{
    Applied, Builder, Client, Follow,
    transport::{deadline::now, retry::CallKind},
};

/// A timeout that no test waits for.
const NEVER: Duration = Duration::from_secs(600);

fn leaderless(outage: Duration) -> Step {
    let millis = outage.as_millis().to_string();
    let metadata = [
        (reason::APPLIED, reason::APPLIED_NO),
        (reason::LEADERLESS_MS, millis.as_str()),
    ];
    unavailable(reason::NO_LEADER, &metadata)
}

fn patient(endpoints: Vec<String>) -> Builder {
    Client::builder()
        .endpoints(endpoints)
        .hedging(false)
        .connect_timeout(NEVER)
        .timeout(NEVER)
}

/// Forwards connections to `node` until `is_cut` is set. After that they stay open and silent.
async fn link(node: &MockNode, is_cut: &watch::Sender<bool>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (target, is_cut) = (node.address.clone(), is_cut.clone());
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(&target).await.unwrap();
            let mut is_cut = is_cut.subscribe();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = is_cut.wait_for(|is_cut| *is_cut) => {}
                    _ = copy_bidirectional(&mut near, &mut far) => return,
                }
                std::future::pending::<()>().await;
            });
        }
    });
    address
}

#[tokio::test]
async fn new_client_does_not_wait_for_dead_endpoints() {
    let node = MockNode::start([]).await;
    let (dropping, _queued) = black_hole().await;
    let silent = link(&node, &watch::Sender::new(true)).await;
    let endpoints = vec![silent, dropping, nobody().await, node.address.clone()];
    let client = || patient(endpoints.clone()).retries(0).build().unwrap();
    let calls = async {
        client().get("k").await.unwrap();
        client().set("k", "v").await.unwrap();
    };
    let finished = timeout(PATIENCE, calls).await;
    finished.expect("a call waited for a dead endpoint");
    assert_eq!(node.calls(), 2);
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn dead_members_of_the_clients_region_get_no_reads() {
    let node = MockNode::start([]).await;
    let (dropping, _queued) = black_hole().await;
    let silent = link(&node, &watch::Sender::new(true)).await;
    let member = |region: &str, address: &str| v1::Member {
        region: region.into(),
        client_address: address.into(),
        ..Default::default()
    };
    node.members(vec![
        member("lost", &silent),
        member("lost", &dropping),
        member("other", &node.address),
    ]);
    let endpoints = vec![dropping, node.address.clone()];
    let client = patient(endpoints).region("lost").build().unwrap();
    let reads = async {
        client.find_members().await;
        for _ in 0..20 {
            client.get("k").await.unwrap();
        }
    };
    let finished = timeout(PATIENCE, reads).await;
    finished.expect("a read waited for a dead member");
    assert_eq!((client.members().len(), node.calls()), (3, 20));
}

#[tokio::test]
async fn running_client_leaves_a_lost_region() {
    const LOST_NODES: usize = 8;
    let (lost, survivor) = (MockNode::start([]).await, MockNode::start([]).await);
    let is_cut = watch::Sender::new(false);
    let mut endpoints = Vec::new();
    for _ in 0..LOST_NODES {
        endpoints.push(link(&lost, &is_cut).await);
    }
    endpoints.push(survivor.address.clone());
    let builder = patient(endpoints).follow(Follow::Nobody);
    let client = builder.timeout(Duration::from_secs(6)).build().unwrap();
    let routes = &client.shared.routes;
    let nodes = routes.entrants(CallKind::Read.into(), None, &[], false);
    for node in nodes {
        node.connected(PATIENCE).await.unwrap();
    }
    client.get("k").await.unwrap();

    is_cut.send_replace(true);
    for _ in 0..10 {
        client.get("k").await.unwrap();
    }
    assert_eq!((lost.calls(), survivor.calls()), (1, 10));
}

#[tokio::test]
async fn read_waits_before_it_is_hedged_to_another_region() {
    let near = MockNode::start([Step::Hang]).await;
    let far = MockNode::start([]).await;
    let endpoints = vec![near.address.clone(), far.address.clone()];
    let builder = patient(endpoints).hedging(true).region("near");
    let client = builder.build().unwrap();
    let member = |region: &str, node: &MockNode| v1::Member {
        region: region.into(),
        client_address: node.address.clone(),
        ..Default::default()
    };
    let routes = &client.shared.routes;
    for node in routes.entrants(CallKind::Read.into(), None, &[], false) {
        node.connected(PATIENCE).await.unwrap();
    }
    routes.learn_members(&[member("near", &near), member("far", &far)]);

    let began = now();
    let read = timeout(PATIENCE, client.get("k").into_future()).await;
    read.expect("the read was not hedged").unwrap();
    assert!(began.elapsed() >= Duration::from_millis(250));
    assert_eq!(far.calls(), 1);
}

/// Forwards one connection to `node`, and at most 320 kB of its responses a second.
async fn slow_link(node: &MockNode) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let target = node.address.clone();
    tokio::spawn(async move {
        let (near, _) = listener.accept().await.unwrap();
        let far = TcpStream::connect(&target).await.unwrap();
        let (mut requests, mut to_client) = near.into_split();
        let (mut responses, mut to_node) = far.into_split();
        tokio::spawn(async move { copy(&mut requests, &mut to_node).await });
        let mut chunk = vec![0_u8; 32_000];
        while let Ok(length @ 1..) = responses.read(&mut chunk).await {
            if to_client.write_all(&chunk[..length]).await.is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    address
}

#[tokio::test]
async fn read_keeps_a_response_that_is_still_arriving() {
    let node = MockNode::start([]).await;
    // This takes 5 s, which is more than half of the timeout.
    node.answer(v1::Answer {
        value: Some(vec![0_u8; 1_600_000].into()),
        state: v1::State::Fresh.into(),
        ..Default::default()
    });
    let other = MockNode::start([]).await;
    let endpoints = vec![slow_link(&node).await, other.address.clone()];
    let builder = patient(endpoints).follow(Follow::Nobody);
    let client = builder.timeout(Duration::from_secs(9)).build().unwrap();
    let routes = &client.shared.routes;
    for node in routes.entrants(CallKind::Read.into(), None, &[], false) {
        node.connected(PATIENCE).await.unwrap();
    }
    client.get("k").await.unwrap();
    assert_eq!((node.calls(), other.calls()), (1, 0));
}

#[tokio::test]
async fn long_outage_fails_after_one_round() {
    let node = MockNode::start([leaderless(NEVER * 2)]).await;
    let (dropping, _queued) = black_hole().await;
    let endpoints = vec![dropping, node.address.clone()];
    let client = patient(endpoints).build().unwrap();
    let write = timeout(PATIENCE, client.set("k", "v").into_future()).await;
    let error = write.expect("the write waited").unwrap_err();
    assert_eq!(
        (error.reason(), error.applied(), error.leaderless_for()),
        (reason::NO_LEADER, Applied::No, Some(NEVER * 2))
    );
    assert_eq!(node.calls(), 1);
}

#[tokio::test]
async fn write_moves_from_an_isolated_node_to_the_majority() {
    let isolated = MockNode::start([leaderless(NEVER)]).await;
    let connected = MockNode::start([]).await;
    let client = builder(&[&isolated, &connected]).build().unwrap();
    client.set("k", "v").await.unwrap();
    assert_eq!((isolated.calls(), connected.calls()), (1, 1));
}

#[tokio::test]
async fn longer_timeout_outlasts_the_retry_limit() {
    let steps = std::iter::repeat_with(|| leaderless(PATIENCE / 2)).take(4);
    let node = MockNode::start(steps).await;
    let client = builder(&[&node]).retries(1).build().unwrap();
    client.set("k", "v").timeout(PATIENCE).await.unwrap();
    assert_eq!(node.calls(), 5);
}

#[tokio::test]
async fn write_to_silent_nodes_reports_its_deadline() {
    let node = MockNode::start([]).await;
    let is_cut = watch::Sender::new(true);
    let endpoints = vec![link(&node, &is_cut).await, link(&node, &is_cut).await];
    let client = patient(endpoints).build().unwrap();
    let write = client.set("k", "v").timeout(Duration::from_millis(1_500));
    let error = write.await.unwrap_err();
    assert_eq!(
        (error.reason(), error.applied()),
        (reason::DEADLINE, Applied::No)
    );
}

#[tokio::test]
async fn reads_return_to_a_first_endpoint_that_was_slow_to_connect() {
    let (first, second) = (MockNode::start([]).await, MockNode::start([]).await);
    // The kernel accepts the connection, which is silent until it is forwarded below.
    let slow = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = slow.local_addr().unwrap().to_string();
    let builder = patient(vec![address, second.address.clone()]).follow(Follow::Nobody);
    let client = builder.build().unwrap();
    client.get("k").await.unwrap();
    assert_eq!(second.calls(), 1);

    let (mut near, _) = slow.accept().await.unwrap();
    let mut far = TcpStream::connect(&first.address).await.unwrap();
    tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
    let reads = async {
        while first.calls() == 0 {
            client.get("k").await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let finished = timeout(PATIENCE, reads).await;
    finished.expect("reads stayed with the second endpoint");
}

/// One address that forwards each connection to the next of `targets`, and the rest to the last.
/// Also returns the number of connections so far.
async fn balancer(targets: Vec<String>) -> (String, watch::Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (count, connections) = watch::channel(0_usize);
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let turn = (*count.borrow()).min(targets.len() - 1);
            count.send_modify(|count| *count += 1);
            let mut far = TcpStream::connect(&targets[turn]).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
        }
    });
    (address, connections)
}

#[tokio::test]
async fn client_behind_one_address_leaves_an_isolated_node() {
    let steps = std::iter::repeat_with(|| leaderless(Duration::from_secs(3))).take(1000);
    let (isolated, healthy) = (MockNode::start(steps).await, MockNode::start([]).await);
    let (address, _) = balancer(vec![isolated.address.clone(), healthy.address.clone()]).await;
    let builder = patient(vec![address]).follow(Follow::Nobody);
    let client = builder.timeout(PATIENCE).build().unwrap();
    client.set("k", "v").await.unwrap();
    assert!(isolated.calls() > 0);
    assert_eq!(healthy.calls(), 1);
}

#[tokio::test]
async fn client_behind_one_address_skips_connections_to_a_frozen_node() {
    let (frozen, healthy) = (MockNode::start([]).await, MockNode::start([]).await);
    let is_cut = watch::Sender::new(false);
    let mut targets = vec![link(&frozen, &is_cut).await; 3];
    targets.push(healthy.address.clone());
    let (address, _) = balancer(targets).await;
    let builder = patient(vec![address]).follow(Follow::Nobody);
    // With one retry, the client cannot try the connections one after the other.
    let client = builder.retries(1).build().unwrap();
    client.get("k").await.unwrap();
    is_cut.send_replace(true);
    client.get("k").await.unwrap();
    assert_eq!((frozen.calls(), healthy.calls()), (1, 1));
}

#[tokio::test]
async fn lost_quorum_causes_few_reconnects() {
    const CALLS: usize = 50;
    let steps = std::iter::repeat_with(|| leaderless(NEVER * 2)).take(CALLS * 4);
    let node = MockNode::start(steps).await;
    let (address, connections) = balancer(vec![node.address.clone()]).await;
    let client = patient(vec![address])
        .follow(Follow::Nobody)
        .build()
        .unwrap();
    for _ in 0..CALLS {
        let error = client.set("k", "v").await.unwrap_err();
        assert_eq!(
            (error.reason(), error.applied()),
            (reason::NO_LEADER, Applied::No)
        );
    }
    let opened = *connections.borrow();
    assert!((2..CALLS).contains(&opened), "{opened} connections");
}
