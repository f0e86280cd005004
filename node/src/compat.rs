//! The paths that were public in release d655ef6. New code uses the paths on the right.

pub use crate::{
    api::{diagnosis, peer as peers, ready},
    cli::dev,
    net::{self as serve, tls},
    policy::{accept as wanted, glob, rules},
    request::{self as operation, auth as access},
    server as node,
    telemetry::{methods, metrics},
    upstream::{secret, template},
};

pub mod doors {
    pub use crate::{api::grpc, config::Cachish};
}
