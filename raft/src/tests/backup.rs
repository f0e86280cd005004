//! Tests of saving a running node's data, and of recovering from its log.

use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_proto::image;

use super::group::{Node, formed_of, nodes, patience, set, stop, until, until_async};
use crate::{Replica, cluster::lineage::epoch::founding_revision};

/// Retries until the shard has a leader.
async fn write(replica: &Replica, key: &str) {
    let is_written = async || {
        replica
            .write(set(key, "v"), None, &patience())
            .await
            .is_ok()
    };
    until_async("a node leads", is_written).await;
}

async fn saved(node: &Node) -> Vec<u8> {
    let parts = node.replicas().save_snapshot().expect("it is ready");
    let parts = parts.map_ok(|part| (part.data, part.size_bytes));
    let parts: Vec<(Bytes, u64)> = parts.try_collect().await.expect("saved");
    let sizes: Vec<u64> = parts.iter().map(|(_, size_bytes)| *size_bytes).collect();
    let file: Vec<u8> = parts.into_iter().flat_map(|(data, _)| data).collect();
    assert!(sizes.iter().all(|&size| size == file.len() as u64));
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_holds_acknowledged_writes_and_cleans_up() {
    let (nodes, _) = formed_of(nodes(1, 1, 2)).await;
    let node = &nodes[0];
    write(&node.replica(), "k").await;
    let file = saved(node).await;
    let header = image::check(file.as_slice()).expect("whole");
    assert_eq!((header.shards.len(), header.may_be_behind), (2, false));
    assert_eq!(
        header.shards[0].revision,
        founding_revision(header.epoch) + 1
    );

    // Whoever does not take it to its end leaves nothing either.
    drop(node.replicas().save_snapshot().expect("it is ready"));
    let scratch = node.dir.path().join("snapshots");
    let is_empty = || std::fs::read_dir(&scratch).map_or(true, |mut files| files.next().is_none());
    until("the scratch directory is empty", is_empty).await;
    stop(nodes).await;
}

#[cfg(feature = "rocksdb")]
mod durable {
    use holdfast_proto::{
        peer::{self, Command, LogEntry, LogId, command::Op, outcome},
        v1::{TxnCompare, txn_compare::Condition},
    };
    use prost::Message as _;

    use super::{super::group::value, *};
    use crate::{
        Clock, Recovery, recover, restore,
        state::record,
        storage::{Budget, Engine, LogBatch, Stores},
    };

    /// Of a term that its leader did not end, never committed as far as anybody knows.
    fn append(stores: &Stores, key: &str) {
        let log = stores.open_log().expect("the log");
        let (index, last) = log.last(0).expect("reads").expect("an entry");
        let last: peer::Entry = record::decode("log entry", &last).expect("an entry");
        let commands = LogEntry {
            format: 1,
            stamp_ms: 1,
            commands: vec![Command {
                op: Some(set(key, "word")),
                ..Default::default()
            }],
        };
        let entry = peer::Entry {
            log_id: last.log_id.map(|LogId { term, index }| LogId {
                term,
                index: index + 1,
            }),
            payload: Some(peer::entry::Payload::Commands(
                commands.encode_to_vec().into(),
            )),
        };
        let mut batch = LogBatch::default();
        batch.put(0, index + 1, record::encode(&entry));
        log.write(batch, true).expect("written");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn recovery_replays_log_even_after_dry_runs() {
        let (mut nodes, _) = formed_of(nodes(1, 1, 1)).await;
        let node = &mut nodes[0];
        write(&node.replica(), "k").await;
        let before = node.replicas().status().await;
        node.stop().await;
        append(&node.stores, "last");
        let dir = node.dir.path().to_owned();
        for recovery in [Recovery::Tried, Recovery::Tried, Recovery::CarriedOut] {
            let recovered =
                recover(&dir, recovery, &Clock::system(), |_, _| {}).expect("recovered");
            assert_eq!(recovered.old_cluster_id, before.cluster_id);
            assert_eq!(
                recovered.founded.shards[0].revision,
                founding_revision(before.epoch) + 2
            );
            assert_eq!(recovered.doubts, [""; 0]);
            assert_eq!(
                recovered.replaced.is_some(),
                recovery == Recovery::CarriedOut
            );
        }
        node.stores = Stores::open(Engine::Rocksdb, &dir, Budget::default()).expect("stores");
        node.start().await;
        node.member().await;
        write(&node.replica(), "next").await;
        for key in ["k", "last", "next"] {
            assert!(value(&node.replica(), key).is_some(), "{key}");
        }
        let after = node.replicas().status().await;
        assert_ne!(after.cluster_id, before.cluster_id);
        assert!(after.epoch > before.epoch);
        stop(nodes).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_restore_creates_a_distinct_cluster() {
        let (nodes, _) = formed_of(nodes(1, 1, 2)).await;
        write(&nodes[0].replica(), "k").await;
        let file = nodes[0].dir.path().join("saved");
        std::fs::write(&file, saved(&nodes[0]).await).expect("written");
        let mut clusters = std::collections::BTreeSet::new();
        for _ in 0..2 {
            let mut restored = super::super::group::nodes(1, 1, 2);
            let node = &mut restored[0];
            let dir = node.dir.path().join("data");
            let name = &node.options.name;
            restore(&file, &dir, name, &Clock::system(), |_, _| {}).expect("restored");
            node.options.data_dir = dir.clone();
            node.stores = Stores::open(Engine::Rocksdb, &dir, Budget::default()).expect("stores");
            node.start().await;
            node.member().await;
            write(&node.replica(), "next").await;
            assert!(value(&node.replica(), "k").is_some());
            clusters.insert(node.replicas().status().await.cluster_id);
            stop(restored).await;
        }
        assert_eq!(clusters.len(), 2);
        stop(nodes).await;
    }

    /// Returns whether `k` counts as unchanged since `revision`.
    async fn is_unchanged_since(replica: &Replica, revision: u64) -> bool {
        let txn = Op::Txn(peer::Txn {
            compare: vec![TxnCompare {
                key: "k".into(),
                condition: Some(Condition::UnchangedSince(revision)),
            }],
            ..Default::default()
        });
        let outcome = replica.write(txn, None, &patience()).await;
        match outcome.expect("applied").result {
            Some(outcome::Result::Txn(txn)) => txn.succeeded,
            other => panic!("not a transaction: {other:?}"),
        }
    }

    /// Starts a new cluster's node, and checks that it continues beyond the revision `issued`. Returns
    /// the last revision that it issues itself.
    async fn continues_beyond(node: &mut Node, issued: u64) -> u64 {
        let dir = &node.options.data_dir;
        node.stores = Stores::open(Engine::Rocksdb, dir, Budget::default()).expect("stores");
        node.start().await;
        node.member().await;
        for replica in node.replicas().held().iter() {
            let first = replica.applied().revision;
            assert!(issued < first && first < 1 << 53, "{first} after {issued}");
        }
        let replica = node.replica();
        write(&replica, "other").await;
        assert!(!is_unchanged_since(&replica, issued).await);
        assert!(is_unchanged_since(&replica, replica.applied().revision).await);
        let last = replica.applied().revision;
        drop(replica);
        node.stop().await;
        last
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn restores_and_recoveries_never_repeat_a_revision() {
        let (original, _) = formed_of(nodes(1, 1, 2)).await;
        let replica = original[0].replica();
        write(&replica, "k").await;
        let file = original[0].dir.path().join("saved");
        std::fs::write(&file, saved(&original[0]).await).expect("written");
        write(&replica, "k").await;
        let mut issued = replica.applied().revision;

        for skew_ms in [0, -86_400_000] {
            let clock = Clock::system();
            clock.skew_wall_ms(skew_ms);
            let mut node = nodes(1, 1, 1).remove(0);
            let dir = node.dir.path().join("data");
            node.options.data_dir = dir.clone();
            restore(&file, &dir, &node.options.name, &clock, |_, _| {}).expect("restored");
            issued = continues_beyond(&mut node, issued).await;
            recover(&dir, Recovery::CarriedOut, &clock, |_, _| {}).expect("recovered");
            issued = continues_beyond(&mut node, issued).await;
        }
        drop(replica);
        stop(original).await;
    }
}
