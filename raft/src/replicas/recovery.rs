//! Recovers shards that have lost their quorum, in a cluster with placement. Any node coordinates.

use holdfast_proto::{
    limits::PEER_MESSAGE_BYTES_MAX, peer::backup_service_server::BackupServiceServer, v1,
};

use super::Replicas;
use crate::{
    backup::{BackupServer, RecoveryCoordinator},
    error::ChangeError,
    runtime::clock::Deadline,
};

impl Replicas {
    /// Returns the service for the peer listener through which other nodes save and recover shards.
    pub fn backup_service(&self) -> BackupServiceServer<BackupServer> {
        BackupServiceServer::from_arc(self.backups.clone())
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
    }

    /// Lists the shards without a quorum and their best sources. Changes nothing.
    pub async fn plan_recovery(
        &self,
        request: v1::PlanRecoveryRequest,
        deadline: &Deadline,
    ) -> Result<v1::PlanRecoveryResponse, ChangeError> {
        RecoveryCoordinator::new(&self.local, deadline)?
            .plan(request)
            .await
    }

    /// Passes a part of a shard's image to its founder.
    pub async fn upload_shard(
        &self,
        request: v1::UploadShardRequest,
        deadline: &Deadline,
    ) -> Result<(), ChangeError> {
        RecoveryCoordinator::new(&self.local, deadline)?
            .upload(request)
            .await
    }

    /// Carries out one shard's part of a plan. Repeat the call while it is unfinished.
    pub async fn recover_shard(
        &self,
        request: v1::RecoverShardRequest,
        deadline: &Deadline,
    ) -> Result<(), ChangeError> {
        RecoveryCoordinator::new(&self.local, deadline)?
            .recover(request)
            .await
    }
}
