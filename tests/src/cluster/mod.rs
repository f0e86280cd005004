//! Clusters of real nodes on loopback. Nodes run in-process for speed, or as child processes if a
//! test must kill, pause or trace them. A node keeps its ports, configuration file and data
//! directory across restarts.
//!
//! A settled cluster has a long lease, so a busy machine causes no election. Every method that stops,
//! kills or pauses a node first returns the whole cluster to the production lease.

mod control;
mod process;
mod setup;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use futures::future::try_join_all;
use holdfast_client::{Builder, Client, Consistency, Follow, Tls};
use holdfast_config::{Config, ConfigError};
use holdfast_node::Node;
pub use holdfast_raft::harness::{PATIENCE, free_port_and};
use holdfast_raft::{Clock, harness};
use holdfast_upstream::{Embedded, Spec};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub use self::{
    control::serve_control,
    setup::{Place, Programs, Setup, free_ports},
};
use self::{
    control::{Control, SOCKET_VARIABLE},
    process::{Process, signal, wait},
};
use crate::wire::Wire;

const POLL: Duration = Duration::from_millis(10);
/// Outlasts the timers of a node that has no control socket.
const TIMERS_RUN_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
pub struct Addresses {
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub admin: SocketAddr,
    /// Open with `Setup::resp` only.
    pub resp: SocketAddr,
}

struct Slot {
    name: String,
    file: PathBuf,
    data_dir: PathBuf,
    addresses: Addresses,
    /// Its machine's, if it is in this process.
    clock: Clock,
    running: Option<Running>,
}

enum Running {
    Here(Box<Node>),
    Child(Process),
}

impl Running {
    async fn execute(&self, command: Control) -> anyhow::Result<()> {
        match self {
            Self::Here(node) => command.execute(node).await?,
            Self::Child(process) => match (&process.control, command) {
                (Some(socket), _) => command.send(socket).await?,
                (None, Control::RunBackgroundTasks) => tokio::time::sleep(TIMERS_RUN_WITHIN).await,
                (None, _) => {}
            },
        }
        Ok(())
    }
}

pub struct Cluster {
    setup: Setup,
    dir: TempDir,
    /// Holds the control sockets, because some tests read every file in `dir`.
    sockets: TempDir,
    nodes: Vec<Slot>,
    has_long_lease: AtomicBool,
    /// The reference clock that drives the clocks of all in-process nodes.
    pub clock: Clock,
}

impl Cluster {
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub fn name(&self, node: usize) -> &str {
        &self.nodes[node].name
    }

    pub fn addresses(&self, node: usize) -> Addresses {
        self.nodes[node].addresses
    }

    pub fn data_dir(&self, node: usize) -> &Path {
        &self.nodes[node].data_dir
    }

    pub fn config_file(&self, node: usize) -> &Path {
        &self.nodes[node].file
    }

    /// Sets or removes `cluster.max_feature_level` in a node's file. A running process reloads it.
    pub fn limit_feature_level(&self, node: usize, level: Option<u32>) -> anyhow::Result<()> {
        const KEY: &str = "max_feature_level: ";
        let path = self.config_file(node);
        let text = std::fs::read_to_string(path)?;
        let (before, mut rest) = text.split_once("\ncluster: {").context("no `cluster`")?;
        if rest.starts_with(KEY) {
            rest = rest.split_once(", ").context("no other setting")?.1;
        }
        let limit = level.map_or_else(String::new, |level| format!("{KEY}{level}, "));
        let staged = path.with_extension("new");
        std::fs::write(&staged, format!("{before}\ncluster: {{{limit}{rest}"))?;
        Ok(std::fs::rename(staged, path)?)
    }

    /// A temporary directory that is removed with the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The log of a node that runs as a child process, from all its starts.
    pub fn log_of(&self, node: usize) -> String {
        std::fs::read_to_string(self.log_file(node)).unwrap_or_default()
    }

    /// Waits until the node's log contains `text`, and returns the log. A node writes it from a queue,
    /// so a line can follow the response or the metric that it explains.
    pub async fn until_logged(&self, node: usize, text: &str) -> anyhow::Result<String> {
        let what = format!("the log contains {text:?}");
        let waited = until(&what, async || self.log_of(node).contains(text)).await;
        let log = self.log_of(node);
        waited.with_context(|| log.clone())?;
        Ok(log)
    }

