//! Receives another node's report of its reads.

use std::iter;

use bytes::Bytes;
use holdfast_eviction::access_times::ReadReport;
use holdfast_proto::{
    Key,
    peer::{ReportReadsRequest, ReportReadsResponse},
    timeline::Millis,
};
use holdfast_raft::Replica;
use tonic::Status;

use super::ReadTracker;

impl ReadTracker {
    /// Records the reads of a replica's shard, and refreshes the keys that are due.
    pub fn serve_report(
        &self,
        replica: &Replica,
        request: ReportReadsRequest,
    ) -> Result<ReportReadsResponse, Status> {
        let ReportReadsRequest {
            header: _,
            read,
            due,
            read_before,
            read_before_at_ms,
            read_at_ms,
            due_at_ms,
            read_before_rates,
        } = request;
        let report = ReadReport {
            read: checked_reads(read, &read_at_ms)?,
            due: checked_reads(due, &due_at_ms)?,
        };
        // A follower cannot refresh the due keys, and would lose the report.
        if !report.is_empty() && replica.leads().is_none() {
            return Err(Status::unavailable("this node is not the shard's leader"));
        }
        self.receive_access_times(
            replica.shard(),
            &read_before,
            &read_before_at_ms,
            &read_before_rates,
        );
        self.receive_report(report);
        Ok(ReportReadsResponse {
            header: Some(replica.reply()),
            policy_hash: self.node.current_rules().hash(),
        })
    }
}

fn checked_key(bytes: Bytes) -> Result<Key, Status> {
    Key::new(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Validates the keys and pairs them with their read times. A missing time means now.
fn checked_reads(keys: Vec<Bytes>, read_at: &[Millis]) -> Result<Vec<(Key, Millis)>, Status> {
    let times = read_at.iter().copied().chain(iter::repeat(Millis::MAX));
    let reads = keys.into_iter().zip(times);
    reads.map(|(key, at)| Ok((checked_key(key)?, at))).collect()
}
