//! A backup keeps the type of a Redis hash.

use super::{restore, save, succeeded};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    processes,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_hash_keeps_its_type_and_fields() -> anyhow::Result<()> {
    let cluster = processes().nodes(1, 1).resp().start().await?;
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    assert_eq!(redis.call("HSET h a 41").await?, RespReply::Integer(1));
    let (snapshot, _) = save(&cluster, 0)?;

    let mut restored = processes().nodes(1, 1).resp().configure()?;
    succeeded(&restore(&restored, 0, &snapshot)?)?;
    restored.start_node(0).await?;
    restored.ready(0).await?;
    let mut redis = RespConnection::open(restored.addresses(0).resp).await?;
    assert_eq!(redis.call("HINCRBY h a 1").await?, RespReply::Integer(42));
    let appended = redis.call("APPEND h x").await?;
    assert!(matches!(appended, RespReply::Error(text) if text.starts_with("WRONGTYPE")));
    restored.stop().await?;
    cluster.stop().await
}
