//! Implements the generated gRPC service traits without `#[async_trait]`.
//!
//! That attribute puts lifetime bounds on each method, and rustc does not cache trait results under such
//! bounds. It would prove anew for each handler that everything it reaches is `Send`, which triples the
//! time to check the server.

use std::pin::Pin;

use tonic::{Response, Status};

/// The future of a method in a generated service trait.
pub type ResponseFuture<'a, T> =
    Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// Implements a generated service trait with the server's inherent `async` methods of the same names.
#[doc(hidden)]
#[macro_export]
macro_rules! serve {
    (impl $service:ident for $server:ty {
        $(type $stream:ident = $stream_type:ty;)*
        $(fn $method:ident($request:ty) -> $response:ty;)*
    }) => {
        impl $service for $server {
            $(type $stream = $stream_type;)*

            $(fn $method<'server, 'call>(
                &'server self,
                request: ::tonic::Request<$request>,
            ) -> $crate::service::ResponseFuture<'call, $response>
            where
                'server: 'call,
            {
                // Without lifetime bounds, unlike its caller.
                fn boxed(
                    server: &$server,
                    request: ::tonic::Request<$request>,
                ) -> $crate::service::ResponseFuture<'_, $response> {
                    Box::pin(server.$method(request))
                }
                boxed(self, request)
            })*
        }
    };
}
