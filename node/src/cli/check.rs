//! `check-config`, which validates a configuration without starting a node.
//!
//! Only the verdict goes to stdout. Warnings go to stderr, and never change the exit code.

use std::path::{Path, PathBuf};

use clap::Args;
use holdfast_config::{Config, ConfigError, Overrides, Problem};
use holdfast_raft::Clock;
use holdfast_upstream::Shared;

use super::process::{CliError, path_parser};
use crate::server;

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
    let verdict = match Config::load(Some(file), std::env::vars_os(), &Overrides::default()) {
        Ok(config) => {
            server::upstreams(&config, &Shared::new(Clock::system()))?;
            "ok"
        }
        Err(error) => {
            for problem in only_pending(error, pending_dir)? {
                eprintln!("warning: {problem}");
            }
            "ok, except for pending files"
        }
    };
    println!("{}: {verdict}", file.display());
    Ok(())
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
