//! `holdfast debug bundle`: collects a cluster's diagnostics in one file that can be shared.
//!
//! ```text
//! holdfast-debug/status.json, upstreams.json, check.txt     from the first node that responds
//!               /nodes/NAME/config.json, metrics.txt, log.txt
//!               /errors.txt                                 what could not be collected, and why
//! ```
//! A failure is recorded and does not stop the rest of the collection. The nodes themselves omit
//! anything that must not be in a bundle.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

use clap::{Args, Subcommand};
use flate2::{Compression, write::GzEncoder};
use futures::future::join_all;

use super::{
    Outcome,
    check::{self, CheckArguments, CheckFormat},
    cluster::{self, ClusterCommand},
    destination::{Destination, is_stdout},
    failure::{Failure, print_stderr},
    output::{CapturedOutput, Output, OutputFormat, safe},
    paths,
    upstream::{self, UpstreamCommand},
};
use crate::{Client, Diagnosis};

const DIRECTORY: &str = "holdfast-debug";

#[derive(Debug, Subcommand)]
pub(super) enum DebugCommand {
    /// Write a tar.gz with the cluster status and each node's configuration (without secrets),
    /// metrics and recent log. Exits 8 if the bundle is incomplete
    Bundle(BundleArguments),
}

#[derive(Debug, Args)]
pub(super) struct BundleArguments {
    /// Output path, or `-` for stdout. An existing file is overwritten
    #[arg(default_value = "holdfast-debug.tar.gz", value_parser = paths::parser())]
    pub(super) file: PathBuf,
}

/// The collected files and the failures.
#[derive(Default)]
struct Bundle {
    files: Vec<(String, Vec<u8>)>,
    errors: Vec<String>,
}

pub(super) async fn bundle(
    client: &Client,
    arguments: BundleArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let BundleArguments { file } = arguments;
    let to_stdout = is_stdout(&file);
    if to_stdout && output.is_terminal() {
        let message = "cannot write a bundle to a terminal: name a file, or use a pipe";
        return Err(Failure::usage("file", message));
    }
    // A node that cannot report the cluster's status may still provide its own diagnostics.
    let status = client.cluster().status().await;
    let mut bundle = Bundle::default();
    bundle.collect_nodes(client, status.as_ref().ok()).await;
    match status {
        Ok(_) => bundle.collect_cluster(client).await,
        Err(error) if bundle.files.is_empty() => return Err(error.into()),
        Err(error) => bundle.errors.push(format!("the cluster's status: {error}")),
    }
    for error in &bundle.errors {
        print_stderr(&safe(&format!("not in the bundle: {error}")));
    }
    let is_complete = bundle.errors.is_empty();
    if to_stdout {
        bundle.write(output.writer())?;
    } else {
        bundle
            .write_file(&file)
            .map_err(|why| Failure::file(&file, why))?;
        let files = bundle.files.len();
        output.line(&format!("{}  {files} files", file.display()))?;
    }
    Ok(Outcome::degraded_unless(is_complete))
}

impl Bundle {
    /// Collects diagnostics from the given endpoints, then from the remaining members. The
    /// endpoints come first because advertised addresses may be unreachable from here.
    async fn collect_nodes(&mut self, client: &Client, status: Option<&crate::ClusterStatus>) {
        let mut known = BTreeSet::new();
        let endpoints = client.endpoints();
        let mut failed = Vec::new();
        for (address, diagnosis) in diagnose_all(client, endpoints).await {
            match diagnosis {
                Ok(diagnosis) => self.add_node(diagnosis, &mut known),
                Err(why) => failed.push((address, why)),
            }
        }
        let members = status.map_or(&[][..], |status| &status.nodes[..]);
        let others = members.iter().filter(|node| !known.contains(&node.name));
        let others: Vec<String> = others.map(|node| node.client_address.clone()).collect();
        for (address, diagnosis) in diagnose_all(client, others).await {
            match diagnosis {
                Ok(diagnosis) => self.add_node(diagnosis, &mut known),
                Err(why) if failed.iter().any(|(tried, _)| *tried == address) => drop(why),
                Err(why) => failed.push((address, why)),
            }
        }
        let errors = failed.iter().map(|(address, why)| {
            let member = members.iter().find(|node| node.client_address == *address);
            let name = member.map_or("a node", |node| &node.name);
            format!("{name} at {address}: {why}")
        });
        self.errors.extend(errors);
    }

