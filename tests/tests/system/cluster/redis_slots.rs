//! `cluster.slot_rule: redis`: keys have the slots of Redis Cluster, and shard 0 stores none.

use anyhow::ensure;
use holdfast_client::Consistency;
use holdfast_proto::{
    SlotRule, SlotTable,
    peer::{
        JoinRequest, Member, join_response, membership_service_client::MembershipServiceClient,
    },
};
use holdfast_tests::{
    cluster::{Cluster, free_ports, http_get},
    servers::Redis,
};

use super::hash_tags::{run_offline, set_rule, succeeded};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    in_process, processes,
};

const SHARDS: u32 = 4;
/// Keys with their slots in Redis, and their shards.
const KEYS: [(&str, u32, u32); 3] = [("a{b}c", 3300, 1), ("{}a", 10_875, 2), ("foo", 12_182, 3)];

async fn write_keys(cluster: &Cluster) -> anyhow::Result<()> {
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    for (key, ..) in KEYS {
        let set = redis.call(&format!("SET {key} {key}")).await?;
        assert_eq!(set, RespReply::Ok);
    }
    Ok(())
}

/// Reads the keys over gRPC and RESP, and checks their slots and shards.
async fn check_keys(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let client = cluster.client(node);
    let mut redis = RespConnection::open(cluster.addresses(node).resp).await?;
    for (key, slot, shard) in KEYS {
        let found = client.get(key).consistency(Consistency::Linearizable);
        assert_eq!(found.await?.value_str(), Some(key));
        let inspected = client.inspect(key).await?;
        assert_eq!((inspected.slot, inspected.shard), (slot, shard), "{key}");
        let read = redis.call(&format!("GET {key}")).await?;
        assert_eq!(read, RespReply::Bulk(key.into()));
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn slots_equal_those_of_a_redis_server() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let (dir, bus) = (directory.path().to_string_lossy(), free_ports(1)?[0]);
    let bus = bus.port().to_string();
    let options = [
        "--cluster-enabled",
        "yes",
        "--cluster-port",
        &bus,
        "--dir",
        &dir,
    ];
    let server = Redis::with(&options).await?;
    let client = redis::Client::open(format!("redis://{}", server.address()))?;
    let patient = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let mut redis = client
        .get_multiplexed_async_connection_with_config(&patient)
        .await?;

    // Binary keys of 1 to 8 bytes, of which a quarter are braces.
    let key = |number: u64| -> Vec<u8> {
        let bytes = holdfast_proto::content_hash(&number.to_le_bytes()).to_le_bytes();
        let bytes = bytes.into_iter().take(1 + (number % 8) as usize);
        let with_braces = bytes.map(|byte| match byte {
            0..32 => b'{',
            32..64 => b'}',
            _ => byte,
        });
        with_braces.collect()
    };
    let keys: Vec<Vec<u8>> = (0..100_000).map(key).collect();
    let table = SlotTable::new(SHARDS, SlotRule::Redis);
    for keys in keys.chunks(5_000) {
        let mut pipeline = redis::pipe();
        for key in keys {
            pipeline.cmd("CLUSTER").arg("KEYSLOT").arg(key.as_slice());
        }
        let slots: Vec<u16> = pipeline.query_async(&mut redis).await?;
        assert_eq!(slots.len(), keys.len());
        for (key, slot) in keys.iter().zip(slots) {
            assert_eq!(SlotRule::Redis.slot_of(key).0, slot, "{key:?}");
            assert_ne!(table.shard_of(key), 0);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_node_adopts_the_rule_and_an_older_version_is_refused() -> anyhow::Result<()> {
    let setup = in_process().nodes(2, 1).shards(SHARDS).resp();
    let mut cluster = setup.slot_rule(SlotRule::Redis).configure()?;
    set_rule(&cluster, 1, "rule: redis", "rule: hash_tags")?;
    cluster.start_together(&[0]).await?;
    cluster.ready(0).await?;
    let founder = cluster.here(0)?.replicas();
    let founded_at = founder.replica(0).map(|first| first.applied().revision);
    write_keys(&cluster).await?;
    cluster.start_node(1).await?;
    cluster.ready(1).await?;
    check_keys(&cluster, 1).await?;
    let (status, body) = http_get(cluster.addresses(1).client, "/v1/kv/foo").await?;
    assert_eq!((status, body.as_str()), (200, "foo"));
    let replicas = cluster.here(0)?.replicas();
    let first = replicas.replica(0).map(|first| first.applied().revision);
    assert_eq!(first, founded_at, "shard 0 has stored a key");

    let mut redis = RespConnection::open(cluster.addresses(1).resp).await?;
    let both = RespReply::Array(vec![RespReply::Ok, RespReply::Ok]);
    let exec = ["MULTI", "SET {user}:a 1", "SET {user}:b 2", "EXEC"];
    assert_eq!(redis.pipeline(&exec).await?.pop(), Some(both));
    let refused = redis.call("RENAME foo a{b}c").await?;
    ensure!(matches!(&refused, RespReply::Error(why) if why.starts_with("CROSSSLOT")));
    for (command, reply) in [
        ("MOVE foo 3", RespReply::Integer(1)),
        ("DBSIZE", RespReply::Integer(4)),
        ("FLUSHDB", RespReply::Ok),
        ("KEYS *", RespReply::Array(Vec::new())),
        ("SELECT 3", RespReply::Ok),
        ("GET foo", RespReply::Bulk("foo".into())),
    ] {
        assert_eq!(redis.call(command).await?, reply, "{command}");
    }

    let request = JoinRequest {
        member: Some(Member {
            name: "older".into(),
            incarnation: 7,
            ..Default::default()
        }),
        supports_hash_tags: true,
        feature_level: 0,
    };
    let address = format!("http://{}", cluster.addresses(0).peer);
    let mut peer = MembershipServiceClient::connect(address).await?;
    let result = peer.join(request).await?.into_inner().result;
    assert!(
        matches!(&result, Some(join_response::Result::Refusal(why)) if why.contains("feature level")),
        "{result:?}"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_form_a_cluster_only_with_the_same_rule() -> anyhow::Result<()> {
    let setup = processes().nodes(2, 2).shards(2);
    let mut cluster = setup.slot_rule(SlotRule::Redis).configure()?;
    set_rule(&cluster, 1, "rule: redis", "rule: hash_tags")?;
    for node in [0, 1] {
        cluster.start_node(node).await?;
    }
    let complains = |node| cluster.log_of(node).contains("`cluster.slot_rule` differs");
    cluster
        .until("both nodes wait", async || complains(0) && complains(1))
        .await?;
    cluster.stop_node(1).await?;
    set_rule(&cluster, 1, "rule: hash_tags", "rule: redis")?;
    cluster.start_node(1).await?;
    cluster.ready(1).await?;
    assert_eq!(cluster.client(1).inspect("foo").await?.slot, 12_182);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_survives_restart_recovery_and_restore() -> anyhow::Result<()> {
    let setup = processes().nodes(1, 1).shards(SHARDS).resp();
    let mut cluster = setup.slot_rule(SlotRule::Redis).start().await?;
    write_keys(&cluster).await?;
    let snapshot = cluster.dir().join("snapshot");
    let path = snapshot.to_string_lossy();
    succeeded(&cluster.holdfast(0, &["snapshot", "save", &path])?)?;
    ensure!(std::fs::read(&snapshot)?.starts_with(b"holdfast image 3\n"));
    set_rule(&cluster, 0, "rule: redis", "rule: whole_key")?;

    for command in [
        &[][..],
        &["recover", "--yes"],
        &["restore", "--from", &path],
    ] {
        cluster.stop_node(0).await?;
        // Older versions stop at this format byte.
        assert_eq!(std::fs::read(cluster.data_dir(0).join("identity"))?[0], 3);
        if command.contains(&"restore") {
            std::fs::remove_dir_all(cluster.data_dir(0))?;
        }
        if !command.is_empty() {
            run_offline(&cluster, command)?;
        }
        cluster.start_node(0).await?;
        cluster.ready(0).await?;
        check_keys(&cluster, 0).await?;
    }
    cluster.stop().await
}
