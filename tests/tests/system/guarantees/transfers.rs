//! Transactions are atomic and applied once. Clients move amounts between ten accounts and increment
//! a counter while leaders are killed, and every atomic read on every node must see the same sum.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, ensure};
use holdfast_client::{Answer, Applied, Client, Consistency, Error, TxnCompare, TxnOp};
use holdfast_tests::cluster::{Cluster, PATIENCE, until};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::task::JoinSet;

use crate::{from_environment, processes, seeded};

const ACCOUNTS: usize = 10;
const OPENING_BALANCE: i64 = 1_000;
const COUNTER: &str = "{bank}counter";
/// The number of leader kills, unless `HOLDFAST_CYCLES` is set.
const KILLS: usize = 3;
/// The successes that each activity must reach before the first kill and after each one.
const PROGRESS_MIN: u64 = 20;
/// The delay between a client's requests, which leaves the nodes enough CPU on two cores.
const PAUSE: Duration = Duration::from_millis(2);

#[derive(Default)]
struct Workload {
    stop: AtomicBool,
    /// The net amount that acknowledged transfers have added to each account.
    ledger: Mutex<[i64; ACCOUNTS]>,
    /// The value that each acknowledged increment returned.
    counts: Mutex<Vec<i64>>,
    added_transfers: AtomicU64,
    compared_transfers: AtomicU64,
    increments: AtomicU64,
    /// Successful atomic reads, by node.
    reads: [AtomicU64; 3],
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_keep_their_sum_while_leaders_are_killed() -> anyhow::Result<()> {
    let cluster = processes().in_memory().start().await?;
    transfer_through_kills(cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tagged_transfers_keep_their_sum_with_three_shards() -> anyhow::Result<()> {
    let cluster = processes()
        .in_memory()
        .shards(3)
        .hash_tags()
        .start()
        .await?;
    let untagged = (0..ACCOUNTS).map(|index| format!("account/{index}"));
    let refused = patient_client(&cluster)?.atomic_get(untagged).await;
    ensure!(
        matches!(refused, Err(Error::CrossSlot { .. })),
        "{refused:?}"
    );
    transfer_through_kills(cluster).await
}

async fn transfer_through_kills(mut cluster: Cluster) -> anyhow::Result<()> {
    let mut random = seeded();
    let client = patient_client(&cluster)?;
    let open = accounts().map(|key| TxnOp::set(key, OPENING_BALANCE.to_string()));
    open.fold(client.txn(), |txn, op| txn.then(op)).await?;
    let shard = client.inspect(COUNTER).await?.shard;

    let workload = Arc::new(Workload::default());
    let mut tasks = JoinSet::new();
    for node in 0..cluster.len() {
        // A reader knows only its node, so that it cannot route around a lagging one.
        let reader = cluster.client(node);
        reader.see(&client.token());
        tasks.spawn(read(workload.clone(), node, reader));
        let random = StdRng::seed_from_u64(random.random());
        tasks.spawn(transfer(
            workload.clone(),
            patient_client(&cluster)?,
            random,
        ));
        tasks.spawn(increment(workload.clone(), patient_client(&cluster)?));
    }
    workload.until_progress(&mut tasks).await?;
    for _ in 0..from_environment("HOLDFAST_CYCLES").unwrap_or(KILLS) {
        let leader = leader_of_shard(&cluster, shard).await?;
        cluster.kill(leader)?;
        let before = workload.increments.load(Ordering::Relaxed);
        until("another node commits writes", async || {
            workload.increments.load(Ordering::Relaxed) >= before + PROGRESS_MIN
        })
        .await?;
        cluster.start_node(leader).await?;
        cluster.ready(leader).await?;
        workload.until_progress(&mut tasks).await?;
    }
    workload.stop.store(true, Ordering::Relaxed);
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }

    let mut expected = workload
        .ledger
        .lock()
        .map(|net| OPENING_BALANCE + net)
        .to_vec();
    let mut counts = std::mem::take(&mut *workload.counts.lock());
    counts.sort_unstable();
    let total = i64::try_from(counts.len())?;
    ensure!(
        counts.iter().copied().eq(1..=total),
        "an increment was lost or repeated: {counts:?}"
    );
    expected.push(total);
    for node in 0..cluster.len() {
        let keys = accounts().chain([COUNTER.to_owned()]);
        let get = cluster.client(node).atomic_get(keys).timeout(PATIENCE);
        let last = get.consistency(Consistency::Linearizable).await?;
        assert_eq!(numbers(&last.answers)?, expected, "node {node}");
    }
    println!("successes by activity: {:?}", workload.progress());
    Ok(())
}

impl Workload {
    fn progress(&self) -> Vec<u64> {
        let writes = [
            &self.added_transfers,
            &self.compared_transfers,
            &self.increments,
        ];
        let all = writes.into_iter().chain(&self.reads);
        all.map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Waits until every activity has advanced, or returns the error of a task that failed.
    async fn until_progress(&self, tasks: &mut JoinSet<anyhow::Result<()>>) -> anyhow::Result<()> {
        let before = self.progress();
        let advanced = until(
            "transfers, increments and reads on every node",
            async || {
                let mut counts = self.progress().into_iter().zip(&before);
                counts.all(|(now, before)| now >= before + PROGRESS_MIN)
            },
        )
        .await;
        while let Some(ended) = tasks.try_join_next() {
            ended??;
        }
        advanced.with_context(|| format!("from {before:?} to {:?}", self.progress()))
    }

    async fn continues(&self) -> bool {
        tokio::time::sleep(PAUSE).await;
        !self.stop.load(Ordering::Relaxed)
    }
}

/// Moves random amounts, with either two `add`s or two `set`s that compare versions.
async fn transfer(
    workload: Arc<Workload>,
    client: Client,
    mut random: StdRng,
) -> anyhow::Result<()> {
    while workload.continues().await {
        let from = random.random_range(0..ACCOUNTS);
        let to = (from + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount: i64 = random.random_range(1..100);
        let changes = [(account(from), -amount), (account(to), amount)];
        let mut txn = client.txn();
        let successes = if random.random_bool(0.5) {
            for (key, delta) in changes {
                txn = txn.then(TxnOp::add(key, delta));
            }
            &workload.added_transfers
        } else {
            let Ok(current) = client.atomic_get([account(from), account(to)]).await else {
                continue;
            };
            for ((key, delta), answer) in changes.into_iter().zip(&current.answers) {
                txn = txn
                    .when(TxnCompare::version_equals(&key, answer.version))
                    .then(TxnOp::set(&key, (number(answer)? + delta).to_string()));
            }
            &workload.compared_transfers
        };
        if acknowledged(txn.await)?.is_some_and(|outcome| outcome.succeeded) {
            let mut ledger = workload.ledger.lock();
            ledger[from] -= amount;
            ledger[to] += amount;
            successes.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}

async fn increment(workload: Arc<Workload>, client: Client) -> anyhow::Result<()> {
    while workload.continues().await {
        if let Some(counter) = acknowledged(client.incr(COUNTER).await)? {
            workload.counts.lock().push(counter.value);
            workload.increments.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}

async fn read(workload: Arc<Workload>, node: usize, client: Client) -> anyhow::Result<()> {
    let levels = [
        Consistency::Session,
        Consistency::Session,
        Consistency::Linearizable,
    ];
    for level in levels.into_iter().cycle() {
        if !workload.continues().await {
            break;
        }
        let get = client.atomic_get(accounts()).consistency(level);
        match get.timeout(Duration::from_secs(2)).await {
            Ok(found) => {
                let balances = numbers(&found.answers)?;
                ensure!(
                    balances.iter().sum::<i64>() == OPENING_BALANCE * ACCOUNTS as i64,
                    "node {node} showed part of a transfer: {balances:?}"
                );
                workload.reads[node].fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => ensure!(error.is_retryable(), "node {node}: {error:?}"),
        }
    }
    Ok(())
}

/// Returns `None` for a write that was not applied. An unknown outcome fails the test, because the
/// client's retries must resolve it.
fn acknowledged<T>(result: Result<T, Error>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if error.is_retryable() && error.applied() == Applied::No => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Returns a client of all nodes that retries through an election.
fn patient_client(cluster: &Cluster) -> anyhow::Result<Client> {
    let endpoints = (0..cluster.len()).map(|node| cluster.addresses(node).client.to_string());
    let builder = cluster.builder().endpoints(endpoints);
    Ok(builder.timeout(PATIENCE).retries(1_000).build()?)
}

async fn leader_of_shard(cluster: &Cluster, shard: u32) -> anyhow::Result<usize> {
    let client = cluster.client_of_all();
    let mut leader = None;
    until("the accounts' shard has a leader", async || {
        let Ok(status) = client.cluster().status().await else {
            return false;
        };
        let found = status.per_shard.iter().find(|status| status.shard == shard);
        let name = found.and_then(|status| status.leader.as_deref());
        leader = (0..cluster.len()).find(|&node| Some(cluster.name(node)) == name);
        leader.is_some()
    })
    .await?;
    leader.context("no leader")
}

fn account(index: usize) -> String {
    format!("{{bank}}account/{index}")
}

fn accounts() -> impl Iterator<Item = String> {
    (0..ACCOUNTS).map(account)
}

fn numbers(answers: &[Answer]) -> anyhow::Result<Vec<i64>> {
    answers.iter().map(number).collect()
}

fn number(answer: &Answer) -> anyhow::Result<i64> {
    let value = answer.value.as_deref().context("a key has no value")?;
    Ok(std::str::from_utf8(value)?.parse()?)
}
