//! The gRPC, REST, Redis and compatibility APIs, and access control.

pub(crate) mod bad_input;
pub(crate) mod cachish;
pub(crate) mod dache;
pub(crate) mod grpc;
pub(crate) mod leases;
pub(crate) mod proxy;
pub(crate) mod read_controls;
pub(crate) mod reconnect;
pub(crate) mod request_paths;
pub(crate) mod resp;
pub(crate) mod rest;
pub(crate) mod rest_txn;
pub(crate) mod scopes;
pub(crate) mod security;
pub(crate) mod txn;
pub(crate) mod watch;
