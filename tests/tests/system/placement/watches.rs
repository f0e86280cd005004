//! A watch through any node delivers every change once and in order, while holders fail and replicas move.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast_proto::{
    Revision, ShardId, Token,
    v1::{
        self, cache_service_client::CacheServiceClient,
        cluster_service_client::ClusterServiceClient,
        placement_service_client::PlacementServiceClient, watch_event, watch_request::Target,
    },
};
use holdfast_tests::cluster::{Cluster, PATIENCE};
use tonic::Streaming;

use super::{MOVES_TIMEOUT, holders, placed, remote_key, shard_of, start, status, until_settled};
use crate::{in_process, processes};

const NODES: usize = 5;
const SHARDS: u32 = 7;
/// Enough keys to hit every shard.
const ROUND_KEYS: usize = 30;

/// One stream, which is never reopened.
struct Watcher {
    messages: Streaming<v1::WatchResponse>,
    /// The last token.
    token: Token,
    /// The revision of each shard's last event.
    last: BTreeMap<ShardId, Revision>,
}

impl Watcher {
    async fn open(
        cluster: &Cluster,
        node: usize,
        request: v1::WatchRequest,
    ) -> anyhow::Result<Self> {
        let mut client = CacheServiceClient::new(cluster.channel(node));
        Ok(Self {
            messages: client.watch(request).await?.into_inner(),
            token: Token::default(),
            last: BTreeMap::new(),
        })
    }

    /// Watches all keys from now on.
    async fn of_all(cluster: &Cluster, node: usize) -> anyhow::Result<Self> {
        let mut watcher = Self::open(cluster, node, request(Target::All(true))).await?;
        ensure!(watcher.next().await?.events.is_empty());
        watcher.last = watcher.token.seen().collect();
        Ok(watcher)
    }

    async fn next(&mut self) -> anyhow::Result<v1::WatchResponse> {
        let message = tokio::time::timeout(PATIENCE, self.messages.message()).await??;
        let message = message.context("the watch has ended")?;
        if let Some(token) = Token::decode(&message.token)? {
            self.token = token;
        }
        Ok(message)
    }

