//! The life of a release: pods that come and go as they do in a Kubernetes, while applications read and
//! write. With the values that docs/kubernetes.md recommends for production.

use std::{fs, process::Command, time::Duration};

use anyhow::ensure;
use holdfast_client::{Client, Tls};
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::until,
    tools::outcome,
    writes::{Writes, Written},
};
use tokio::task::JoinSet;

use crate::{
    HOLDFAST,
    chart::{NAMESPACE, RELEASE, Rendered},
    configuration::Authority,
    kubelet::{Kubernetes, inside},
};

const VALUES: &str = "production";
/// One learner is as good as two, and load balancers here notice at once.
const SMALL: &str = "learners[0].replicaCount=1,config.drain.endpoints_lag=500ms";
const OPERATOR: &str = "holdfast-operator-tls";
const STEADY: &str = "steady";

fn release(set: &str) -> Rendered {
    Rendered::new(VALUES, &["--set", SMALL, "--set", set])
}

/// An application in the cluster: it knows one name.
fn client(kubernetes: &Kubernetes) -> anyhow::Result<Client> {
    let read = |file| fs::read(kubernetes.secret(OPERATOR).join(file));
    let tls = Tls::new().ca(read("ca.crt")?);
    let tls = tls.identity(read("tls.crt")?, read("tls.key")?);
    let endpoint = format!("{RELEASE}.{NAMESPACE}.svc:7400");
    Ok(Client::builder().endpoints([endpoint]).tls(tls).build()?)
}

/// Reads and writes that may not fail.
struct Applications {
    writes: Writes,
    reads: JoinSet<anyhow::Error>,
}

impl Applications {
    async fn start(kubernetes: &Kubernetes) -> anyhow::Result<Self> {
        client(kubernetes)?.set(STEADY, "v").await?;
        let clients = vec![client(kubernetes)?, client(kubernetes)?];
        let writes = Writes::start(clients, "k", 100, &Clock::system());
        let mut reads = JoinSet::new();
        reads.spawn(read(client(kubernetes)?));
        Ok(Self { writes, reads })
    }

    async fn stop(mut self) -> anyhow::Result<Written> {
        if let Some(failed) = self.reads.try_join_next() {
            return Err(failed?);
        }
        self.writes.more(10).await?;
        let written = self.writes.stop().await;
        ensure!(
            written.refused.is_empty() && written.unknown.is_empty(),
            "writes failed: {:?} {:?}",
            written.refused,
            written.unknown
        );
        Ok(written)
    }
}

/// Ends with the first read that fails.
async fn read(client: Client) -> anyhow::Error {
    loop {
        match client.get(STEADY).await {
            Ok(read) if read.answer.is_hit() => {}
            Ok(read) => return anyhow::anyhow!("a read found {read:?}"),
            Err(error) => return anyhow::Error::new(error).context("a read"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// What operators run from outside, as NOTES.txt says it.
fn holdfast(kubernetes: &Kubernetes, arguments: &[&str]) -> anyhow::Result<String> {
    let mut holdfast = Command::new(HOLDFAST);
    holdfast.args(["--ca", "ca.crt", "--cert", "tls.crt", "--key", "tls.key"]);
    holdfast
        .args(arguments)
        .current_dir(kubernetes.secret(OPERATOR));
    outcome(holdfast.env_remove("HOLDFAST_ENDPOINTS")).map_err(anyhow::Error::msg)
}

/// Until just these vote, and everybody is well.
async fn until_vote(client: &Client, voters: usize) -> anyhow::Result<()> {
    until(&format!("{voters} voters"), async || {
        let status = client.cluster().status().await;
        status.is_ok_and(|status| {
            status
                .per_shard
                .iter()
                .all(|shard| shard.voters.len() == voters)
                && status.problems().is_empty()
        })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_release_lives_through_all_that_happens_to_its_pods() -> anyhow::Result<()> {
    let test = "lifecycle::a_release_lives_through_all_that_happens_to_its_pods";
    let Some(directory) = inside::directory(test) else {
        return Ok(());
    };
    let release = release("region=eu-west");
    let mut kubernetes = Kubernetes::start(directory, Authority::new(), release).await?;
    let lived = live(&mut kubernetes).await;
    if lived.is_err() {
        kubernetes.print_logs();
    }
    lived
}

async fn live(kubernetes: &mut Kubernetes) -> anyhow::Result<()> {
    let clock = Clock::system();
    let begun = clock.monotonic();
    let step = |what: &str| println!("--- {:?}: {what}", clock.monotonic() - begun);

    step("install: three voters and a learner find each other");
    kubernetes.rolled_out().await?;
    kubernetes.test().await?;
    kubernetes.forward(RELEASE, 7400);
    let client = client(kubernetes)?;
    until_vote(&client, 3).await?;
    let applications = Applications::start(kubernetes).await?;

    step("upgrade: voters are replaced one after the other");
    let before = kubernetes.addresses();
    kubernetes.upgrade(release("region=eu-central"));
    kubernetes.rolled_out().await?;
    kubernetes.test().await?;
    until("the voters say where they are now", async || {
        let status = client.cluster().status().await;
        status.is_ok_and(|status| {
            let nodes = status.nodes.iter();
            nodes.filter(|node| node.region == "eu-central").count() == 3
        })
    })
    .await?;
    let stayed = kubernetes.addresses().intersection(&before).count();
    ensure!(
        stayed == 1,
        "{stayed} pods stayed, and not only the learner"
    );

    step("scale to five");
    let five = "region=eu-central,replicaCount=5";
    kubernetes.upgrade(release(five));
    kubernetes.rolled_out().await?;
    until_vote(&client, 5).await?;

    step("delete a pod");
    let before = kubernetes.address("holdfast-1");
    kubernetes.delete_pod("holdfast-1");
    until("it has another address", async || {
        kubernetes
            .address("holdfast-1")
            .is_some_and(|now| Some(now) != before)
    })
    .await?;
    kubernetes.rolled_out().await?;
    until_vote(&client, 5).await?;

    step("delete a pod and its volume");
    kubernetes.delete_pod_and_volume("holdfast-3");
    let replace = ["member", "replace", "holdfast-3"];
    until("the new pod says what is to be done", async || {
        let said = format!("holdfast {}", replace.join(" "));
        kubernetes.log("holdfast-3").contains(&said)
    })
    .await?;
    holdfast(kubernetes, &[&replace[..], &["--within", "5min"]].concat())?;
    kubernetes.rolled_out().await?;
    until_vote(&client, 5).await?;
    let written = applications.stop().await?;

    step("all machines lose their power");
    let before = kubernetes.addresses();
    kubernetes.kill_all_pods();
    until("all pods are others", async || {
        let now = kubernetes.addresses();
        now.len() == before.len() && now.is_disjoint(&before)
    })
    .await?;
    kubernetes.rolled_out().await?;
    until_vote(&client, 5).await?;
    kubernetes.test().await?;
    written.check(&client).await?;
    step("done");
    Ok(())
}
