//! Stops a request that has come back to its proxy (RFC 8586), as when the nodes resolve the origin's name as
//! the clients do.
//!
//! Only a request for the origin's own name is marked. The proxy's own call is one, unless the upstream sets
//! `Host`. All other requests reach the origin unchanged.

use holdfast_http::problem;
use holdfast_upstream::http::headers;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use serde_json::Map;
use tonic::body::Body;

use super::{ProxiedRequest, Proxy, own_host};

static CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");

impl Proxy {
    /// Marks a request that may go to the origin, or refuses it if it has this proxy's mark.
    pub(super) fn check_for_loop(
        &self,
        request: &mut ProxiedRequest,
    ) -> Result<(), Box<Response<Body>>> {
        if !own_host(&request.head).is_some_and(|host| request.http().is_named(&host)) {
            return Ok(());
        }
        let peers = self.node.replicas.peers();
        let cluster = peers.map(|peers| peers.identity().cluster_id.clone());
        let mark = format!("holdfast-{}-{}", cluster.unwrap_or_default(), self.name);
        let headers = &mut request.head.headers;
        if headers::members(headers, &CDN_LOOP).any(|member| member == mark.as_bytes()) {
            let detail = "The upstream's `url` leads back to this proxy. Let the nodes resolve its host to the origin itself.";
            let title = "The request is in a loop.";
            return Err(
                problem::problem(StatusCode::LOOP_DETECTED, title, detail, Map::new()).into(),
            );
        }
        if let Ok(mark) = HeaderValue::try_from(mark) {
            headers.append(&CDN_LOOP, mark);
        }
        Ok(())
    }
}