    /// Returns the events up to the first token that covers `written`.
    async fn until(&mut self, written: &Token) -> anyhow::Result<Vec<v1::WatchEvent>> {
        let mut events = Vec::new();
        let reading = async {
            while !self.token.covers(written) {
                events.extend(self.next().await?.events);
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(PATIENCE, reading).await??;
        Ok(events)
    }

    /// Checks that a watcher of all keys gets each revision up to `written` once, in order.
    async fn follow(&mut self, written: &Token) -> anyhow::Result<()> {
        for event in self.until(written).await? {
            let last = self.last.entry(event.shard).or_default();
            ensure!(event.revision == *last + 1, "{event:?} after {last}");
            *last = event.revision;
        }
        for (shard, revision) in written.seen() {
            ensure!(self.last[&shard] >= revision, "shard {shard} lost changes");
        }
        Ok(())
    }
}

fn request(target: Target) -> v1::WatchRequest {
    v1::WatchRequest {
        target: Some(target),
        progress_interval: Duration::from_millis(200).try_into().ok(),
        ..Default::default()
    }
}

fn keys(events: &[v1::WatchEvent]) -> Vec<String> {
    let keys = events.iter().filter_map(|event| match &event.target {
        Some(watch_event::Target::Key(key)) => Some(String::from_utf8_lossy(key).into_owned()),
        _ => None,
    });
    let mut keys: Vec<_> = keys.collect();
    keys.sort();
    keys
}

fn round(prefix: &str) -> Vec<String> {
    let keys = (0..ROUND_KEYS).map(|number| format!("{prefix}{number}"));
    BTreeSet::from_iter(keys).into_iter().collect()
}

/// Sets the keys through node 0, with a tag, and returns a token that covers them. A write whose outcome
/// a fault has left unknown is repeated, which is one more change.
async fn write(cluster: &Cluster, keys: &[String]) -> anyhow::Result<Token> {
    let (wire, mut written) = (cluster.wire(0)?, Token::default());
    for key in keys {
        let request = v1::SetRequest {
            key: key.clone().into(),
            value: Bytes::from_static(b"value"),
            tags: vec!["tagged".to_owned()],
            ..Default::default()
        };
        let mut token = Bytes::new();
        let is_written = async || {
            let response = wire.send_set(request.clone()).await;
            response.map(|response| token = response.token).is_ok()
        };
        cluster.until("a key is written", is_written).await?;
        written.merge(&Token::decode(&token)?.context("no token")?);
    }
    Ok(written)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_watch_covers_remote_shards() -> anyhow::Result<()> {
    let cluster = start(placed(in_process(), NODES, SHARDS)).await?;
    let placement = status(&cluster, 0).await?;
    let (old, new) = (round("k/old/"), round("k/new/"));
    let stored = write(&cluster, &old).await?;
    let targets = [
        Target::All(true),
        Target::Prefix("k/".into()),
        Target::Tag("tagged".into()),
    ];
    let mut watchers = Vec::new();
    for (node, target) in (0..NODES).zip(targets.into_iter().cycle()) {
        let request = v1::WatchRequest {
            first_state: true,
            with_values: true,
            token: stored.encode(),
            ..request(target)
        };
        let mut watcher = Watcher::open(&cluster, node, request).await?;
        // The first token comes only after every shard's first state.
        let events = watcher.until(&Token::new(stored.epoch())).await?;
        assert_eq!(keys(&events), old);
        for event in events {
            assert_eq!(event.cause(), v1::ChangeCause::Stored);
            assert_eq!(event.answer.context("no answer")?.value(), b"value");
        }
        watchers.push(watcher);
    }
    let began = watchers[0].token.encode();
    let key = remote_key(&cluster, &placement, 0, "k/new/");
    let mut of_key = Watcher::open(&cluster, 0, request(Target::Key(key.clone().into()))).await?;

    let written = write(&cluster, &new).await?;
    for watcher in &mut watchers {
        assert_eq!(keys(&watcher.until(&written).await?), new);
    }
    let (shard, mut in_shard) = (shard_of(&placement, &key), Token::new(written.epoch()));
    in_shard.see(shard, written.revision(shard));
    assert_eq!(keys(&of_key.until(&in_shard).await?), [key]);

    let resumed = v1::WatchRequest {
        token: began,
        ..request(Target::All(true))
    };
    let mut resumed = Watcher::open(&cluster, 1, resumed).await?;
    assert_eq!(keys(&resumed.until(&written).await?), new);

    // The token of a write to one shard starts a watch before the later writes to all others.
    let single = cluster.wire(2)?.set("single", "1", None).await?;
    let later = round("later/");
    let written = write(&cluster, &later).await?;
    let from_write = v1::WatchRequest {
        token: single.token,
        ..request(Target::Prefix("later/".into()))
    };
    let mut from_write = Watcher::open(&cluster, 3, from_write).await?;
    assert_eq!(keys(&from_write.until(&written).await?), later);

    let prefix = v1::delete_request::Target::Prefix("later/".into());
    let deleted = cluster.wire(4)?.delete_of(prefix, None).await?;
    let deleted = Token::decode(&deleted.token)?.context("no token")?;
    let barriers = from_write.until(&deleted).await?;
    let shards: BTreeSet<_> = barriers.iter().map(|event| event.shard).collect();
    assert_eq!(shards, BTreeSet::from_iter(1..SHARDS));
    assert!(barriers.iter().all(|event| event.removed));

    // Near caches need progress messages with a bound on the lag.
    let has_bound = async || {
        let replica = from_write.next().await.ok().and_then(|it| it.replica);
        replica.is_some_and(|replica| replica.replica_lag_ms.is_some())
    };
    cluster.until("the lag is bounded", has_bound).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_outlives_frozen_and_dead_holders() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), NODES, SHARDS)).await?;
    let placement = status(&cluster, 0).await?;
    let shard = shard_of(&placement, &remote_key(&cluster, &placement, 0, "k/"));
    let (holders, keys) = (holders(&cluster, &placement, shard), round("k/"));
    let mut watcher = Watcher::of_all(&cluster, 0).await?;
    // Whichever holder relays the shard, it has its turn.
    for &holder in &holders {
        cluster.pause(holder)?;
        watcher.follow(&write(&cluster, &keys).await?).await?;
        cluster.resume(holder)?;
    }
    for &holder in &holders {
        cluster.kill(holder)?;
        watcher.follow(&write(&cluster, &keys).await?).await?;
        cluster.start_node(holder).await?;
        cluster.ready(holder).await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_follows_replicas_that_move() -> anyhow::Result<()> {
    let setup = in_process().nodes(NODES, NODES).shards(SHARDS);
    let cluster = setup.cluster_keys("slot_rule: redis").start().await?;
    let leaving = NODES - 1;
    let mut watchers = Vec::new();
    for node in 0..leaving {
        watchers.push(Watcher::of_all(&cluster, node).await?);
    }

    // Enabling placement withdraws local replicas, and the removal takes shards from a relaying holder.
    let moves = async {
        let mut placement = PlacementServiceClient::new(cluster.channel(0));
        let request = v1::SetPlacementRequest {
            replicas: Some(3),
            ..Default::default()
        };
        let is_enabled = async || placement.set_placement(request).await.is_ok();
        cluster.until("placement is enabled", is_enabled).await?;
        let placed = until_settled(&cluster, 0).await?;
        ensure!((1..SHARDS).any(|shard| holders(&cluster, &placed, shard).contains(&leaving)));
        let mut members = ClusterServiceClient::new(cluster.channel(0));
        let request = v1::RemoveRequest {
            name: cluster.name(leaving).to_owned(),
            id: None,
        };
        while status(&cluster, 0).await?.nodes.len() == NODES {
            // The call fails until the member has given up its replicas.
            if members.remove(request.clone()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        until_settled(&cluster, 0).await
    };
    let moves = tokio::time::timeout(MOVES_TIMEOUT, moves);
    let (keys, has_moved) = (round("k/"), std::cell::Cell::new(false));
    let moves = async {
        let result = Box::pin(moves).await;
        has_moved.set(true);
        result
    };
    let following = async {
        loop {
            let is_last_round = has_moved.get();
            let written = write(&cluster, &keys).await?;
            for watcher in &mut watchers {
                watcher.follow(&written).await?;
            }
            if is_last_round {
                return anyhow::Ok(());
            }
        }
    };
    let (moved, followed) = tokio::join!(moves, Box::pin(following));
    followed?;
    moved??;
    cluster.stop().await
}
