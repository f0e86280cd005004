//! Runs each node on a host of its own, and starts, stops and crashes it.
//!
//! Hosts can be changed only between two steps of the simulation, so tasks queue [`Command`]s.

use std::{cell::RefCell, future::pending, io, mem::ManuallyDrop, rc::Rc, time::Duration};

use futures::future::LocalBoxFuture;
use holdfast_raft::Membership;
use tokio::{
    runtime::{self, Handle},
    sync::{Notify, mpsc},
};

use super::{FaultKind, Node, NodeId, Setup, World};
use crate::machine::{Machine, Network, RunningNode, Scheduler};

/// The calls that may reach a node within one millisecond.
const JOBS_MAX: usize = 16_384;
/// How long a node may run after a sync has failed.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);

/// Work that runs on a node's host.
pub(super) type Job = Box<dyn FnOnce(Node) -> LocalBoxFuture<'static, ()>>;

struct Hosts {
    setup: Rc<Setup>,
    network: Network,
    hosts: Vec<Host>,
    commands: Vec<Command>,
}

struct Host {
    machine: Machine,
    process: Process,
    member_state: MemberState,
    runtime: Option<runtime::Id>,
}

enum Process {
    Down,
    Starting,
    Up {
        node: Node,
        jobs: mpsc::Sender<Job>,
        stop: Rc<Notify>,
    },
    Stopping(Node),
}

/// A node's place in the cluster, as far as its operator knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberState {
    NeverStarted,
    Member,
    /// Its removal was requested, with an unknown outcome.
    Leaving,
    Removed,
}

#[derive(Clone, Copy)]
enum Command {
    Start(NodeId),
    Kill(NodeId),
    CutPower(NodeId),
    Wipe(NodeId),
}

thread_local! {
    // Nodes cannot be dropped while the thread exits, because their destructors use other
    // thread-local values.
    static HOSTS: RefCell<Option<ManuallyDrop<Hosts>>> = const { RefCell::new(None) };
}

pub(crate) fn node_name(node: NodeId) -> String {
    format!("n{node}")
}

impl World {
    /// Creates the plan's machines, without starting them.
    pub(crate) fn build_machines(self, setup: Setup) {
        self.set_plan(setup.plan.clone());
        let network = Network::new(self.range(0..u64::MAX));
        let host = |node| Host {
            machine: Machine::new(node, &network, self.range(0..u64::MAX)),
            process: Process::Down,
            member_state: MemberState::NeverStarted,
            runtime: None,
        };
        HOSTS.set(Some(ManuallyDrop::new(Hosts {
            hosts: (0..setup.plan.node_count()).map(host).collect(),
            setup: Rc::new(setup),
            network,
            commands: Vec::new(),
        })));
    }

    pub(crate) fn network(self) -> Network {
        with_hosts(|hosts| hosts.network.clone())
    }

    pub(crate) fn machine(self, node: NodeId) -> Machine {
        with_host(node, |host| host.machine.clone())
    }

    /// Returns the nodes that have started and were not removed. Some may be down.
    pub(crate) fn nodes(self) -> Vec<NodeId> {
        let is_member = |&node: &NodeId| {
            matches!(
                self.member_state(node),
                MemberState::Member | MemberState::Leaving
            )
        };
        (0..self.plan().node_count()).filter(is_member).collect()
    }

    pub(crate) fn running_nodes(self) -> Vec<NodeId> {
        let mut nodes = self.nodes();
        nodes.retain(|&node| with_host(node, |host| matches!(host.process, Process::Up { .. })));
        nodes
    }

    /// Returns a random node, which is running unless none is. It is rarely a frozen one, because a
    /// client waits there until the node resumes.
    pub(crate) fn any_node(self) -> NodeId {
        let mut running = self.running_nodes();
        let is_frozen = |&node: &NodeId| self.machine(node).is_frozen();
        if running.iter().any(is_frozen) && !running.iter().all(is_frozen) && self.chance(0.9) {
            running.retain(|node| !is_frozen(node));
        }
        if running.is_empty() {
            self.pick(&self.nodes())
        } else {
            self.pick(&running)
        }
    }

    /// Returns whether the outcome of a removal is unknown.
    pub(crate) fn has_leaving_node(self) -> bool {
        let mut nodes = self.nodes().into_iter();
        nodes.any(|node| self.member_state(node) == MemberState::Leaving)
    }

    pub(crate) fn next_spare(self) -> Option<NodeId> {
        (0..self.plan().node_count())
            .find(|&node| self.member_state(node) == MemberState::NeverStarted)
    }

    /// Returns a running node, for its getters. Other calls must go through [`World::on`].
    pub(crate) fn node(self, node: NodeId) -> Option<Node> {
        with_host(node, |host| match &host.process {
            Process::Up { node, .. } | Process::Stopping(node) => Some(node.clone()),
            _ => None,
        })
    }

