//! Holdfast with Debian's nginx.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use holdfast_client::{Answer, Client, State, Ttl};
use holdfast_tests::cluster::{Cluster, free_ports, until};
use tempfile::TempDir;

use crate::{in_process, stored};

const MINUTE: Duration = Duration::from_secs(60);

/// One that serves the files of a directory, with what its configuration says of them.
struct Nginx {
    process: Child,
    address: SocketAddr,
    directory: TempDir,
}

impl Nginx {
    async fn start() -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let address = free_ports(1)?[0];
        let root = directory.path().join("files");
        fs::create_dir(&root)?;
        let configuration = format!(
            "worker_processes 1; daemon off; pid {here}/pid; error_log {here}/error.log;
             events {{}}
             http {{
                access_log {here}/access.log; default_type text/plain;
                client_body_temp_path {here}/body; proxy_temp_path {here}/proxy;
                fastcgi_temp_path {here}/fastcgi; uwsgi_temp_path {here}/uwsgi; scgi_temp_path {here}/scgi;
                server {{
                    listen {address}; root {root};
                    location /hour/ {{ alias {root}/; expires 1h; }}
                    location /secret/ {{ alias {root}/; add_header Cache-Control no-store; }}
                    location /compressed/ {{ alias {root}/; gzip on; gzip_min_length 1; gzip_types text/plain; }}
                }}
             }}",
            here = directory.path().display(),
            root = root.display(),
        );
        let file = directory.path().join("nginx.conf");
        fs::write(&file, configuration)?;
        let process = Command::new("nginx")
            .arg("-c")
            .arg(&file)
            .arg("-p")
            .arg(directory.path())
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context(
                "nginx is missing: apt-get install nginx-light, or `.ci/install servers` as root",
            )?;
        let started = Self {
            process,
            address,
            directory,
        };
        until("nginx listens", async || {
            tokio::net::TcpStream::connect(address).await.is_ok()
        })
        .await?;
        Ok(started)
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        Ok(fs::write(self.files().join(name), text)?)
    }

    fn files(&self) -> std::path::PathBuf {
        self.directory.path().join("files")
    }

    /// The requests for a path that had such a status.
    fn answered(&self, path: &str, status: u16) -> anyhow::Result<usize> {
        let log = fs::read_to_string(self.log())?;
        let of = |line: &&str| {
            line.contains(&format!("GET {path} ")) && line.contains(&format!("\" {status} "))
        };
        Ok(log.lines().filter(of).count())
    }

    fn log(&self) -> impl AsRef<Path> {
        self.directory.path().join("access.log")
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        // SIGTERM, which it takes to its workers.
        let pid = rustix::process::Pid::from_child(&self.process);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.process.wait();
    }
}

async fn cluster(nginx: &Nginx, policy: &str) -> anyhow::Result<Cluster> {
    let extra = format!(
        "upstreams: {{files: {{http: {{url: \"http://{}/{{1:path}}\", headers: {{accept-encoding: gzip}}}}}}}}\npolicies: [{{match: \"file/*\", upstream: files, ttl_jitter: 0{policy}}}]",
        nginx.address
    );
    in_process().extra(extra).start().await
}

async fn read(client: &Client, key: &str) -> anyhow::Result<Answer> {
    Ok(client.get(key).await?.answer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx"]
async fn unchanged_file_is_revalidated_by_etag() -> anyhow::Result<()> {
    let nginx = Nginx::start().await?;
    nginx.write("a", "first")?;
    // The validators of a file that has only just changed are not used.
    let file = fs::File::open(nginx.files().join("a"))?;
    file.set_modified(file.metadata()?.modified()? - MINUTE)?;
    let cluster = cluster(&nginx, ", ttl: 1min, stale_while_revalidate: 1h").await?;
    let (client, terms) = (cluster.client(1), cluster.terms().await?);
    let first = stored(&client, "file/a").await?.answer;
    ensure!(first.value.as_deref() == Some(b"first"), "{first:?}");
    let entry = client.inspect("file/a").await?.entry.context("no entry")?;
    ensure!(
        entry.etag.is_some() && entry.last_modified.is_some(),
        "{entry:?}"
    );

    cluster.advance(2 * MINUTE).await?;
    cluster
        .until("it is fresh again", async || {
            let answer = read(&client, "file/a").await;
            answer.is_ok_and(|answer| answer.state == State::Fresh)
        })
        .await?;
    let same = read(&client, "file/a").await?;
    ensure!(
        same.version == first.version && same.value == first.value && same.age < MINUTE,
        "{same:?}"
    );
    ensure!(nginx.answered("/a", 304)? >= 1);
    let sent = nginx.answered("/a", 200)? as u64;
    cluster.check_calls(sent, 1, terms).await?;

    nginx.write("a", "second, and longer")?;
    cluster.advance(2 * MINUTE).await?;
    cluster
        .until("the new one is there", async || {
            let answer = read(&client, "file/a").await;
            answer.is_ok_and(|answer| answer.value.as_deref() == Some(b"second, and longer"))
        })
        .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx"]
async fn cache_control_404_and_gzip_are_honored() -> anyhow::Result<()> {
    let nginx = Nginx::start().await?;
    nginx.write("a", &"text ".repeat(1_000))?;
    let cluster = cluster(&nginx, ", ttl: 1min, negative_ttl: 10s").await?;
    let client = cluster.client(2);
    let hour = stored(&client, "file/hour/a").await?.answer;
    let ttl = match hour.ttl.context("no lifetime")? {
        Ttl::Left(left) => left,
        Ttl::Past(_) => Duration::ZERO,
    };
    ensure!(ttl > 59 * MINUTE && ttl <= 60 * MINUTE, "{hour:?}");

    let secret = read(&client, "file/secret/a").await?;
    ensure!(!secret.stored && secret.value == hour.value, "{secret:?}");
    let none = read(&client, "file/none").await?;
    ensure!(
        none.state == State::Negative && none.value.is_none(),
        "{none:?}"
    );
    let plain = stored(&client, "file/compressed/a").await?.answer;
    ensure!(
        plain.value == hour.value,
        "{} bytes",
        plain.value.map_or(0, |value| value.len())
    );

    // It goes away: what there is is served.
    drop(nginx);
    cluster.advance(2 * MINUTE).await?;
    ensure!(read(&client, "file/compressed/a").await?.value == hour.value);
    cluster.stop().await
}
