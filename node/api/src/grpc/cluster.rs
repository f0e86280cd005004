//! ClusterService and PlacementService over gRPC.

use std::sync::Arc;

use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_config::MEMORY_ENGINE_REFUSAL;
use holdfast_error::{Code, Error};
use holdfast_proto::{
    reason,
    v1::{
        self,
        cluster_service_server::{ClusterService, ClusterServiceServer},
        placement_service_server::{PlacementService, PlacementServiceServer},
    },
};
use holdfast_raft::{ChangeError, ImagePart, Replicas, SaveError};
use holdfast_request::{Answered, Operation};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{CONTROL_MESSAGE_BYTES_MAX, PLACEMENT_MESSAGE_BYTES_MAX, authorized};
use crate::{diagnosis::Diagnosis, members};

/// Builds the ClusterService for the client listener.
pub fn cluster_service(
    replicas: Arc<Replicas>,
    diagnosis: Arc<Diagnosis>,
    stopping: CancellationToken,
) -> ClusterServiceServer<ClusterServer> {
    ClusterServiceServer::new(ClusterServer {
        replicas,
        diagnosis,
        stopping,
    })
    .max_decoding_message_size(CONTROL_MESSAGE_BYTES_MAX)
}

/// Builds the PlacementService for the client listener.
pub fn placement_service(
    replicas: Arc<Replicas>,
    allows_memory_engine: bool,
) -> PlacementServiceServer<PlacementServer> {
    PlacementServiceServer::new(PlacementServer {
        replicas,
        allows_memory_engine,
    })
    .max_decoding_message_size(PLACEMENT_MESSAGE_BYTES_MAX)
}

pub struct ClusterServer {
    replicas: Arc<Replicas>,
    diagnosis: Arc<Diagnosis>,
    /// Cancelled when the node stops, to end open streams.
    stopping: CancellationToken,
}

pub struct PlacementServer {
    replicas: Arc<Replicas>,
    allows_memory_engine: bool,
}

type WatchMembersStream = BoxStream<'static, Result<v1::WatchMembersResponse, Status>>;
type SaveSnapshotStream = BoxStream<'static, Result<v1::SaveSnapshotResponse, Status>>;
type DiagnoseStream = BoxStream<'static, Result<v1::DiagnoseResponse, Status>>;

holdfast_proto::serve! {
    impl ClusterService for ClusterServer {
        type WatchMembersStream = WatchMembersStream;
        type SaveSnapshotStream = SaveSnapshotStream;
        type DiagnoseStream = DiagnoseStream;

        fn status(v1::StatusRequest) -> v1::StatusResponse;
        fn watch_members(v1::WatchMembersRequest) -> WatchMembersStream;
        fn add_member(v1::AddMemberRequest) -> v1::AddMemberResponse;
        fn promote(v1::PromoteRequest) -> v1::PromoteResponse;
        fn remove(v1::RemoveRequest) -> v1::RemoveResponse;
        fn transfer_leader(v1::TransferLeaderRequest) -> v1::TransferLeaderResponse;
        fn drain(v1::DrainRequest) -> v1::DrainResponse;
        fn save_snapshot(v1::SaveSnapshotRequest) -> SaveSnapshotStream;
        fn diagnose(v1::DiagnoseRequest) -> DiagnoseStream;
    }
}

