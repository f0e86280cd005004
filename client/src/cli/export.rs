//! `holdfast export`: writes every entry of every Redis database as one line of JSON, with the metadata
//! needed to store it elsewhere. No field depends on the cluster or the time of the export, so importing
//! and exporting again gives the same lines.

use std::{
    ffi::OsString,
    io::{BufWriter, Write},
    iter,
    path::PathBuf,
};

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::{
    database::{DATABASES, Database, MARKER},
    limits::KEY_BYTES_MAX,
};
use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use serde::Serialize;

use super::{
    Outcome,
    destination::{Destination, is_stdout},
    failure::{Failure, print_stderr},
    json::{Object, instant},
    output::{Output, OutputFormat},
    paths,
};
use crate::{Client, Consistency, Error, Scanned};

#[derive(Debug, Subcommand)]
pub(super) enum ExportCommand {
    /// Export one JSON object per line, in the format that `import jsonl` reads
    Jsonl(ExportArguments),
}

#[derive(Debug, Args)]
pub(super) struct ExportArguments {
    /// Output path, or `-` for stdout. A regular file is replaced once the new one is complete;
    /// pipes, links and devices are written through
    #[arg(default_value = "-", value_parser = paths::parser())]
    file: PathBuf,
    /// Export only keys with this prefix, in any Redis database
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// Export the node's own copy, which may be out of date. Works without a quorum
    #[arg(long)]
    local: bool,
}

/// One exported line, which is a stable interface. Field names match `scan` and `inspect`.
#[derive(Serialize)]
struct LineJson<'a> {
    /// The Redis database, unless it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<u8>,
    #[serde(flatten)]
    key: Object,
    #[serde(flatten)]
    value: Object,
    content_type: Option<&'a str>,
    tags: &'a [String],
    fresh_until: Option<String>,
    stale_until: Option<String>,
    expires_at: Option<String>,
    /// The upstream that owns the value, of which this is the last good copy.
    upstream: Option<&'a str>,
}

pub(super) async fn export(
    client: &Client,
    command: ExportCommand,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let ExportCommand::Jsonl(arguments) = command;
    let consistency = if arguments.local {
        Consistency::Local
    } else {
        Consistency::Linearizable
    };
    let prefix = Bytes::from(arguments.prefix.into_encoded_bytes());
    let scanned = stream::iter(stored_prefixes(prefix)).flat_map(|prefix| {
        let scan = client.scan().prefix(prefix).consistency(consistency);
        scan.with_entries().stream()
    });
    let file = arguments.file.as_path();
    if is_stdout(file) {
        let entries = write(scanned, output.writer()).await?;
        output.flush()?;
        print_stderr(&format!("{} entries", HumanCount(entries)));
        return Ok(Outcome::Ok);
    }
    let destination = Destination::atomic(file).map_err(|why| Failure::file(file, why))?;
    let entries = match write_file(scanned, destination).await {
        // Unlike on stdout, a broken pipe is an error here.
        Err(Failure::Output(why)) => return Err(Failure::file(file, why)),
        written => written?,
    };
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => {
            output.object(&serde_json::json!({ "entries": entries }))?
        }
        OutputFormat::Raw => output.line(&entries.to_string())?,
        OutputFormat::Table => output.line(&format!("{} entries", HumanCount(entries)))?,
    }
    Ok(Outcome::Ok)
}

/// Returns the prefixes to scan for the keys that begin with `prefix` in any database.
fn stored_prefixes(prefix: Bytes) -> Vec<Bytes> {
    if prefix.is_empty() {
        return vec![prefix, Bytes::from_static(MARKER)];
    }
    let others = (1..DATABASES).filter_map(Database::new);
    let others = others.map(|database| database.stored(&prefix));
    let others = others.filter(|stored| stored.len() <= KEY_BYTES_MAX);
    iter::once(prefix.clone()).chain(others).collect()
}

async fn write_file(
    entries: impl Stream<Item = Result<Scanned, Error>> + Unpin,
    destination: Destination,
) -> Result<u64, Failure> {
    let mut to = BufWriter::new(destination.file());
    let written = write(entries, &mut to).await?;
    to.into_inner().map_err(|error| error.into_error())?;
    destination.finish()?;
    Ok(written)
}

/// Writes the entries, and returns their number.
async fn write(
    mut entries: impl Stream<Item = Result<Scanned, Error>> + Unpin,
    to: &mut dyn Write,
) -> Result<u64, Failure> {
    let style = ProgressStyle::with_template("exporting {human_pos}");
    let bar = ProgressBar::no_length().with_style(style.expect("the template is well formed"));
    while let Some(scanned) = entries.try_next().await? {
        serde_json::to_writer(&mut *to, &line(&scanned)?).map_err(std::io::Error::from)?;
        to.write_all(b"\n")?;
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(bar.position())
}

fn line(scanned: &Scanned) -> Result<LineJson<'_>, Error> {
    let unknown = "the scan returned no entry metadata";
    let entry = scanned.entry.as_ref();
    let entry = entry.ok_or_else(|| Error::malformed(unknown, false))?;
    let value = scanned.answer.value.as_deref().unwrap_or_default();
    let (database, key) = Database::split(&scanned.key);
    Ok(LineJson {
        database: (database != Database::DEFAULT).then(|| database.number()),
        key: Object::from_bytes("key", key),
        value: Object::from_bytes("value", value),
        content_type: scanned.answer.content_type.as_deref(),
        tags: &entry.tags,
        fresh_until: entry.fresh_until.map(instant),
        stale_until: entry.stale_until.map(instant),
        expires_at: entry.expires_at.map(instant),
        upstream: scanned.answer.upstream.as_deref(),
    })
}
