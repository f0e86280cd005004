//! `restore`, which creates the first node of a new cluster from a snapshot.

use std::{
    env,
    fs::File,
    io::{self, IsTerminal as _, Read},
    os::unix::ffi::OsStrExt as _,
    path::{self, Path, PathBuf},
};

use clap::Args;
use holdfast_config::Config;
use holdfast_net::resources;
use holdfast_raft::{Clock, ClusterShape, Founded};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    as_owner, bar, describe_cluster, load_durable_config, progress_callback,
    reshard::with_step_progress,
    service::{Service, UNIT},
};
use crate::cli::process::{CliError, DataDir, path_parser};

/// The directories that the unit's `PrivateTmp` and `ProtectHome` hide from the node.
const HIDDEN_FROM_SERVICE: [&str; 5] = ["/tmp", "/var/tmp", "/home", "/root", "/run/user"];
/// Unlike `/tmp`, it is on a disk and survives a reboot.
const TEMPORARY: &str = "/var/tmp";

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// Snapshot from `holdfast snapshot save`: a file, a pipe, or `-` for stdin
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    from: PathBuf,
    #[command(flatten)]
    data_dir: DataDir,
    /// Name of the restored node (node.name)
    #[arg(long)]
    name: Option<String>,
    /// Scale out: reshard any snapshot to cluster.shards and cluster.slot_rule, and place it on
    /// cluster.replicas of the nodes once all have started
    #[arg(long)]
    spread: bool,
    /// Directory in which --spread keeps the converted snapshot; it needs three times the snapshot's size
    /// [default: that of the snapshot, or else $TMPDIR or /var/tmp]
    #[arg(long, value_name = "DIR", value_parser = path_parser(), requires = "spread")]
    scratch: Option<PathBuf>,
    /// With placement, restore only shard 0; `holdfast shard recover --from` then spreads the others
    #[arg(long)]
    partial: bool,
}

pub(crate) fn run(arguments: &Restore) -> Result<(), CliError> {
    let mut overrides = arguments.data_dir.overrides();
    if let Some(name) = &arguments.name {
        overrides = overrides.text("--name", "node.name", name);
    }
    let config = load_durable_config(&arguments.data_dir, &overrides)?;
    let (data_dir, name) = (&config.node.data_dir, &config.node.name);
    let shape = shape(&config);
    if arguments.spread && shape.replicas == 0 {
        let message = "`--spread` needs the new cluster's configuration, with `cluster.replicas` 3 or 5, `cluster.shards` and `cluster.expect`; name it with --config";
        return Err(CliError::Ended(message.to_owned()));
    }
    let clock = Clock::system();
    let restore = holdfast_raft::Restore::new(name, &clock)
        .partial(arguments.partial)
        .disk_quota(config.storage.max_bytes)
        .shape(shape)
        .on_warning(|warning| eprintln!("warning: {warning}"));
    // The owner of the data directory may not be allowed to open the snapshot.
    let file = open(&arguments.from)?;
    let (founded, converted) = if arguments.spread {
        let (founded, converted) = spread(arguments, &config, restore, file)?;
        (founded, Some(converted))
    } else {
        let bar = bar("{wide_bar} {bytes} of {total_bytes}, {eta} left");
        let progress = progress_callback(&bar);
        let founded = as_owner(data_dir, |dir| match file {
            Some(file) => restore.file(file, &arguments.from, dir, progress),
            None => restore.stream(io::stdin(), dir, progress),
        });
        bar.finish_and_clear();
        (founded?, None)
    };
    println!("{}", describe_cluster(&founded));
    println!(
        "`{name}` is the first node, with its data in {}. Start it, then start the other nodes with empty data directories so that they join. Session tokens from before the restore are rejected.",
        data_dir.display()
    );
    match converted {
        Some(image) if arguments.partial => println!(
            "Only shard 0 was restored. Run `holdfast shard recover --from {} --wait-for-voters {} --yes`. The other shards are unavailable until then.",
            image.display(),
            shape.voters
        ),
        Some(image) => println!(
            "Once the cluster has {} voters, `{name}` loads the shards from {}; they are unavailable until then. Keep that file until `{name}` logs that the restore is complete.",
            shape.voters,
            image.display()
        ),
        None if arguments.partial => println!(
            "Only shard 0 was restored. Once all nodes have joined, run `holdfast shard recover --from FILE --yes` with the same snapshot; `--wait-for-voters` waits for them. The other shards are unavailable until then."
        ),
        None => {}
    }
    Ok(())
}

