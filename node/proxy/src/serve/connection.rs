//! Takes the requests of one connection through the proxy's stages.
//!
//! Without a body, all stages up to a fresh hit are synchronous, so such a hit needs no future, and holds
//! nothing that other connections share.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    sync::Arc,
};

use arc_swap::Guard;
use futures::future::{BoxFuture, Either};
use holdfast_http::{
    browser::{SANDBOX_POLICY, is_cross_origin},
    hosts::HostGuard,
    layer::ResponseBody,
    problem,
};
use holdfast_net::Caller;
use holdfast_request::HttpSession;
use holdfast_telemetry::{metrics::proxy::ProxyOutcome, trace::Trace};
use holdfast_upstream::http::reverse::links;
use http::{
    HeaderValue, Request, Response,
    header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE},
    request::Parts,
};
use hyper::body::Incoming;
use tonic::body::Body;

use super::{
    ProxiedRequest, ProxiedResponse, Proxy, ProxyError, cached::CachedRead,
    caller_body::CallerBody, treatment::Treatment, upload,
};
use crate::serve::own_host;

type Served = Result<Response<ResponseBody>, Infallible>;
type ServeFuture = Either<Ready<Served>, BoxFuture<'static, Served>>;

/// One caller's connection to a proxy.
pub struct ProxyConnection {
    proxy: Arc<Proxy>,
    session: HttpSession,
    hosts: HostGuard,
}

/// The first asynchronous stage of an admitted request.
enum NextStage {
    Receive(CallerBody),
    Run(Treatment),
}

impl ProxyConnection {
    pub fn new(proxy: &Arc<Proxy>, caller: &Caller, hosts: HostGuard) -> Arc<Self> {
        Arc::new(Self {
            session: HttpSession::new(&proxy.node.operations, caller),
            proxy: proxy.clone(),
            hosts,
        })
    }

    pub fn serve(self: &Arc<Self>, request: Request<Incoming>) -> ServeFuture {
        if let Err(refusal) = self.hosts.check_with(&request, || self.origin_hosts()) {
            return self.at_once(self.refuse(*refusal), &Trace::Outside);
        }
        if is_cross_origin(&request) {
            return self.at_once(self.refuse(problem::cross_origin()), &Trace::Outside);
        }
        let (head, body) = request.into_parts();
        let body = CallerBody::of(&head, body, &self.proxy.node.operations);
        let trace = Trace::of_client(&head.headers, || {
            holdfast_telemetry::request::proxy_span(&self.proxy.name, &head.method)
        });
        let begun = trace.enter(|| self.begin(head, body, &trace));
        begun.unwrap_or_else(|refusal| self.at_once(self.refuse(*refusal), &trace))
    }

    /// Returns the origin's names, under which clients may address the proxy.
    fn origin_hosts(&self) -> Vec<String> {
        let rules = self.proxy.cache.rules();
        let mut proxies = rules.policy_set().node.proxies.iter();
        let own = proxies.find(|settings| settings.name == self.proxy.name);
        let http = own.and_then(|settings| rules.upstream(&settings.upstream)?.http());
        http.map_or_else(Vec::new, |http| http.credentials.hosts())
    }

    fn begin(
        self: &Arc<Self>,
        head: Parts,
        body: Option<CallerBody>,
        trace: &Trace,
    ) -> Result<ServeFuture, Box<Response<Body>>> {
        let mut request = self.proxy.admit(&self.session, head)?;
        let next = match body {
            None => NextStage::Run(request.decide(&self.proxy)?),
            Some(body) => NextStage::Receive(body),
        };
        if let NextStage::Run(treatment) = next
            && let Some(hit) = self.fresh_hit(&request, treatment, trace)
        {
            return Ok(self.at_once(hit, trace));
        }
        // A thread has only a few guards that leave the reference count alone.
        request.rules = Guard::from_inner(Arc::clone(&request.rules));
        let (connection, trace) = (self.clone(), trace.clone());
        Ok(Either::Right(Box::pin(async move {
            let served = connection.resume(&mut request, next, &trace).await;
            let response = served.unwrap_or_else(|refusal| connection.refuse(*refusal));
            holdfast_telemetry::request::responded(trace.span(), response.status());
            Ok(response)
        })))
    }

