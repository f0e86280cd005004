//! Concurrent routed reads share their calls to the holder, whatever their protocol and connection.

use std::{collections::HashMap, net::SocketAddr};

use anyhow::Context as _;
use futures::{
    StreamExt as _,
    future::try_join_all,
    stream::{self, BoxStream},
};
use holdfast_proto::v1::{
    self, Consistency, cache_service_client::CacheServiceClient, exchange_call::Call,
    exchange_reply::Reply,
};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Gate, Origin},
    web::{Web, header},
    wire::text,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{holders, placed, status, until_settled};
use crate::{
    api::proxy::add_proxies,
    api::resp::connection::{RespConnection, RespReply},
    processes,
};

const NODES: usize = 4;
const READS: usize = 48;
/// Too large for all keys' values to fit into one reply.
const MEDIUM_BYTES: usize = 20_000;
/// Too large to be returned without a reservation.
const LARGE_BYTES: usize = 200_000;

/// A cluster with one shard of keys, and the node that does not hold it.
struct Routing {
    cluster: Cluster,
    node: usize,
    proxy: SocketAddr,
}

/// The keys that a node has routed, and the calls that carried them.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Counts {
    reads: usize,
    calls: usize,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_routed_reads_share_calls() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, _| {
        Answer::text("proxied").header("cache-control", "max-age=3600")
    }));
    let routing = Routing::start(&origin).await?;
    lone_reads(&routing).await?;
    grpc_reads(&routing).await?;
    redis_reads(&routing).await?;
    http_reads(&routing).await?;
    slow_reads_delay_no_hit(&routing, &origin).await?;
    frozen_holder_fails_no_read(&routing).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_calls_match_lone_reads() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let routing = Routing::start(&origin).await?;
    let mut gets: Vec<_> = keys().map(get).collect();
    gets.extend(["absent", "medium", "large"].map(get));
    let wire = routing.cluster.wire(routing.node)?;
    let answer = wire.send_get(get("key-0")).await?.answer;
    gets.push(v1::GetRequest {
        if_version_not: Some(answer.context("no answer")?.version),
        ..get("key-0")
    });
    let comparable = |response: v1::GetResponse| {
        let answer = response.answer.expect("a Get has an answer");
        (
            v1::Answer {
                age_ms: 0,
                ..answer
            },
            response.token,
        )
    };

    let before = routing.since(Counts::default()).await?;
    let mut lone = Vec::new();
    for get in &gets {
        let mut replies = routing.exchange([get.clone()]).await?;
        lone.extend(take(&mut replies, 1).await?.into_values().map(comparable));
    }
    let Counts { reads, calls } = routing.since(before).await?;
    assert!(reads == gets.len() && calls >= reads, "{reads} in {calls}");

    let before = routing.since(Counts::default()).await?;
    let mut replies = routing.exchange(gets.clone()).await?;
    for (id, response) in take(&mut replies, gets.len()).await? {
        assert_eq!(comparable(response), lone[id], "{:?}", gets[id]);
    }
    let Counts { reads, calls } = routing.since(before).await?;
    assert!(
        reads == gets.len() && calls <= reads / 2,
        "{reads} in {calls}"
    );
    Ok(())
}

async fn lone_reads(routing: &Routing) -> anyhow::Result<()> {
    let wire = routing.cluster.wire(routing.node)?;
    let before = routing.since(Counts::default()).await?;
    for key in keys().take(3) {
        assert_eq!(wire.read(&key).await?.1, key);
    }
    assert_eq!(routing.since(before).await?, Counts { reads: 3, calls: 3 });
    Ok(())
}

async fn grpc_reads(routing: &Routing) -> anyhow::Result<()> {
    let before = routing.since(Counts::default()).await?;
    let mut replies = routing.exchange(keys().map(get)).await?;
    let values = take(&mut replies, READS).await?;
    assert!(
        keys()
            .enumerate()
            .all(|(id, key)| text(&values[&id]) == key)
    );
    routing.check_shared("Exchange", before, READS / 2).await?;

    let wire = &routing.cluster.wire(routing.node)?;
    let before = routing.since(Counts::default()).await?;
    let reads = try_join_all(keys().map(|key| wire.send_get(get(key)))).await?;
    assert!(reads.iter().map(text).eq(keys()));
    routing.check_shared("unary", before, READS - 1).await
}

