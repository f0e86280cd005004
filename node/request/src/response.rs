//! The metrics label and buffer size of each response type.

use holdfast_proto::v1;
use prost::Message as _;

/// A response that an operation can record and reserve buffer space for.
pub trait Answered {
    /// Returns the `state` label in metrics, or an empty string if the response has none.
    fn state(&self) -> &'static str {
        ""
    }

    /// Returns the buffer space to reserve. Zero if the number of responses is bound enough.
    fn bytes(&self) -> usize {
        0
    }

    /// Returns the answer of a response that reads one key.
    fn sole_answer(&mut self) -> Option<&mut v1::Answer> {
        None
    }

    /// Returns whether this part is known to end its stream.
    fn is_last(&self) -> bool {
        false
    }

    /// Returns the results of a response that reads many keys, for the hit ratio.
    fn batch_results(&self) -> Option<&[v1::BatchGetResult]> {
        None
    }

    /// Returns the answers of an atomic read, for the hit ratio.
    fn answers(&self) -> &[v1::Answer] {
        &[]
    }
}

impl Answered for v1::Answer {
    fn state(&self) -> &'static str {
        let name = self.state().as_str_name();
        name.strip_prefix("STATE_").unwrap_or(name)
    }

    fn bytes(&self) -> usize {
        self.encoded_len()
    }
}

impl Answered for v1::GetResponse {
    fn state(&self) -> &'static str {
        self.answer.as_ref().map_or("", Answered::state)
    }

    fn sole_answer(&mut self) -> Option<&mut v1::Answer> {
        self.answer.as_mut()
    }

    fn bytes(&self) -> usize {
        self.encoded_len()
    }
}

/// A response with details for its front end.
impl<T> Answered for (v1::GetResponse, T) {
    fn state(&self) -> &'static str {
        self.0.state()
    }

    fn bytes(&self) -> usize {
        self.0.bytes()
    }

    fn sole_answer(&mut self) -> Option<&mut v1::Answer> {
        self.0.sole_answer()
    }
}

impl Answered for v1::BatchGetResponse {
    fn batch_results(&self) -> Option<&[v1::BatchGetResult]> {
        Some(&self.results)
    }

    fn bytes(&self) -> usize {
        self.encoded_len()
    }
}

impl Answered for v1::AtomicGetResponse {
    fn answers(&self) -> &[v1::Answer] {
        &self.answers
    }

    fn bytes(&self) -> usize {
        self.encoded_len()
    }
}

impl Answered for v1::ScanResponse {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }

    fn is_last(&self) -> bool {
        self.replica.is_some()
    }
}

/// Its calls are counted individually.
impl Answered for v1::ExchangeResponse {}
impl Answered for v1::SetResponse {}
impl Answered for v1::CompleteLeaseResponse {}
impl Answered for v1::AbandonLeaseResponse {}
impl Answered for v1::DiagnoseResponse {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }
}

impl Answered for v1::WatchResponse {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }
}

impl Answered for v1::InspectResponse {}
impl Answered for v1::WatchMembersResponse {}
impl Answered for v1::PreviewResponse {}
impl Answered for v1::RefreshResponse {}
impl Answered for v1::ListResponse {}
impl Answered for v1::SuggestLifetimesResponse {}
impl Answered for v1::PauseResponse {}
impl Answered for v1::ResumeResponse {}
impl Answered for v1::StatusResponse {}
impl Answered for v1::AddMemberResponse {}
impl Answered for v1::PromoteResponse {}
impl Answered for v1::RemoveResponse {}
impl Answered for v1::ForceRemoveResponse {}
impl Answered for v1::TransferLeaderResponse {}
impl Answered for v1::DrainResponse {}
impl Answered for v1::SetPlacementResponse {}
impl Answered for v1::PlanRecoveryResponse {}
impl Answered for v1::UploadShardResponse {}
impl Answered for v1::RecoverShardResponse {}
impl Answered for v1::SaveSnapshotResponse {}
