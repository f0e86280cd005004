//! Transfers between counters and rewrites groups of keys in transactions. Checks that each takes
//! effect once and entirely, and that no atomic read shows part of one.

use std::{cell::RefCell, rc::Rc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, future::join_all};
use holdfast_proto::{Key, SlotRule};
use holdfast_raft::{InMemory, Route};
use tokio::sync::oneshot;

use super::history::{
    Change, Client, Command, Condition, Decision, Level, Query, QueryResponse, ReadMethod, Recorder,
};
use crate::world::{Failure, Node, NodeId, Reply, Setup, Workload, World};

const CLIENTS: usize = 3;
const GROUP_KEYS: usize = 3;
const INTERLEAVED_READ_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Transactions {
    recorder: Recorder,
    /// Counters, which are never deleted.
    accounts: Vec<Bytes>,
    /// Keys that are set and deleted.
    documents: Vec<Bytes>,
    /// The read that waits on each node for a publication of its keys.
    interleaved: Vec<Rc<RefCell<Option<InterleavedRead>>>>,
}

/// A read that starts while a replica publishes a write key by key, as another thread's read may.
struct InterleavedRead {
    query: Query,
    reply: oneshot::Sender<Reply<QueryResponse>>,
}

impl Workload for Transactions {
    const NAME: &'static str = "transactions";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("transactions.applied", 100),
        ("transactions.conflicts", 10),
        ("transactions.aborts", 10),
        ("transactions.repeats", 5),
        ("transactions.atomic_reads", 100),
        ("transactions.interleaved_reads", 20),
    ];

    fn new(setup: &mut Setup, _: World) -> Self {
        let plan = &setup.plan;
        Self {
            recorder: Recorder::default(),
            accounts: keys_of_one_slot("accounts", plan.slot_rule),
            documents: keys_of_one_slot("documents", plan.slot_rule),
            interleaved: (0..plan.node_count()).map(|_| Rc::default()).collect(),
        }
    }

    async fn run(&self, world: World) {
        for (id, waiting) in self.interleaved.iter().cloned().enumerate() {
            world.machine(id).on_publish(move || {
                let Some(node) = world.node(id) else { return };
                let read = waiting.borrow_mut().take_if(|read| read.is_due(&node));
                if let Some(read) = read {
                    read.start(world, id, node);
                }
            });
        }
        join_all((0..CLIENTS).map(|_| self.run_client(world))).await;
    }

    async fn verify(&self, world: World) {
        self.recorder.verify(world).await;
    }
}

impl Transactions {
    async fn run_client(&self, world: World) {
        let mut client = self.recorder.client(world);
        while world.is_running() {
            let (keys, changes) = if world.chance(0.5) {
                (&self.accounts, self.transfer(world))
            } else {
                (&self.documents, self.rewrite(world, &mut client))
            };
            match world.index(100) {
                0..10 => write(world, &mut client, Command::txn(changes)).await,
                10..30 => {
                    self.write_and_interleave(world, &mut client, keys, changes)
                        .await
                }
                30..50 => read_and_write(world, &mut client, keys, changes).await,
                50..58 => {
                    let (key, change) = world.pick(&changes);
                    write(world, &mut client, Command::single(key, change)).await;
                }
                58..64 => write(world, &mut client, Command::aborting_txn(changes)).await,
                64..72 => {
                    let is_repeated = client.repeat(world.any_node()).await;
                    world.add("transactions.repeats", is_repeated.into());
                }
                _ => drop(read(world, &mut client, keys).await),
            }
            world.pause(0..200).await;
        }
    }

    fn transfer(&self, world: World) -> Vec<(Bytes, Change)> {
        let amount = world.range(1..100) as i64;
        let accounts = rotated(world, &self.accounts);
        accounts
            .zip([Change::Add(-amount), Change::Add(amount)])
            .collect()
    }

    fn rewrite(&self, world: World, client: &mut Client<'_>) -> Vec<(Bytes, Change)> {
        let documents = rotated(world, &self.documents).take(2 + world.index(GROUP_KEYS - 1));
        let change = |key| {
            if world.chance(0.25) {
                (key, Change::Delete)
            } else {
                (key, Change::Set(client.unique()))
            }
        };
        documents.map(change).collect()
    }

