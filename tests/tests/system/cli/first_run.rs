//! A new user's first steps.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use holdfast_client::{Client, Consistency};
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{free_port_and, http_get, metric, until},
    origin::{Behaviour, Origin},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tracing::info;

use crate::{
    PROGRAMS,
    cli::commands::{Ran, Running, run},
    in_process, processes,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_answer_the_command_line() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let set = cluster.holdfast(0, &["set", "greeting", "hello"])?;
    assert!(
        set.status.success(),
        "{}",
        String::from_utf8_lossy(&set.stderr)
    );
    let get = cluster.holdfast(
        1,
        &["get", "greeting", "--raw", "--consistency", "linearizable"],
    )?;
    assert_eq!(get.stdout, b"hello");

    // Not while another leader is elected.
    cluster
        .until(
            "three healthy nodes with one leader are shown",
            async || {
                let shown = cluster.holdfast(2, &["cluster", "status", "-o", "json"]);
                let shown = shown.map(|shown| shown.stdout).unwrap_or_default();
                let status: Value = serde_json::from_slice(&shown).unwrap_or_default();
                let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
                let leaders = nodes.iter().filter(|node| node["role"] == "leader").count();
                let is_well = |node: &Value| node["lag"].is_u64() && node["healthy"] == true;
                (nodes.len(), leaders) == (3, 1) && nodes.iter().all(is_well)
            },
        )
        .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_stop_exits_with_0() -> anyhow::Result<()> {
    let mut cluster = processes().start().await?;
    let leader = cluster.leader().await?;
    assert_eq!(cluster.stop_node(leader).await?, Some(0));
    cluster.leader().await?;
    Ok(())
}

/// Where programs are found that are not ours.
const PATH: &str = "/usr/bin:/bin";
const BANNER_ENDS: &str = "Stop: Ctrl-C";

/// Both programs under their own names in one directory, as `make install` lays them out, and room
/// for what they leave behind.
struct Installed {
    dir: TempDir,
}

/// `holdfastd dev`.
struct Dev {
    running: Running,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Installed {
    fn new() -> anyhow::Result<Self> {
        let built = Path::new(PROGRAMS.holdfastd)
            .parent()
            .context("no directory")?;
        // Beside what is built, where links can be made: a copy just written can be busy when it is
        // to be run.
        let installed = Self {
            dir: tempfile::tempdir_in(built)?,
        };
        fs::create_dir(installed.bin())?;
        fs::create_dir(installed.temporary())?;
        for (name, program) in [
            ("holdfast", PROGRAMS.holdfast),
            ("holdfastd", PROGRAMS.holdfastd),
        ] {
            fs::hard_link(program, installed.bin().join(name))?;
        }
        Ok(installed)
    }

    /// A shell needs quotes for it.
    fn bin(&self) -> PathBuf {
        self.dir.path().join("it's here")
    }

    /// What takes the place of `/tmp`.
    fn temporary(&self) -> PathBuf {
        self.dir.path().join("tmp")
    }

    fn left_behind(&self) -> anyhow::Result<Vec<PathBuf>> {
        Ok(fs::read_dir(self.temporary())?
            .map(|entry| Ok(entry?.path()))
            .collect::<std::io::Result<_>>()?)
    }

    fn dev(&self, path: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.bin().join("holdfastd"));
        for (name, _) in std::env::vars()
            .filter(|(name, _)| name.starts_with("HOLDFAST") || name.starts_with("OTEL"))
        {
            command.env_remove(name);
        }
        command
            .env_remove("RUST_LOG")
            .env("PATH", path)
            .env("TMPDIR", self.temporary())
            .current_dir(self.dir.path());
        command.arg("dev").args(arguments);
        command
    }

    /// Starts it and waits for its banner.
    async fn started(&self, path: &str, arguments: &[&str]) -> anyhow::Result<(Dev, String)> {
        let (stdout, stderr) = (
            self.dir.path().join("stdout"),
            self.dir.path().join("stderr"),
        );
        let mut command = self.dev(path, arguments);
        command
            .stdin(Stdio::null())
            .stdout(File::create(&stdout)?)
            .stderr(File::create(&stderr)?);
        let mut dev = Dev {
            running: Running(command.spawn()?),
            stdout,
            stderr,
        };
        let mut banner = String::new();
        until("the banner, or the end", async || {
            banner = fs::read_to_string(&dev.stdout).unwrap_or_default();
            banner.contains(BANNER_ENDS)
                || dev.running.0.try_wait().is_ok_and(|ended| ended.is_some())
        })
        .await?;
        ensure!(
            banner.contains(BANNER_ENDS),
            "no banner: {banner}{}",
            fs::read_to_string(&dev.stderr)?
        );
        Ok((dev, banner))
    }

    /// As somebody pastes it into another shell.
    async fn pasted(&self, path: &str, line: &str) -> anyhow::Result<Ran> {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", line])
            .env("PATH", path)
            .env_remove("HOLDFAST_ENDPOINTS")
            .current_dir("/");
        run(&mut shell, b"").await
    }
}

impl Dev {
    /// Ctrl-C, and how it ended.
    async fn interrupted(mut self) -> anyhow::Result<Option<i32>> {
        let pid = i32::try_from(self.running.0.id())
            .ok()
            .and_then(Pid::from_raw)
            .context("no pid")?;
        kill_process(pid, Signal::INT)?;
        self.running.ended().await
    }
}

/// The lines of a banner that are for another shell.
fn for_a_shell(banner: &str) -> Vec<&str> {
    banner
        .lines()
        .filter_map(|line| line.strip_prefix("  "))
        .collect()
}

/// The first of the ports that `dev` takes for five nodes, which no other test takes either.
fn free_port() -> anyhow::Result<u16> {
    let above: Vec<u16> = (1..50).filter(|above| above % 10 < 3).collect();
    Ok(free_port_and(&above)?.port())
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_processes_survive_a_killed_leader_and_end_with_their_parent() -> anyhow::Result<()> {
    let installed = Installed::new()?;
    let port = free_port()?;
    let first = port.to_string();
    let arguments = ["--processes", "--data-dir", "data", "--port", &first];
    let addresses = [0, 10, 20].map(|offset| format!("127.0.0.1:{}", port + offset));
    let client = || {
        Client::builder()
            .endpoints(addresses.clone())
            .timeout(holdfast_tests::cluster::PATIENCE)
    };
    let is_stopped = |address: &String| TcpStream::connect(address).is_err();

    let (dev, banner) = installed.started(PATH, &arguments).await?;
    let has_warning = banner.contains("not for measurements");
    assert_eq!(has_warning, cfg!(debug_assertions), "{banner}");
    let before = client().build()?;
    before.set("before", "kept").await?;
    let leader = before.cluster().status().await?.leader;
    let leader = leader.context("no leader")?;
    let pid_file = installed.dir.path().join(format!("data/{leader}.pid"));
    let pid: i32 = fs::read_to_string(&pid_file)?.trim().parse()?;
    ensure!(
        banner.contains(&format!("{leader}: kill -9 {pid}\n")),
        "{banner}"
    );
    kill_process(Pid::from_raw(pid).context("no pid")?, Signal::KILL)?;
    until("the parent notices", async || !pid_file.exists()).await?;
    let after = client().build()?;
    after.set("after", "kept").await?;
    after.get("demo/1").await?;
    assert_eq!(dev.interrupted().await?, Some(0));
    assert!(addresses.iter().all(is_stopped));

    let (mut dev, _) = installed.started(PATH, &arguments).await?;
    let restarted = client().build()?;
    for key in ["before", "after"] {
        let found = restarted.get(key).consistency(Consistency::Linearizable);
        assert_eq!(found.await?.value_str(), Some("kept"));
    }
    dev.running.0.kill()?;
    until("the nodes end", async || addresses.iter().all(is_stopped)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_processes_stop_although_one_is_frozen() -> anyhow::Result<()> {
    let installed = Installed::new()?;
    let port = free_port()?.to_string();
    let arguments = ["--processes", "--data-dir", "data", "--port", &port];
    let (dev, _) = installed.started(PATH, &arguments).await?;
    let pid = fs::read_to_string(installed.dir.path().join("data/holdfast-2.pid"))?;
    let pid = Pid::from_raw(pid.trim().parse()?).context("no pid")?;
    kill_process(pid, Signal::STOP)?;
    let code = dev.interrupted().await;
    if code.is_err() {
        kill_process(pid, Signal::KILL)?;
    }
    assert_eq!(code?, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regions_are_apart_and_a_reader_in_each_has_its_own_replica() -> anyhow::Result<()> {
    let installed = Installed::new()?;
    let port = free_port()?;
    let (first, arguments) = (port.to_string(), ["--nodes", "5", "--regions", "2"]);
    let arguments = [&arguments[..], &["--port", &first]].concat();
    let (dev, banner) = installed.started(PATH, &arguments).await?;
    ensure!(
        banner.contains("5 nodes in 2 regions, 80 ms apart"),
        "{banner}"
    );
    let client = |node: u16, region: &str| {
        let endpoint = format!("127.0.0.1:{}", port + 10 * node);
        Client::builder()
            .endpoints([endpoint])
            .region(region)
            .build()
    };
    let (home, far) = (client(0, "region-1")?, client(4, "region-2")?);
    let written = home.set("k", "v").await?;
    far.see(&written.token);
    let found = far.get("k").await?;
    ensure!(
        found.value_str() == Some("v") && found.replica.region == "region-2",
        "{found:?}"
    );
    let clock = Clock::system();
    let asked = clock.monotonic();
    far.get("k").consistency(Consistency::Linearizable).await?;
    let took = clock.monotonic() - asked;
    ensure!(took >= Duration::from_millis(80), "{took:?}: they are near");
    let members = home.cluster().status().await?.nodes;
    let learners = members.iter().filter(|node| node.region == "region-2");
    ensure!(members.len() == 5 && learners.count() == 2, "{members:?}");
    until("each says how old its answers may be", async || {
        let status = home.cluster().status().await;
        status.is_ok_and(|status| status.nodes.iter().all(|node| node.replica_lag.is_some()))
    })
    .await?;
    ensure!(dev.interrupted().await? == Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_line_that_dev_prints_works_as_pasted_and_nothing_is_left_behind()
-> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("Ada"));
    let installed = Installed::new()?;
    let port = free_port()?;
    let upstream = format!("user/*={}", origin.url("/users/{1}"));
    let (dev, banner) = installed
        .started(
            PATH,
            &[
                "--nodes",
                "3",
                "--port",
                &port.to_string(),
                "--upstream",
                &upstream,
            ],
        )
        .await?;
    // The memory engine has a place for snapshots per node instead of a directory that holds all of
    // them.
    let places = if cfg!(feature = "rocksdb") { 1 } else { 4 };
    ensure!(
        installed.left_behind()?.len() == places,
        "its data is somewhere else: {:?}",
        installed.left_behind()?
    );

    info!("--- each line, where `holdfast` is not on PATH");
    let lines = for_a_shell(&banner);
    ensure!(lines.len() >= 5, "{banner}");
    let mut answers = Vec::new();
    for line in &lines {
        let ran = installed.pasted(PATH, line).await?;
        ensure!(
            ran.code == Some(0) && ran.stderr.is_empty() && !ran.stdout.is_empty(),
            "{line}: {ran:?}"
        );
        answers.push(ran.text());
    }
    let answer_of = |words: &str| {
        let at = lines
            .iter()
            .position(|line| line.contains(words))
            .with_context(|| format!("no line has {words}: {banner}"))?;
        anyhow::Ok((lines[at], answers[at].as_str()))
    };
    let (get, hello) = answer_of("get greeting --raw")?;
    ensure!(
        hello == "hello" && get.contains(&format!("-e 127.0.0.1:{}", port + 10)),
        "{get} printed {hello}"
    );
    let (_, status) = answer_of("cluster status")?;
    let roles = |role: &str| {
        status
            .lines()
            .filter(|line| line.starts_with("holdfast-") && line.contains(role))
            .count()
    };
    ensure!(
        (roles(" leader "), roles(" voter ")) == (1, 2) && status.contains("LAG"),
        "{status}"
    );
    ensure!(
        answer_of("get demo/1")?.1.contains("\"key\":\"1\""),
        "{answers:?}"
    );
    ensure!(
        answer_of("inspect demo/1")?
            .1
            .contains("policy `demo/*` fetches this key from upstream `demo`"),
        "{answers:?}"
    );
    let admin: SocketAddr = format!("127.0.0.1:{}", port + 2).parse()?;
    for path in ["/ui/", "/metrics", "/readyz"] {
        ensure!(
            banner.contains(&format!("http://{admin}{path}"))
                && http_get(admin, path).await?.0 == 200,
            "{banner}"
        );
    }

    info!("--- its own upstream, once for all nodes");
    ensure!(
        banner.contains(&format!("user/* come from {}", origin.url("/users/{1}"))),
        "{banner}"
    );
    let client = lines[0].split(" -e ").next().context("no program")?;
    let term = async || metric(admin, "holdfast_term", &[]).await;
    let before = term().await?;
    for node in [2, 0, 1] {
        let got = installed
            .pasted(
                PATH,
                &format!(
                    "{client} -e 127.0.0.1:{} get user/7 --raw",
                    port + 10 * node
                ),
            )
            .await?;
        ensure!(got.code == Some(0) && got.text() == "Ada", "{got:?}");
    }
    // What a leader had under way when it was replaced, the next one does again.
    let (calls, elections) = (origin.calls(), (term().await? - before) as u64);
    ensure!(
        (1..=1 + elections).contains(&calls) && origin.calls_of("/users/7") == calls,
        "{calls} calls and {elections} elections"
    );

    info!("--- Ctrl-C");
    let (stdout, stderr) = (dev.stdout.clone(), dev.stderr.clone());
    assert_eq!(dev.interrupted().await?, Some(0));
    ensure!(
        installed.left_behind()?.is_empty(),
        "{:?}",
        installed.left_behind()?
    );
    assert_eq!(
        fs::read_to_string(stdout)?.trim_end(),
        banner.trim_end(),
        "the banner is all there is on stdout"
    );
    for line in fs::read_to_string(stderr)?.lines() {
        ensure!(
            serde_json::from_str::<Value>(line).is_ok_and(|log| log["level"].is_string()),
            "no log: {line}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_normal_start_logs_no_warning_and_no_debug_output() -> anyhow::Result<()> {
    for nodes in ["1", "3"] {
        let (installed, port) = (Installed::new()?, free_port()?.to_string());
        let arguments = ["--nodes", nodes, "--port", &port];
        let (dev, _) = installed.started(PATH, &arguments).await?;
        let log = fs::read_to_string(&dev.stderr)?;
        ensure!(log.contains("cluster member"), "{log}");
        // The last line may still be incomplete.
        let (complete, _) = log.rsplit_once('\n').context("no log line")?;
        for line in complete.lines() {
            let event: Value = serde_json::from_str(line)?;
            // An overloaded test machine can lose its first leader, which is a real problem.
            ensure!(
                event["level"] == "INFO" || event["message"] == "no leader",
                "{line}"
            );
            ensure!(!line.contains(" { ") && !line.contains("Some("), "{line}");
        }
        assert_eq!(dev.interrupted().await?, Some(0));
    }
    Ok(())
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_persists_data_in_its_data_dir() -> anyhow::Result<()> {
    let installed = Installed::new()?;
    let path = format!("{}:{PATH}", installed.bin().display());
    let port = free_port()?.to_string();
    let arguments = ["--nodes", "3", "--port", &port, "--data-dir", "kept/here"];

    let (dev, banner) = installed.started(&path, &arguments).await?;
    let lines: Vec<String> = for_a_shell(&banner)
        .into_iter()
        .map(str::to_owned)
        .collect();
    for line in &lines[..2] {
        ensure!(line.starts_with("holdfast -e "), "it is on PATH: {line}");
        assert_eq!(installed.pasted(&path, line).await?.code, Some(0), "{line}");
    }
    assert_eq!(dev.interrupted().await?, Some(0));

    info!("--- again");
    let (dev, banner) = installed.started(&path, &arguments).await?;
    assert_eq!(for_a_shell(&banner), lines);
    assert_eq!(installed.pasted(&path, &lines[1]).await?.text(), "hello");
    assert_eq!(dev.interrupted().await?, Some(0));
    ensure!(
        installed.dir.path().join("kept/here/holdfast-3").is_dir()
            && installed.left_behind()?.is_empty()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_keeps_running_after_one_node_drains() -> anyhow::Result<()> {
    let installed = Installed::new()?;
    let path = format!("{}:{PATH}", installed.bin().display());
    let first = free_port()?;
    let arguments = ["--nodes", "3", "--port", &first.to_string()];
    let (dev, _) = installed.started(&path, &arguments).await?;
    let holdfast = async |words: &str| {
        let line = format!("holdfast -e 127.0.0.1:{first} {words}");
        installed.pasted(&path, &line).await
    };
    assert_eq!(holdfast("drain holdfast-2").await?.code, Some(0));
    until("it is gone", async || {
        TcpStream::connect(("127.0.0.1", first + 10)).is_err()
    })
    .await?;
    assert_eq!(holdfast("set greeting hello").await?.code, Some(0));
    assert_eq!(dev.interrupted().await?, Some(0));
    Ok(())
}

/// Whichever node's it is: nobody wants two of three nodes and then an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_reports_conflicts_before_starting_nodes() -> anyhow::Result<()> {
    let installed = Installed::new()?;
    for above in [0, 11, 22] {
        // Of their own each time: what was taken may be for a moment longer.
        let first = free_port()?;
        let (port, taken) = (first.to_string(), first + above);
        info!(taken, "--- a port in use");
        let _listener = TcpListener::bind(("127.0.0.1", taken))?;
        let ran = run(
            &mut installed.dev(
                PATH,
                &["--nodes", "3", "--port", &port, "--data-dir", "never"],
            ),
            b"",
        )
        .await?;
        ensure!(ran.code == Some(1) && ran.stdout.is_empty(), "{ran:?}");
        ensure!(
            ran.stderr
                .contains(&format!("127.0.0.1:{taken}: Address already in use")),
            "{ran:?}"
        );
        ensure!(
            ran.stderr.lines().count() == 1,
            "more than that was done: {ran:?}"
        );
    }
    info!("--- a command line that makes no sense");
    let port = free_port()?.to_string();
    for (arguments, names) in [
        (["--upstream", "user/*"], "--upstream"),
        (["--upstream", "user/*=http://127.0.0.1:1/{2}"], "`{2}`"),
        (["--nodes", "0"], "--nodes"),
        (["--nodes", "10"], "--nodes"),
        (["--config", "/no/such/file"], "/no/such/file"),
    ] {
        let ran = run(
            &mut installed.dev(
                PATH,
                &[&["--port", port.as_str()][..], &arguments[..]].concat(),
            ),
            b"",
        )
        .await?;
        ensure!(
            ran.code == Some(2) && ran.stdout.is_empty() && ran.stderr.contains(names),
            "{arguments:?}: {ran:?}"
        );
    }
    ensure!(
        !installed.dir.path().join("never").exists() && installed.left_behind()?.is_empty(),
        "{:?}",
        installed.left_behind()?
    );
    Ok(())
}
