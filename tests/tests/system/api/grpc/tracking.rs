//! The node's side of a near cache: which results a client may keep, and when it must drop them.

use std::{collections::BTreeSet, fs, time::Duration};

use holdfast_config::{Config, Overrides};
use holdfast_proto::{
    Token,
    v1::{self, exchange_call::Call, invalidate_request::Target},
};
use holdfast_tests::cluster::{Cluster, metric, until};

use super::{
    NodeApi, behind, counting_origin, delete, seconds, set, setup, start,
    upgraded::{Connection, batch, call, get},
};
use crate::api::security::hash;

/// A client that keeps the names of its keys by the rules.
struct NearCache {
    connection: Connection,
    kept: BTreeSet<String>,
    latest: v1::Tracking,
}

impl NearCache {
    fn on(connection: Connection) -> Self {
        Self {
            connection,
            kept: BTreeSet::new(),
            latest: v1::Tracking::default(),
        }
    }

    async fn of(node: &NodeApi) -> Self {
        Self::on(Connection::open(node.0.client).await)
    }

    /// Reads keys, and returns how long each may be kept.
    async fn read(&mut self, keys: &[&str]) -> Vec<u32> {
        let read = match keys {
            [key] => get(key),
            keys => batch(keys),
        };
        let track = true;
        let reply = self.call(v1::ExchangeCall { track, ..read }).await;
        let kept = keys.iter().zip(&reply.keep_ms).filter(|(_, ms)| **ms > 0);
        self.kept.extend(kept.map(|(key, _)| (*key).to_owned()));
        reply.keep_ms
    }

    async fn until_kept(&mut self, keys: &[&str]) {
        let is_kept = async || !self.read(keys).await.contains(&0);
        until("the keys may be kept", is_kept).await.unwrap();
    }

    /// Waits until the stream has covered a write, and returns the keys that are left.
    async fn kept_after(&mut self, token: &[u8]) -> Vec<String> {
        let written = Token::decode(token).unwrap().unwrap();
        let is_covered = async || {
            self.sync(&[]).await;
            let position = Token::decode(&self.latest.position).unwrap().unwrap();
            let has_reached = |(shard, revision)| revision >= written.revision(shard);
            position.seen().all(has_reached)
        };
        until("the write is covered", is_covered).await.unwrap();
        self.kept.iter().cloned().collect()
    }