    /// Commits a transaction, and reads its keys on a node that is publishing them.
    async fn write_and_interleave(
        &self,
        world: World,
        client: &mut Client<'_>,
        keys: &[Bytes],
        changes: Vec<(Bytes, Change)>,
    ) {
        let query = client.query(ReadMethod::AtomicGet, keys, Level::Local);
        let (reply, replied) = oneshot::channel();
        self.interleaved[world.any_node()].replace(Some(InterleavedRead {
            query: query.clone(),
            reply,
        }));
        write(world, client, Command::txn(changes)).await;
        if let Ok(Ok(reply)) = tokio::time::timeout(INTERLEAVED_READ_TIMEOUT, replied).await
            && client.record_read(&query, reply).is_some()
        {
            world.count("transactions.interleaved_reads");
        }
    }
}

impl InterleavedRead {
    /// Returns whether the node shows a value of the read's keys ahead of its applied revision.
    fn is_due(&self, node: &Node) -> bool {
        self.query.keys.iter().any(|key| {
            let key = Key::new(key.clone()).expect("the workload's keys are valid");
            node.replicas.route(&key).and_then(Route::local).is_some_and(|replica| {
                let applied = replica.applied().revision;
                matches!(replica.read_in_memory(&key), InMemory::Found(view) if view.version() > applied)
            })
        })
    }

    /// Runs the read up to its first wait, and leaves the rest to a task on the node.
    fn start(self, world: World, id: NodeId, node: Node) {
        let mut read = Box::pin(async move {
            let (start, call) = (world.now(), node.call(INTERLEAVED_READ_TIMEOUT));
            let result = self.query.send(&node.cache, &call).await;
            // The client may have stopped waiting.
            let _ = self.reply.send(Reply {
                node: id,
                start,
                end: world.now(),
                result: result.map_err(Failure::Error),
            });
        });
        if read.as_mut().now_or_never().is_none() {
            tokio::spawn(read);
        }
    }
}

async fn read(world: World, client: &mut Client<'_>, keys: &[Bytes]) -> Option<QueryResponse> {
    let query = if world.chance(0.15) {
        client.query(ReadMethod::Txn, keys, Level::Linearizable)
    } else {
        client.query(ReadMethod::AtomicGet, keys, client.any_level())
    };
    let response = client.read(world.any_node(), query).await?;
    world.count("transactions.atomic_reads");
    Some(response)
}

async fn write(world: World, client: &mut Client<'_>, command: Command) {
    match client.write(world.any_node(), command).await {
        Some(Decision::Applied { .. }) => world.count("transactions.applied"),
        Some(Decision::Conflict { .. }) => world.count("transactions.conflicts"),
        Some(Decision::Aborted) => world.count("transactions.aborts"),
        None => {}
    }
}

/// Reads a group, and commits the changes if the first of their keys is still as it was read.
async fn read_and_write(
    world: World,
    client: &mut Client<'_>,
    keys: &[Bytes],
    changes: Vec<(Bytes, Change)>,
) {
    let Some(response) = read(world, client, keys).await else {
        return;
    };
    let compared = response.found.iter().find(|(key, _)| *key == changes[0].0);
    let (_, found) = compared.expect("an atomic read answers every key");
    let mut conditions = vec![
        Condition::Version(found.version()),
        Condition::Exists(found.version() > 0),
        Condition::UnchangedSince(response.replica.revision),
    ];
    conditions.extend(found.number().map(Condition::Number));
    world.pause(0..200).await;
    let command = Command::txn(changes).when(world.pick(&conditions));
    write(world, client, command).await;
}

/// Returns keys that a transaction can combine. Without hash tags, that takes a search.
fn keys_of_one_slot(group: &str, rule: SlotRule) -> Vec<Bytes> {
    let key = |index: u32| Bytes::from(format!("transactions/{{{group}}}/{index}"));
    let slot = rule.slot_of(&key(0));
    let keys = (0..u32::MAX)
        .map(key)
        .filter(|key| rule.slot_of(key) == slot);
    keys.take(GROUP_KEYS).collect()
}

/// Returns all keys, from a random one on.
fn rotated(world: World, keys: &[Bytes]) -> impl Iterator<Item = Bytes> {
    let (before, after) = keys.split_at(world.index(keys.len()));
    after.iter().chain(before).cloned()
}
