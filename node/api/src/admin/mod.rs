//! The admin listener: probes, metrics, the version and the web UI.
//!
//! `/livez` reports only that the process responds, because a node must not be restarted for
//! lacking a leader or quorum. These routes expose no keys, values or credentials. The UI reads
//! data through the same REST front end as on the client port, behind `guard`.

mod conditions;
mod exposition;
mod guard;
mod page;
mod scrape;

use std::{
    convert::Infallible,
    future::ready,
    sync::Arc,
    task::{Context, Poll},
};

use axum::{
    BoxError, Router,
    body::Body,
    extract::State,
    http::{
        HeaderMap, Request, StatusCode,
        header::{CONTENT_TYPE, VARY},
    },
    response::{IntoResponse, Response},
    routing::get,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_cache::ready::{Checks, Readiness};
use holdfast_cache::tracking::Tracker;
use holdfast_fetch::Refresher;
use holdfast_http::hosts::HostGuard;
use holdfast_net::Listeners;
use holdfast_raft::Replicas;
use holdfast_request::Operations;
use holdfast_telemetry::metrics::Metrics;
use hyper::body::Incoming;
use tower::Service;

pub(crate) use self::exposition::MetricsFormat;
pub use self::{
    conditions::ConditionMonitor,
    guard::{DataPolicy, GuardedFrontEnd},
};

/// These need no credentials on any node, so they answer under any name that a prober or a scraper uses.
const PUBLIC_PATHS: [&str; 5] = ["/livez", "/readyz", "/readyz/write", "/metrics", "/version"];

/// The components that probes and metrics report on.
pub struct AdminState {
    pub metrics: Arc<Metrics>,
    pub replicas: Arc<Replicas>,
    pub readiness: Arc<Readiness>,
    pub listeners: Arc<Listeners>,
    pub operations: Arc<Operations>,
    pub refresher: Arc<Refresher>,
    pub tracker: Arc<Tracker>,
}

/// Serves the admin routes, and passes requests under `/v1/` to the REST front end.
pub struct AdminService<D> {
    own: Router,
    front_end: D,
    hosts: HostGuard,
}

impl<D> AdminService<D> {
    pub fn new(own: Router, front_end: D, hosts: HostGuard) -> Self {
        Self {
            own,
            front_end,
            hosts,
        }
    }
}

impl<D, A> Service<Request<Incoming>> for AdminService<D>
where
    D: Service<Request<Incoming>, Response = Response<A>, Error = Infallible>,
    D::Future: Send + 'static,
    A: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.front_end.poll_ready(context)
    }

    fn call(&mut self, request: Request<Incoming>) -> Self::Future {
        if !PUBLIC_PATHS.contains(&request.uri().path())
            && let Err(refusal) = self.hosts.check(&request)
        {
            return Box::pin(ready(Ok(refusal.map(Body::new))));
        }
        if request.uri().path().starts_with("/v1/") {
            let answer = self.front_end.call(request);
            return Box::pin(async move { Ok(answer.await?.map(Body::new)) });
        }
        Box::pin(self.own.call(request))
    }
}

pub fn router(shown: Arc<AdminState>) -> Router {
    Router::new()
        .route("/livez", get(|| async { "alive" }))
        .route(
            "/readyz",
            get(|State(shown): State<Arc<AdminState>>| async move { probe(&shown.readiness.to_read()) }),
        )
        .route(
            "/readyz/write",
            get(
                |State(shown): State<Arc<AdminState>>| async move { probe(&shown.readiness.to_write()) },
            ),
        )
        .route("/metrics", get(scrape))
        .route("/version", get(version))
        .merge(page::routes())
        .with_state(shown)
}

fn probe(checks: &Checks) -> Response {
    let status = if checks.all_hold() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, format!("{checks}\n")).into_response()
}

async fn scrape(State(shown): State<Arc<AdminState>>, request: HeaderMap) -> Response {
    let format = MetricsFormat::of_request(&request);
    let Some(page) = shown.scrape(format).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let headers = [(CONTENT_TYPE, format.content_type()), (VARY, "accept")];
    (headers, page).into_response()
}

impl AdminState {
    /// Renders all metrics.
    pub(crate) async fn scrape(self: Arc<Self>, format: MetricsFormat) -> Option<String> {
        // Sizes are read from the disk.
        let scraped = holdfast_raft::task::blocking(move || {
            let is_ready = self.readiness.to_read().all_hold();
            let sources = scrape::ScrapeSources {
                replicas: &self.replicas,
                listeners: &self.listeners,
                load: self.operations.load(),
                refresher: &self.refresher,
                tracker: &self.tracker,
                is_ready,
            };
            scrape::render(&self.metrics, sources, format)
        });
        scraped.await.ok()?.ok()
    }
}

async fn version() -> Response {
    let version = serde_json::json!({ "version": env!("CARGO_PKG_VERSION") });
    ([(CONTENT_TYPE, "application/json")], version.to_string()).into_response()
}

#[cfg(test)]
mod tests {
    use holdfast_cache::ready::Check;

    use super::*;

    #[test]
    fn a_probe_fails_with_503() {
        let bad = Checks(vec![Check {
            name: "leader",
            problem: Some("nobody leads: shard 0".into()),
        }]);
        assert_eq!(probe(&bad).status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(probe(&Checks(Vec::new())).status(), StatusCode::OK);
    }
}