    pub fn log_file(&self, node: usize) -> PathBuf {
        self.dir
            .path()
            .join(format!("{}.log", self.nodes[node].name))
    }

    /// Assigns new ports to stopped nodes, updating their configuration files and those of `updated`.
    pub fn move_nodes(&mut self, moved: &[usize], updated: &[usize]) -> anyhow::Result<()> {
        let ports = free_ports(moved.len() * 3)?;
        for (&node, ports) in moved.iter().zip(ports.chunks(3)) {
            let old = self.nodes[node].addresses;
            let new = Addresses {
                client: ports[0],
                peer: ports[1],
                admin: ports[2],
                resp: old.resp,
            };
            for file in [&[node], updated]
                .concat()
                .iter()
                .map(|&n| &self.nodes[n].file)
            {
                let mut config = std::fs::read_to_string(file)?;
                for (old, new) in [
                    (old.client, new.client),
                    (old.peer, new.peer),
                    (old.admin, new.admin),
                ] {
                    config = config.replace(&format!("\"{old}\""), &format!("\"{new}\""));
                }
                std::fs::write(file, config)?;
            }
            self.nodes[node].addresses = new;
        }
        Ok(())
    }

    // ---- starting and stopping ----

    /// Sets the binaries for later node starts and commands.
    pub fn use_programs(&mut self, programs: Programs) {
        self.setup.programs = programs;
    }

    pub async fn start_node(&mut self, node: usize) -> anyhow::Result<()> {
        self.start_with(node, &[]).await
    }

    /// Starts a child process under a wrapper command, such as `strace` or `nice`.
    pub async fn start_with(&mut self, node: usize, wrapper: &[&str]) -> anyhow::Result<()> {
        let running = match self.setup.place {
            Place::InProcess => {
                let config = self.config_of(node)?;
                let started = start_when_the_port_is_free(config, &self.nodes[node].clock).await?;
                Running::Here(Box::new(started))
            }
            Place::Processes => Running::Child(self.spawn(node, wrapper)?),
        };
        self.nodes[node].running = Some(running);
        Ok(())
    }

    /// Starts in-process nodes concurrently.
    pub async fn start_together(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let configs: Result<Vec<Config>, _> =
            nodes.iter().map(|&node| self.config_of(node)).collect();
        let clocks = nodes.iter().map(|&node| &self.nodes[node].clock);
        let starts = configs?
            .into_iter()
            .zip(clocks)
            .map(|(config, clock)| start_when_the_port_is_free(config, clock));
        let started = try_join_all(starts).await?;
        for (&node, started) in nodes.iter().zip(started) {
            self.nodes[node].running = Some(Running::Here(Box::new(started)));
        }
        Ok(())
    }

    fn config_of(&self, node: usize) -> Result<Config, ConfigError> {
        let file = Some(&*self.nodes[node].file);
        let mut config = Config::load(file, std::iter::empty(), &Default::default())?;
        if let Some(source) = &self.setup.source {
            let upstreams = config.upstreams.iter_mut();
            upstreams.for_each(|upstream| upstream.spec = Spec::Embedded(Embedded(source.clone())));
        }
        Ok(config)
    }

