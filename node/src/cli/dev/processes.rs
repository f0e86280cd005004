//! `dev --processes`: runs each node in a child process, which repeats the parent's command line.
//!
//! A child writes to its standard output once its node is ready, and stops when its standard input
//! closes. No node therefore outlives the parent, even if that is killed.

use std::{
    env, fs,
    io::{self, Write as _},
    net::SocketAddr,
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    process::Stdio,
};

use futures::future::{join_all, select_all, try_join_all};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::AsyncReadExt as _,
    net::unix::pipe,
    process::{Child, ChildStdin, Command},
};

use super::{Arguments, NODES_MAX, banner::Banner, node_name};
use crate::cli::process::{CliError, Signals};

/// The arguments that the parent adds for a child.
#[derive(Debug, clap::Args)]
pub(super) struct ChildArguments {
    #[arg(long, hide = true, requires = "child_demo", value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    child_number: Option<u16>,
    #[arg(long, hide = true, requires = "child_number")]
    child_demo: Option<SocketAddr>,
}

impl ChildArguments {
    /// In a child, returns its node's number and the address of the parent's demo upstream.
    pub(super) fn assignment(&self) -> Option<(u16, SocketAddr)> {
        self.child_number.zip(self.child_demo)
    }
}

/// Starts the children and prints the banner. Returns once all have ended, or after a signal.
pub(super) async fn run(
    arguments: &Arguments,
    data_dir: &Path,
    demo: SocketAddr,
    banner: Banner,
    signals: &mut Signals,
) -> Result<(), CliError> {
    let mut nodes = Vec::new();
    let supervise = async {
        for number in 1..=arguments.nodes {
            let started = NodeProcess::start(arguments, number, data_dir, demo);
            nodes.push(started.map_err(|error| failure(&node_name(number), &error))?);
        }
        try_join_all(nodes.iter_mut().map(NodeProcess::ready)).await?;
        let pids = nodes.iter().map(|node| (node.name.clone(), node.pid));
        banner.with_processes(pids.collect()).print();
        watch(&mut nodes).await
    };
    // Ctrl-C also reaches the children, whose exit is then no news.
    let outcome = tokio::select! {
        biased;
        () = signals.received() => Ok(()),
        outcome = supervise => outcome,
    };
    tokio::select! {
        _ = join_all(nodes.iter_mut().map(NodeProcess::stop)) => {}
        () = signals.received() => {}
    }
    outcome
}

/// Tells the parent that this child's node is ready.
pub(super) fn report_ready() {
    // If the parent is gone, the standard input closes too.
    let _ = writeln!(io::stdout(), "ready");
}

/// Returns a future that completes when the parent stops this child, or ends.
pub(super) fn parent_stops() -> Result<impl Future<Output = ()>, CliError> {
    let input = io::stdin().as_fd().try_clone_to_owned();
    let input = input.and_then(pipe::Receiver::from_owned_fd);
    let mut input = input
        .map_err(|error| CliError::Ended(format!("cannot watch the parent process: {error}")))?;
    Ok(async move { drop(input.read_u8().await) })
}

/// Reports each child that ends. Fails if the last one did not stop cleanly.
async fn watch(nodes: &mut Vec<NodeProcess>) -> Result<(), CliError> {
    loop {
        let exits = nodes.iter_mut().map(|node| Box::pin(node.child.wait()));
        let (status, index, others) = select_all(exits).await;
        drop(others);
        let node = nodes.remove(index);
        let status = status.map_err(|error| failure(&node.name, &error))?;
        if nodes.is_empty() && status.success() {
            return Ok(());
        }
        if nodes.is_empty() {
            let why = format!("{}, the last node, has ended ({status})", node.name);
            return Err(CliError::Ended(why));
        }
        tracing::warn!(node = node.name, %status, "a node has ended; the others keep running");
    }
}

/// A running child. Dropping it kills the process and removes the file with its ID.
struct NodeProcess {
    name: String,
    pid: u32,
    child: Child,
    /// Kept apart from `child`, because `Child::wait` would close it.
    input: Option<ChildStdin>,
    pid_file: PathBuf,
    has_pid_file: bool,
}

impl NodeProcess {
    fn start(
        arguments: &Arguments,
        number: u16,
        data_dir: &Path,
        demo: SocketAddr,
    ) -> io::Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.args(env::args_os().skip(1));
        command.args(["--child-number", &number.to_string()]);
        command.args(["--child-demo", &demo.to_string()]);
        if arguments.data_dir.is_none() {
            command.arg("--data-dir").arg(data_dir);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let name = node_name(number);
        Ok(Self {
            pid: child.id().ok_or(io::ErrorKind::NotFound)?,
            input: child.stdin.take(),
            child,
            pid_file: data_dir.join(format!("{name}.pid")),
            has_pid_file: false,
            name,
        })
    }

    /// Waits until the node is ready, and only then writes its ID: a node that cannot start may have
    /// found another cluster in the directory.
    async fn ready(&mut self) -> Result<(), CliError> {
        let is_ready = match &mut self.child.stdout {
            Some(output) => output.read_u8().await.is_ok(),
            None => false,
        };
        if !is_ready {
            let why = format!("{} has ended before it was ready; see above", self.name);
            return Err(CliError::Ended(why));
        }
        self.has_pid_file = true;
        fs::write(&self.pid_file, format!("{}\n", self.pid)).map_err(|error| {
            CliError::Ended(format!("cannot write {}: {error}", self.pid_file.display()))
        })
    }

    async fn stop(&mut self) {
        self.input = None;
        // A node that the user has frozen would never notice.
        if let Some(pid) = self
            .child
            .id()
            .and_then(|id| Pid::from_raw(id.cast_signed()))
        {
            let _ = kill_process(pid, Signal::CONT);
        }
        let _ = self.child.wait().await;
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if self.has_pid_file {
            let _ = fs::remove_file(&self.pid_file);
        }
    }
}

fn failure(name: &str, error: &io::Error) -> CliError {
    CliError::Ended(format!("cannot run the process of {name}: {error}"))
}
