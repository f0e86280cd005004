//! `restore` and `recover`, which create a new cluster in the data directory of a stopped node,
//! `rejoin` and `reshard`. All print the result and the operator's next steps to stdout.

mod owner;
pub(super) mod reshard;
pub(super) mod restore;
mod service;

use std::{env, ffi::OsString, path::Path, time::Duration};

use clap::Args;
use holdfast_config::{Config, ConfigError, Engine, Overrides};
use holdfast_raft::{Clock, FoundError, Founded, Lineage, Recovered, Recovery};
use indicatif::{ProgressBar, ProgressStyle};

use self::{
    owner::switch_to_owner,
    service::{Service, UNIT},
};
use super::process::{CliError, DataDir};

#[derive(Debug, Args)]
pub(crate) struct Recover {
    #[command(flatten)]
    data_dir: DataDir,
    /// Perform the recovery; without this flag, only report the data found and what may be lost
    #[arg(long)]
    yes: bool,
    /// Create an independent cluster and leave the original running, for a rehearsal on a copy
    #[arg(long)]
    fork: bool,
}

pub(crate) fn recover(arguments: &Recover) -> Result<(), CliError> {
    let config = load_durable_config(&arguments.data_dir, &arguments.data_dir.overrides())?;
    let recovery = if arguments.yes {
        Recovery::CarriedOut
    } else {
        Recovery::Tried
    };
    let lineage = if arguments.fork {
        Lineage::Fork
    } else {
        Lineage::Successor
    };
    let bar = bar("{wide_bar} log entry {pos} of {len}");
    let data_dir = &config.node.data_dir;
    let report = as_owner(data_dir, |dir| {
        let progress = progress_callback(&bar);
        holdfast_raft::recover_as(dir, lineage, recovery, &Clock::system(), progress)
    });
    bar.finish_and_clear();
    let report = report?;
    let Recovered {
        founded,
        old_cluster_id,
        doubts,
        replaced,
    } = report.recovered;
    println!("this node's data from cluster {old_cluster_id}:");
    for (number, shard) in (0..).zip(&founded.shards) {
        if report.missing_shards.contains(&number) {
            println!("  shard {number}: not on this node");
            continue;
        }
        println!(
            "  shard {number}: revision {}, log index {}, last written at {}",
            shard.revision,
            shard.last_applied.index,
            instant(shard.log_time)
        );
    }
    println!(
        "may be lost: any write that the other nodes acknowledged and this node did not receive"
    );
    doubts.iter().for_each(|doubt| println!("  {doubt}"));
    if arguments.fork {
        println!("the new cluster is a fork, which does not affect cluster {old_cluster_id}");
    } else {
        println!(
            "the new cluster supersedes cluster {old_cluster_id} and stops it, unless it finds this node still running there; to rehearse on a copy, use --fork"
        );
        if report.is_copy {
            println!(
                "  this data directory is a copy: if the old cluster has a quorum when the new one starts, both keep running"
            );
        }
        print_nodes(
            "learners that set their data aside and rejoin by themselves",
            &report.rejoining,
        );
        print_nodes(
            "voters that are fenced until you run `holdfastd rejoin` on them",
            &report.fenced,
        );
    }
    let Some(replaced) = replaced else {
        return Err(CliError::Unconfirmed);
    };
    println!("{}", describe_cluster(&founded));
    println!(
        "`{}` is the only voter; start it. Nodes in its region with `node.role: voter` become voters as they join, up to `cluster.expect`. The cluster tolerates a failure once it has three, so change the role of learners or add nodes with empty data directories. The previous data is kept in {}; delete it once the cluster is healthy.",
        founded.name,
        data_dir
            .join(replaced.file_name().unwrap_or_default())
            .display()
    );
    if !report.missing_shards.is_empty() {
        println!(
            "The shards that are not on this node are unavailable. Once the other survivors have rejoined, run `holdfast shard recover`, which takes them from their `epoch-N` directories. Delete none of those before."
        );
    }
    Ok(())
}

pub(crate) fn rejoin(data_dir: &DataDir) -> Result<(), CliError> {
    let config = load_durable_config(data_dir, &data_dir.overrides())?;
    let successor = as_owner(&config.node.data_dir, holdfast_raft::request_rejoin)?;
    println!(
        "the node joins cluster {successor}: now if it is running, or else when it starts. Its previous data is kept in a directory named `epoch-N` in {}, until the cache needs that disk space.",
        config.node.data_dir.display()
    );
    Ok(())
}

