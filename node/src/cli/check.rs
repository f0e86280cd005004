//! `check-config`, which validates a configuration without starting a node.
//!
//! Only the verdict goes to stdout. Warnings and notes go to stderr, and never change the exit code.

use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_raft::{Clock, MemoryBudget};

use super::process::{CliError, path_parser};
use crate::{
    config::{Config, ConfigError, Place, Problem},
    policy::ConfigVersion,
    server,
    upstream::Shared,
};

#[derive(Debug, Args)]
pub(crate) struct CheckConfig {
    /// Configuration file (YAML)
    #[arg(value_parser = path_parser())]
    file: PathBuf,
    /// A directory whose secrets or certificates are created later. While it is empty or absent,
    /// files that are missing from it are only warnings. Repeat the option for several
    #[arg(long, value_name = "DIR", env = "HOLDFAST_PENDING_DIRS", value_delimiter = ',', value_parser = path_parser())]
    pending_dir: Vec<PathBuf>,
}

pub(crate) fn run(arguments: &CheckConfig) -> Result<(), CliError> {
    let CheckConfig { file, pending_dir } = arguments;
    let (loaded, mut notes) = Config::check(file, std::env::vars_os());
    let verdict = match loaded {
        Ok(config) => {
            server::upstreams(&config, &Shared::new(Clock::system()))?;
            for warning in config.warnings() {
                eprintln!("warning: {warning}");
            }
            if config.policies.node.version == ConfigVersion::V1 {
                notes.extend(connections_note(&config));
            }
            notes.extend(lifetime_notes(&config));
            "ok"
        }
        Err(error) => {
            for problem in only_pending(error, pending_dir)? {
                eprintln!("warning: {problem}");
            }
            "ok, except for pending files"
        }
    };
    for note in notes {
        eprintln!("note: {note}");
    }
    println!("{}: {verdict}", file.display());
    Ok(())
}

/// Returns a note for each proxy that assumes a lifetime, because it has no `default_ttl`.
fn lifetime_notes(config: &Config) -> impl Iterator<Item = Problem> {
    let proxies = config.policies.node.proxies.iter();
    let unset = proxies.filter(|proxy| proxy.default_ttl.is_none());
    unset.filter_map(|proxy| {
        let lifetime = config.policies.describe_default_lifetime(proxy)?;
        Some(Problem {
            place: Place::Default("proxies"),
            reason: format!(
                "the proxy `{}` has no `default_ttl`, so a response that states no lifetime is {lifetime}; set `default_ttl: 0s` to ask the origin every time, or the lifetime that your API allows",
                proxy.name
            ),
        })
    })
}

/// Returns a note if the memory lowers the default of `limits.max_connections`, which was fixed in
/// 0.1.0.
fn connections_note(config: &Config) -> Option<Problem> {
    let memory = server::memory_budget(config).limit;
    let before = config.limits.max_connections;
    let now = server::listener_limits(config).max_connections;
    // Memory that is too small for a node is that of a job which only checks, such as the chart's hook.
    (now < before && memory > MemoryBudget::OVERHEAD_MIN).then(|| Problem {
        place: Place::Default("limits.max_connections"),
        reason: format!(
            "the node's memory allows {now} connections; set `max_connections: {before}` for the limit of 0.1.0, which can exceed that memory, or `max_connections: {now}` to keep this"
        ),
    })
}

/// Returns the problems if all are about pending files, and otherwise fails with the others.
fn only_pending(error: ConfigError, pending_dir: &[PathBuf]) -> Result<Vec<Problem>, ConfigError> {
    let empty: Vec<&PathBuf> = pending_dir.iter().filter(|dir| is_empty(dir)).collect();
    let (pending, problems): (Vec<Problem>, Vec<Problem>) = error
        .problems
        .into_iter()
        .partition(|problem| empty.iter().any(|dir| is_about_file_in(problem, dir)));
    if problems.is_empty() {
        Ok(pending)
    } else {
        Err(ConfigError { problems })
    }
}

/// Ignores the `..data` entries that Kubernetes puts even in the volume of a missing Secret.
fn is_empty(directory: &Path) -> bool {
    match directory.read_dir() {
        Ok(entries) => entries
            .flatten()
            .all(|entry| entry.file_name().as_encoded_bytes().starts_with(b"..")),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Relies on the form of errors about files, which is "`PATH`: CAUSE".
fn is_about_file_in(problem: &Problem, directory: &Path) -> bool {
    let before_causes = problem.reason.rsplit("`: ").skip(1);
    before_causes
        .filter_map(|text| text.rsplit_once('`'))
        .any(|(_, path)| Path::new(path).starts_with(directory))
}
