//! Reads: Get, BatchGet, Scan and Inspect.

pub(crate) mod answer;
pub(crate) mod batch;
pub(crate) mod forward;
pub(crate) mod get;
pub(crate) mod inspect;
pub(crate) mod lookup;
pub(crate) mod options;
pub(crate) mod provenance;
pub(crate) mod scan;
pub(crate) mod wait;
