//! Decides which commands the leader accepts.

mod disk;
pub(crate) mod quota;
