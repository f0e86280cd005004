//! Cache warm-up: the leader fetches the missing keys of a policy's `warm` list without a reader.
//!
//! Each key is retried, subject to backoff, until it has been present once in the term. A key that
//! is deleted after that stays deleted.

use std::{collections::HashSet, sync::Arc, time::Duration};

use holdfast_proto::Key;
use holdfast_raft::{Replica, task};
use parking_lot::Mutex;

use crate::{
    context::NodeContext, flight::Flights, outcome::FetchOutcome, queue::waiter::FetchWaiter,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Keys requested per poll.
const KEYS_PER_POLL: usize = 1_000;
/// The initial delay between rounds over the missing keys.
const ROUND_AFTER: Duration = Duration::from_secs(1);
/// The factor by which the delay grows with each round.
const ROUND_GROWTH: f64 = 1.5;
const ROUND_AFTER_MAX: Duration = Duration::from_secs(60);

/// The keys that are still missing, for one term and one set of policies.
struct WarmUpState {
    term: u64,
    policy_hash: u64,
    keys: Vec<Key>,
    /// Keys not yet requested in this round.
    round: Vec<Key>,
    rounds: i32,
    /// On the monotonic clock.
    next_round: Duration,
    /// Keys that were fetched. If one is missing later, it was deleted on purpose.
    fetched: Arc<Mutex<HashSet<Key>>>,
}

impl WarmUpState {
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

pub(crate) async fn warm_up(node: &NodeContext, flights: &Arc<Flights>, replica: &Arc<Replica>) {
    let mut every = task::every(POLL_INTERVAL);
    let mut known: Option<WarmUpState> = None;
    let (mut leads, mut reloaded) = (replica.watch_leads(), node.reloaded.subscribe());
    loop {
        leads.mark_unchanged();
        reloaded.mark_unchanged();
        let Some(term) = replica.leads() else {
            known = None;
            let _ = leads.changed().await;
            continue;
        };
        let policy_hash = node.rules.load().hash();
        let missing = match known.take() {
            Some(missing) if missing.is_of(term, policy_hash) => missing,
            _ => WarmUpState {
                term,
                policy_hash,
                keys: warm_keys(node, replica),
                round: Vec::new(),
                rounds: 0,
                next_round: Duration::ZERO,
                fetched: Arc::default(),
            },
        };
        let missing = known.insert(missing);
        let now = node.clock.monotonic();
        if missing.round.is_empty() && !missing.keys.is_empty() && now >= missing.next_round {
            let fetched = std::mem::take(&mut *missing.fetched.lock());
            missing.keys.retain(|key| !fetched.contains(key));
            missing.keys = still_missing(replica, &missing.keys).await;
            missing.begin_round(now);
        }
        let rest = missing.round.len().saturating_sub(KEYS_PER_POLL);
        for key in missing.round.split_off(rest) {
            if let Some(waiter) = flights.request_warm(&key, replica, term) {
                let record = record_if_stored(waiter, key, missing.fetched.clone());
                node.tasks.spawn("warm up", record);
            }
        }
        if missing.keys.is_empty() {
            tokio::select! {
                _ = leads.changed() => {}
                _ = reloaded.changed() => {}
            }
        }
        every.tick().await;
    }
}

/// Returns the shard's warm keys, except those that an earlier policy matches.
fn warm_keys(node: &NodeContext, replica: &Replica) -> Vec<Key> {
    let rules = node.rules.load();
    let named = rules
        .policies()
        .flat_map(|policy| policy.warm.iter().map(move |key| (policy, key)));
    named
        .filter(|(policy, key)| {
            let holds = rules.policy(key);
            holds.is_some_and(|holds| std::ptr::eq(holds, *policy))
        })
        .filter(|(_, key)| {
            let own = node.replicas.route(key);
            own.is_some_and(|own| own.shard() == replica.shard())
        })
        .map(|(_, key)| key.clone())
        .collect()
}

async fn record_if_stored(mut waiter: FetchWaiter, key: Key, fetched: Arc<Mutex<HashSet<Key>>>) {
    while waiter.changed().await {
        if let Some(FetchOutcome::Committed { .. }) = waiter.outcome() {
            fetched.lock().insert(key);
            return;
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
