//! The `holdfastd` subcommands and the process lifecycle: telemetry, startup, configuration reloads
//! and shutdown.
//!
//! | Exit code | Cause |
//! |--|--|
//! | 0 | stopped by SIGTERM or SIGINT |
//! | 1 | a port in use, storage that does not open, a fatal failure of the node |
//! | 2 | invalid configuration or command line; no port was opened |

pub(crate) mod allocators;
mod check;
pub(crate) mod dev;
mod offline;
mod process;
mod reload;
mod token;

use std::{convert::Infallible, io::Write as _, time::Duration};

use clap::{Args, Parser, Subcommand};
use futures::future::LocalBoxFuture;
use holdfast_config::{Config, ConfigError, DEFAULT_YAML, Overrides};
use holdfast_net::resources;
use holdfast_raft::Clock;
use holdfast_telemetry::{Telemetry, stderr};

use self::{
    process::{CliError, DataDir, Signals, ignore_hangup, load},
    reload::ConfigWatcher,
};
use crate::server::{self, Node, StartError};

/// How long the runtime waits for tasks that are still running after shutdown.
const RUNTIME_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a restart within the process is retried, in case a port or a lock is still held.
const RESTART_RETRIES: u32 = 20;
const RESTART_PAUSE: Duration = Duration::from_millis(500);

/// Run a node of Holdfast, a replicated, durable cache.
///
/// Without a command, starts one node. By default it listens on loopback and stores its data in
/// ./holdfast-data. Flags override HOLDFAST__SECTION__KEY environment variables, which override the
/// configuration file. Set RUST_LOG to change the log level.
#[derive(Debug, Parser)]
#[command(name = "holdfastd", version = holdfast_proto::version::full())]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArguments,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Validate a configuration file and report each error with its line number
    CheckConfig(check::CheckConfig),
    /// Print a configuration file with every option and its default
    DefaultConfig,
    /// Run a development cluster on this machine, with a demo upstream
    Dev(dev::Arguments),
    /// Restore a snapshot into an empty data directory, as the first node of a new cluster
    Restore(offline::restore::Restore),
    /// Convert a snapshot to another shard count or slot rule
    Reshard(offline::reshard::Reshard),
    /// Turn a surviving node into a new cluster that replaces one without a quorum
    Recover(offline::Recover),
    /// Let a superseded voter set its data aside and join the recovered cluster
    Rejoin(DataDir),
    /// Put a random token into a Kubernetes Secret, unless it has one. The Helm chart runs this
    CreateToken(token::CreateToken),
}

/// The reason a running node stops.
enum StopCause {
    Requested,
    Failed(String),
    /// The node starts again, to join the cluster that superseded its own.
    Rejoin,
}

type Companion = fn(&Node) -> LocalBoxFuture<'_, Infallible>;

/// Options for running a node.
#[derive(Debug, Args)]
struct RunArguments {
    #[command(flatten)]
    data_dir: DataDir,
    /// Node name, unique in the cluster (node.name)
    #[arg(long)]
    name: Option<String>,
    /// Address for client connections (listen.client)
    #[arg(long, value_name = "IP:PORT")]
    listen_client: Option<String>,
    /// Address for connections from other nodes (listen.peer)
    #[arg(long, value_name = "IP:PORT")]
    listen_peer: Option<String>,
    /// Address for probes, metrics and the web UI (listen.admin)
    #[arg(long, value_name = "IP:PORT")]
    listen_admin: Option<String>,
}

/// Runs `holdfastd` and exits the process.
pub fn main() -> ! {
    main_with(|_| Box::pin(std::future::pending()))
}

/// Like [`main`], and runs `companion` for as long as the node serves. The tests control a node this way.
pub fn main_with(companion: Companion) -> ! {
    allocators::configure();
    let arguments = Arguments::parse();
    let ended = match arguments.command {
        None => ignore_hangup()
            .and_then(|()| Ok(arguments.run.config()?))
            .and_then(|_| with_runtime(run(arguments.run, companion))),
        Some(Command::CheckConfig(arguments)) => check::run(&arguments),
        Some(Command::DefaultConfig) => {
            print!("{DEFAULT_YAML}");
            Ok(())
        }
        Some(Command::Dev(arguments)) => with_runtime(dev::run(arguments)),
        Some(Command::Restore(arguments)) => offline::restore::run(&arguments),
        Some(Command::Reshard(arguments)) => offline::reshard::run(&arguments),
        Some(Command::Recover(arguments)) => offline::recover(&arguments),
        Some(Command::Rejoin(data_dir)) => offline::rejoin(&data_dir),
        Some(Command::CreateToken(arguments)) => with_runtime(token::run(arguments)),
    };
    match ended {
        Ok(()) => exit(0),
        Err(failure) => {
            stderr::write_failure(&failure);
            exit(failure.exit_code())
        }
    }
}