    /// Returns the ID of a node that is running and has joined the cluster.
    pub(crate) fn member_id(self, node: NodeId) -> Option<u64> {
        Some(self.node(node)?.replicas.first()?.node_id())
    }

    /// Returns the running node that is the member `id`.
    pub(crate) fn node_of(self, id: u64) -> Option<NodeId> {
        (0..self.plan().node_count()).find(|&node| self.member_id(node) == Some(id))
    }

    /// Returns the running node that leads a shard in the highest term.
    pub(crate) fn leader(self, shard: u32) -> Option<NodeId> {
        let term = |node| Some((self.node(node)?.replicas.replica(shard)?.leads()?, node));
        let (_, leader) = self.nodes().into_iter().filter_map(term).max()?;
        Some(leader)
    }

    /// Returns the node on whose host the caller runs.
    pub(crate) fn current_node(self) -> Option<NodeId> {
        let runtime = Some(Handle::try_current().ok()?.id());
        HOSTS.with(|hosts| {
            let hosts = hosts.try_borrow().ok()?;
            let mut hosts = hosts.as_ref()?.hosts.iter();
            hosts.position(|host| host.runtime == runtime)
        })
    }

    /// Starts a node unless it is running, and waits until it listens.
    pub(crate) async fn start(self, node: NodeId) {
        wait_while(node, |process| matches!(process, Process::Stopping(_))).await;
        with_hosts(|hosts| {
            let host = &mut hosts.hosts[node];
            if matches!(host.process, Process::Down) {
                host.process = Process::Starting;
                if host.member_state == MemberState::NeverStarted {
                    host.member_state = MemberState::Member;
                }
                hosts.commands.push(Command::Start(node));
            }
        });
        wait_while(node, |process| matches!(process, Process::Starting)).await;
    }

    /// Stops a node gracefully, and waits until it has exited.
    pub(crate) async fn stop(self, node: NodeId) {
        wait_while(node, |process| matches!(process, Process::Starting)).await;
        with_host(node, |host| {
            if let Process::Up { stop, node: up, .. } = &host.process {
                stop.notify_one();
                host.process = Process::Stopping(up.clone());
                self.begin_fault(FaultKind::Restart, &[node], "stopping");
            }
        });
        wait_while(node, |process| matches!(process, Process::Stopping(_))).await;
    }

    /// Cuts the power of these nodes at once. They lose unsynced writes, and peers are not told.
    pub(crate) async fn crash(self, nodes: &[NodeId]) {
        self.end_processes(nodes, Command::CutPower, "power loss")
            .await;
    }

    /// Ends these nodes at once, as `kill -9` does.
    pub(crate) async fn kill(self, nodes: &[NodeId]) {
        self.end_processes(nodes, Command::Kill, "kill -9").await;
    }

    /// Cuts a node's power, and gives it an empty disk, at the end of this millisecond.
    pub(crate) fn wipe(self, node: NodeId) {
        self.begin_fault(FaultKind::Wipe, &[node], "a new disk");
        self.begin_fault(FaultKind::Crash, &[node], "power loss");
        let commands = [Command::CutPower(node), Command::Wipe(node)];
        with_hosts(|hosts| hosts.commands.extend(commands));
    }

