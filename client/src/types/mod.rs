//! Request and response values. Nothing here uses the network.

pub(crate) mod answer;
pub(crate) mod lookup;
pub(crate) mod times;
pub(crate) mod value;
