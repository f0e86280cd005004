//! Parses `cluster.max_feature_level`.

use std::{
    io,
    path::{Path, PathBuf},
};

use holdfast_proto::{
    feature_level::FLOOR,
    input::{decode_text, expand_home},
};
use holdfast_raft::MaxFeatureLevel;

use crate::{
    fields::{Fields, SectionKeys},
    layers::read_bounded,
    tree::Value,
};

const KEY: &str = "max_feature_level";
const FROM_FILE: SectionKeys = SectionKeys::new(&["file"]);
/// A level above this release's is valid, because nodes of a later one may share the configuration.
const LEVEL_MAX: u32 = 9_999;

/// Returns the limit, and the file that holds it if there is one.
pub(crate) fn max_feature_level(fields: &mut Fields<'_>) -> (MaxFeatureLevel, Option<PathBuf>) {
    let Some(tree) = fields.take(KEY) else {
        return (MaxFeatureLevel::Unlimited, None);
    };
    let place = tree.place.clone();
    let mut path = None;
    let limit = match &tree.value {
        Value::Integer(level) => parse_level(&level.to_string()),
        Value::Text(text) => parse_level(text),
        Value::Map(_) => {
            let mut source = Fields::open(fields.full(KEY), tree, &FROM_FILE, fields.problems);
            path = source
                .text("file")
                .map(|file| expand_home(Path::new(&file.value)));
            path.as_deref()
                .map_or_else(|| Err("needs `file`".to_owned()), read_level)
        }
        _ => Err("must be a feature level, such as 20, or `{file: path}`".to_owned()),
    };
    let limit = limit.map_err(|predicate| fields.report(&place, KEY, &predicate));
    (limit.unwrap_or_default(), path)
}

fn parse_level(text: &str) -> Result<MaxFeatureLevel, String> {
    match text.trim().parse() {
        _ if text.trim() == "none" => Ok(MaxFeatureLevel::Unlimited),
        Ok(level @ FLOOR..=LEVEL_MAX) => Ok(MaxFeatureLevel::Level(level)),
        Ok(level @ 1..FLOOR) => Err(format!(
            "is {level}, but this release needs feature level {FLOOR}; remove the setting, which rules out a rollback to before 0.1.3, or stay on 0.1.4"
        )),
        _ => Err(format!(
            "must be a feature level from {FLOOR} to {LEVEL_MAX}, or `none`"
        )),
    }
}

/// Reads the limit from a file. A missing or empty one holds the level, because a rollback of the deployment
/// may have deleted it, or it may be half written.
fn read_level(path: &Path) -> Result<MaxFeatureLevel, String> {
    let shown = path.display();
    let bytes = match read_bounded(path, 1 << 10, "1 KiB") {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(MaxFeatureLevel::Present);
        }
        Err(error) => return Err(format!("cannot be read from `{shown}`: {error}")),
    };
    let text =
        decode_text(&bytes).map_err(|error| format!("cannot be read from `{shown}`: {error}"))?;
    if text.trim().is_empty() {
        return Ok(MaxFeatureLevel::Present);
    }
    parse_level(&text).map_err(|predicate| format!("in `{shown}` {predicate}"))
}
