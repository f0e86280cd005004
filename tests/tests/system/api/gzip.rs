//! Every service on the client port accepts gzip requests.

use holdfast_proto::v1::{
    self, cache_service_client::CacheServiceClient, cluster_service_client::ClusterServiceClient,
    txn_service_client::TxnServiceClient,
};
use tonic::codec::CompressionEncoding::Gzip;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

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
