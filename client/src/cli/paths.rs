//! The argument parser for file and directory paths.

use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use holdfast_proto::input::expand_home;

/// Expands a leading `~`, which shells leave alone in `--flag=~/file` and in quoted variables.
pub(super) fn parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path: PathBuf| expand_home(&path))
}
