//! The commands with which the harness settles a node and runs its timers. An in-process node executes
//! them directly, and `holdfastd-under-test` takes them on a Unix socket, one per connection: the
//! request is a byte, and the response is a line with the error, if any.

use std::{
    convert::Infallible,
    io::{self, BufRead as _, Write as _},
    os::unix::net,
    path::Path,
};

use anyhow::{Context as _, ensure};
use futures::future::LocalBoxFuture;
use holdfast_node::Node;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
};

use super::{PATIENCE, until};

/// The environment variable that names the socket.
pub(super) const SOCKET_VARIABLE: &str = "HOLDFAST_TEST_CONTROL";

#[derive(Debug, Clone, Copy)]
pub(super) enum Control {
    Settle,
    UseLongLease,
    UseProductionLease,
    RunBackgroundTasks,
}

impl Control {
    /// In the order of their bytes.
    const ALL: [Self; 4] = [
        Self::Settle,
        Self::UseLongLease,
        Self::UseProductionLease,
        Self::RunBackgroundTasks,
    ];

    pub(super) async fn execute(self, node: &Node) -> io::Result<()> {
        match self {
            Self::Settle => node.replicas().settle().await?,
            Self::UseLongLease => node.replicas().use_long_lease(true),
            Self::UseProductionLease => node.replicas().use_long_lease(false),
            Self::RunBackgroundTasks => node.run_background_tasks().await?,
        }
        Ok(())
    }

    /// Has a child process execute this command, once it listens.
    pub(super) async fn send(self, socket: &Path) -> anyhow::Result<()> {
        let mut stream = None;
        until("the node opens its control socket", async || {
            stream = UnixStream::connect(socket).await.ok();
            stream.is_some()
        })
        .await?;
        let (mut stream, mut response) = (stream.context("no connection")?, String::new());
        stream.write_u8(self as u8).await?;
        let read = tokio::time::timeout(PATIENCE * 2, stream.read_to_string(&mut response));
        read.await.with_context(|| format!("{self:?} hangs"))??;
        ensure!(response == "\n", "{self:?} failed: {response:?}");
        Ok(())
    }

    /// Like `send`, for the fault methods, which are synchronous. Fails if the node is stopping or gone.
    pub(super) fn send_blocking(self, socket: &Path) -> io::Result<()> {
        let mut stream = net::UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(&[self as u8])?;
        let mut response = String::new();
        io::BufReader::new(stream).read_line(&mut response)?;
        Ok(())
    }
}

/// Executes the harness's commands, if the environment names a socket.
pub fn serve_control(node: &Node) -> LocalBoxFuture<'_, Infallible> {
    Box::pin(async move {
        if let Some(socket) = std::env::var_os(SOCKET_VARIABLE) {
            // An earlier start has left its socket.
            let _ = std::fs::remove_file(&socket);
            let listener = UnixListener::bind(socket).expect("the control socket can be bound");
            while let Ok((stream, _)) = listener.accept().await {
                // The harness reports a connection that ends without a response.
                let _ = respond(stream, node).await;
            }
        }
        std::future::pending().await
    })
}

async fn respond(mut stream: UnixStream, node: &Node) -> io::Result<()> {
    let command = Control::ALL[usize::from(stream.read_u8().await?)];
    let response = match command.execute(node).await {
        Ok(()) => "\n".to_owned(),
        Err(error) => format!("{error}\n"),
    };
    stream.write_all(response.as_bytes()).await
}
