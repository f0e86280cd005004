//! The snapshot commands. A saved snapshot is verified before it replaces a regular file.

use std::{
    fs::File,
    io::{self, BufReader, IsTerminal as _, Read, Write as _},
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use clap::Subcommand;
use holdfast_proto::{
    image,
    peer::{ImageHeader, ImageShard},
};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use super::{
    Outcome,
    destination::{Destination, is_stdout},
    failure::{Failure, print_stderr},
    json,
    output::{Output, OutputFormat, safe},
    paths,
    retention::SnapshotDirectory,
};
use crate::{Client, SavedSnapshot};

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Save a snapshot of all data from any running node. `holdfastd restore` creates a new cluster
    /// from it
    Save {
        /// Output path, or `-` for stdout. A regular file is replaced once the new one is complete;
        /// pipes, links and devices are written through
        #[arg(value_parser = paths::parser())]
        file: PathBuf,
        /// Treat the path as a directory: save a file that is named by its time, link latest.snap
        /// to it, then delete all but the newest N snapshots of this cluster and its predecessors.
        /// Fails if latest.snap belongs to another cluster
        #[arg(long, value_name = "N")]
        keep: Option<NonZeroUsize>,
    },
    /// Verify a snapshot file and show its metadata. Works offline
    Status {
        /// Snapshot file, or `-` for stdin
        #[arg(value_parser = paths::parser())]
        file: PathBuf,
    },
}

#[derive(Serialize)]
struct SnapshotJson<'a> {
    cluster_id: &'a str,
    epoch: u64,
    saved_at: String,
    version: &'a str,
    engine: &'a str,
    size_bytes: u64,
    may_be_behind: bool,
    feature_level: Option<u32>,
    shards: Vec<ShardJson>,
}

#[derive(Serialize)]
struct ShardJson {
    shard: usize,
    revision: u64,
    log_index: u64,
    log_time: String,
}

pub(super) async fn snapshot(
    client: &Client,
    command: SnapshotCommand,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    match command {
        SnapshotCommand::Save { file, keep } => match keep {
            Some(keep) => {
                let directory = SnapshotDirectory::open(file, keep)?;
                save(client, directory.incoming(), Some(&directory), output).await
            }
            None if is_stdout(&file) => save_to_stdout(client, output).await,
            None => save(client, file, None, output).await,
        },
        SnapshotCommand::Status { file } => status(&file, output),
    }
}

/// Verifies a snapshot file and prints its metadata, without a cluster.
pub(super) fn status(file: &Path, output: &mut Output) -> Result<Outcome, Failure> {
    print(&check(file)?, output)?;
    Ok(Outcome::Ok)
}

async fn save(
    client: &Client,
    file: PathBuf,
    directory: Option<&SnapshotDirectory>,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let write_error = |why| Failure::file(&file, why);
    // Opened first: a named pipe blocks until it has a reader, which must not count as a timeout.
    let mut destination = Destination::atomic(&file).map_err(write_error)?;
    let mut out = destination.file();
    refuse_terminal(out.is_terminal())?;
    let saved = client.cluster().save_snapshot().await?;
    let write = |data: &[u8]| out.write_all(data).map_err(write_error);
    let checked = if let Some(staged) = destination.staged_path() {
        download(saved, write).await?;
        check(staged)?
    } else {
        download_verified(saved, &file, write).await?
    };
    if let Some(directory) = directory {
        directory.check_owner(&checked.0)?;
        let path = directory.path_for(&instant(checked.0.saved_at_ms));
        destination.rename(&path).map_err(write_error)?;
        destination.finish().map_err(write_error)?;
        let rotated = directory.rotate(&path, &checked.0);
        rotated.map_err(|why| Failure::input("cannot delete old snapshots", why))?;
    } else {
        destination.finish().map_err(write_error)?;
    }
    print(&checked, output)?;
    Ok(Outcome::Ok)
}

fn refuse_terminal(is_terminal: bool) -> Result<(), Failure> {
    if is_terminal {
        let message = "a snapshot is binary and cannot use a terminal: name a file, or use a pipe";
        return Err(Failure::usage("file", message));
    }
    Ok(())
}

async fn save_to_stdout(client: &Client, output: &mut Output) -> Result<Outcome, Failure> {
    refuse_terminal(output.is_terminal())?;
    // A partial snapshot is useless, so a closed pipe is an error here.
    let write_error = |why| Failure::input("stdout", why);
    let saved = client.cluster().save_snapshot().await?;
    download(saved, |data| output.bytes(data).map_err(write_error)).await?;
    output.flush().map_err(write_error)?;
    print_stderr("the snapshot is complete; verify it with `holdfast snapshot status`");
    Ok(Outcome::Ok)
}

