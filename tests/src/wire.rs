//! A raw gRPC client for one node, with no session, failover or automatic request IDs.
//!
//! During a leader change a node returns UNAVAILABLE. Reads are then retried, and so are mutations
//! that report `applied: no`. Use [`once`](Wire::once) to disable retries.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    reason,
    v1::{
        self, Consistency, cache_service_client::CacheServiceClient, delete_request,
        invalidate_request,
    },
};
use holdfast_raft::Clock;
use tonic::{
    Code, Request, Response, Status,
    transport::{Channel, Endpoint},
};
use tonic_types::StatusExt as _;

use crate::cluster::PATIENCE;

const PAUSE: Duration = Duration::from_millis(50);

/// A raw gRPC client for one node. Clones share the connection.
#[derive(Debug, Clone)]
pub struct Wire {
    stub: CacheServiceClient<Channel>,
    timeout: Duration,
    is_patient: bool,
}

/// The error details of a gRPC status.
#[derive(Debug, Clone)]
pub struct WireError {
    pub code: Code,
    pub reason: String,
    pub message: String,
    pub metadata: HashMap<String, String>,
}

/// A node does not ask this agent to reconnect. tonic would fail the request that follows a GOAWAY.
pub(crate) const USER_AGENT: &str = "holdfast-client/tests";

impl Wire {
    /// Connects lazily. The default deadline is 5 s.
    pub fn to(address: SocketAddr) -> anyhow::Result<Self> {
        let endpoint = Endpoint::new(format!("http://{address}"))?;
        let channel = endpoint.user_agent(USER_AGENT)?.connect_lazy();
        let stub =
            CacheServiceClient::new(channel).max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX);
        Ok(Self {
            stub,
            timeout: Duration::from_secs(5),
            is_patient: true,
        })
    }

    /// The deadline that is sent with every call.
    pub fn within(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Disables retries.
    pub fn once(mut self) -> Self {
        self.is_patient = false;
        self
    }

    pub async fn get(
        &self,
        key: &str,
        consistency: Consistency,
        token: &Bytes,
    ) -> Result<v1::GetResponse, Status> {
        let request = v1::GetRequest {
            key: key.to_owned().into(),
            consistency: consistency.into(),
            token: token.clone(),
            ..Default::default()
        };
        self.send_get(request).await
    }

    pub async fn send_get(&self, request: v1::GetRequest) -> Result<v1::GetResponse, Status> {
        self.patiently(nobody_leads, || {
            let (mut stub, request) = (self.stub.clone(), self.timed(request.clone()));
            async move { stub.get(request).await }
        })
        .await
    }

    /// Makes a SESSION read and returns the state and the value as text.
    pub async fn read(&self, key: &str) -> Result<(v1::State, String), Status> {
        let read = self.get(key, Consistency::Session, &Bytes::new()).await?;
        Ok((state(&read), text(&read)))
    }

    pub async fn inspect(&self, key: &str) -> Result<v1::InspectResponse, Status> {
        let request = v1::InspectRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        self.stub
            .clone()
            .inspect(self.timed(request))
            .await
            .map(Response::into_inner)
    }

    pub async fn set(
        &self,
        key: &str,
        value: &str,
        id: Option<v1::RequestId>,
    ) -> Result<v1::SetResponse, Status> {
        let request = v1::SetRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            request_id: id,
            ..Default::default()
        };
        self.send_set(request).await
    }

    pub async fn send_set(&self, request: v1::SetRequest) -> Result<v1::SetResponse, Status> {
        self.patiently(did_not_happen, || {
            let (mut stub, request) = (self.stub.clone(), self.timed(request.clone()));
            async move { stub.set(request).await }
        })
        .await
    }

    pub async fn delete(
        &self,
        key: &str,
        id: Option<v1::RequestId>,
    ) -> Result<v1::DeleteResponse, Status> {
        let target = delete_request::Target::Key(key.to_owned().into());
        self.delete_of(target, id).await
    }

    pub async fn delete_of(
        &self,
        target: delete_request::Target,
        id: Option<v1::RequestId>,
    ) -> Result<v1::DeleteResponse, Status> {
        let request = v1::DeleteRequest {
            target: Some(target),
            request_id: id,
        };
        self.patiently(did_not_happen, || {
            let (mut stub, request) = (self.stub.clone(), self.timed(request.clone()));
            async move { stub.delete(request).await }
        })
        .await
    }

    pub async fn invalidate(
        &self,
        key: &str,
        id: Option<v1::RequestId>,
    ) -> Result<v1::InvalidateResponse, Status> {
        let target = invalidate_request::Target::Key(key.to_owned().into());
        self.invalidate_of(target, id).await
    }

    pub async fn invalidate_of(
        &self,
        target: invalidate_request::Target,
        id: Option<v1::RequestId>,
    ) -> Result<v1::InvalidateResponse, Status> {
        let request = v1::InvalidateRequest {
            target: Some(target),
            request_id: id,
        };
        self.patiently(did_not_happen, || {
            let (mut stub, request) = (self.stub.clone(), self.timed(request.clone()));
            async move { stub.invalidate(request).await }
        })
        .await
    }

    /// Again for as long as `passes` says of each answer that the next may be another.
    async fn patiently<T, F>(
        &self,
        passes: fn(&Status) -> bool,
        call: impl Fn() -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let patience = Clock::system().deadline(PATIENCE.max(self.timeout));
        loop {
            match call().await {
                Err(status) if self.is_patient && passes(&status) && !patience.has_passed() => {
                    tokio::time::sleep(PAUSE).await
                }
                outcome => return outcome.map(Response::into_inner),
            }
        }
    }

    fn timed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }
}

impl WireError {
    pub fn of(status: &Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info();
        Self {
            code: status.code(),
            reason: info.map(|info| info.reason.clone()).unwrap_or_default(),
            message: status.message().to_owned(),
            metadata: info.map(|info| info.metadata.clone()).unwrap_or_default(),
        }
    }

    /// A metadata value, or the empty string if it is absent.
    pub fn metadata(&self, name: &str) -> &str {
        self.metadata
            .get(name)
            .map(String::as_str)
            .unwrap_or_default()
    }
}

/// A mutation that may happen later.
fn did_not_happen(status: &Status) -> bool {
    status.code() == Code::Unavailable
        && WireError::of(status).metadata(reason::APPLIED) == reason::APPLIED_NO
}

/// A read that needs the leader, or what only it has.
fn nobody_leads(status: &Status) -> bool {
    [reason::NO_LEADER, reason::NO_QUORUM, reason::BEHIND].contains(&&*WireError::of(status).reason)
}

/// The response's value as text; empty for a miss.
pub fn text(response: &v1::GetResponse) -> String {
    let value = response
        .answer
        .as_ref()
        .and_then(|answer| answer.value.clone());
    String::from_utf8_lossy(&value.unwrap_or_default()).into_owned()
}

pub fn state(response: &v1::GetResponse) -> v1::State {
    response
        .answer
        .as_ref()
        .map(v1::Answer::state)
        .unwrap_or_default()
}
