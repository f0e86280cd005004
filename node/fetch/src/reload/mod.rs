//! Brings stored entries in line with reloaded policies and upstreams.

pub mod extend;
pub(crate) mod forbidden;
pub(crate) mod outdated;