impl ClusterServer {
    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let (operation, v1::StatusRequest {}) = authorized(request)?;
        let status = Box::pin(async { Ok(self.replicas.status().await) });
        Ok(Response::new(operation.run(status).await?))
    }

    async fn watch_members(
        &self,
        request: Request<v1::WatchMembersRequest>,
    ) -> Result<Response<WatchMembersStream>, Status> {
        let (operation, v1::WatchMembersRequest {}) = authorized(request)?;
        let updates = async { Ok(members::watch(self.replicas.clone(), self.stopping.clone())) };
        let updates = operation.run_stream(updates).await?;
        // End the stream when access changes, so that the client is authorized again.
        let access = operation.call().until_access_changes();
        let access_changes = async move {
            match access {
                Some(access) => access.cancelled_owned().await,
                None => std::future::pending().await,
            }
        };
        let updates = updates.map_err(Status::from);
        Ok(Response::new(Box::pin(updates.take_until(access_changes))))
    }

    async fn add_member(
        &self,
        request: Request<v1::AddMemberRequest>,
    ) -> Result<Response<v1::AddMemberResponse>, Status> {
        let (operation, v1::AddMemberRequest { name, peer_address }) = authorized(request)?;
        let change = Box::pin(async {
            let (name, peer_address) =
                (named("name", &name)?, named("peer_address", &peer_address)?);
            let added = self.replicas.add_member(name, peer_address).await;
            Ok(v1::AddMemberResponse {
                id: added.map_err(failed)?,
            })
        });
        run_change(&self.replicas, &operation, change).await
    }

    async fn promote(
        &self,
        request: Request<v1::PromoteRequest>,
    ) -> Result<Response<v1::PromoteResponse>, Status> {
        let (operation, v1::PromoteRequest { name }) = authorized(request)?;
        let change = Box::pin(async {
            let promoted = self.replicas.promote(named("name", &name)?).await;
            promoted.map_err(failed)?;
            Ok(v1::PromoteResponse {})
        });
        run_change(&self.replicas, &operation, change).await
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveRequest>,
    ) -> Result<Response<v1::RemoveResponse>, Status> {
        let (operation, v1::RemoveRequest { name, id }) = authorized(request)?;
        let change = Box::pin(async {
            let removed = self.replicas.remove(named("name", &name)?, id).await;
            removed.map_err(failed)?;
            Ok(v1::RemoveResponse {})
        });
        run_change(&self.replicas, &operation, change).await
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let (operation, v1::TransferLeaderRequest { to }) = authorized(request)?;
        let change = Box::pin(async {
            self.flush_fills(&operation).await;
            let leader = self.replicas.transfer_leader(&to).await.map_err(failed)?;
            Ok(v1::TransferLeaderResponse { leader })
        });
        run_change(&self.replicas, &operation, change).await
    }

    /// Has the proxies' pending fills committed.
    async fn flush_fills(&self, operation: &Operation) {
        let fills = self.diagnosis.refresher().fills();
        Box::pin(fills.flush_prefix(b"", &operation.call().deadline)).await;
    }

    async fn drain(
        &self,
        request: Request<v1::DrainRequest>,
    ) -> Result<Response<v1::DrainResponse>, Status> {
        let (operation, v1::DrainRequest { name }) = authorized(request)?;
        let drain = Box::pin(async {
            if !name.is_empty() && name != self.replicas.options().name {
                require_cluster(&self.replicas)?;
            }
            let drained = self.replicas.drain(&name, &operation.call().deadline).await;
            drained.map_err(failed)?;
            Ok(v1::DrainResponse {})
        });
        Ok(Response::new(operation.run(drain).await?))
    }

    async fn save_snapshot(
        &self,
        request: Request<v1::SaveSnapshotRequest>,
    ) -> Result<Response<SaveSnapshotStream>, Status> {
        let (operation, v1::SaveSnapshotRequest {}) = authorized(request)?;
        let saved = async {
            self.flush_fills(&operation).await;
            let parts = self.replicas.save_snapshot().map_err(not_saved)?;
            let part =
                |ImagePart { data, size_bytes }| v1::SaveSnapshotResponse { data, size_bytes };
            Ok(parts
                .map(move |saved| saved.map(part).map_err(not_saved))
                .boxed())
        };
        let parts = operation.run_stream(saved).await?;
        Ok(Response::new(Box::pin(parts.map_err(Status::from))))
    }

    async fn diagnose(
        &self,
        request: Request<v1::DiagnoseRequest>,
    ) -> Result<Response<DiagnoseStream>, Status> {
        let (operation, v1::DiagnoseRequest {}) = authorized(request)?;
        let diagnosis = async {
            let parts = self.diagnosis.tell().await;
            Ok(stream::iter(parts).map(Ok).boxed())
        };
        let parts = operation.run_stream(diagnosis).await?;
        Ok(Response::new(Box::pin(parts.map_err(Status::from))))
    }
}

holdfast_proto::serve! {
    impl PlacementService for PlacementServer {
        fn set_placement(v1::SetPlacementRequest) -> v1::SetPlacementResponse;
        fn plan_recovery(v1::PlanRecoveryRequest) -> v1::PlanRecoveryResponse;
        fn upload_shard(v1::UploadShardRequest) -> v1::UploadShardResponse;
        fn recover_shard(v1::RecoverShardRequest) -> v1::RecoverShardResponse;
        fn force_remove(v1::ForceRemoveRequest) -> v1::ForceRemoveResponse;
    }
}

impl PlacementServer {
    async fn plan_recovery(
        &self,
        request: Request<v1::PlanRecoveryRequest>,
    ) -> Result<Response<v1::PlanRecoveryResponse>, Status> {
        let (operation, request) = authorized(request)?;
        let plan = Box::pin(async {
            require_cluster(&self.replicas)?;
            let planned = self
                .replicas
                .plan_recovery(request, &operation.call().deadline);
            planned.await.map_err(|error| failed(error).not_applied())
        });
        Ok(Response::new(operation.run(plan).await?))
    }