    fn fresh_hit(
        &self,
        request: &ProxiedRequest,
        treatment: Treatment,
        trace: &Trace,
    ) -> Option<Response<ResponseBody>> {
        if treatment != Treatment::Cache {
            return None;
        }
        let hit = CachedRead::new(&self.proxy, request, trace).fresh_hit()?;
        Some(self.finish(request, Ok(hit)))
    }

    async fn resume(
        &self,
        request: &mut ProxiedRequest,
        next: NextStage,
        trace: &Trace,
    ) -> Result<Response<ResponseBody>, Box<Response<Body>>> {
        let (treatment, upload, streamed) = match next {
            NextStage::Run(treatment) => (treatment, None, None),
            NextStage::Receive(body) => {
                let received = Box::pin(trace.clone().within(upload::receive(request, body)));
                let (upload, streamed) = received.await.map_err(problem::of)?;
                let treatment = trace.enter(|| request.decide(&self.proxy))?;
                if let Some(hit) = trace.enter(|| self.fresh_hit(request, treatment, trace)) {
                    return Ok(hit);
                }
                (treatment, Some(upload), streamed)
            }
        };
        self.proxy.check_for_loop(request)?;
        let mut proxied = if treatment == Treatment::Cache {
            let read = CachedRead::new(&self.proxy, request, trace);
            read.run(upload).await
        } else {
            let pass = self
                .proxy
                .pass_uncached(request, upload, streamed, treatment);
            Box::pin(trace.clone().within(pass)).await
        };
        self.proxy
            .note_failed_read(request, treatment, proxied.as_mut().ok());
        Ok(self.finish(request, proxied))
    }

    /// Counts the result of a request, and adapts the origin's response to its caller.
    fn finish(
        &self,
        request: &ProxiedRequest,
        result: Result<ProxiedResponse, ProxyError>,
    ) -> Response<ResponseBody> {
        request.count_read(result.as_ref().ok());
        let mut proxied = match result {
            Ok(proxied) => proxied,
            Err(failure) => return self.refuse(failure.into_response()),
        };
        let headers = proxied.response.headers_mut();
        let origin = || own_origin(&request.head, self.session.caller());
        links::localize(headers, origin);
        request.http().localize_paging(headers, origin);
        // A script in the origin's page would have this origin, and with it the upstream's credential.
        if headers.get(CONTENT_TYPE).is_none_or(may_run_scripts) {
            headers.append(CONTENT_SECURITY_POLICY, SANDBOX_POLICY);
        }
        self.proxy.counters.count(proxied.outcome);
        let (response, operation) = (proxied.response, proxied.operation);
        if let Some(operation) = &operation {
            operation.wait_for_client();
        }
        response.map(|body| ResponseBody::new(body, operation))
    }

    fn refuse(&self, refusal: Response<Body>) -> Response<ResponseBody> {
        self.proxy.counters.count(ProxyOutcome::Failed);
        refusal.map(|body| ResponseBody::new(body, None))
    }

    fn at_once(&self, response: Response<ResponseBody>, trace: &Trace) -> ServeFuture {
        holdfast_telemetry::request::responded(trace.span(), response.status());
        self.session.caller().note_ready_response();
        Either::Left(ready(Ok(response)))
    }
}

/// Returns the scheme and host at which the caller reached the proxy, or nothing if it named no host.
fn own_origin(head: &Parts, caller: &Caller) -> String {
    let Some(host) = own_host(head) else {
        return String::new();
    };
    let is_https = caller.remote().is_some_and(|remote| remote.is_encrypted)
        || head
            .headers
            .get("x-forwarded-proto")
            .is_some_and(|scheme| scheme == "https");
    let scheme = if is_https { "https://" } else { "http://" };
    [scheme, host.as_str()].concat()
}

/// Returns true for HTML, XML and SVG, whose types all contain these letters.
fn may_run_scripts(content_type: &HeaderValue) -> bool {
    let text = content_type.as_bytes();
    let is_markup = |pair: &[u8]| matches!(pair, [b'm' | b'M', b'l' | b'L']);
    !text.contains(&b'/') || text.windows(2).any(is_markup)
}
