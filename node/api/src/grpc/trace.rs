//! Continues a client's trace in the peer requests made for it. Spans hold no keys or values.

use std::task::{Context, Poll};

use futures::{FutureExt as _, future::Inspect};
use holdfast_error::Code;
use holdfast_raft::task;
use holdfast_telemetry::{
    request,
    trace::{Trace, Within},
};
use tonic::Status;
use tower::{Layer, Service};

/// Creates spans for peer requests that belong to a trace, which heartbeats do not.
#[derive(Debug, Clone, Copy)]
pub struct TraceLayer;

#[derive(Debug, Clone)]
pub struct Traced<S> {
    inner: S,
}

/// Records the outcome of a request.
type ResponseObserver<R, E> = fn(&Result<http::Response<R>, E>);

impl<S> Layer<S> for TraceLayer {
    type Service = Traced<S>;

    fn layer(&self, inner: S) -> Traced<S> {
        Traced { inner }
    }
}

impl<S, B, R> Service<http::Request<B>> for Traced<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Within<Inspect<S::Future, ResponseObserver<R, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let method = request.uri().path().trim_start_matches('/');
        let trace = Trace::of_peer(request.headers(), || request::span(method));
        let answer = trace.enter(|| self.inner.call(request));
        trace.within(answer.inspect(answered))
    }
}

fn answered<R, E>(answer: &Result<http::Response<R>, E>) {
    let span = task::request_span();
    if let Ok(answer) = answer
        && !span.is_none()
    {
        let status = answer.extensions().get::<Status>();
        let code = status.map_or(Code::Ok, |status| status.code().into());
        request::ended(&span, code, "");
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use holdfast_telemetry::trace;
    use tower::{ServiceBuilder, ServiceExt, service_fn};

    use super::*;

    #[tokio::test]
    async fn request_propagates_the_callers_trace() {
        let handler = service_fn(|_: http::Request<()>| async {
            Ok::<_, Infallible>(http::Response::new(trace::headers()))
        });
        let stack = ServiceBuilder::new().layer(TraceLayer).service(handler);
        for parent in [
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00",
        ] {
            let mut request = http::Request::new(());
            request
                .headers_mut()
                .insert("traceparent", parent.parse().unwrap());
            let passed_on = stack.clone().oneshot(request).await.unwrap();
            assert_eq!(passed_on.into_body()["traceparent"], parent);
        }
    }
}
