//! `holdfast cluster recover`: delegates to the server, which alone can read a node's data.

use std::{io, os::unix::process::CommandExt as _, path::PathBuf, process::Command};

use clap::Args;

use super::{failure::Failure, paths};

const SERVER: &str = "holdfastd";

#[derive(Debug, Args)]
pub(super) struct RecoverArguments {
    /// The node's configuration file
    #[arg(long, value_name = "FILE", value_parser = paths::parser())]
    config: Option<PathBuf>,
    /// The node's data directory, if no configuration file sets it
    #[arg(long, value_name = "DIR", value_parser = paths::parser())]
    data_dir: Option<PathBuf>,
    /// Perform the recovery. Without this, only report the node's state and what may be lost
    #[arg(long)]
    yes: bool,
    /// Create an independent cluster and leave the original running, for a rehearsal on a copy
    #[arg(long)]
    fork: bool,
}

/// Replaces this process with `holdfastd recover`. Returns only if that fails.
pub(super) fn recover(arguments: &RecoverArguments) -> Failure {
    let mut server = Command::new(server());
    server.arg("recover");
    for (flag, value) in [
        ("--config", &arguments.config),
        ("--data-dir", &arguments.data_dir),
    ] {
        if let Some(value) = value {
            server.arg(flag).arg(value);
        }
    }
    if arguments.yes {
        server.arg("--yes");
    }
    if arguments.fork {
        server.arg("--fork");
    }
    let why = server.exec();
    let why = match why.kind() {
        io::ErrorKind::NotFound => io::Error::new(
            io::ErrorKind::NotFound,
            "not found next to `holdfast` or in PATH. Recovery needs the server binary on the machine with the surviving node's data",
        ),
        _ => why,
    };
    Failure::input(SERVER, why)
}

/// Returns the server next to this binary, or its bare name for a search in `PATH`.
fn server() -> PathBuf {
    let beside = std::env::current_exe().map(|own| own.with_file_name(SERVER));
    let beside = beside.ok().filter(|server| server.is_file());
    beside.unwrap_or_else(|| SERVER.into())
}