    fn add_node(&mut self, diagnosis: Diagnosis, known: &mut BTreeSet<String>) {
        // Two addresses may belong to the same node.
        if known.insert(diagnosis.node.clone()) {
            let name = path_component(&diagnosis.node);
            let files = diagnosis.files.into_iter();
            let files = files.map(|(file, text)| {
                let file = path_component(&file);
                (format!("nodes/{name}/{file}"), text)
            });
            self.files.extend(files);
        }
    }

    /// Collects the output of `cluster status`, `upstream list` and `check`.
    async fn collect_cluster(&mut self, client: &Client) {
        let (mut output, printed) = Output::into_memory(OutputFormat::Json);
        let status = cluster::cluster(client, ClusterCommand::Status, &mut output).await;
        self.add_output("status.json", status, output, &printed);
        let (mut output, printed) = Output::into_memory(OutputFormat::Json);
        let upstreams = upstream::upstream(client, UpstreamCommand::List, &mut output).await;
        self.add_output("upstreams.json", upstreams, output, &printed);
        let (mut output, printed) = Output::into_memory(OutputFormat::Table);
        let arguments = CheckArguments {
            format: CheckFormat::Text,
            lag: 1_000,
            hides_urls: true,
        };
        let checked = check::check(client, arguments, &mut output).await;
        self.add_output("check.txt", checked, output, &printed);
    }

    fn add_output(
        &mut self,
        file: &str,
        outcome: Result<Outcome, Failure>,
        output: Output,
        printed: &CapturedOutput,
    ) {
        let flushed = output.finish();
        match outcome {
            Ok(_) if flushed.is_ok() => self.files.push((file.to_owned(), printed.take())),
            Ok(_) => {}
            Err(why) => self.errors.push(format!("{file}: {why}")),
        }
    }

    /// Writes the bundle to a file. A new file is private, because diagnostics are sensitive even
    /// without secrets.
    fn write_file(&mut self, path: &Path) -> io::Result<()> {
        let destination = Destination::in_place(path)?;
        self.write(&mut destination.file())?;
        destination.finish()
    }

    fn write(&mut self, to: &mut dyn Write) -> io::Result<()> {
        let errors: String = self.errors.iter().map(|why| format!("{why}\n")).collect();
        if !errors.is_empty() {
            self.files.push(("errors.txt".to_owned(), errors.into()));
        }
        let mut archive = tar::Builder::new(GzEncoder::new(to, Compression::default()));
        let now = seconds_now();
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now);
            archive.append_data(&mut header, format!("{DIRECTORY}/{name}"), &text[..])?;
        }
        archive.into_inner()?.finish()?.flush()
    }
}

/// Requests diagnostics from each address, concurrently.
async fn diagnose_all(
    client: &Client,
    addresses: Vec<String>,
) -> Vec<(String, Result<Diagnosis, crate::Error>)> {
    let request = |address: String| async move {
        let diagnosis = match client.only(&address) {
            Ok(node) => node.cluster().diagnose().await,
            Err(why) => Err(crate::Error::connect(&address, &why.to_string(), false)),
        };
        (address, diagnosis)
    };
    join_all(addresses.into_iter().map(request)).await
}

/// Sanitizes a name from a node, so that it cannot escape the bundle's directory.
fn path_component(name: &str) -> String {
    let safe = |character: char| match character {
        character if character.is_ascii_alphanumeric() => character,
        '-' | '_' | '.' => character,
        _ => '_',
    };
    let name: String = name.chars().map(safe).collect();
    if name.trim_matches('.').is_empty() {
        "_".to_owned()
    } else {
        name
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the bundle's files carry the local machine's time"
)]
fn seconds_now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_name_cannot_escape_the_directory() {
        for (name, directory) in [
            ("holdfast-0", "holdfast-0"),
            ("../../etc", ".._.._etc"),
            ("..", "_"),
            ("", "_"),
            ("a/b c", "a_b_c"),
        ] {
            assert_eq!(path_component(name), directory);
        }
    }
}
