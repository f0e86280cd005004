//! The operations of [`Cache`](crate::facade::Cache) that combine several of its parts.

pub(crate) mod inspect;
pub(crate) mod preview;
pub mod relayed;
pub(crate) mod scan;
pub(crate) mod stats;
pub(crate) mod txn;
pub(crate) mod variants;
