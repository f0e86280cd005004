//! Code shared by the subcommands: data directory options, configuration loading, signal handling
//! and exit codes.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::{
    Args,
    builder::{PathBufValueParser, TypedValueParser},
};
use holdfast_config::{Config, ConfigError, Overrides};
use holdfast_proto::input::expand_home;
use holdfast_telemetry::TelemetryError;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::server::StartError;

const FAILED: u8 = 1;
const MISCONFIGURED: u8 = 2;

/// An error that makes the process exit with a non-zero code.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Telemetry(#[from] TelemetryError),
    #[error("cannot install signal handlers: {0}")]
    Signals(std::io::Error),
    #[error("cannot start the async runtime: {0}")]
    Runtime(std::io::Error),
    #[error("{0}")]
    Ended(String),
    #[error("nothing was changed; run the command again with --yes to proceed")]
    Unconfirmed,
}

/// Options that locate a node's configuration and data.
#[derive(Debug, Args)]
pub(crate) struct DataDir {
    /// Configuration file (YAML); `holdfastd default-config` prints one
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    pub(crate) config: Option<PathBuf>,
    /// This node's data directory (node.data_dir)
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<String>,
}

/// SIGTERM and SIGINT, which end the process.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

/// Parses a path argument and expands `~/`, which shells leave alone in `--flag=~/path`.
pub(crate) fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path: PathBuf| expand_home(&path))
}

/// Loads the configuration with the process's environment variables.
pub(crate) fn load(file: Option<&Path>, overrides: &Overrides) -> Result<Config, ConfigError> {
    Config::load(file, std::env::vars_os(), overrides)
}

/// Keeps SIGHUP from ending the process before its reload handler exists. No reload is lost: the
/// node reads its configuration after it installs that handler.
pub(crate) fn ignore_hangup() -> Result<(), CliError> {
    let registered = signal_hook::flag::register(signal_hook::consts::SIGHUP, Arc::default());
    registered.map(drop).map_err(CliError::Signals)
}

impl CliError {
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Start(StartError::Config(_))
            | Self::Unconfirmed
            | Self::Telemetry(TelemetryError::Filter(_) | TelemetryError::Exporter(_)) => {
                MISCONFIGURED
            }
            _ => FAILED,
        }
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        Self::Start(error.into())
    }
}

impl DataDir {
    pub(crate) fn overrides(&self) -> Overrides {
        let overrides = Overrides::default();
        match &self.data_dir {
            Some(data_dir) => {
                let data_dir = expand_home(Path::new(data_dir));
                overrides.text("--data-dir", "node.data_dir", data_dir.to_string_lossy())
            }
            None => overrides,
        }
    }
}

impl Signals {
    pub(crate) fn new() -> Result<Self, CliError> {
        let one = |kind| signal(kind).map_err(CliError::Signals);
        Ok(Self {
            terminate: one(SignalKind::terminate())?,
            interrupt: one(SignalKind::interrupt())?,
        })
    }

    pub(crate) async fn received(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