async fn redis_reads(routing: &Routing) -> anyhow::Result<()> {
    let (cluster, node) = (&routing.cluster, routing.node);
    let mut connections = Vec::new();
    for key in keys() {
        let mut connection = RespConnection::open(cluster.addresses(node).resp).await?;
        let reply = connection.call(&format!("GET {key}")).await?;
        assert_eq!(reply, RespReply::Bulk(key));
        connections.push(connection);
    }

    let before = routing.since(Counts::default()).await?;
    let gets: Vec<_> = keys().map(|key| format!("GET {key}")).collect();
    let values: Vec<_> = keys().map(RespReply::Bulk).collect();
    assert_eq!(connections[0].pipeline(&gets).await?, values);
    routing.check_shared("pipelined GET", before, 1).await?;

    let before = routing.since(Counts::default()).await?;
    let checks: Vec<_> = keys().map(|key| format!("EXISTS {key}")).collect();
    let replies = connections[0].pipeline(&checks).await?;
    assert_eq!(replies, vec![RespReply::Integer(1); READS]);
    routing.check_shared("EXISTS", before, READS / 2).await?;

    // The node finds all commands at once when it resumes.
    let before = routing.since(Counts::default()).await?;
    cluster.pause(node)?;
    for (connection, get) in connections.iter_mut().zip(&gets) {
        connection.send(&[get]).await?;
    }
    cluster.resume(node)?;
    for (connection, value) in connections.iter_mut().zip(values) {
        assert_eq!(connection.receive(1).await?, [value]);
    }
    routing.check_shared("GET", before, READS - 1).await
}

async fn http_reads(routing: &Routing) -> anyhow::Result<()> {
    let (cluster, node) = (&routing.cluster, routing.node);
    let web = Web::new(routing.proxy);
    let is_hit = async || {
        let response = web.get("/page").await;
        response.is_ok_and(|it| header(&it, "cache-status").contains("hit"))
    };
    cluster.until("the response is cached", is_hit).await?;
    for (address, path, body) in [
        (cluster.addresses(node).client, "/v1/kv/key-0", "key-0"),
        (routing.proxy, "/page", "proxied"),
    ] {
        let request = format!("GET {path} HTTP/1.0\r\nhost: {address}\r\n\r\n");
        let (before, mut streams) = (routing.since(Counts::default()).await?, Vec::new());
        cluster.pause(node)?;
        for _ in 0..READS {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(request.as_bytes()).await?;
            streams.push(stream);
        }
        cluster.resume(node)?;
        for mut stream in streams {
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            assert!(response.ends_with(body), "{response}");
        }
        routing.check_shared(path, before, READS - 1).await?;
    }
    Ok(())
}

async fn slow_reads_delay_no_hit(routing: &Routing, origin: &Origin) -> anyhow::Result<()> {
    let gate = Gate::closed();
    origin.respond(Behaviour::text("late").after(&gate));
    let (before, fetches) = (routing.since(Counts::default()).await?, origin.calls());
    // The first read finds no company, and the second miss shares a call with the hits.
    let mut gets = vec![get("user/1"), get("user/2"), get("large"), get("absent")];
    gets.extend(keys().flat_map(|key| [get("medium"), get(key)]));
    let count = gets.len();
    let mut replies = routing.exchange(gets).await?;
    let hits = take(&mut replies, count - 2).await?;
    assert_eq!(text(&hits[&2]).len(), LARGE_BYTES);
    assert_eq!(text(&hits[&3]), "");
    for (index, key) in keys().enumerate() {
        assert_eq!(text(&hits[&(4 + 2 * index)]).len(), MEDIUM_BYTES);
        assert_eq!(text(&hits[&(5 + 2 * index)]), key);
    }
    origin.reached(fetches + 2).await?;
    gate.open();
    let misses = take(&mut replies, 2).await?;
    assert_eq!([text(&misses[&0]), text(&misses[&1])], ["late", "late"]);
    assert_eq!(routing.since(before).await?.reads, count);
    Ok(())
}

async fn frozen_holder_fails_no_read(routing: &Routing) -> anyhow::Result<()> {
    let cluster = &routing.cluster;
    let read = cluster.wire(routing.node)?.send_get(get("key-0")).await?;
    let id = read.replica.context("no replica")?.node_id;
    let nodes = status(cluster, routing.node).await?.nodes;
    let holder = nodes.iter().find(|it| it.id == id).context("no member")?;
    let holder = (0..NODES).find(|&node| cluster.name(node) == holder.name);
    cluster.pause(holder.context("no node")?)?;
    let mut replies = routing.exchange(keys().map(get)).await?;
    let values = take(&mut replies, READS).await?;
    assert!(
        keys()
            .enumerate()
            .all(|(id, key)| text(&values[&id]) == key)
    );
    Ok(())
}

