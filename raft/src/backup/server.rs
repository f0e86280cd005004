//! The gRPC service through which other nodes save and recover shards, served on the peer listener.

use std::sync::Arc;

use holdfast_proto::peer::{self as wire, Header, backup_service_server::BackupService};
use tonic::{Request, Response, Status};

use super::{
    save::holder,
    shards::{founder::Founder, survey, upload},
    transfers::{IDLE_MAX, TransferDirs},
};
use crate::{
    cluster::local::{LocalNode, OpenReplicas},
    runtime::task::{Tasks, every},
    storage::space::DiskSpace,
};

pub struct BackupServer {
    local: Arc<LocalNode>,
    space: Arc<DiskSpace>,
    tasks: Tasks,
    checkpoints: TransferDirs,
    founder: Arc<Founder>,
}

holdfast_proto::serve! {
    impl BackupService for BackupServer {
        fn take_checkpoint(wire::TakeCheckpointRequest) -> wire::TakeCheckpointResponse;
        fn read_checkpoint(wire::ReadCheckpointRequest) -> wire::ReadCheckpointResponse;
        fn hold_checkpoints(wire::HoldCheckpointsRequest) -> wire::HoldCheckpointsResponse;
        fn survey_shards(wire::SurveyShardsRequest) -> wire::SurveyShardsResponse;
        fn store_upload(wire::StoreUploadRequest) -> wire::StoreUploadResponse;
        fn found_shard(wire::FoundShardRequest) -> wire::FoundShardResponse;
    }
}

impl BackupServer {
    pub(crate) fn new(local: Arc<LocalNode>, space: Arc<DiskSpace>, tasks: Tasks) -> Self {
        Self {
            checkpoints: TransferDirs::new(local.clock().clone()),
            founder: Arc::new(Founder::new(local.clone())),
            local,
            space,
            tasks,
        }
    }

    /// Deletes the files of abandoned backups and uploads. Never returns.
    pub(crate) async fn expire(self: Arc<Self>) {
        self.local.until_opened().await.routes.until_placed().await;
        let mut every = every(IDLE_MAX / 4);
        loop {
            every.tick().await;
            self.checkpoints.expire();
            self.founder.uploads.expire();
        }
    }

    fn check(&self, header: Option<&Header>) -> Result<&OpenReplicas, Status> {
        let not_formed = || Status::unavailable("this node does not belong to a cluster yet");
        let opened = self.local.opened().ok_or_else(not_formed)?;
        opened.peers.check(header)?;
        Ok(opened)
    }

    async fn take_checkpoint(
        &self,
        request: Request<wire::TakeCheckpointRequest>,
    ) -> Result<Response<wire::TakeCheckpointResponse>, Status> {
        let request = request.into_inner();
        let opened = self.check(request.header.as_ref())?;
        Ok(Response::new(wire::TakeCheckpointResponse {
            header: None,
            shard: Some(holder::take(opened, &self.checkpoints, &request).await?),
            engine: opened.parts.stores.engine_version().into(),
        }))
    }

    async fn read_checkpoint(
        &self,
        request: Request<wire::ReadCheckpointRequest>,
    ) -> Result<Response<wire::ReadCheckpointResponse>, Status> {
        let request = request.into_inner();
        self.check(request.header.as_ref())?;
        Ok(Response::new(wire::ReadCheckpointResponse {
            header: None,
            data: holder::read(&self.checkpoints, request).await?.into(),
        }))
    }

    async fn hold_checkpoints(
        &self,
        request: Request<wire::HoldCheckpointsRequest>,
    ) -> Result<Response<wire::HoldCheckpointsResponse>, Status> {
        let request = request.into_inner();
        self.check(request.header.as_ref())?;
        if request.releases {
            self.checkpoints.release(request.backup_id);
        } else {
            self.checkpoints.renew(request.backup_id);
        }
        Ok(Response::new(wire::HoldCheckpointsResponse::default()))
    }

    async fn survey_shards(
        &self,
        request: Request<wire::SurveyShardsRequest>,
    ) -> Result<Response<wire::SurveyShardsResponse>, Status> {
        let request = request.into_inner();
        let opened = self.check(request.header.as_ref())?;
        let (epochs, disk_quota) = (&self.founder.epochs, self.space.max_bytes());
        let surveyed = survey::describe(opened, epochs, request.shards, disk_quota).await;
        surveyed.map(Response::new).map_err(refused)
    }

    async fn store_upload(
        &self,
        request: Request<wire::StoreUploadRequest>,
    ) -> Result<Response<wire::StoreUploadResponse>, Status> {
        let request = request.into_inner();
        let opened = self.check(request.header.as_ref())?;
        let part = request.upload.unwrap_or_default();
        upload::store(opened, &self.founder.uploads, part)
            .await
            .map_err(refused)?;
        Ok(Response::new(wire::StoreUploadResponse::default()))
    }

    async fn found_shard(
        &self,
        request: Request<wire::FoundShardRequest>,
    ) -> Result<Response<wire::FoundShardResponse>, Status> {
        let request = request.into_inner();
        self.check(request.header.as_ref())?;
        let founded = self.founder.found(&self.tasks, request).await;
        founded.map_err(refused)?;
        Ok(Response::new(wire::FoundShardResponse::default()))
    }
}

/// The coordinator tells this code from the transport's, and shows the message to the operator.
fn refused(why: impl std::fmt::Display) -> Status {
    Status::aborted(why.to_string())
}
