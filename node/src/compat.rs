//! The paths that were public in release d655ef6. New code uses the paths on the left.

pub use crate::{
    api::{diagnosis, peer as peers, ready},
    cli::dev,
    net as serve,
    policy::{glob, rules},
    request::{self as operation, auth as access},
    server as node,
    telemetry::{methods, metrics},
    upstream::{secret, template},
};

pub mod doors {
    pub use crate::{api::grpc, config::Cachish};
}

pub mod tls {
    pub use crate::net::tls::{ListenerTls as Accepted, *};
}

pub mod wanted {
    pub use crate::policy::accept::{AcceptRules as Wanted, PreviousValue as Before, *};
}
