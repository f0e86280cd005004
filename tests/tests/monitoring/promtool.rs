//! Prometheus' own judge of rules, configurations and metrics, as Debian packages it.

use std::{
    io::Write as _,
    process::{Command, Stdio},
};

use anyhow::{Context, ensure};

/// Succeeds if promtool has nothing to say against it.
pub(crate) fn promtool(arguments: &[&str], input: &str) -> anyhow::Result<()> {
    let mut process = Command::new("promtool")
        .args(arguments)
        .current_dir(super::directory())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context(
            "promtool is missing: apt-get install prometheus, or `.ci/install servers` as root",
        )?;
    // It reads all before it answers, or nothing at all.
    let _ = process
        .stdin
        .take()
        .context("its input")?
        .write_all(input.as_bytes());
    let output = process.wait_with_output()?;
    ensure!(
        output.status.success(),
        "promtool {}:\n{}{}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// A page of metrics as promtool reads it. It knows the format from before OpenMetrics only, in which
/// a family has the whole name of its series.
pub(crate) fn in_its_format(page: &str) -> String {
    let mut families = std::collections::BTreeMap::new();
    for line in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        if let Some((name, kind)) = line.split_once(' ') {
            families.insert(name, kind);
        }
    }
    let mut text = String::new();
    for line in page.lines() {
        let comment = ["# HELP ", "# TYPE "]
            .iter()
            .find_map(|word| Some((*word, line.strip_prefix(word)?.split_once(' ')?)));
        text += &match comment {
            Some((word, (name, rest))) => match families.get(name).copied() {
                Some("counter") => format!("{word}{name}_total {rest}"),
                Some("info") => format!("{word}{name}_info {}", rest.replace("info", "gauge")),
                _ => line.to_owned(),
            },
            None if line.starts_with('#') => continue,
            None => line.to_owned(),
        };
        text.push('\n');
    }
    text
}