    fn spawn(&self, node: usize, wrapper: &[&str]) -> anyhow::Result<Process> {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_file(node))?;
        let words: Vec<&str> = wrapper
            .iter()
            .copied()
            .chain([self.setup.programs.holdfastd])
            .collect();
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .arg("--config")
            .arg(&self.nodes[node].file);
        // What the machine's environment says is not the test's configuration.
        for (name, _) in std::env::vars()
            .filter(|(name, _)| name.starts_with("HOLDFAST") || name.starts_with("OTEL"))
        {
            command.env_remove(name);
        }
        let has_control = self.setup.programs.holdfastd.ends_with("-under-test");
        let control = has_control.then(|| self.sockets.path().join(self.name(node)));
        let child = command
            .envs(control.iter().map(|socket| (SOCKET_VARIABLE, socket)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {}", words.join(" ")))?;
        Ok(Process { child, control })
    }

    /// Waits until the running nodes are ready and have caught up, and each knows every shard's leader,
    /// in its preferred place. Then gives them the long lease. All voters must be running.
    pub async fn settle(&self) -> anyhow::Result<()> {
        for node in self.running() {
            self.ready(node).await?;
            self.until_led(node).await?;
        }
        self.control(Control::Settle).await?;
        self.has_long_lease.store(true, Ordering::Relaxed);
        self.control(Control::UseLongLease).await
    }

    /// Gives up the long lease. Call it before a fault that the harness does not inject, such as a
    /// partition or a slow disk, and in a test that asserts that no election happens.
    pub fn use_production_lease(&self) {
        if !self.has_long_lease.swap(false, Ordering::Relaxed) {
            return;
        }
        for running in self.nodes.iter().filter_map(|slot| slot.running.as_ref()) {
            match running {
                Running::Here(node) => node.replicas().use_long_lease(false),
                Running::Child(process) => {
                    if let Some(socket) = &process.control {
                        // A node that has stopped by itself needs no lease.
                        let _ = Control::UseProductionLease.send_blocking(socket);
                    }
                }
            }
        }
    }

    /// Runs the timers of all running nodes once, and waits for them: the sweep, the purge, the reports
    /// between nodes, the write of the commit index, and the queue of log lines. No node may be paused.
    pub async fn run_background_tasks(&self) -> anyhow::Result<()> {
        self.control(Control::RunBackgroundTasks).await
    }

    /// Has all running nodes execute a command at once.
    async fn control(&self, command: Control) -> anyhow::Result<()> {
        let mut commands = Vec::new();
        for running in self.nodes.iter().filter_map(|slot| slot.running.as_ref()) {
            commands.push(running.execute(command));
        }
        try_join_all(commands).await.map(drop)
    }

    /// Stops a node cleanly, with `SIGTERM` if it is a child process. Returns a child's exit code.
    /// Afterwards nothing of the node is left: no task, port or lock.
    pub async fn stop_node(&mut self, node: usize) -> anyhow::Result<Option<i32>> {
        self.use_production_lease();
        match self.nodes[node].running.take() {
            Some(Running::Child(mut process)) => {
                signal(&process.child, rustix::process::Signal::TERM)?;
                Ok(wait(&mut process.child).await?.code())
            }
            Some(Running::Here(node)) => {
                let dropped = node.replicas().until_dropped();
                node.stop().await;
                dropped.await?;
                Ok(None)
            }
            None => Ok(None),
        }
    }

    /// `kill -9`.
    pub fn kill(&mut self, node: usize) -> anyhow::Result<()> {
        self.use_production_lease();
        match &mut self.nodes[node].running {
            Some(Running::Child(process)) => {
                process.child.kill()?;
                process.child.wait()?;
                self.nodes[node].running = None;
                Ok(())
            }
            Some(Running::Here(_)) => bail!("a node in this process cannot be killed"),
            None => Ok(()),
        }
    }

    /// Sends `SIGSTOP` and waits until none of the process's threads can run.
    pub fn pause(&self, node: usize) -> anyhow::Result<()> {
        self.use_production_lease();
        self.send(node, rustix::process::Signal::STOP)?;
        let tasks = format!("/proc/{}/task", self.pid(node).context("no child process")?);
        let state = |task: std::io::Result<std::fs::DirEntry>| {
            let stat = std::fs::read_to_string(task.ok()?.path().join("stat")).ok()?;
            stat.rsplit(") ").next()?.chars().next()
        };
        for _ in 0..2000 {
            let states: Vec<Option<char>> = std::fs::read_dir(&tasks)?.map(state).collect();
            // Once one thread has stopped, one that waits for the disk stops before it runs again.
            // That wait can outlast an election.
            let is_frozen = states.contains(&Some('T'))
                && states.iter().all(|state| matches!(state, Some('T' | 'D')));
            if is_frozen || states.iter().all(|state| matches!(state, Some('T' | 't'))) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        bail!("the process does not stop")
    }

    pub fn resume(&self, node: usize) -> anyhow::Result<()> {
        self.send(node, rustix::process::Signal::CONT)
    }

    /// Sends `SIGHUP` to reload the configuration.
    pub fn hang_up(&self, node: usize) -> anyhow::Result<()> {
        self.send(node, rustix::process::Signal::HUP)
    }

    fn send(&self, node: usize, what: rustix::process::Signal) -> anyhow::Result<()> {
        match &self.nodes[node].running {
            Some(Running::Child(process)) => signal(&process.child, what),
            _ => bail!("only a child process takes signals"),
        }
    }

    pub fn is_running(&self, node: usize) -> bool {
        self.nodes[node].running.is_some()
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|&node| self.is_running(node))
    }

    pub fn pid(&self, node: usize) -> Option<u32> {
        match &self.nodes[node].running {
            Some(Running::Child(process)) => Some(process.child.id()),
            _ => None,
        }
    }

    /// Waits for a child process to exit and returns its exit code.
    pub async fn ended(&mut self, node: usize) -> anyhow::Result<Option<i32>> {
        self.use_production_lease();
        match &mut self.nodes[node].running {
            Some(Running::Child(process)) => Ok(wait(&mut process.child).await?.code()),
            _ => bail!("not a child process"),
        }
    }

    /// The handle of an in-process node.
    pub fn here(&self, node: usize) -> anyhow::Result<&Node> {
        match &self.nodes[node].running {
            Some(Running::Here(node)) => Ok(node),
            _ => bail!("the node does not run in this process"),
        }
    }

    // ---- asking ----

    /// A client that knows only this node.
    pub fn client(&self, node: usize) -> Client {
        self.client_of(&[node])
    }

    /// A client that knows all nodes.
    pub fn client_of_all(&self) -> Client {
        self.client_of(&(0..self.nodes.len()).collect::<Vec<_>>())
    }

    pub fn client_of(&self, nodes: &[usize]) -> Client {
        let endpoints = nodes
            .iter()
            .map(|&node| self.nodes[node].addresses.client.to_string());
        self.builder()
            .endpoints(endpoints)
            .build()
            .expect("addresses are endpoints")
    }

    /// A client builder with the cluster's credentials.
    pub fn builder(&self) -> Builder {
        // A test asks whom it names.
        let builder = Client::builder().follow(Follow::Leader).hedging(false);
        let builder = match &self.setup.tls {
            Some(tls) => builder.tls(tls.clone()),
            None => builder,
        };
        match &*self.setup.token {
            "" => builder,
            token => builder.token(token),
        }
    }

    /// A client of all nodes with other TLS settings and another token.
    pub fn client_as(&self, tls: Option<Tls>, token: &str) -> Client {
        let endpoints = self
            .nodes
            .iter()
            .map(|node| node.addresses.client.to_string());
        let mut builder = Client::builder()
            .endpoints(endpoints)
            .follow(Follow::Leader);
        if let Some(tls) = tls {
            builder = builder.tls(tls);
        }
        if !token.is_empty() {
            builder = builder.token(token);
        }
        builder.build().expect("addresses are endpoints")
    }

    /// A raw gRPC client for one node.
    pub fn wire(&self, node: usize) -> anyhow::Result<Wire> {
        Wire::to(self.nodes[node].addresses.client)
    }

    /// Raw gRPC clients for all nodes.
    pub fn wires(&self) -> anyhow::Result<Vec<Wire>> {
        (0..self.nodes.len()).map(|node| self.wire(node)).collect()
    }

    /// A channel to one node, for the generated gRPC clients.
    pub fn channel(&self, node: usize) -> tonic::transport::Channel {
        let endpoint = tonic::transport::Endpoint::from_shared(format!(
            "http://{}",
            self.nodes[node].addresses.client
        ));
        endpoint
            .expect("an address makes an endpoint")
            .user_agent(crate::wire::USER_AGENT)
            .expect("the user agent is a header value")
            .connect_lazy()
    }

    /// Offsets an in-process node's wall clock.
    pub fn skew_clock(&self, node: usize, by_ms: i64) {
        self.nodes[node].clock.skew_wall_ms(by_ms);
    }

    /// Advances the clock of in-process nodes, and waits until their reads and the leader's
    /// timestamps reflect it.
    pub async fn advance(&self, by: Duration) -> anyhow::Result<()> {
        let now = async |client: &Client, consistency| {
            client
                .inspect("time")
                .consistency(consistency)
                .await
                .ok()?
                .now
        };
        let mut wanted = Vec::new();
        for client in self.running().map(|node| self.client(node)) {
            let instant = now(&client, Consistency::Local)
                .await
                .context("what time a node has")?;
            wanted.push((client, instant + by));
        }
        self.clock.advance(by);
        for (client, wanted) in wanted {
            for consistency in [Consistency::Local, Consistency::Linearizable] {
                self.until("time has moved for a node", async || {
                    now(&client, consistency)
                        .await
                        .is_some_and(|now| now >= wanted)
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Runs `holdfast` against one node.
    pub fn holdfast(&self, node: usize, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = Command::new(self.setup.programs.holdfast);
        command
            .args(["-e", &self.nodes[node].addresses.client.to_string()])
            .args(arguments)
            .stdin(Stdio::null());
        command.env_remove("HOLDFAST_ENDPOINTS");
        Ok(command.output()?)
    }

    /// The exit code and output of `holdfast cluster health` against one node.
    pub fn health(&self, node: usize) -> anyhow::Result<(Option<i32>, String)> {
        let output = self.holdfast(node, &["cluster", "health"])?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok((output.status.code(), text))
    }

    /// `GET path` on the admin listener: status and body.
    pub async fn admin(&self, node: usize, path: &str) -> anyhow::Result<(u16, String)> {
        http_get(self.nodes[node].addresses.admin, path).await
    }

    /// As [`metric`], of one node.
    pub async fn metric(&self, node: usize, name: &str, labels: &[&str]) -> anyhow::Result<f64> {
        metric(self.nodes[node].addresses.admin, name, labels).await
    }

    pub async fn ready(&self, node: usize) -> anyhow::Result<()> {
        let mut probe = None;
        let what = format!("{} is ready", self.nodes[node].name);
        let waited = self.until(&what, async || {
            matches!(
                probe.insert(self.admin(node, "/readyz").await),
                Ok((200, _))
            )
        });
        let waited = waited.await;
        waited.with_context(|| format!("/readyz gave {probe:?}\n{}", self.log_of(node)))
    }

    /// Waits until each of the node's replicas has a leader. Readiness does not wait for a slow election.
    async fn until_led(&self, node: usize) -> anyhow::Result<()> {
        let is_led = async || {
            let probe = self.admin(node, "/readyz/write").await;
            probe.is_ok_and(|(_, checks)| checks.contains("[+]leader ok"))
        };
        let what = format!("{} knows the leader of each shard", self.name(node));
        self.until(&what, is_led).await
    }

    /// The node that leads shard 0, as running nodes agree.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        let mut found = None;
        let running: Vec<usize> = self.running().collect();
        self.until("a leader", async || {
            for &node in &running {
                let Ok(status) = self.client(node).cluster().status().await else {
                    continue;
                };
                let leader = self
                    .nodes
                    .iter()
                    .position(|slot| Some(&slot.name) == status.leader.as_ref());
                if let Some(leader) = leader.filter(|leader| running.contains(leader)) {
                    found = Some(leader);
                    return true;
                }
            }
            false
        })
        .await?;
        found.context("no leader")
    }

    /// The leader of shard 0, as each of these nodes reports it.
    pub async fn leader_of(&self, nodes: &[usize]) -> anyhow::Result<usize> {
        let mut found = None;
        self.until(
            &format!("nodes {nodes:?} know the same leader among them"),
            async || {
                let mut named = std::collections::BTreeSet::new();
                for &node in nodes {
                    let Ok(status) = self.client(node).cluster().status().await else {
                        return false;
                    };
                    let leader = self
                        .nodes
                        .iter()
                        .position(|slot| Some(&slot.name) == status.leader.as_ref());
                    named.insert(leader.filter(|leader| nodes.contains(leader)));
                }
                found = named.pop_first().flatten().filter(|_| named.is_empty());
                found.is_some()
            },
        )
        .await?;
        found.context("no leader")
    }

    /// The sum of all shards' terms. It changes whenever a leader does.
    pub async fn terms(&self) -> anyhow::Result<u64> {
        let known = self
            .running()
            .map(|node| self.metric(node, "holdfast_term", &[]));
        let known = futures::future::join_all(known).await;
        // Who missed the last election tells of the one before.
        let newest = known.into_iter().flatten().reduce(f64::max);
        Ok(newest.context("no node reports its terms")? as u64)
    }

    /// Checks the number of upstream calls since `terms` was sampled. Allows for new leaders
    /// repeating the fetches that their predecessors had in flight.
    pub async fn check_calls(&self, calls: u64, wanted: u64, terms: u64) -> anyhow::Result<()> {
        let elections = self.terms().await?.saturating_sub(terms);
        ensure!(
            (wanted..=wanted + elections).contains(&calls),
            "{calls} calls instead of {wanted}, and {elections} elections"
        );
        Ok(())
    }

    /// Some running node that does not lead.
    pub async fn follower(&self) -> anyhow::Result<usize> {
        let leader = self.leader().await?;
        self.running()
            .find(|&node| node != leader)
            .context("no follower")
    }

    /// Waits for a condition. On timeout, the error names `what`.
    pub async fn until(&self, what: &str, holds: impl AsyncFnMut() -> bool) -> anyhow::Result<()> {
        until(what, holds).await
    }

    /// Stops every node cleanly, and waits until nothing of them is left.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        let (mut stops, mut drops) = (Vec::new(), Vec::new());
        for slot in &mut self.nodes {
            let is_here = |running: &mut Running| matches!(running, Running::Here(_));
            if let Some(Running::Here(node)) = slot.running.take_if(is_here) {
                drops.push(node.replicas().until_dropped());
                // The last leader would wait in vain for a successor.
                stops.push(node.stop_without_transfer());
            }
        }
        futures::future::join_all(stops).await;
        try_join_all(drops).await?;
        for node in 0..self.nodes.len() {
            self.stop_node(node).await?;
        }
        Ok(())
    }
}

/// Waits for a condition. On timeout, the error names `what`.
pub async fn until(what: &str, holds: impl AsyncFnMut() -> bool) -> anyhow::Result<()> {
    Ok(harness::until(what, holds).await?)
}

/// A program that another test is starting holds this process's sockets until it runs, so a stopped
/// node's ports can stay taken for a moment.
async fn start_when_the_port_is_free(config: Config, clock: &Clock) -> anyhow::Result<Node> {
    let mut last = None;
    for _ in 0..300 {
        match Node::start(config.clone(), clock.clone()).await {
            Ok(node) => return Ok(node),
            Err(error @ holdfast_node::StartError::Listen(_)) => last = Some(error),
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL).await;
    }
    Err(last.map_or_else(|| anyhow::anyhow!("not started"), Into::into))
}

/// One sample of `/metrics`, summed over its series that have all the labels given
/// (`name="value"`).
pub async fn metric(admin: SocketAddr, name: &str, labels: &[&str]) -> anyhow::Result<f64> {
    let (status, body) = http_get(admin, "/metrics").await?;
    ensure!(status == 200, "/metrics answered {status}");
    Ok(sum_of(&body, name, labels))
}

/// The sum of all series of that name and with these labels, on a page of metrics.
pub fn sum_of(page: &str, name: &str, labels: &[&str]) -> f64 {
    let series = page.lines().filter(|line| {
        let rest = line.strip_prefix(name);
        rest.is_some_and(|rest| rest.starts_with(['{', ' ']))
            && labels.iter().all(|label| line.contains(label))
    });
    let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values.sum()
}

/// A small GET; the admin listener speaks HTTP/1.1.
pub async fn http_get(address: SocketAddr, path: &str) -> anyhow::Result<(u16, String)> {
    let exchange = async {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        stream
            .write_all(
                format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")
                    .as_bytes(),
            )
            .await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        anyhow::Ok(answer)
    };
    let answer = tokio::time::timeout(Duration::from_secs(5), exchange).await??;
    let status = answer
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok())
        .context("no status line")?;
    let body = answer
        .split_once("\r\n\r\n")
        .map(|(_, body)| body.to_owned())
        .unwrap_or_default();
    Ok((status, body))
}
