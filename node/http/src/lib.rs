//! The code that the HTTP front ends share: gRPC, REST, the admin port and the proxy.
//!
//! `layer` admits a request before its body is read, and holds its capacity until the last byte of its response is
//! sent. `hosts` and `browser` keep web pages away from a node without authentication. The other modules parse and
//! format what REST and the proxy have in common.

pub mod admitted;
pub mod browser;
pub mod cache_control;
pub mod cache_status;
pub mod hosts;
pub mod layer;
pub mod problem;
pub mod reconnect;
