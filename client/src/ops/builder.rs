//! The methods that several request builders share.

/// Defines the named setters. `read_timeout` is `timeout` for a builder with read `options`.
macro_rules! setters {
    (consistency) => {
        /// Sets the consistency level. Defaults to [`Consistency::Session`](crate::Consistency::Session).
        pub fn consistency(mut self, consistency: $crate::Consistency) -> Self {
            self.options.consistency = consistency;
            self
        }
    };
    (token) => {
        /// Adds a session token for this call only, on top of the client's own.
        pub fn token(mut self, token: $crate::Token) -> Self {
            self.options.token = Some(token);
            self
        }
    };
    (serve_behind) => {
        /// Returns the available data instead of an error if no replica can satisfy a session or
        /// bounded read in time. [`Replica::stale`](crate::Replica::stale) is then true.
        pub fn serve_behind(mut self) -> Self {
            self.options.on_behind = holdfast_proto::v1::OnBehind::Serve;
            self
        }
    };
    (fail_behind) => {
        /// Fails if no replica can satisfy the read, even on a node in failover mode, which otherwise
        /// serves session reads as [`serve_behind`](Self::serve_behind) does.
        pub fn fail_behind(mut self) -> Self {
            self.options.on_behind = holdfast_proto::v1::OnBehind::Error;
            self
        }
    };
    (timeout) => {
        /// Overrides the client's timeout for this call.
        pub fn timeout(mut self, timeout: std::time::Duration) -> Self {
            self.timeout = Some(timeout);
            self
        }
    };
    (read_timeout) => {
        /// Overrides the client's timeout for this call.
        pub fn timeout(mut self, timeout: std::time::Duration) -> Self {
            self.options.timeout = Some(timeout);
            self
        }
    };
    (tag) => {
        /// Adds a tag of 1 to 256 bytes. An entry can have at most 64 tags.
        pub fn tag(mut self, tag: impl Into<String>) -> Self {
            self.request.tags.push(tag.into());
            self
        }
    };
    (content_type) => {
        pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
            self.request.content_type = content_type.into();
            self
        }
    };
    ($first:ident, $($rest:ident),+) => {
        setters!($first);
        setters!($($rest),+);
    };
}

/// Implements `IntoFuture` through the builder's `send` method.
macro_rules! send_when_awaited {
    ($builder:ty => $response:ty) => {
        impl IntoFuture for $builder {
            type Output = Result<$response, $crate::Error>;
            type IntoFuture = futures::future::BoxFuture<'static, Self::Output>;
            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.send())
            }
        }
    };
}

pub(super) use {send_when_awaited, setters};
