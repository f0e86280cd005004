//! Exchanges reports with the other members' Redis listeners, periodically and whenever this node's
//! report changes. A member without the service is never named.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use holdfast_proto::peer::{
    IntroduceRequest, IntroduceResponse, RedisNode,
    redis_discovery_service_server::{RedisDiscoveryService, RedisDiscoveryServiceServer},
};
use holdfast_raft::{CallError, task};
use tokio::net::TcpStream;
use tonic::{Code, Request, Response, Status};

use super::{Discovery, Endpoint, askers::Askers, clients::ADDRESS_LIFETIME, naming::Peer};

const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while this node has no leader, or knows nothing about the peer.
const URGENT_INTERVAL: Duration = Duration::from_millis(200);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an address's first request waits for the peers. Clients' timeouts start at 0.5 s.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

holdfast_proto::serve! {
    impl RedisDiscoveryService for Discovery {
        fn introduce(IntroduceRequest) -> IntroduceResponse;
    }
}

impl Discovery {
    /// Builds the service for the peer listener.
    pub fn peer_service(self: Arc<Self>) -> RedisDiscoveryServiceServer<Self> {
        RedisDiscoveryServiceServer::from_arc(self)
    }

    /// Keeps the reports and the named node up to date. Never returns.
    pub(crate) async fn run(&self) {
        let mut interval = task::every(UPDATE_INTERVAL);
        let mut exchanges = FuturesUnordered::new();
        self.state.lock().exchanging.clear();
        let mut sent = BTreeMap::<u64, (Duration, RedisNode)>::new();
        loop {
            tokio::select! {
                _ = interval.tick() => {}
                Some(id) = exchanges.next() => {
                    self.state.lock().exchanging.remove(&id);
                    continue;
                }
            }
            let members = self.other_members();
            sent.retain(|id, _| members.contains(id));
            self.state.lock().peers.retain(|id, _| members.contains(id));
            self.renew_map_askers(&members);
            let (own, now) = (self.update(), self.now());
            for id in members {
                let period = self.exchange_interval(id);
                let latest = sent.get(&id);
                let is_due =
                    latest.is_none_or(|(at, reported)| *reported != own || now >= *at + period);
                if is_due && self.state.lock().exchanging.insert(id) {
                    sent.insert(id, (now, own.clone()));
                    exchanges.push(self.exchange(id));
                }
            }
        }
    }

    pub(super) async fn introduce_to_all(&self) {
        let members = self.other_members().into_iter();
        join_all(members.map(|id| self.introduce_to(id, FIRST_REQUEST_TIMEOUT))).await;
    }

    fn other_members(&self) -> Vec<u64> {
        let is_active = self.replicas.why_retired().is_none();
        let Some(peers) = self.replicas.peers().filter(|_| is_active) else {
            return Vec::new();
        };
        let ids = peers.members().into_iter().map(|member| member.id);
        ids.filter(|&id| id != peers.identity().node_id).collect()
    }

    fn exchange_interval(&self, id: u64) -> Duration {
        let state = self.state.lock();
        if state.own.leader != 0 && state.peers.get(&id).is_some_and(Peer::is_known) {
            EXCHANGE_INTERVAL
        } else {
            URGENT_INTERVAL
        }
    }

    /// Exchanges reports with a member. If that fails without a leader, finds out whether the member
    /// has stopped. Returns `id`.
    async fn exchange(&self, id: u64) -> u64 {
        if self.introduce_to(id, EXCHANGE_TIMEOUT).await {
            return id;
        }
        let endpoint = {
            let state = self.state.lock();
            let report = state.peers.get(&id).and_then(|peer| peer.report.as_ref());
            report.filter(|_| state.own.leader == 0).map(Endpoint::of)
        };
        let is_stopped = match endpoint {
            Some(endpoint) => refuses_connections(endpoint).await,
            None => false,
        };
        if let Some(peer) = self.state.lock().peers.get_mut(&id) {
            peer.is_stopped = is_stopped;
        }
        id
    }

    /// Returns whether the member responded.
    async fn introduce_to(&self, id: u64, timeout: Duration) -> bool {
        let Some(peers) = self.replicas.peers() else {
            return false;
        };
        let request = {
            let mut state = self.state.lock();
            let has_renewals = state.unrenewed.remove(&id);
            let report = state.peers.get(&id).and_then(|peer| peer.report.as_ref());
            // A peer that has not reported yet may already be named elsewhere.
            let is_unknown = !state.peers.get(&id).is_some_and(Peer::is_known);
            let news = |askers: &Askers, reported: Option<u64>| {
                if is_unknown || reported.is_some_and(|digest| digest != askers.digest()) {
                    askers.list(self.now())
                } else {
                    Vec::new()
                }
            };
            IntroduceRequest {
                header: None,
                node: Some(state.own.clone()),
                askers: news(&state.askers, report.map(|it| it.askers_digest)),
                map_askers: if has_renewals {
                    state.map_askers.list(self.now())
                } else {
                    news(&state.map_askers, report.map(|it| it.map_askers_digest))
                },
            }
        };
        let deadline = self.replicas.clock().deadline(timeout);
        let call = Box::pin(peers.call(peers.header(id, 0), &deadline, request));
        match call.await {
            Ok(response) => self.record(id, response.node),
            Err(CallError::Refused(status)) if status.code() == Code::Unimplemented => {
                self.record(id, None);
            }
            Err(_) => return false,
        }
        true
    }

    async fn introduce(
        &self,
        request: Request<IntroduceRequest>,
    ) -> Result<Response<IntroduceResponse>, Status> {
        let request = request.into_inner();
        let peers = self
            .replicas
            .peers()
            .ok_or_else(|| Status::unavailable("this node does not belong to a cluster yet"))?;
        let from = peers.check(request.header.as_ref())?.from;
        self.record(from, request.node);
        {
            let (mut state, now) = (self.state.lock(), self.now());
            state.askers.merge(&request.askers, now, Duration::MAX);
            state
                .map_askers
                .merge(&request.map_askers, now, ADDRESS_LIFETIME);
        }
        Ok(Response::new(IntroduceResponse {
            header: None,
            node: Some(self.update()),
        }))
    }

    fn record(&self, id: u64, report: Option<RedisNode>) {
        let peer = Peer {
            is_unlisted: report.is_none(),
            report,
            heard_at: self.now(),
            is_stopped: false,
        };
        self.state.lock().peers.insert(id, peer);
    }
}

/// Returns whether the host is reachable and nothing listens on the port. A failed peer call does not
/// tell that from a partition.
async fn refuses_connections(endpoint: Endpoint) -> bool {
    let Ok(port) = u16::try_from(endpoint.port) else {
        return false;
    };
    let connect = TcpStream::connect((endpoint.host, port));
    let connected = tokio::time::timeout(PROBE_TIMEOUT, connect).await;
    matches!(connected, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}