/// Exits without running the C runtime's exit handlers. They destroy the storage engine's statics,
/// so a thread still in a compaction or on a hung disk would abort the process.
fn exit(code: u8) -> ! {
    let _ = std::io::stdout().flush();
    stderr::flush();
    signal_hook::low_level::exit(code.into())
}

async fn run(run: RunArguments, companion: Companion) -> Result<(), CliError> {
    resources::raise_descriptors();
    let mut signals = Signals::new()?;
    let load_config = || ConfigWatcher::load(run.data_dir.config.clone(), run.overrides());
    let (mut source, mut config) = load_config().await?;
    allocators::start_releasing(server::resident_target(&config)).map_err(StartError::Threads)?;
    let mut retries = 0;
    loop {
        let node = tokio::select! {
            node = start(&config, retries) => node?,
            () = signals.received() => return Ok(()),
        };
        let cause = tokio::select! {
            cause = serve(&node, &mut source, &mut signals) => cause,
            never = companion(&node) => match never {},
        };
        config = node.current_config();
        // A second signal skips the graceful shutdown.
        let is_interrupted = tokio::select! {
            () = node.stop() => false,
            () = signals.received() => true,
        };
        match cause {
            StopCause::Failed(why) => return Err(CliError::Ended(why)),
            StopCause::Rejoin if !is_interrupted => {}
            StopCause::Rejoin | StopCause::Requested => return Ok(()),
        }
        tracing::info!("restarting to join the recovered cluster");
        retries = RESTART_RETRIES;
        // As at any restart, changes such as a new `node.role` take effect.
        match load_config().await {
            Ok(loaded) => (source, config) = loaded,
            Err(error) => tracing::error!(%error, "keeping the previous configuration"),
        }
    }
}

async fn start(config: &Config, retries: u32) -> Result<Node, StartError> {
    for _ in 0..retries {
        match Node::start(config.clone(), Clock::system()).await {
            Ok(node) => return Ok(node),
            Err(error) => tracing::warn!(%error, "cannot restart yet"),
        }
        tokio::time::sleep(RESTART_PAUSE).await;
    }
    Node::start(config.clone(), Clock::system()).await
}

/// Applies configuration changes until the node must stop.
async fn serve(node: &Node, source: &mut ConfigWatcher, signals: &mut Signals) -> StopCause {
    loop {
        tokio::select! {
            why = node.failed() => return StopCause::Failed(why),
            () = signals.received() => return StopCause::Requested,
            () = node.asked_to_drain() => return StopCause::Requested,
            () = node.ready_to_rejoin() => return StopCause::Rejoin,
            // The node logs and counts a failed reload.
            read = source.changed() => match read {
                Ok(config) => _ = node.reload(config),
                Err(error) => node.reload_failed(&error),
            },
        }
    }
}

/// Runs `work` on a new runtime, with telemetry initialized before and flushed after.
fn with_runtime(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    stderr::install_panic_hook();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(CliError::Runtime)?;
    let ended = runtime.block_on(async {
        let telemetry = Telemetry::init()?;
        let ended = work.await;
        telemetry.flush().await;
        ended
    });
    runtime.shutdown_timeout(RUNTIME_TIMEOUT);
    ended
}

impl RunArguments {
    fn config(&self) -> Result<Config, ConfigError> {
        load(self.data_dir.config.as_deref(), &self.overrides())
    }

    fn overrides(&self) -> Overrides {
        let flags = [
            ("--name", "node.name", &self.name),
            ("--listen-client", "listen.client", &self.listen_client),
            ("--listen-peer", "listen.peer", &self.listen_peer),
            ("--listen-admin", "listen.admin", &self.listen_admin),
        ];
        let mut overrides = self.data_dir.overrides();
        for (flag, path, value) in flags {
            if let Some(value) = value {
                overrides = overrides.text(flag, path, value);
            }
        }
        overrides
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        <Arguments as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn paths_expand_the_home_directory() {
        let arguments = Arguments::parse_from(["holdfastd", "--config=~/holdfastd.yaml"]);
        let expanded = holdfast_proto::input::expand_home(Path::new("~/holdfastd.yaml"));
        assert_eq!(arguments.run.data_dir.config, Some(expanded));
    }

    #[test]
    fn flags_apply_and_errors_name_them() {
        let run = |arguments: &[&str]| {
            Arguments::parse_from([&["holdfastd"], arguments].concat())
                .run
                .config()
        };
        let config = run(&["--name", "a", "--listen-client", "127.0.0.1:0"]).unwrap();
        assert_eq!(
            (config.node.name.as_str(), config.listen.client.port()),
            ("a", 0)
        );
        let error = run(&["--listen-client", "nowhere"])
            .unwrap_err()
            .to_string();
        assert!(error.contains("--listen-client"), "{error}");
    }
}
