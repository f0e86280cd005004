//! `holdfast export`: writes every entry as one line of JSON, with the metadata needed to store it
//! elsewhere. No field depends on the cluster or the time of the export, so importing and exporting
//! again gives the same lines.

use std::{
    ffi::OsString,
    io::{BufWriter, Write},
    path::PathBuf,
};

use clap::{Args, Subcommand};
use futures::TryStreamExt as _;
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
use crate::{Client, Consistency, Error, ScanStream, Scanned};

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
    /// Export only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// Export the node's own copy, which may be out of date. Works without a quorum
    #[arg(long)]
    local: bool,
}

/// One exported line, which is a stable interface. Field names match `scan` and `inspect`.
#[derive(Serialize)]
struct LineJson<'a> {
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
    let scan = client
        .scan()
        .prefix(arguments.prefix.as_encoded_bytes())
        .consistency(consistency)
        .with_entries();
    let file = arguments.file.as_path();
    if is_stdout(file) {
        let entries = write(scan.stream(), output.writer()).await?;
        output.flush()?;
        print_stderr(&format!("{} entries", HumanCount(entries)));
        return Ok(Outcome::Ok);
    }
    let destination = Destination::atomic(file).map_err(|why| Failure::file(file, why))?;
    let entries = match write_file(scan.stream(), destination).await {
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

async fn write_file(entries: ScanStream, destination: Destination) -> Result<u64, Failure> {
    let mut to = BufWriter::new(destination.file());
    let written = write(entries, &mut to).await?;
    to.into_inner().map_err(|error| error.into_error())?;
    destination.finish()?;
    Ok(written)
}

/// Writes the entries, and returns their number.
async fn write(mut entries: ScanStream, to: &mut dyn Write) -> Result<u64, Failure> {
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
    Ok(LineJson {
        key: Object::from_bytes("key", &scanned.key),
        value: Object::from_bytes("value", value),
        content_type: scanned.answer.content_type.as_deref(),
        tags: &entry.tags,
        fresh_until: entry.fresh_until.map(instant),
        stale_until: entry.stale_until.map(instant),
        expires_at: entry.expires_at.map(instant),
        upstream: scanned.answer.upstream.as_deref(),
    })
}
