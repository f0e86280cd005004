//! The upstream kinds that need no third-party server, and upstream outages.

pub(crate) mod auth;
pub(crate) mod file;
pub(crate) mod file_writers;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod http_requests;
pub(crate) mod loader_examples;
pub(crate) mod outages;
pub(crate) mod rate_limited;
pub(crate) mod secrets;
pub(crate) mod shards;
