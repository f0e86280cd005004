//! PostgreSQL, PgBouncer and Redis processes, each on its own port and stopped with the test.

use std::{
    fs,
    net::SocketAddr,
    os::unix::{
        fs::{PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, ensure};
use redis::{Cmd, FromRedisValue};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::{
    certificates::Identity,
    cluster::{free_ports, until},
};

/// Where Debian has what belongs to a version of PostgreSQL; elsewhere its programs are on the path.
const POSTGRES_DIRECTORIES: &str = "/usr/lib/postgresql";
/// PostgreSQL does not run as root. Nobody is a user of every system.
const NOBODY: u32 = 65534;

/// PostgreSQL with an empty database `postgres`, whose superuser `postgres` has the password `secret`.
pub struct Postgres {
    address: SocketAddr,
    directory: TempDir,
    process: Option<Child>,
    options: Vec<String>,
}

/// PgBouncer in front of a [`Postgres`]. It accepts any client and connects as the superuser.
pub struct PgBouncer {
    address: SocketAddr,
    process: Child,
    _directory: TempDir,
}

/// Redis without persistence.
pub struct Redis {
    address: SocketAddr,
    process: Option<Child>,
    options: Vec<String>,
}

impl Postgres {
    pub const PASSWORD: &str = "secret";

    pub async fn start() -> anyhow::Result<Self> {
        let mut made = Self::make()?;
        made.resume().await?;
        Ok(made)
    }

    /// Starts a server that offers TLS.
    pub async fn encrypted(identity: &Identity) -> anyhow::Result<Self> {
        let mut made = Self::make()?;
        for (name, from) in [
            ("ssl_cert_file", &identity.cert),
            ("ssl_key_file", &identity.key),
        ] {
            let file = made.directory.path().join(name);
            fs::copy(from, &file)?;
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
            made.give_away(&file)?;
            made.options.push(format!("{name}={}", file.display()));
        }
        made.options.push("ssl=on".to_owned());
        made.resume().await?;
        Ok(made)
    }

    fn make() -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let started = Self {
            address: free_ports(1)?[0],
            process: None,
            directory,
            options: Vec::new(),
        };
        let password = started.directory.path().join("password");
        fs::write(&password, Self::PASSWORD)?;
        started.give_away(&password)?;
        started.give_away(started.directory.path())?;
        let made = started
            .program("initdb")?
            .args(["--no-sync", "--username=postgres", "--auth=scram-sha-256"])
            .args(["--encoding=UTF8", "--locale=C"])
            .arg(format!("--pwfile={}", password.display()))
            .output()?;
        let why = String::from_utf8_lossy(&made.stderr);
        ensure!(made.status.success(), "initdb: {why}");
        Ok(started)
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The server's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// Connects as the superuser. The session and its locks last until the client is dropped.
    pub async fn connect(&self) -> anyhow::Result<tokio_postgres::Client> {
        connect_as_superuser(self.address).await
    }

    /// Runs statements, and returns how many rows the last query gave.
    pub async fn execute(&self, statements: &str) -> anyhow::Result<usize> {
        let answers = self.connect().await?.simple_query(statements).await?;
        let is_row = |answer: &&_| matches!(answer, SimpleQueryMessage::Row(_));
        Ok(answers.iter().filter(is_row).count())
    }

    /// The first column of the first row.
    pub async fn text(&self, query: &str) -> anyhow::Result<String> {
        let answers = self.connect().await?.simple_query(query).await?;
        let mut texts = answers.iter().filter_map(|answer| match answer {
            SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        Ok(texts.next().context("no row")?.to_owned())
    }

    /// Stops all server processes at once, without a checkpoint, so the next start recovers from
    /// the WAL. Killing only the parent would leave its children running for a while.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = kill_process(Pid::from_child(&process), Signal::QUIT);
            let _ = process.wait();
        }
    }

    /// Restarts after `kill`, with all committed data.
    pub async fn resume(&mut self) -> anyhow::Result<()> {
        let port = self.address.port();
        let process = self
            .program("postgres")?
            .args([
                "-c",
                &format!("port={port}"),
                "-c",
                "listen_addresses=127.0.0.1",
            ])
            .args(["-c", "unix_socket_directories=", "-c", "fsync=off"])
            .args(["-c", "max_connections=50", "-c", "shared_buffers=16MB"])
            .args(["-c", "shared_preload_libraries=pg_stat_statements"])
            .args(self.options.iter().flat_map(|option| ["-c", option]))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        self.process = Some(process);
        until("PostgreSQL answers", async || {
            self.execute("SELECT 1").await.is_ok()
        })
        .await
    }

    fn program(&self, name: &str) -> anyhow::Result<Command> {
        let versions = fs::read_dir(POSTGRES_DIRECTORIES).into_iter().flatten();
        let places =
            versions.filter_map(|version| Some(version.ok()?.path().join("bin").join(name)));
        let place = places.filter(|place| place.exists()).max();
        let mut command = Command::new(place.unwrap_or_else(|| name.into()));
        command
            .arg("-D")
            .arg(self.data_dir())
            .current_dir(self.directory.path());
        if is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command.stdin(Stdio::null());
        which(&command).context(
            "PostgreSQL is missing: apt-get install postgresql, or `.ci/install servers` as root",
        )?;
        Ok(command)
    }

    fn give_away(&self, path: &Path) -> anyhow::Result<()> {
        if is_root() {
            chown(path, Some(NOBODY), Some(NOBODY))?;
        }
        Ok(())
    }
}

impl PgBouncer {
    /// Starts a pooler that rotates through at most `pool_size` server connections.
    pub async fn start(
        server: &Postgres,
        pool_mode: &str,
        pool_size: usize,
    ) -> anyhow::Result<Self> {
        let (address, directory) = (free_ports(1)?[0], tempfile::tempdir()?);
        let file = directory.path().join("pgbouncer.ini");
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres password={}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = {pool_mode}\ndefault_pool_size = {pool_size}\nserver_round_robin = 1\n",
            server.address.port(),
            Postgres::PASSWORD,
            address.port(),
        );
        fs::write(&file, config)?;
        server.give_away(&file)?;
        server.give_away(directory.path())?;
        // Debian installs it outside an ordinary user's path.
        let debian = Some("/usr/sbin/pgbouncer").filter(|path| Path::new(path).exists());
        let mut command = Command::new(debian.unwrap_or("pgbouncer"));
        if is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        let process = command
            .arg(file)
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context(
                "PgBouncer is missing: apt-get install pgbouncer, or `.ci/install servers` as root",
            )?;
        let started = Self {
            address,
            process,
            _directory: directory,
        };
        until("PgBouncer accepts clients", async || {
            started.connect().await.is_ok()
        })
        .await?;
        Ok(started)
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub async fn connect(&self) -> anyhow::Result<tokio_postgres::Client> {
        connect_as_superuser(self.address).await
    }
}

impl Redis {
    pub async fn start() -> anyhow::Result<Self> {
        Self::with(&[]).await
    }

    /// Starts a Sentinel that monitors nothing and keeps its state in `directory`.
    pub async fn sentinel(directory: &Path) -> anyhow::Result<Self> {
        let file = directory.join("sentinel.conf");
        fs::write(&file, "")?;
        Self::with(&[&file.to_string_lossy(), "--sentinel"]).await
    }

    /// Starts with extra arguments, such as `--requirepass`, `secret`.
    pub async fn with(options: &[&str]) -> anyhow::Result<Self> {
        let mut started = Self {
            address: free_ports(1)?[0],
            process: None,
            options: options.iter().map(|&option| option.to_owned()).collect(),
        };
        started.resume().await?;
        Ok(started)
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Runs one command as the default user.
    pub async fn execute<T: FromRedisValue>(&self, command: &Cmd) -> anyhow::Result<T> {
        let client = redis::Client::open(format!("redis://{}", self.address))?;
        let mut connection = client.get_multiplexed_async_connection().await?;
        Ok(command.query_async(&mut connection).await?)
    }

    /// Pauses the server: connections are accepted but get no reply until `go_on`.
    pub fn hang(&self) -> anyhow::Result<()> {
        self.send(Signal::STOP)
    }

    pub fn go_on(&self) -> anyhow::Result<()> {
        self.send(Signal::CONT)
    }

    fn send(&self, signal: Signal) -> anyhow::Result<()> {
        let process = self.process.as_ref().context("Redis does not run")?;
        Ok(kill_process(Pid::from_child(process), signal)?)
    }

    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Restarts after `kill`, with no data.
    pub async fn resume(&mut self) -> anyhow::Result<()> {
        let (address, port) = (self.address, self.address.port().to_string());
        let process = Command::new("redis-server")
            // A configuration file has to come first.
            .args(&self.options)
            .args(["--port", &port, "--bind", "127.0.0.1"])
            .args(["--save", "", "--appendonly", "no", "--daemonize", "no"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .context(
                "Redis is missing: apt-get install redis-server, or `.ci/install servers` as root",
            )?;
        self.process = Some(process);
        until("Redis listens", async || {
            tokio::net::TcpStream::connect(address).await.is_ok()
        })
        .await
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.kill();
    }
}

async fn connect_as_superuser(address: SocketAddr) -> anyhow::Result<tokio_postgres::Client> {
    let mut config = tokio_postgres::Config::new();
    config
        .host(address.ip().to_string())
        .port(address.port())
        .user("postgres")
        .password(Postgres::PASSWORD);
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

fn is_root() -> bool {
    geteuid().is_root()
}

/// Whether there is such a program: one that may not be run says the same as one that is missing.
fn which(command: &Command) -> anyhow::Result<()> {
    let program = Path::new(command.get_program());
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_there = program.is_absolute()
        || std::env::split_paths(&path).any(|place| place.join(program).exists());
    ensure!(is_there, "there is no {}", program.display());
    Ok(())
}
