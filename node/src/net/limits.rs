//! What whoever connects may take of a node, in connections, time and bytes.
//!
//! Promises that a client that is slow, silent or hostile is over after a bounded time. Must never
//! know who it is.

use std::time::Duration;

/// `limits` of the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Of clients. Fewer where the process may not open so many files.
    pub max_connections: usize,
    /// Requests of one connection at once: a client library has one connection for all its callers.
    pub max_concurrent_streams: u32,
    /// Of one request, as HTTP/2 counts them (RFC 9113 §6.5.2).
    pub max_header_bytes: u32,
    /// From the start of a connection to its first request, TLS included.
    pub handshake_timeout: Duration,
    /// From a request's head to its last byte.
    pub request_timeout: Duration,
    /// How long an answer may wait to be taken once its caller's own time is over.
    pub send_timeout: Duration,
    /// How long a connection may stay that asks nothing: clients dial again without noticing.
    pub idle_timeout: Duration,
    /// After it a connection is asked to leave, also if it is in use: clients find nodes that came
    /// since, and the certificates of now. `None` lets it stay.
    pub max_connection_age: Option<Duration>,
    /// And how long its requests may go on then.
    pub max_connection_age_grace: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_connections: 10_000,
            max_concurrent_streams: 2048,
            max_header_bytes: 16 << 10,
            handshake_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(30),
            send_timeout: Duration::from_secs(60),
            idle_timeout: Duration::from_secs(600),
            max_connection_age: None,
            // No request takes longer.
            max_connection_age_grace: Duration::from_secs(300),
        }
    }
}
