//! Every upstream kind follows a DNS name to its new address.

use std::{fs, net::SocketAddr, time::Duration};

use anyhow::ensure;
use holdfast_tests::{
    cluster::until,
    loader::{Loader, value},
    origin::{Behaviour, Origin},
    servers::{Postgres, Redis},
};
use redis::cmd;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::{JoinHandle, JoinSet},
};
use tracing::info;

use crate::{processes, stored};

const KINDS: [&str; 4] = ["http", "grpc", "postgres", "redis"];

/// Takes connections at an address and passes them on. Gone, it ends them.
struct TcpProxy(JoinHandle<()>);

impl TcpProxy {
    async fn open(at: SocketAddr, to: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(at).await?;
        Ok(Self(tokio::spawn(async move {
            let mut passing = JoinSet::new();
            while let Ok((mut from, _)) = listener.accept().await {
                passing.spawn(async move {
                    if let Ok(mut there) = TcpStream::connect(to).await {
                        let _ = copy_bidirectional(&mut from, &mut there).await;
                    }
                });
            }
        })))
    }
}

impl Drop for TcpProxy {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres, redis-server, user namespaces"]
async fn upstream_follows_a_dns_change() -> anyhow::Result<()> {
    let (origin, loader) = (Origin::start().await?, Loader::start()?);
    let (postgres, redis) = (Postgres::start().await?, Redis::start().await?);
    let says = async |text: &'static str| {
        origin.respond(Behaviour::text(text));
        loader.respond(move |_| Ok(value(text)));
        let table = format!(
            "DROP TABLE IF EXISTS said; CREATE TABLE said AS SELECT '{text}'::text AS text"
        );
        postgres.execute(&table).await?;
        redis
            .execute::<redis::Value>(cmd("SET").arg("k").arg(text))
            .await?;
        anyhow::Ok(())
    };
    says("before").await?;

    let real: [SocketAddr; 4] = [
        origin.address(),
        loader.url().trim_start_matches("http://").parse()?,
        postgres.address(),
        redis.address(),
    ];
    let open = async |at: [u8; 4], ports: Option<Vec<u16>>| {
        let mut doors = Vec::new();
        for (kind, &to) in real.iter().enumerate() {
            // Of another machine, so to say: the same port at another address.
            let port = ports.as_ref().map_or(to.port(), |ports| ports[kind]);
            doors.push(TcpProxy::open(SocketAddr::from((at, port)), to).await?);
        }
        anyhow::Ok(doors)
    };
    let directory = tempfile::tempdir()?;
    let (hosts, password) = (
        directory.path().join("hosts"),
        directory.path().join("password"),
    );
    fs::write(&hosts, "127.0.0.2 source.test\n")?;
    fs::write(&password, Postgres::PASSWORD)?;
    let doors = open([127, 0, 0, 2], None).await?;

    let at = |kind: usize| format!("source.test:{}", real[kind].port());
    let extra = format!(
        "secrets: {{db: {{file: \"{}\"}}}}
upstreams:
  http: {{http: {{url: \"http://{}/\"}}}}
  grpc: {{grpc: {{url: \"http://{}\"}}}}
  postgres: {{postgres: {{url: \"postgres://postgres@{}/postgres?sslmode=disable\", password: \"${{secret:db}}\", query: SELECT text FROM said, result: value}}}}
  redis: {{redis: {{url: \"redis://{}\", key: k}}}}
policies:
{}",
        password.display(),
        at(0),
        at(1),
        at(2),
        at(3),
        KINDS
            .map(|kind| format!("  - {{match: {kind}, upstream: {kind}, ttl: 1s, retry_base: 100ms, error_ttl: 0s}}\n"))
            .concat()
    );
    let setup = processes().in_memory().nodes(1, 1).extra(extra);
    let mut cluster = setup.configure()?;
    // Only this node sees what is written there.
    let hosts_of_its_own = hosts.display().to_string();
    let sees = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
    cluster
        .start_with(
            0,
            &[
                "unshare",
                "--user",
                "--map-root-user",
                "--mount",
                "sh",
                "-c",
                sees,
                &hosts_of_its_own,
            ],
        )
        .await?;
    cluster.settle().await?;
    let client = cluster.client(0);
    for kind in KINDS {
        ensure!(
            stored(&client, kind).await?.value_str() == Some("before"),
            "{kind}"
        );
    }

    info!("--- the name leads elsewhere");
    says("after").await?;
    drop(doors);
    // In place: it is the file that the node sees.
    fs::write(&hosts, "127.0.0.3 source.test\n")?;
    let _doors = open([127, 0, 0, 3], None).await?;
    for kind in KINDS {
        until(&format!("{kind} is found"), async || {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let found = client.get(kind).await;
            found.is_ok_and(|found| found.value_str() == Some("after"))
        })
        .await?;
    }
    cluster.stop().await
}