fn print_nodes(heading: &str, names: &[String]) {
    if !names.is_empty() {
        println!("  {heading}: {}", names.join(", "));
    }
}

/// Runs `work` on the data directory, as its owner if this process is root.
fn as_owner<T>(
    data_dir: &Path,
    work: impl FnOnce(&Path) -> Result<T, FoundError>,
) -> Result<T, CliError> {
    let shown = data_dir.display();
    let reachable = switch_to_owner(data_dir)
        .map_err(|error| CliError::Ended(format!("data directory {shown}: {error}")))?;
    work(&reachable).map_err(|error| {
        if reachable.ends_with(data_dir.strip_prefix(".").unwrap_or(data_dir)) {
            CliError::Ended(error.to_string())
        } else {
            CliError::Ended(format!("{shown}: {error}"))
        }
    })
}

/// Loads the configuration as the systemd service sees it, if the service uses the same file. The
/// variables of this process override the service's.
fn load_as_service(data_dir: &DataDir, overrides: &Overrides) -> Result<Config, CliError> {
    let file = data_dir.config.as_deref();
    let service = file.and_then(Service::using);
    let (variables, unreadable) = match service.as_ref().map(Service::environment) {
        Some(Err(why)) => (Vec::new(), Some(why)),
        variables => (variables.into_iter().flatten().flatten().collect(), None),
    };
    let variables = variables
        .into_iter()
        .map(|(name, value)| (OsString::from(name), OsString::from(value)));
    let config = Config::load(file, variables.chain(env::vars_os()), overrides);
    if let (Err(_), Some(why)) = (&config, &unreadable) {
        eprintln!("cannot read the variables of {UNIT}: {why}; run this command as root");
    }
    let config = config?;
    if data_dir.data_dir.is_some() || env::var_os("HOLDFAST__NODE__DATA_DIR").is_some() {
        return Ok(config);
    }
    let unknown = |why: &str| {
        CliError::Ended(format!(
            "cannot tell which data directory {UNIT} uses: {why}; name it with --data-dir"
        ))
    };
    // A directory that holds a node's data is evidence enough.
    if let Some(why) = unreadable
        && holdfast_raft::stored_node_name(&config.node.data_dir).is_none()
    {
        return Err(unknown(&why));
    }
    if service.is_some_and(|service| !service.agrees_on(&config.node.data_dir)) {
        return Err(unknown("it has a relative path or another --data-dir"));
    }
    Ok(config)
}

/// Loads the configuration and rejects the memory engine, which has no data directory.
fn load_durable_config(data_dir: &DataDir, overrides: &Overrides) -> Result<Config, CliError> {
    let config = load_as_service(data_dir, overrides)?;
    match config.storage.engine {
        Engine::Rocksdb => Ok(config),
        Engine::Memory => {
            let why = "`storage.engine` is memory, which has no data directory; this command needs `rocksdb`. After a lost quorum, restart all nodes instead: they form a new, empty cluster";
            Err(ConfigError::at(config.places.engine, why).into())
        }
    }
}

fn describe_cluster(founded: &Founded) -> String {
    let revisions = founded
        .shards
        .iter()
        .map(|shard| match shard.last_applied.index {
            0 => "none".to_owned(),
            _ => shard.revision.to_string(),
        });
    format!(
        "a new cluster: {}, epoch {}, with the data up to revision {}",
        founded.cluster_id,
        founded.epoch,
        revisions.collect::<Vec<_>>().join(", ")
    )
}

fn instant(ms: u64) -> String {
    let at = std::time::UNIX_EPOCH.checked_add(Duration::from_millis(ms));
    humantime::format_rfc3339_millis(at.unwrap_or(std::time::UNIX_EPOCH)).to_string()
}

/// Creates a progress bar that is drawn only if stderr is a terminal.
fn bar(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is well formed");
    ProgressBar::new(0).with_style(style)
}

fn progress_callback(bar: &ProgressBar) -> impl Fn(u64, u64) {
    |done, all| {
        bar.set_length(all);
        bar.set_position(done);
    }
}
