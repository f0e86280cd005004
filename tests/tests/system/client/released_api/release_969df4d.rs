//! A program written against release 969df4d.

use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use holdfast_client::{
    Answer, Applied, Batch, BatchGet, BuildError, Builder, Client, Cluster, ClusterStatus, Code,
    Consistency, Context, Delete, Done, Error, FOREVER, Get, Inspect, Inspection, InvalidEndpoint,
    InvalidToken, Invalidate, KeyError, LastError, MatchedPolicy, NodeStatus, Page, Replica,
    Revision, Role, Scan, Scanned, Set, ShardStatus, State, Stored, StoredEntry, Token, Ttl,
};
use tonic::metadata::AsciiMetadataValue;

const TIME: Duration = Duration::from_secs(30);

pub(super) async fn run(endpoint: &str) -> anyhow::Result<()> {
    let builder: Builder = Client::builder().endpoints([endpoint]).timeout(TIME);
    let builder = builder.connect_timeout(TIME).retries(16).request_ids(true);
    let client = std::panic::catch_unwind(|| builder.build()).expect("no panic")?;
    let sets: [Set; 8] = [
        client.set("key", "value"),
        client.set("key", &b"value"[..]),
        client.set("key", String::from("value")),
        client.set("key", b"value".to_vec()),
        client.set("key", Box::<[u8]>::from(*b"value")),
        client.set("key", Bytes::from("value")),
        client.set("key", BytesMut::from("value")),
        client.set("key", AsciiMetadataValue::from_static("value")),
    ];
    for set in sets {
        let Stored { version, .. } = set.await?;
        let answer: Answer = client.get("key").await?.answer;
        assert_eq!((answer.version, answer.state), (version, State::Fresh));
        assert_eq!(answer.value, Some(Bytes::from("value")));
    }

    let invalid = Client::builder().endpoints(["not valid"]).build();
    assert!(
        matches!(&invalid, Err(BuildError::Endpoint(InvalidEndpoint(text))) if text == "not valid")
    );
    assert_eq!(
        invalid.err(),
        Some(InvalidEndpoint("not valid".into()).into())
    );
    Ok(())
}

#[expect(dead_code, reason = "only has to compile")]
async fn requests(client: &Client, at: SystemTime) -> Result<(), Error> {
    let set = client.set(b"key", "value").ttl(TIME).expires_at(at);
    let set = set.stale_while_revalidate(TIME).stale_if_error(FOREVER);
    let set = set.tag("tag").content_type("text/plain");
    let stored = set.if_version(1).if_absent().timeout(TIME).await?;
    client.see(&stored.token);

    let get: Get = client.get("key").consistency(Consistency::Session);
    let found = get.token(client.token()).timeout(TIME).await?;
    let _: (bool, Replica, Token) = (found.answer.is_hit(), found.replica, found.token);
    let batch: BatchGet = client.batch_get(["key"]).consistency(Consistency::Local);
    let batch: Batch = batch.token(client.token()).timeout(TIME).await?;
    let _: Vec<Result<Answer, KeyError>> = batch.results;
    let inspect: Inspect = client.inspect("key").consistency(Consistency::Linearizable);
    let seen: Inspection = inspect.token(client.token()).timeout(TIME).await?;
    let _: (Option<StoredEntry>, Option<MatchedPolicy>) = (seen.entry, seen.policy);
    let scan: Scan = client.scan().prefix("k").limit(1).cursor(BytesMut::new());
    let scan = scan.keys_only().consistency(Consistency::default());
    let page: Page = scan.token(client.token()).timeout(TIME).await?;
    let _: (Vec<Scanned>, Option<Bytes>) = (page.entries, page.next_cursor);
    let delete: Delete = client.delete("key").timeout(TIME);
    let invalidate: Invalidate = client.invalidate("key").timeout(TIME);
    let _: [Done; 2] = [delete.await?, invalidate.await?];

    let cluster: Cluster<'_> = client.cluster();
    let status: ClusterStatus = cluster.status().await?;
    let _: Vec<String> = status.problems();
    let _: (Vec<NodeStatus>, Vec<ShardStatus>) = (status.nodes, status.per_shard);
    let _: u64 = cluster.add_member("name", "address").await?;
    let _: String = cluster.transfer_leader(Some("name")).await?;
    cluster.promote("name").await?;
    cluster.remove("name").await
}

#[expect(dead_code, reason = "only has to compile")]
fn responses(answer: Answer, role: Role, mut token: Token, error: Error) -> Option<Context> {
    let (Ttl::Left(_) | Ttl::Past(_)) = answer.ttl?;
    let _: Option<LastError> = answer.last_error;
    let _: [&str; 2] = [answer.state.as_str(), role.as_str()];
    token.see(0, 1);
    token.merge(&Token::new(1));
    let _: (u64, bool, Revision) = (token.epoch(), token.is_empty(), token.revision(0));
    let _: Result<Option<Token>, InvalidToken> = Token::decode(&token.encode());
    let (Applied::No | Applied::Unknown) = error.applied();
    let _: (bool, &str, Code) = (error.is_retryable(), error.reason(), error.code());
    let _: [Option<&str>; 2] = [error.leader(), error.field()];
    match error {
        Error::InvalidArgument { field: _, context }
        | Error::NotBuilt { field: _, context }
        | Error::TooLarge { field: _, context }
        | Error::Conflict { context, .. }
        | Error::NoMember { context }
        | Error::Membership { context }
        | Error::TokenEpoch { context }
        | Error::Overloaded {
            retry_after: _,
            context,
        }
        | Error::DiskFull { context }
        | Error::Unavailable {
            retry_after: _,
            context,
        }
        | Error::UpstreamFailed { context, .. }
        | Error::Deadline { context }
        | Error::Connect { context }
        | Error::Unauthenticated { context }
        | Error::PermissionDenied { context }
        | Error::Internal { context } => Some(context),
        _ => None,
    }
}
