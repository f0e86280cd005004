//! The `holdfast` and `holdfastd` commands.

pub(crate) mod bundle;
pub(crate) mod commands;
pub(crate) mod configuration;
pub(crate) mod first_run;
