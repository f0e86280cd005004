//! The rules that relate a cluster to those that came before it. They make no requests.

pub(crate) mod copies;
pub(crate) mod directory;
pub(crate) mod epoch;
pub(crate) mod foreign_nodes;
pub(crate) mod sightings;
pub(crate) mod source;
