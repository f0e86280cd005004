//! A node as a child process.

use std::{
    path::PathBuf,
    process::{Child, ExitStatus},
};

use anyhow::Context;
use rustix::process::Signal;

use super::until;

/// A child process that is killed on drop.
pub(super) struct Process {
    pub(super) child: Child,
    /// The control socket. A shipping binary and an earlier release have none.
    pub(super) control: Option<PathBuf>,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a signal to the process.
pub(super) fn signal(child: &Child, what: Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(child.id())
        .ok()
        .and_then(rustix::process::Pid::from_raw)
        .context("no pid")?;
    Ok(rustix::process::kill_process(pid, what)?)
}

/// Waits for the process to exit.
pub(super) async fn wait(child: &mut Child) -> anyhow::Result<ExitStatus> {
    let mut status = None;
    until("the process ends", async || {
        status = child.try_wait().ok().flatten();
        status.is_some()
    })
    .await?;
    status.context("no exit status")
}
