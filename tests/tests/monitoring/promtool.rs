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
