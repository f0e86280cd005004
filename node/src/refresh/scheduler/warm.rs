//! Keys that a policy wants there from the start: the leader of each fetches it once, without a
//! reader, where the cluster has none.
//!
//! Promises that each is asked for until it is there for the first time in a term, no sooner than a
//! failure allows; and that one that is deleted later stays so. Must never know how a key is
//! fetched.

use std::{collections::HashSet, sync::Arc, time::Duration};

use holdfast_proto::Key;
use holdfast_raft::{Replica, task};
use parking_lot::Mutex;

use crate::refresh::{
    Refresher,
    fetch::{
        outcome::{FetchOutcome, Need},
        queue::{Cause, Wish},
    },
};

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Keys that are asked for in one look.
const KEYS_A_LOOK: usize = 1_000;
/// Between two rounds through what is missing: so long at first, …
const ROUND_AFTER: Duration = Duration::from_secs(1);
/// … longer by so much each time, …
const ROUND_GROWTH: f64 = 1.5;
/// … and so long at most.
const ROUND_AFTER_MAX: Duration = Duration::from_secs(60);

/// What is still missing, of one term and one set of policies.
struct Missing {
    term: u64,
    policy_hash: u64,
    keys: Vec<Key>,
    /// Those that are not asked for yet in this round.
    round: Vec<Key>,
    rounds: i32,
    /// On the monotonic clock.
    next_round: Duration,
    /// Those that were fetched: whoever removes one means it.
    fetched: Arc<Mutex<HashSet<Key>>>,
}

impl Missing {
    fn is_of(&self, term: u64, policy_hash: u64) -> bool {
        (self.term, self.policy_hash) == (term, policy_hash)
    }

    fn begin_round(&mut self, now: Duration) {
        let after = ROUND_AFTER.mul_f64(ROUND_GROWTH.powi(self.rounds.min(20)));
        self.next_round = now + after.min(ROUND_AFTER_MAX);
        self.rounds += 1;
        self.round = self.keys.clone();
    }
}

impl Refresher {
    pub(crate) async fn warm_up(self: Arc<Self>, replica: Arc<Replica>) {
        let mut every = task::every(LOOK_EVERY);
        let mut known: Option<Missing> = None;
        loop {
            every.tick().await;
            let Some(term) = replica.leads() else {
                known = None;
                continue;
            };
            let policy_hash = self.rules.load().hash();
            let missing = match known.take() {
                Some(missing) if missing.is_of(term, policy_hash) => missing,
                _ => Missing {
                    term,
                    policy_hash,
                    keys: self.warm_keys(&replica),
                    round: Vec::new(),
                    rounds: 0,
                    next_round: Duration::ZERO,
                    fetched: Arc::default(),
                },
            };
            let missing = known.insert(missing);
            let now = self.clock.monotonic();
            if missing.round.is_empty() && !missing.keys.is_empty() && now >= missing.next_round {
                let fetched = std::mem::take(&mut *missing.fetched.lock());
                missing.keys.retain(|key| !fetched.contains(key));
                missing.keys = still_missing(&replica, &missing.keys).await;
                missing.begin_round(now);
            }
            let rest = missing.round.len().saturating_sub(KEYS_A_LOOK);
            for key in missing.round.split_off(rest) {
                self.ask_for_warm(&key, &replica, term, &missing.fetched);
            }
        }
    }

    /// Of this replica's shard, and of the policy that holds for each.
    fn warm_keys(&self, replica: &Replica) -> Vec<Key> {
        let rules = self.rules.load();
        let named = rules
            .policies()
            .flat_map(|policy| policy.warm.iter().map(move |key| (policy, key)));
        named
            .filter(|(policy, key)| {
                let holds = rules.policy(key);
                holds.is_some_and(|holds| std::ptr::eq(holds, *policy))
            })
            .filter(|(_, key)| {
                let own = self.replicas.of_key(key);
                own.is_some_and(|own| own.shard() == replica.shard())
            })
            .map(|(_, key)| key.clone())
            .collect()
    }

    fn ask_for_warm(
        self: &Arc<Self>,
        key: &Key,
        replica: &Arc<Replica>,
        term: u64,
        fetched: &Arc<Mutex<HashSet<Key>>>,
    ) {
        let rules = self.rules.load();
        let Some(policy) = rules.policy(key) else {
            return;
        };
        let queue = self.queue(&policy.upstream);
        let record = replica.upstream(&policy.upstream);
        let failing = queue
            .gate
            .closed_by(key, None, record.as_ref(), replica.now());
        if failing.is_none() && queue.under_way.read(key).is_none() {
            let wish = Wish {
                key,
                replica,
                term,
                rank: policy.rank(Cause::Warm),
                need: Need::IfDue,
                due_since: None,
            };
            let Some(mut waiter) = self.join_queue(&queue, wish) else {
                return;
            };
            let (key, fetched) = (key.clone(), fetched.clone());
            self.tasks.spawn("warm up", async move {
                while waiter.another().await {
                    if let Some(FetchOutcome::Committed { .. }) = waiter.reported() {
                        fetched.lock().insert(key);
                        return;
                    }
                }
            });
        }
    }
}

async fn still_missing(replica: &Replica, keys: &[Key]) -> Vec<Key> {
    let mut missing = Vec::new();
    for key in keys {
        let now = replica.now();
        let found = replica.peek(key).await;
        if !found.is_ok_and(|view| view.is_some_and(|view| view.is_live(now))) {
            missing.push(key.clone());
        }
    }
    missing
}
