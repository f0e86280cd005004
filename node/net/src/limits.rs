//! Per-client limits on connections, time and bytes. They bound how long a slow, silent or hostile
//! client can hold resources.

use std::time::Duration;

/// The `limits` section of the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of client connections. A low open file limit reduces it.
    pub max_connections: usize,
    /// Concurrent requests per connection. A client library shares one among all its callers.
    pub max_concurrent_streams: u32,
    /// Header bytes per request, as HTTP/2 counts them (RFC 9113 §6.5.2).
    pub max_header_bytes: u32,
    /// The timeout from accepting a connection to its first request, including TLS.
    pub handshake_timeout: Duration,
    /// The timeout from a request's headers to its last byte.
    pub request_timeout: Duration,
    /// How long a response may stay unread after the request's deadline.
    pub send_timeout: Duration,
    /// The timeout for a connection without requests. Clients reconnect transparently.
    pub idle_timeout: Duration,
    /// The age at which even a busy connection is shut down gracefully, so that clients discover
    /// new nodes and certificates. `None` means no limit.
    pub max_connection_age: Option<Duration>,
    /// How long requests may continue after `max_connection_age`.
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