    async fn end_processes(self, nodes: &[NodeId], command: fn(NodeId) -> Command, what: &str) {
        for &node in nodes {
            if with_host(node, |host| !matches!(host.process, Process::Down)) {
                self.begin_fault(FaultKind::Crash, &[node], what);
                with_hosts(|hosts| hosts.commands.push(command(node)));
            }
        }
        // Commands run at the end of the current step.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }

    /// Carries out the queued commands. Call it between steps.
    pub(crate) fn run_commands(self, scheduler: &mut Scheduler) {
        for command in with_hosts(|hosts| std::mem::take(&mut hosts.commands)) {
            match command {
                Command::Start(node) => {
                    with_host(node, |host| host.process = Process::Starting);
                    scheduler.start(&self.machine(node), self.run_host(node));
                }
                Command::Kill(node) | Command::CutPower(node) => {
                    if matches!(command, Command::CutPower(_)) {
                        self.machine(node).cut_power();
                    }
                    set_process(node, Process::Down);
                    scheduler.kill(&self.machine(node));
                }
                Command::Wipe(node) => {
                    if let Err(error) = self.machine(node).wipe() {
                        self.violation(format_args!("cannot wipe n{node}: {error}"));
                    }
                }
            }
        }
    }

    pub(crate) fn record_removal_request(self, node: NodeId) {
        if self.member_state(node) == MemberState::Member {
            with_host(node, |host| host.member_state = MemberState::Leaving);
        }
    }

    pub(crate) fn record_removal(self, node: NodeId) {
        with_host(node, |host| host.member_state = MemberState::Removed);
    }

    pub(super) fn member_state(self, node: NodeId) -> MemberState {
        with_host(node, |host| host.member_state)
    }

    /// Queues a job on a node's host, or drops it if the node is not running.
    pub(super) fn submit(self, node: NodeId, job: Job) {
        let jobs = with_host(node, |host| match &host.process {
            Process::Up { jobs, .. } => Some(jobs.clone()),
            _ => None,
        });
        if let Some(Err(mpsc::error::TrySendError::Full(_))) = jobs.map(|jobs| jobs.try_send(job)) {
            self.violation(format_args!("over {JOBS_MAX} calls are queued for n{node}"));
        }
    }

    async fn run_host(self, node: NodeId) {
        with_host(node, |host| host.runtime = Some(Handle::current().id()));
        let disk = self.machine(node).disk().clone();
        let run = async {
            match self.boot(node).await {
                Ok(running) => self.serve(node, running).await,
                Err(error) => Err(format!("cannot start: {error:#}")),
            }
        };
        let is_overdue = async {
            disk.failed().await;
            tokio::time::sleep(FAILURE_TIMEOUT).await;
            // A graceful stop may wait for other things, and serves no requests meanwhile.
            wait_while(node, |process| matches!(process, Process::Stopping(_))).await;
        };
        let result = tokio::select! {
            biased;
            result = run => result,
            () = is_overdue => {
                self.violation(format_args!("n{node} keeps running after a failed sync"));
                return;
            }
        };
        let injected = io::Error::from_raw_os_error(libc::EIO).to_string();
        let is_starting = with_host(node, |host| matches!(host.process, Process::Starting));
        let commands = match result {
            Ok(()) => vec![Command::Kill(node)],
            // A start may fail at the next use of the log, which does not know the cause.
            Err(why) if disk.has_failed() && (is_starting || why.contains(&injected)) => {
                self.begin_fault(FaultKind::Crash, &[node], why);
                self.count("cluster.failed_syncs");
                self.add("cluster.failed_starts", is_starting.into());
                vec![Command::CutPower(node), Command::Start(node)]
            }
            Err(why) => {
                self.violation(format_args!("n{node} {why}"));
                Vec::new()
            }
        };
        with_hosts(|hosts| hosts.commands.extend(commands));
    }

    async fn boot(self, node: NodeId) -> anyhow::Result<RunningNode> {
        let (setup, machine) = (with_hosts(|hosts| hosts.setup.clone()), self.machine(node));
        let config = setup.config(node, &machine, &self.nodes())?;
        Ok(machine.start(config).await?)
    }

    /// Runs clients' jobs until the node has stopped on request, or has failed.
    async fn serve(self, id: NodeId, running: RunningNode) -> Result<(), String> {
        let RunningNode { node, handles } = running;
        let (jobs, mut queue) = mpsc::channel(JOBS_MAX);
        let stop = Rc::new(Notify::new());
        let process = Process::Up {
            node: handles.clone(),
            jobs,
            stop: stop.clone(),
        };
        set_process(id, process);
        self.trace(format_args!("n{id} listens"));
        if let Some(member) = self.member_id(id) {
            self.forget_unsynced(member);
        }
        self.end_faults(&[FaultKind::Crash, FaultKind::Restart], Some(id));

        let run_jobs = async {
            while let Some(job) = queue.recv().await {
                tokio::task::spawn_local(job(handles.clone()));
            }
            pending::<()>().await;
        };
        let mut membership = handles.replicas.membership();
        let retired = async {
            let is_retired = |now: &Membership| matches!(now, Membership::Retired(_));
            _ = membership.wait_for(is_retired).await;
            if self.member_state(id) != MemberState::Member {
                pending::<()>().await;
            }
            handles.replicas.why_retired().unwrap_or_default()
        };
        tokio::select! {
            biased;
            () = stop.notified() => {}
            why = node.failed() => return Err(format!("failed: {why}")),
            why = retired => return Err(format!("went out of service: {why}")),
            () = run_jobs => {}
        }
        drop(queue);
        node.stop().await;
        self.trace(format_args!("n{id} stopped"));
        Ok(())
    }
}

fn with_hosts<T>(access: impl FnOnce(&mut Hosts) -> T) -> T {
    HOSTS.with_borrow_mut(|hosts| access(hosts.as_mut().expect("the machines are built")))
}

fn with_host<T>(node: NodeId, access: impl FnOnce(&mut Host) -> T) -> T {
    with_hosts(|hosts| access(&mut hosts.hosts[node]))
}

/// Drops the old state outside the borrow, because destructors of jobs may use the world.
fn set_process(node: NodeId, process: Process) {
    drop(with_host(node, |host| {
        std::mem::replace(&mut host.process, process)
    }));
}

async fn wait_while(node: NodeId, condition: fn(&Process) -> bool) {
    while with_host(node, |host| condition(&host.process)) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