fn shape(config: &Config) -> ClusterShape {
    let placement = config.placement;
    ClusterShape {
        shards: u32::from(config.cluster.shards),
        slot_rule: config.cluster.slot_rule,
        voters: config.cluster.expect,
        replicas: placement.replicas,
        region_copies: placement.region_copies,
    }
}

/// Returns `None` for stdin.
fn open(from: &Path) -> Result<Option<File>, CliError> {
    if from.as_os_str() != "-" {
        let failed = |error| CliError::Ended(format!("snapshot {}: {error}", from.display()));
        File::open(from).map(Some).map_err(failed)
    } else if io::stdin().is_terminal() {
        let message = "stdin is a terminal: pipe a snapshot into `--from -`, or name a file";
        Err(CliError::Ended(message.to_owned()))
    } else {
        Ok(None)
    }
}

/// Returns the new cluster, and the path of the converted snapshot.
fn spread(
    arguments: &Restore,
    config: &Config,
    restore: holdfast_raft::Restore<'_>,
    file: Option<File>,
) -> Result<(Founded, PathBuf), CliError> {
    let (parents, name) = scratch_candidates(arguments, config)?;
    if let Ok(from) = arguments.from.canonicalize()
        && parents.iter().any(|dir| from.starts_with(dir.join(&name)))
    {
        return Err(CliError::Ended(format!(
            "{} is in the scratch directory, which the restore empties; move it first",
            from.display()
        )));
    }
    let snapshot: Box<dyn Read> = match file {
        Some(file) => Box::new(file),
        None => Box::new(io::stdin()),
    };
    resources::raise_descriptors();
    as_owner(&config.node.data_dir, |dir| {
        let is_writable =
            |dir: &&PathBuf| rustix::fs::access(*dir, rustix::fs::Access::WRITE_OK).is_ok();
        let parent = parents.iter().find(is_writable).unwrap_or(&parents[0]);
        with_step_progress(|progress| restore.spread(snapshot, &parent.join(name), dir, progress))
    })
}

/// Returns at least one absolute directory that may hold the scratch directory, best first, and its name.
/// The name is the same in each attempt, so that one cleans up after another.
fn scratch_candidates(
    arguments: &Restore,
    config: &Config,
) -> Result<(Vec<PathBuf>, String), CliError> {
    let mut name = format!("holdfast-restore-{}", config.node.name);
    let mut parents = Vec::new();
    if let Some(dir) = &arguments.scratch {
        let failed = |error| CliError::Ended(format!("--scratch {}: {error}", dir.display()));
        parents.push(dir.canonicalize().map_err(failed)?);
    } else {
        let snapshot = arguments.from.canonicalize().ok().filter(|it| it.is_file());
        parents.extend(snapshot.and_then(|it| Some(it.parent()?.to_owned())));
        let temporary = env::var_os("TMPDIR").and_then(|dir| Path::new(&dir).canonicalize().ok());
        parents.push(temporary.unwrap_or_else(|| TEMPORARY.into()));
        // Nodes of the same name may share these directories.
        let data_dir = path::absolute(&config.node.data_dir).unwrap_or_default();
        name = format!("{name}-{:016x}", xxh3_64(data_dir.as_os_str().as_bytes()));
    }
    let service = arguments
        .data_dir
        .config
        .as_deref()
        .and_then(Service::using);
    if service.is_some() && !arguments.partial {
        parents.retain(|dir| !HIDDEN_FROM_SERVICE.iter().any(|it| dir.starts_with(it)));
    }
    if parents.is_empty() {
        return Err(CliError::Ended(format!(
            "{UNIT} cannot read the converted snapshot below {}; name another directory with --scratch",
            HIDDEN_FROM_SERVICE.join(", ")
        )));
    }
    Ok((parents, name))
}