impl Routing {
    /// Starts the cluster, and waits until every holder has all values.
    async fn start(origin: &Origin) -> anyhow::Result<Self> {
        let (api, users) = (origin.url("/"), origin.url("/{1}"));
        let extra = format!(
            "upstreams: {{api: {{http: {{url: \"{api}\"}}}}, users: {{http: {{url: \"{users}\"}}, fetch_timeout: 60s}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl: 1h, hard_timeout: 60s}}]"
        );
        let setup = placed(processes(), NODES, 2).resp().extra(extra);
        let mut cluster = setup.configure()?;
        let proxies = add_proxies(&cluster)?;
        for node in 0..NODES {
            cluster.start_node(node).await?;
        }
        cluster.settle().await?;
        let holders = holders(&cluster, &until_settled(&cluster, 0).await?, 1);
        let node = (0..NODES).find(|node| !holders.contains(node));
        let node = node.context("every node holds the shard")?;
        cluster.settle().await?;
        cluster.ready(node).await?;
        let wire = cluster.wire(holders[0])?;
        for key in keys() {
            wire.set(&key, &key, None).await?;
        }
        wire.set("medium", &"m".repeat(MEDIUM_BYTES), None).await?;
        wire.set("large", &"l".repeat(LARGE_BYTES), None).await?;
        for holder in holders {
            let wire = cluster.wire(holder)?;
            let has_all = async || {
                let read = wire.read("large").await;
                read.is_ok_and(|(_, value)| !value.is_empty())
            };
            cluster.until("the holder has all values", has_all).await?;
        }
        let wire = cluster.wire(node)?;
        let routes = async || wire.read("key-0").await.is_ok();
        cluster.until("the node knows a holder", routes).await?;
        Ok(Self {
            cluster,
            node,
            proxy: proxies[node],
        })
    }

    async fn since(&self, before: Counts) -> anyhow::Result<Counts> {
        let count = |name| self.cluster.metric(self.node, name, &[]);
        Ok(Counts {
            reads: count("holdfast_reads_routed_total").await? as usize - before.reads,
            calls: count("holdfast_routed_calls_total").await? as usize - before.calls,
        })
    }

    /// Checks that [`READS`] reads were routed in at most `calls_max` calls.
    async fn check_shared(
        &self,
        what: &str,
        before: Counts,
        calls_max: usize,
    ) -> anyhow::Result<()> {
        let Counts { reads, calls } = self.since(before).await?;
        assert_eq!(reads, READS, "{what}");
        assert!((1..=calls_max).contains(&calls), "{what}: {calls} calls");
        Ok(())
    }

    /// Sends Gets in one message. Their IDs count from 0.
    async fn exchange(
        &self,
        gets: impl IntoIterator<Item = v1::GetRequest>,
    ) -> anyhow::Result<BoxStream<'static, v1::ExchangeReply>> {
        let calls = (0..).zip(gets).map(|(id, get)| v1::ExchangeCall {
            id,
            timeout_ms: 60_000,
            call: Some(Call::Get(get)),
            ..Default::default()
        });
        let calls = calls.collect();
        let mut client = CacheServiceClient::new(self.cluster.channel(self.node));
        let messages = stream::iter([v1::ExchangeRequest { calls }]);
        let messages = client.exchange(messages).await?.into_inner();
        let replies = messages.flat_map(|it| stream::iter(it.expect("the stream works").replies));
        Ok(replies.boxed())
    }
}

/// Returns the next responses, by the IDs of their calls.
async fn take(
    replies: &mut BoxStream<'static, v1::ExchangeReply>,
    count: usize,
) -> anyhow::Result<HashMap<usize, v1::GetResponse>> {
    let mut responses = HashMap::new();
    for _ in 0..count {
        let reply = replies.next().await.context("a reply is missing")?;
        let Some(Reply::Get(response)) = reply.reply else {
            anyhow::bail!("unexpected reply: {reply:?}");
        };
        responses.insert(reply.id as usize, *response);
    }
    Ok(responses)
}

/// Returns keys whose values equal them.
fn keys() -> impl Iterator<Item = String> {
    (0..READS).map(|number| format!("key-{number}"))
}

fn get(key: impl Into<String>) -> v1::GetRequest {
    v1::GetRequest {
        key: key.into().into(),
        consistency: Consistency::Local.into(),
        ..Default::default()
    }
}
