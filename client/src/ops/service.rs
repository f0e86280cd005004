//! Adapts the client's requests to a `tower` service, so that layers can wrap them.

use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tower::Service;

use crate::Error;

/// A `tower` service that sends the request it is called with. Use it to add layers such as rate
/// limits, load shedding or metrics. Each request carries its own client.
///
/// ```no_run
/// use tower::{ServiceBuilder, ServiceExt as _};
///
/// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let calls = ServiceBuilder::new()
///     .map_err(|error: holdfast_client::Error| {
///         eprintln!("{error}");
///         error
///     })
///     .service(holdfast_client::Calls);
///
/// let found = calls.oneshot(client.get("greeting")).await?;
/// println!("{:?}", found.answer.value);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default)]
pub struct Calls;

impl<R, T> Service<R> for Calls
where
    R: IntoFuture<Output = Result<T, Error>>,
    R::IntoFuture: Send + 'static,
{
    type Response = T;
    type Error = Error;
    type Future = BoxFuture<'static, Result<T, Error>>;

    /// The service is always ready, because the nodes reject excess load.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        Box::pin(request.into_future())
    }
}
