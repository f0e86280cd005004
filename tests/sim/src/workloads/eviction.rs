//! Fills a policy quota of each eviction class, and checks that eviction removes only what it may.
//!
//! A value that may not be evicted is always readable, and any other is correct or missing. Once the
//! faults end, writers wait for eviction rather than fail, and the quotas hold.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{TryStreamExt as _, join};
use holdfast_proto::{reason, v1};

use super::upstream::origin::{Behaviour, Origin, padded};
use crate::world::{Failure, Setup, Workload, World};

/// Fetched values may be evicted, and values that clients Set may not.
const REFETCHABLE: &str = "eviction/refetchable/";
const ALL: &str = "eviction/all/";
const NEVER: &str = "eviction/never/";

const QUOTA_BYTES: u64 = 8 << 10;
const VALUE_BYTES: usize = 400;
/// The bytes charged for an entry in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// More entries than a quota holds.
const OVERFLOW: u64 = 2 * QUOTA_BYTES / VALUE_BYTES as u64;
/// Values that may not be evicted leave at least half of the `REFETCHABLE` quota.
const PINNED_MAX: usize = 25;
const PINNED_VALUE: &[u8] = b"pinned";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Long enough for a write to wait for eviction, or to learn that there is none.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Eviction {
    /// The acknowledged values that may not be evicted.
    pinned: RefCell<BTreeMap<String, Bytes>>,
}