    async fn upload_shard(
        &self,
        request: Request<v1::UploadShardRequest>,
    ) -> Result<Response<v1::UploadShardResponse>, Status> {
        let (operation, request) = authorized(request)?;
        let upload = Box::pin(async {
            let stored = self
                .replicas
                .upload_shard(request, &operation.call().deadline);
            stored.await.map_err(|error| failed(error).not_applied())?;
            Ok(v1::UploadShardResponse {})
        });
        Ok(Response::new(operation.run(upload).await?))
    }

    async fn recover_shard(
        &self,
        request: Request<v1::RecoverShardRequest>,
    ) -> Result<Response<v1::RecoverShardResponse>, Status> {
        let (operation, request) = authorized(request)?;
        let change = Box::pin(async {
            let recovered = self
                .replicas
                .recover_shard(request, &operation.call().deadline);
            recovered.await.map_err(failed)?;
            Ok(v1::RecoverShardResponse {})
        });
        run_change(&self.replicas, &operation, change).await
    }

    async fn set_placement(
        &self,
        request: Request<v1::SetPlacementRequest>,
    ) -> Result<Response<v1::SetPlacementResponse>, Status> {
        let (operation, request) = authorized(request)?;
        let change = Box::pin(async {
            let is_allowed = self.allows_memory_engine || self.replicas.is_durable();
            if !is_allowed && request.replicas.is_some_and(|replicas| replicas > 0) {
                let why = format!("placement {MEMORY_ENGINE_REFUSAL}");
                return Err(Error::new(reason::MEMBERSHIP, why).not_applied());
            }
            self.replicas.set_placement(request).await.map_err(failed)
        });
        run_change(&self.replicas, &operation, change).await
    }

    async fn force_remove(
        &self,
        request: Request<v1::ForceRemoveRequest>,
    ) -> Result<Response<v1::ForceRemoveResponse>, Status> {
        let (operation, v1::ForceRemoveRequest { name, id }) = authorized(request)?;
        let change = Box::pin(async {
            let removed = self
                .replicas
                .remove_forcibly(named("name", &name)?, id)
                .await;
            removed.map_err(failed)?;
            Ok(v1::ForceRemoveResponse {})
        });
        run_change(&self.replicas, &operation, change).await
    }
}

/// Runs a change until the deadline. After that its outcome is unknown, and a retry is safe.
async fn run_change<T: Answered>(
    replicas: &Replicas,
    operation: &Arc<Operation>,
    change: impl Future<Output = Result<T, Error>>,
) -> Result<Response<T>, Status> {
    let change = async {
        require_cluster(replicas)?;
        change
            .await
            .map_err(|error| sent_to_leader(replicas, error))
    };
    Ok(Response::new(operation.run(change).await?))
}

/// Fails on a node that has not joined, so that the client tries its other endpoints.
fn require_cluster(replicas: &Replicas) -> Result<(), Error> {
    match replicas.peers() {
        Some(_) => Ok(()),
        None => Err(members::not_participating(replicas).not_applied()),
    }
}

fn sent_to_leader(replicas: &Replicas, error: Error) -> Error {
    if error.code() != Code::Unavailable {
        return error;
    }
    let leader = replicas
        .first()
        .and_then(|first| first.leader())
        .filter(|leader| !leader.is_self);
    let member = leader.and_then(|leader| replicas.peers()?.member(leader.id));
    error.with_leader(member.map(|member| member.client_address))
}

fn named<'a>(field: &'static str, text: &'a str) -> Result<&'a str, Error> {
    if text.is_empty() {
        Err(Error::field(field, "must not be empty").not_applied())
    } else {
        Ok(text)
    }
}

/// A change has several steps, so only one that never started is known not to have been applied.
fn failed(error: ChangeError) -> Error {
    let error = match error {
        ChangeError::Write(error) => return error.into(),
        other => other,
    };
    let converted = Error::new(error.reason().to_owned(), error.to_string());
    match error {
        ChangeError::NoMember(_) => converted.not_applied(),
        _ => converted.maybe_applied(),
    }
}

fn not_saved(error: SaveError) -> Error {
    match error {
        SaveError::NotReady(why) => Error::not_ready(Some(why)),
        SaveError::Stalled | SaveError::Gone => Error::new(reason::DEADLINE, error.to_string()),
        SaveError::Io(error) => Error::internal("failed to save the snapshot", error),
    }
}