async fn download(
    mut saved: SavedSnapshot,
    mut on_chunk: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let bar = bar(0, "saving");
    while let Some(part) = saved.next().await? {
        bar.set_length(part.size_bytes);
        bar.inc(part.data.len() as u64);
        on_chunk(&part.data)?;
    }
    bar.finish_and_clear();
    Ok(())
}

/// Verifies the snapshot while it is written, for a destination that cannot be read back.
async fn download_verified(
    saved: SavedSnapshot,
    file: &Path,
    mut write: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(ImageHeader, u64), Failure> {
    let (reader, mut writer) = io::pipe()?;
    let verifier = std::thread::Builder::new().spawn(|| verify(reader))?;
    let downloaded = download(saved, |data| {
        // This fails only after the verifier has stopped, and its error is reported below.
        let _ = writer.write_all(data);
        write(data)
    })
    .await;
    drop(writer);
    let verified = verifier
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    downloaded?;
    verified.map_err(|why| Failure::file(file, why))
}

/// Reads and verifies a whole snapshot file, or stdin for `-`.
fn check(file: &Path) -> Result<(ImageHeader, u64), Failure> {
    if file == Path::new("-") {
        refuse_terminal(io::stdin().is_terminal())?;
        return verify(io::stdin()).map_err(|why| Failure::input("stdin", why));
    }
    let open = File::open(file).map_err(|why| Failure::file(file, why))?;
    let size_bytes = open
        .metadata()
        .map_err(|why| Failure::file(file, why))?
        .len();
    let bar = bar(size_bytes, "checking");
    let verified = verify(bar.wrap_read(open));
    bar.finish_and_clear();
    verified.map_err(|why| Failure::file(file, why))
}

/// Returns the header and the size of an undamaged snapshot.
fn verify(input: impl Read) -> io::Result<(ImageHeader, u64)> {
    // A pipe has no length, so the limit serves as a byte counter.
    let mut input = BufReader::new(input).take(u64::MAX);
    let header = image::check(&mut input).map_err(io::Error::other)?;
    Ok((header, u64::MAX - input.limit()))
}

/// Creates a progress bar, which is drawn on stderr if that is a terminal.
fn bar(size_bytes: u64, label: &'static str) -> ProgressBar {
    const TEMPLATE: &str = "{msg} {wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
    let style = ProgressStyle::with_template(TEMPLATE).expect("the template is well formed");
    ProgressBar::new(size_bytes)
        .with_style(style)
        .with_message(label)
}

fn print((header, size_bytes): &(ImageHeader, u64), output: &mut Output) -> io::Result<()> {
    if header.may_be_behind {
        print_stderr(
            "warning: the snapshot was saved without a quorum and may lack the latest writes",
        );
    }
    // A release before 0.1.3 records no level.
    let levels = header.shards.iter().map(|shard| shard.feature_level);
    let feature_level = levels.max().filter(|&level| level > 0);
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => {
            return output.object(&SnapshotJson {
                cluster_id: &header.cluster_id,
                epoch: header.epoch,
                saved_at: instant(header.saved_at_ms),
                version: &header.version,
                engine: &header.engine,
                size_bytes: *size_bytes,
                may_be_behind: header.may_be_behind,
                feature_level,
                shards: header.shards.iter().enumerate().map(shard).collect(),
            });
        }
        OutputFormat::Raw => {
            let mut shards = header.shards.iter();
            return shards.try_for_each(|shard| output.line(&shard.revision.to_string()));
        }
        OutputFormat::Table => {}
    }
    output.fields(&[
        ("cluster", Some(safe(&header.cluster_id))),
        ("epoch", Some(header.epoch.to_string())),
        ("saved", Some(instant(header.saved_at_ms))),
        (
            "by",
            Some(safe(&format!("{}, {}", header.version, header.engine))),
        ),
        ("level", feature_level.map(|level| level.to_string())),
        ("bytes", Some(size_bytes.to_string())),
    ])?;
    output.line("")?;
    let shards = header.shards.iter().enumerate().map(shard);
    let rows = shards.map(|shard| {
        vec![
            shard.shard.to_string(),
            shard.revision.to_string(),
            shard.log_index.to_string(),
            shard.log_time,
        ]
    });
    output.table(&["SHARD", "REVISION", "LOG INDEX", "LOG TIME"], rows)
}

fn shard((number, shard): (usize, &ImageShard)) -> ShardJson {
    ShardJson {
        shard: number,
        revision: shard.revision,
        log_index: shard.last_applied.map_or(0, |last| last.index),
        log_time: instant(shard.log_time_ms),
    }
}

fn instant(ms: u64) -> String {
    // A time that is out of range comes from a faulty clock.
    let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms));
    json::instant(at.unwrap_or(SystemTime::UNIX_EPOCH))
}