impl Workload for Eviction {
    const NAME: &'static str = "eviction";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("eviction.evicted_reads", 30),
        ("eviction.pinned_reads", 100),
        ("eviction.replaced_fetches", 20),
    ];

    fn new(setup: &mut Setup, world: World) -> Self {
        let behaviour = Behaviour {
            latency_max_ms: 30,
            value_bytes: VALUE_BYTES,
            changes: 0.0,
            irregular: 0.0,
            allows_no_store: false,
        };
        Origin::declare(setup, world, "eviction", "", behaviour);
        // Nothing expires or is refreshed, so only eviction can remove or replace a value.
        let quota = format!("max_bytes: {}KiB", QUOTA_BYTES >> 10);
        setup.policy(format!(
            "{{match: '{REFETCHABLE}*', upstream: eviction, ttl: 30d, retry_base: 100ms, retry_cap: 1s, {quota}}}"
        ));
        setup.policy(format!("{{match: '{ALL}*', eviction: all, {quota}}}"));
        setup.policy(format!("{{match: '{NEVER}*', eviction: never, {quota}}}"));
        Self {
            pinned: RefCell::default(),
        }
    }

    async fn run(&self, world: World) {
        join!(
            fetch_new_keys(world),
            set_new_keys(world),
            self.replace_fetched_values(world),
            self.fill_without_eviction(world),
            self.read_pinned(world),
        );
    }

    async fn verify(&self, world: World) {
        join!(overflow(world), self.check_refusal(world));
        // Eviction starts below the quota, and the last write may have passed it.
        let deadline = world.time() + PATIENT_TIMEOUT;
        for prefix in [ALL, REFETCHABLE] {
            while stored_bytes(world, prefix).await > QUOTA_BYTES {
                if world.time() > deadline {
                    return world.violation(format_args!("{prefix} stays above its quota"));
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        let kept = stored_bytes(world, ALL).await;
        if kept < QUOTA_BYTES / 2 {
            world.violation(format_args!("eviction left only {kept} bytes of {ALL}"));
        }
        let stored = [scan(world, REFETCHABLE).await, scan(world, NEVER).await].concat();
        for (key, value) in self.pinned.borrow().iter() {
            let entry = stored.iter().find(|(stored, _)| stored == key);
            check_pinned(world, key, value, entry.map(|(_, found)| found));
        }
    }
}

impl Eviction {
    /// Replaces fetched values by Sets, which may overtake the eviction of the same entries.
    async fn replace_fetched_values(&self, world: World) {
        let mut sets = 0;
        while world.is_running() && sets < PINNED_MAX {
            // The first fetched key is the oldest, and so the next to be evicted.
            let stored = try_scan(world, REFETCHABLE, REQUEST_TIMEOUT).await;
            let mut stored = stored.unwrap_or_default().into_iter();
            if let Some((key, _)) = stored.find(|(_, value)| value != PINNED_VALUE) {
                let value = Bytes::from_static(PINNED_VALUE);
                let result = self.pin(world, key, value, REQUEST_TIMEOUT).await;
                sets += usize::from(!result.as_ref().is_err_and(Failure::is_not_applied));
                world.add("eviction.replaced_fetches", result.is_ok().into());
            }
            world.pause(300..1_500).await;
        }
    }

    async fn fill_without_eviction(&self, world: World) {
        let mut number = 0;
        while world.is_running() {
            number += 1;
            let key = format!("{NEVER}{number}");
            let value = padded(&key, VALUE_BYTES);
            // The quota refuses most of these writes.
            let _ = self.pin(world, key, value, REQUEST_TIMEOUT).await;
            world.pause(200..1_200).await;
        }
    }

    async fn pin(
        &self,
        world: World,
        key: String,
        value: Bytes,
        timeout: Duration,
    ) -> Result<(), Failure> {
        set(world, &key, value.clone(), timeout).await?;
        self.pinned.borrow_mut().insert(key, value);
        Ok(())
    }

    async fn read_pinned(&self, world: World) {
        while world.is_running() {
            let pinned: Vec<_> = self.pinned.borrow().clone().into_iter().collect();
            if !pinned.is_empty() {
                let (key, value) = world.pick(&pinned);
                if let Ok(answer) = get(world, &key, true).await {
                    check_pinned(world, &key, &value, answer.value.as_ref());
                }
            }
            world.pause(50..300).await;
        }
    }

    /// Checks that a quota without evictable entries refuses new keys, but only once it is full.
    async fn check_refusal(&self, world: World) {
        for number in 0..OVERFLOW {
            let key = format!("{NEVER}final/{number}");
            let value = padded(&key, VALUE_BYTES);
            if let Err(failure) = self.pin(world, key, value, PATIENT_TIMEOUT).await
                && !is_leader_change(&failure)
            {
                let bytes = stored_bytes(world, NEVER).await;
                if failure.reason() != reason::DISK_FULL || bytes < QUOTA_BYTES {
                    world.violation(format_args!("{NEVER} holds {bytes} bytes: {failure}"));
                }
                return;
            }
        }
        world.violation(format_args!("{NEVER} accepted twice its quota"));
    }
}

/// Reads a growing sequence of keys through the upstream. Each is read once.
async fn fetch_new_keys(world: World) {
    let mut number = 0;
    while world.is_running() {
        number += 1;
        let key = format!("{REFETCHABLE}{number:04}");
        if let Ok(answer) = get(world, &key, false).await
            && let Some(value) = answer.value
            && value != padded(&format!("{key}#0"), VALUE_BYTES)
            && value != PINNED_VALUE
        {
            world.violation(format_args!("{key} has the value {value:?}"));
        }
        world.pause(20..200).await;
    }
}

/// Sets a growing sequence of keys, and reads earlier ones, which must not return once evicted.
async fn set_new_keys(world: World) {
    // For each acknowledged key, whether it was found to be evicted.
    let mut keys: Vec<(String, bool)> = Vec::new();
    let mut number = 0;
    while world.is_running() {
        number += 1;
        let key = format!("{ALL}{number}");
        if set(world, &key, padded(&key, VALUE_BYTES), REQUEST_TIMEOUT)
            .await
            .is_ok()
        {
            keys.push((key, false));
            let index = world.index(keys.len());
            let (key, is_evicted) = &mut keys[index];
            match get(world, key, true).await.map(|answer| answer.value) {
                Ok(None) => {
                    world.count("eviction.evicted_reads");
                    *is_evicted = true;
                }
                Ok(Some(value)) if *is_evicted || value != padded(key, VALUE_BYTES) => {
                    world.violation(format_args!("{key} (evicted: {is_evicted}) is {value:?}"));
                }
                Ok(Some(_)) | Err(_) => {}
            }
        }
        world.pause(20..200).await;
    }
}

/// Writes more than the quota holds. Eviction has to make room for every write.
async fn overflow(world: World) {
    for number in 0..OVERFLOW {
        let key = format!("{ALL}final/{number}");
        if let Err(failure) = set(world, &key, padded(&key, VALUE_BYTES), PATIENT_TIMEOUT).await
            && !is_leader_change(&failure)
        {
            return world.violation(format_args!("eviction made no room for {key}: {failure}"));
        }
    }
}

/// Leaders move in a healthy cluster too, which leaves the outcome of a write in flight unknown.
fn is_leader_change(failure: &Failure) -> bool {
    failure.reason() == reason::NO_QUORUM && !failure.is_not_applied()
}

fn check_pinned(world: World, key: &str, value: &Bytes, found: Option<&Bytes>) {
    world.count("eviction.pinned_reads");
    if found != Some(value) {
        world.violation(format_args!(
            "{key} may not be evicted, but reads as {found:?}"
        ));
    }
}

async fn set(world: World, key: &str, value: Bytes, timeout: Duration) -> Result<(), Failure> {
    let request = v1::SetRequest {
        key: key.to_owned().into(),
        value,
        ..Default::default()
    };
    let reply = world.request(world.any_node(), timeout, move |cache, call| async move {
        cache.set(request, &call).await
    });
    let reply = reply.await;
    let version = reply.result.map(|written| written.response.version);
    let shown = version.as_ref().map_err(Failure::reason);
    world.trace(format_args!("{key}: Set on n{}: {shown:?}", reply.node));
    version.map(|_| world.acknowledged(reply.node))
}

async fn get(world: World, key: &str, only_if_cached: bool) -> Result<v1::Answer, Failure> {
    let request = v1::GetRequest {
        key: key.to_owned().into(),
        consistency: v1::Consistency::Linearizable.into(),
        only_if_cached,
        ..Default::default()
    };
    let reply = world.request(
        world.any_node(),
        REQUEST_TIMEOUT,
        move |cache, call| async move { cache.get(request, &call).await },
    );
    let reply = reply.await;
    let answer = reply
        .result
        .map(|response| response.answer.unwrap_or_default());
    let shown = answer
        .as_ref()
        .map(|answer| (answer.state(), answer.version));
    let shown = shown.map_err(Failure::reason);
    world.trace(format_args!("{key}: Get on n{}: {shown:?}", reply.node));
    answer
}

/// Returns the entries under a prefix, in key order.
async fn try_scan(
    world: World,
    prefix: &'static str,
    timeout: Duration,
) -> Result<Vec<(String, Bytes)>, Failure> {
    let request = v1::ScanRequest {
        prefix: prefix.into(),
        limit: 1_000,
        consistency: v1::Consistency::Linearizable.into(),
        ..Default::default()
    };
    let reply = world.request(world.any_node(), timeout, move |cache, call| async move {
        cache
            .scan(request, &call)
            .await?
            .try_collect::<Vec<_>>()
            .await
    });
    let messages = reply.await.result?.into_iter();
    let entries = messages.flat_map(|message| message.entries).map(|entry| {
        let value = entry.answer.and_then(|answer| answer.value);
        (
            String::from_utf8_lossy(&entry.key).into_owned(),
            value.unwrap_or_default(),
        )
    });
    Ok(entries.collect())
}

/// Scans a healthy cluster.
async fn scan(world: World, prefix: &'static str) -> Vec<(String, Bytes)> {
    let entries = try_scan(world, prefix, PATIENT_TIMEOUT).await;
    entries.unwrap_or_else(|failure| {
        world.violation(format_args!("cannot scan {prefix}: {failure}"));
        Vec::new()
    })
}

/// Returns the logical size of the entries under a prefix.
async fn stored_bytes(world: World, prefix: &'static str) -> u64 {
    let size =
        |(key, value): &(String, Bytes)| (key.len() + value.len()) as u64 + ENTRY_OVERHEAD_BYTES;
    scan(world, prefix).await.iter().map(size).sum()
}
