//! Imports cachish's fallback files. Each is named by the SHA-256 of an item's path and holds the
//! last good response as JSON.
//!
//! Such a value is only a last resort, so it is stored as stale since its file was written. It is
//! served until the item's upstream responds again, without a time limit.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use futures::{StreamExt as _, stream};
use holdfast_proto::input::{decode_text, expand_home};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, de::IgnoredAny};

use super::{Entry, Failure, ImportArguments, Row, SkipReason, Source, entry::Lifetimes};
use crate::cli::{data::bounded, paths};

/// cachish's default cache directory.
const DIRECTORY: &str = "/var/cache/cachish";

#[derive(Debug, Args)]
pub(in crate::cli) struct CachishArguments {
    /// cachish's configuration file, whose `items` name the values
    #[arg(long, value_name = "FILE", value_parser = paths::parser())]
    config: PathBuf,
    /// cachish's cache directory [default: `cache_dir` in the configuration, or /var/cache/cachish]
    #[arg(long, value_parser = paths::parser())]
    dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) options: ImportArguments,
}

/// The parts of cachish's configuration that the import needs.
#[derive(Default, Deserialize)]
struct Config {
    #[serde(default)]
    items: Option<BTreeMap<String, IgnoredAny>>,
    #[serde(default)]
    cache_dir: Option<PathBuf>,
}

pub(super) fn open(arguments: &CachishArguments) -> Result<Source, Failure> {
    let config = read_config(&arguments.config)?;
    let configured = config.cache_dir.as_deref().map(expand_home);
    let directory = arguments.dir.clone().or(configured);
    let directory = directory.unwrap_or_else(|| DIRECTORY.into());
    let items = config.items.unwrap_or_default();
    let mut files = value_files(&directory).map_err(|why| Failure::file(&directory, why))?;
    let item_files = items.into_keys().map(|path| {
        let file = files.remove(&file_name(&path));
        (path, file)
    });
    let item_files: Vec<(String, Option<PathBuf>)> = item_files.collect();
    let orphans = files.into_keys();
    let orphans = orphans.map(|name| Ok(Row::skipped(name, SkipReason::Orphaned)));
    let orphans: Vec<Result<Row, Failure>> = orphans.collect();
    Ok(Source {
        rows_total: Some((item_files.len() + orphans.len()) as u64),
        rows: stream::iter(item_files)
            .map(|(path, file)| item(&path, file))
            .chain(stream::iter(orphans))
            .boxed(),
        time_zone: None,
    })
}

/// Reads the configuration. An error gives only the line number, because the line may hold a
/// credential.
fn read_config(file: &Path) -> Result<Config, Failure> {
    let bytes = fs::read(file).map_err(|why| Failure::file(file, why))?;
    let text = decode_text(&bytes).map_err(|why| Failure::file(file, io::Error::other(why)))?;
    if text.trim().is_empty() {
        return Ok(Config::default());
    }
    let options = serde_saphyr::options! { with_snippet: false };
    serde_saphyr::from_str_with_options(&text, options).map_err(|error| {
        let line = error
            .location()
            .map_or(1, |location| location.line().max(1));
        let message = format!(
            "{}:{line}: not a valid cachish configuration",
            file.display()
        );
        Failure::usage("config", message)
    })
}

/// Returns the value files by name. Ignores temporary and unrelated files.
fn value_files(directory: &Path) -> io::Result<BTreeMap<String, PathBuf>> {
    let is_hash = |name: &String| {
        let is_digit = |digit: u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
        name.len() == 64 && name.bytes().all(is_digit)
    };
    let mut files = BTreeMap::new();
    for file in fs::read_dir(directory)? {
        let file = file?;
        let name = file.file_name().into_string().ok().filter(is_hash);
        files.extend(name.map(|name| (name, file.path())));
    }
    Ok(files)
}

fn file_name(path: &str) -> String {
    let hash = digest(&SHA256, path.as_bytes());
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}

fn item(path: &str, file: Option<PathBuf>) -> Result<Row, Failure> {
    let Some(file) = file else {
        return Ok(Row::skipped(path, SkipReason::Absent));
    };
    let read = || {
        let open = File::open(&file)?;
        let written_at = open.metadata()?.modified()?;
        Ok((bounded(open)?, written_at))
    };
    let (value, written_at) = read().map_err(|why| Failure::file(&file, why))?;
    if serde_json::from_slice::<IgnoredAny>(&value).is_err() {
        let why = format!("{} is not JSON", file.display());
        return Ok(Row::skipped(path, SkipReason::Refused(why)));
    }
    Ok(Row::Entry(Entry {
        key: path.strip_prefix('/').unwrap_or(path).into(),
        value: value.into(),
        content_type: "application/json".to_owned(),
        lifetimes: Lifetimes::new(Some(written_at), Some(written_at), None),
        saved_at: Some(written_at),
        ..Entry::default()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_is_the_hash_of_the_path() {
        let known = "8a5edab282632443219e051e4ade2d1d5bbc671c781051bf1437897cbdfea0f1";
        assert_eq!(file_name("/"), known);
    }

    #[test]
    fn config_error_does_not_quote_the_file() {
        let dir = std::env::temp_dir().join(format!("holdfast-cachish-{}", std::process::id()));
        fs::write(&dir, "auth: {web: {token: secret\nitems: [}").unwrap();
        let failure = read_config(&dir).map(|_| ()).unwrap_err().to_string();
        fs::remove_file(&dir).unwrap();
        assert!(
            failure.ends_with("not a valid cachish configuration"),
            "{failure}"
        );
        assert!(!failure.contains("secret"), "{failure}");
    }
}
