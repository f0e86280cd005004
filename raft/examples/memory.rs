//! Measures the memory tier: overhead per entry, and operations per second.
//!
//! ```text
//! cargo run --release -p holdfast-raft --no-default-features --example memory
//! ```

#![forbid(unsafe_code)]

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::{Key, content_hash, peer::EntryRecord, timeline::FOREVER, v1::Origin};
use holdfast_raft::HotPaths;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ENTRIES: u64 = 1_000_000;
const VALUE_BYTES: usize = 100;
const VALUE: [u8; VALUE_BYTES] = [7; VALUE_BYTES];

fn main() {
    let before = resident_bytes();
    let memory = HotPaths::memory_tier(1 << 40);
    let took = time(|| (0..ENTRIES).for_each(|n| memory.apply(key(n), &record(n), &VALUE)));
    println!(
        "apply     {:>10.0}/s, one thread",
        ENTRIES as f64 / took.as_secs_f64()
    );

    let own = ENTRIES * (VALUE_BYTES as u64 + key(0).len() as u64);
    let beside = |bytes: u64| (bytes - own) / ENTRIES;
    println!(
        "overhead  {:>10} bytes an entry, counted as {}",
        beside(resident_bytes() - before),
        beside(memory.bytes())
    );

    for threads in [1, 2, 4] {
        let took = time(|| {
            std::thread::scope(|scope| {
                for thread in 0..threads {
                    let memory = &memory;
                    scope.spawn(move || read(|key| memory.get(key), thread));
                }
            });
        });
        println!(
            "get       {:>10.0}/s, {threads} threads",
            (threads * ENTRIES) as f64 / took.as_secs_f64()
        );
    }

    let small = HotPaths::memory_tier(memory.bytes() / 10);
    let took = time(|| (0..ENTRIES).for_each(|n| small.fill(&key(n), &record(n), &VALUE)));
    println!(
        "fill      {:>10.0}/s, each evicting one, one thread",
        ENTRIES as f64 / took.as_secs_f64()
    );
}

/// Reads every entry once, in a scattered order that defeats CPU caches.
fn read(get: impl Fn(&[u8]) -> bool, thread: u64) {
    let mut name = *b"user/00000000/me";
    for n in 0..ENTRIES {
        write_number(&mut name, (n * 7_919 + thread * 104_729) % ENTRIES);
        assert!(get(&name));
    }
}

fn key(n: u64) -> Key {
    let mut name = *b"user/00000000/me";
    write_number(&mut name, n);
    Key::new(Bytes::copy_from_slice(&name)).expect("short")
}

fn write_number(name: &mut [u8; 16], mut n: u64) {
    for digit in name[5..13].iter_mut().rev() {
        *digit = b'0' + (n % 10) as u8;
        n /= 10;
    }
}

/// Returns the record of a Set without a TTL.
fn record(n: u64) -> EntryRecord {
    let now = 1_800_000_000_000;
    EntryRecord {
        version: n + 1,
        changed: n + 1,
        changed_at_ms: now,
        fetched_at_ms: now,
        refresh_at_ms: FOREVER,
        fresh_until_ms: FOREVER,
        origin: Origin::Plain.into(),
        size_bytes: VALUE_BYTES as u64,
        content_hash: content_hash(&VALUE),
        ..Default::default()
    }
}

#[allow(clippy::disallowed_methods, reason = "measures real time")]
fn time(work: impl FnOnce()) -> Duration {
    let start = std::time::Instant::now();
    work();
    start.elapsed()
}

/// Linux only.
fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").expect("Linux has it");
    pages
        .split_whitespace()
        .nth(1)
        .and_then(|pages| pages.parse::<u64>().ok())
        .expect("the second number is resident pages")
        * 4096
}