    async fn sync(&mut self, read_keys: &[&'static str]) {
        let read_keys = read_keys.iter().map(|&key| key.into()).collect();
        let sync = Call::Sync(v1::SyncRequest { read_keys });
        self.call(call(sync)).await;
    }

    /// Only listens, so the node has to speak first.
    async fn until_dropped(&mut self, key: &str) {
        while self.kept.contains(key) {
            self.receive().await;
        }
    }

    async fn call(&mut self, call: v1::ExchangeCall) -> v1::ExchangeReply {
        self.connection.send(vec![call]).await;
        loop {
            if let Some(reply) = self.receive().await.replies.pop() {
                return reply;
            }
        }
    }

    async fn receive(&mut self) -> v1::ExchangeResponse {
        let message = self.connection.receive().await.unwrap();
        self.latest = message.tracking.clone().unwrap();
        if self.latest.invalidate_all {
            self.kept.clear();
        }
        for key in &self.latest.invalidated {
            self.kept.remove(str::from_utf8(key).unwrap());
        }
        message
    }
}

async fn invalidate(node: &NodeApi, target: Target) -> v1::InvalidateResponse {
    let request = v1::InvalidateRequest {
        target: Some(target),
        request_id: None,
    };
    node.client()
        .invalidate(request)
        .await
        .unwrap()
        .into_inner()
}

fn reload(cluster: &Cluster, from: &str, to: &str) {
    let file = cluster.config_file(0);
    fs::write(file, fs::read_to_string(file).unwrap().replace(from, to)).unwrap();
    let config = Config::load(Some(file), [], &Overrides::default()).unwrap();
    cluster.here(0).unwrap().reload(config).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_on_another_node_drops_only_the_keys_that_it_covers() {
    let (mut cluster, nodes) = start(setup(3).shards(2)).await;
    let keys = ["a/1", "a/2", "b/1", "b/2", "c/1", "c/2"];
    for key in keys {
        let tagged = v1::SetRequest {
            tags: vec![format!("tag-{key}")],
            ..set(key, "v")
        };
        nodes[0].client().set(tagged).await.unwrap();
    }
    let mut near = NearCache::of(&nodes[1]).await;
    near.until_kept(&keys).await;
    assert_eq!(near.read(&["absent"]).await, [0]);

    nodes[0].client().set(set("c/2", "new")).await.unwrap();
    near.until_dropped("c/2").await;
    let token = invalidate(&nodes[0], Target::Tag("tag-b/1".into()))
        .await
        .token;
    assert_eq!(near.kept_after(&token).await, ["a/1", "a/2", "b/2", "c/1"]);
    let token = invalidate(&nodes[2], Target::Prefix("a/".into()))
        .await
        .token;
    assert_eq!(near.kept_after(&token).await, ["b/2", "c/1"]);
    let token = delete(&nodes[1], "b/2").await.token;
    assert_eq!(near.kept_after(&token).await, ["c/1"]);
    assert!(near.latest.lag_ms.is_some());

    // Without a leader, the node cannot know of changes.
    for node in [0, 2] {
        cluster.stop_node(node).await.unwrap();
    }
    near.until_dropped("c/1").await;
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_is_kept_until_it_is_due_and_local_hits_count_as_reads() {
    let origin = counting_origin().await;
    let policy = ", ttl: 100s, eager_refresh_threshold: 0.5, refresh: on_access";
    let (cluster, nodes) = start(behind(&origin, 1, policy)).await;
    let brief = v1::SetRequest {
        ttl: seconds(100),
        ..set("brief", "v")
    };
    nodes[0].client().set(brief).await.unwrap();
    let mut near = NearCache::of(&nodes[0]).await;
    let keep_ms = near.read(&["brief", "u/1"]).await;
    assert!((1..=100_000).contains(&keep_ms[0]), "{keep_ms:?}");
    assert!((1..90_000).contains(&keep_ms[1]), "{keep_ms:?}");

    let reads = async || {
        let labels = ["upstream=\"u\"", "state=\"fresh\""];
        let reads = metric(nodes[0].0.admin, "holdfast_upstream_reads_total", &labels);
        reads.await.unwrap()
    };
    let before = reads().await;
    NearCache::of(&nodes[0]).await.sync(&["u/1"]).await;
    assert_eq!(
        reads().await,
        before,
        "another stream does not track the key"
    );
    near.sync(&["u/1"]).await;
    assert_eq!(reads().await, before + 1.0);

    reload(&cluster, "ttl: 100s", "ttl: 90s");
    near.until_dropped("u/1").await;
    near.until_kept(&["brief"]).await;
    cluster.advance(Duration::from_secs(100)).await.unwrap();
    near.until_dropped("brief").await;
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_table_drops_its_oldest_keys() {
    let small = "memory: {limit: 192MiB}";
    let (cluster, nodes) = start(setup(1).in_memory().extra(small)).await;
    let keys: Vec<_> = (0..1000).map(|n| format!("{n:01000}")).collect();
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    let mut near = NearCache::of(&nodes[0]).await;
    near.sync(&[]).await;
    for page in keys.chunks(100) {
        let sets = page.iter().map(|key| call(Call::Set(set(key, "v"))));
        near.connection.send(sets.collect()).await;
        let mut replies = 0;
        while replies < page.len() {
            replies += near.receive().await.replies.len();
        }
        near.until_kept(page).await;
    }
    near.until_dropped(keys[0]).await;
    assert!(near.kept.len() > 300 && near.kept.contains(keys[999]));
    let bytes = async |name| {
        let bytes = metric(nodes[0].0.admin, name, &["budget=\"client_tracking\""]);
        bytes.await.unwrap()
    };
    let used = async || bytes("holdfast_memory_budget_used_bytes").await;
    assert!((1.0..=bytes("holdfast_memory_budget_bytes").await).contains(&used().await));
    drop(near);
    let is_empty = async || used().await == 0.0;
    until("the table is empty", is_empty).await.unwrap();
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_of_the_access_rules_drops_every_key() {
    let grant = "read: ['own/*'], write: ['*']";
    let client = format!("{{token_sha256: ['{}'], {grant}}}", hash("secret"));
    let auth = format!("auth: {{clients: {{web: {client}}}}}");
    let (cluster, nodes) = start(setup(1).in_memory().extra(auth)).await;
    let opened = Connection::open_with(nodes[0].0.client, "Authorization: Bearer secret\r\n");
    let mut near = NearCache::on(opened.await.unwrap());
    near.sync(&[]).await;
    for key in ["own/1", "other"] {
        near.call(call(Call::Set(set(key, "v")))).await;
    }
    assert_eq!(near.read(&["own/1", "other"]).await, [u32::MAX, 0]);

    reload(&cluster, "own/*", "none/*");
    near.until_dropped("own/1").await;
    cluster.stop().await.unwrap();
}
