//! Every service on the client port accepts gzip requests.

use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    reason,
    v1::{
        self, cache_service_client::CacheServiceClient,
        cluster_service_client::ClusterServiceClient, exchange_call::Call, exchange_reply::Reply,
        txn_service_client::TxnServiceClient,
    },
};
use tonic::codec::CompressionEncoding::Gzip;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::{details, set, setup, start};
use crate::in_process;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_services_accept_gzip() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let set = v1::SetRequest {
        key: "counter".into(),
        value: "41".into(),
        ..Default::default()
    };
    let mut cache = CacheServiceClient::new(cluster.channel(0)).send_compressed(Gzip);
    cache.set(set).await?;
    let incr = v1::IncrRequest {
        key: "counter".into(),
        ..Default::default()
    };
    let mut txn = TxnServiceClient::new(cluster.channel(0)).send_compressed(Gzip);
    assert_eq!(txn.incr(incr).await?.into_inner().value, 42);
    let mut admin = ClusterServiceClient::new(cluster.channel(0)).send_compressed(Gzip);
    admin.status(v1::StatusRequest {}).await?;
    let mut health = HealthClient::new(cluster.channel(0)).send_compressed(Gzip);
    health.check(HealthCheckRequest::default()).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gzip_requests_get_uncompressed_responses() {
    let (cluster, nodes) = start(setup(1)).await;
    // This client does not accept gzip, so it would fail on a compressed response.
    let mut client = nodes[0].client().send_compressed(Gzip);
    let value = "v".repeat(100_000);
    client.set(set("k", &value)).await.unwrap();
    let get = v1::GetRequest {
        key: "k".into(),
        ..Default::default()
    };
    let read = client.get(get).await.unwrap().into_inner();
    assert_eq!(read.answer.unwrap().value.unwrap(), value);

    let calls = vec![v1::ExchangeCall {
        call: Some(Call::Set(set("other", &value))),
        ..Default::default()
    }];
    let messages = futures::stream::iter([v1::ExchangeRequest { calls }]);
    let mut replies = client.exchange(messages).await.unwrap().into_inner();
    let message = replies.message().await.unwrap().unwrap();
    assert!(matches!(message.replies[0].reply, Some(Reply::Set(_))));

    let huge = set("k", &"v".repeat(CLIENT_MESSAGE_BYTES_MAX));
    let (_, why, metadata) = details(&client.set(huge).await.unwrap_err());
    assert_eq!(why, reason::TOO_LARGE);
    assert_eq!(metadata["applied"], "no");
    cluster.stop().await.unwrap();
}
