//! Script texts, their `#!lua` flags, and the node's cache of them.

use std::{collections::HashMap, sync::Arc};

use holdfast_proto::timeline::Millis;
use parking_lot::Mutex;

use super::lua;

const SCRIPTS_MAX: usize = 4096;
const CACHE_BYTES_MAX: usize = 16 << 20;
const SHA_DIGITS: usize = 40;
/// Flags that are accepted and have no effect.
const IGNORED_FLAGS: [&str; 4] = [
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
];

/// A script that is known to compile.
pub(super) struct Script {
    pub(super) sha: String,
    /// The text without the `#!` line.
    pub(super) source: Box<[u8]>,
    /// The flags that the `#!` line declares, if there is one.
    pub(super) may_write: Option<bool>,
}

/// Scripts by their SHA-1. When it is full, the least recently used one is evicted. Scripts that only
/// anonymous clients have used go first, so that such a client cannot flush the cache by filling it.
#[derive(Default)]
pub(super) struct ScriptCache(Mutex<CachedScripts>);

#[derive(Default)]
struct CachedScripts {
    by_sha: HashMap<Vec<u8>, CachedScript>,
    bytes: usize,
    uses: u64,
    /// The time of the latest known SCRIPT FLUSH on any node. No cached script was loaded before it.
    flushed_at: Millis,
}

struct CachedScript {
    script: Arc<Script>,
    rank: EvictionRank,
    /// When a client last sent the script's text.
    loaded_at: Millis,
}

/// A script with a lower rank is evicted earlier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    has_known_client: bool,
    /// The value of `uses` at the script's last use.
    last_use: u64,
}

impl Script {
    /// Checks a script's text. Returns the Redis error message if it is invalid.
    pub(super) fn compile(sha: String, text: &[u8]) -> Result<Self, String> {
        let (mut source, mut may_write) = (text, None);
        if text.starts_with(b"#!") {
            let end = text.iter().position(|byte| *byte == b'\n');
            let end = end.ok_or("ERR Invalid script shebang")?;
            may_write = Some(allows_writes(&String::from_utf8_lossy(&text[..end]))?);
            // The line break stays, so that errors name the right line.
            source = &text[end..];
        }
        lua::check_syntax(source)
            .map_err(|why| format!("ERR Error compiling script (new function): {why}"))?;
        Ok(Self {
            sha,
            source: source.into(),
            may_write,
        })
    }
}

/// Parses a `#!lua` line.
fn allows_writes(line: &str) -> Result<bool, String> {
    let mut words = line.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }
    let mut may_write = true;
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return Err(format!("ERR Unknown lua shebang option: {word}"));
        };
        for flag in flags.split_terminator(',') {
            if flag == "no-writes" {
                may_write = false;
            } else if !IGNORED_FLAGS.contains(&flag) {
                return Err(format!("ERR Unexpected flag in script shebang: {flag}"));
            }
        }
    }
    Ok(may_write)
}

/// Returns whether `word` has the form of a script's SHA-1.
pub(super) fn is_sha(word: &[u8]) -> bool {
    word.len() == SHA_DIGITS && word.iter().all(u8::is_ascii_hexdigit)
}

impl ScriptCache {
    /// Returns a script, and counts that as a use.
    pub(super) fn get(&self, sha: &[u8], is_anonymous: bool) -> Option<Arc<Script>> {
        if !is_sha(sha) {
            return None;
        }
        let cached = &mut *self.0.lock();
        let entry = cached.by_sha.get_mut(&sha.to_ascii_lowercase())?;
        cached.uses += 1;
        entry.rank.last_use = cached.uses;
        entry.rank.has_known_client |= !is_anonymous;
        Some(entry.script.clone())
    }

    /// Returns a script and the time at which it was loaded, without counting a use.
    pub(super) fn peek(&self, sha: &[u8]) -> Option<(Arc<Script>, Millis)> {
        let cached = self.0.lock();
        let entry = cached.by_sha.get(&sha.to_ascii_lowercase())?;
        Some((entry.script.clone(), entry.loaded_at))
    }

    /// Caches a script whose text a client has just sent.
    pub(super) fn insert(&self, script: &Arc<Script>, now: Millis, is_anonymous: bool) {
        let mut cached = self.0.lock();
        let loaded_at = now.max(cached.flushed_at);
        cached.insert(script, loaded_at, is_anonymous);
    }

    /// Caches another node's script. Returns false if it was loaded before the latest flush.
    pub(super) fn insert_copy(
        &self,
        script: &Arc<Script>,
        loaded_at: Millis,
        is_anonymous: bool,
    ) -> bool {
        let mut cached = self.0.lock();
        let is_current = loaded_at >= cached.flushed_at;
        if is_current {
            cached.insert(script, loaded_at, is_anonymous);
        }
        is_current
    }

    pub(super) fn flushed_at(&self) -> Millis {
        self.0.lock().flushed_at
    }

    /// Drops all scripts. The flush is dated after each of them, even if another node's clock is ahead.
    pub(super) fn flush(&self, now: Millis) {
        let mut cached = self.0.lock();
        let loads = cached.by_sha.values().map(|entry| entry.loaded_at);
        let latest = loads.fold(now.max(cached.flushed_at), Millis::max);
        cached.flushed_at = latest.saturating_add(1);
        cached.drop_before(Millis::MAX);
    }

    /// Drops the scripts that were loaded before another node's flush.
    pub(super) fn note_flush(&self, at: Millis) {
        let mut cached = self.0.lock();
        if at > cached.flushed_at {
            cached.flushed_at = at;
            cached.drop_before(at);
        }
    }

    pub(super) fn clear(&self) {
        self.0.lock().drop_before(Millis::MAX);
    }
}

impl CachedScripts {
    fn insert(&mut self, script: &Arc<Script>, loaded_at: Millis, is_anonymous: bool) {
        self.uses += 1;
        let rank = EvictionRank {
            has_known_client: !is_anonymous,
            last_use: self.uses,
        };
        if let Some(entry) = self.by_sha.get_mut(script.sha.as_bytes()) {
            entry.rank.last_use = rank.last_use;
            entry.rank.has_known_client |= rank.has_known_client;
            entry.loaded_at = entry.loaded_at.max(loaded_at);
            return;
        }
        self.bytes += script.source.len();
        while (self.by_sha.len() >= SCRIPTS_MAX || self.bytes > CACHE_BYTES_MAX)
            && let Some((oldest, _)) = self.by_sha.iter().min_by_key(|(_, entry)| entry.rank)
        {
            let oldest = oldest.clone();
            self.remove(&oldest);
        }
        let entry = CachedScript {
            script: script.clone(),
            rank,
            loaded_at,
        };
        self.by_sha.insert(script.sha.clone().into_bytes(), entry);
    }

    fn remove(&mut self, sha: &[u8]) {
        if let Some(entry) = self.by_sha.remove(sha) {
            self.bytes -= entry.script.source.len();
        }
    }

    fn drop_before(&mut self, time: Millis) {
        self.by_sha.retain(|_, entry| entry.loaded_at >= time);
        let kept = self.by_sha.values();
        self.bytes = kept.map(|entry| entry.script.source.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sha(number: usize) -> String {
        format!("{number:040}")
    }

    fn script(number: usize, bytes: usize) -> Arc<Script> {
        Arc::new(Script {
            sha: sha(number),
            source: vec![b' '; bytes].into(),
            may_write: None,
        })
    }

    #[test]
    fn late_news_of_a_flush_drops_only_older_scripts() {
        let cache = ScriptCache::default();
        cache.insert(&script(0, 1), 10, false);
        cache.insert(&script(1, 1), 30, false);
        cache.note_flush(20);
        assert!(cache.peek(sha(0).as_bytes()).is_none());
        assert!(cache.peek(sha(1).as_bytes()).is_some());
        assert!(!cache.insert_copy(&script(0, 1), 10, false));
        assert_eq!(cache.0.lock().bytes, 1);
    }

    #[test]
    fn flushes_and_loads_keep_their_order_on_a_slow_clock() {
        let cache = ScriptCache::default();
        assert!(cache.insert_copy(&script(0, 1), 50, false));
        cache.flush(10);
        assert!(!cache.insert_copy(&script(0, 1), 50, false));
        cache.insert(&script(0, 1), 10, false);
        let (_, loaded_at) = cache.peek(sha(0).as_bytes()).unwrap();
        assert!(loaded_at >= cache.flushed_at());
    }

    #[test]
    fn full_cache_evicts_the_least_recently_used_script() {
        for (bytes, capacity) in [(1, SCRIPTS_MAX), (CACHE_BYTES_MAX / 8, 8)] {
            let cache = ScriptCache::default();
            for number in 0..=capacity {
                cache.insert(&script(number, bytes), 0, false);
                assert!(cache.get(sha(0).as_bytes(), false).is_some());
            }
            assert!(cache.get(sha(1).as_bytes(), false).is_none());
            assert!(cache.get(sha(2).as_bytes(), false).is_some());
        }
    }

    #[test]
    fn anonymous_scripts_are_evicted_first() {
        let cache = ScriptCache::default();
        for number in 0..20 {
            cache.insert(&script(number, CACHE_BYTES_MAX / 8), 0, number > 0);
        }
        assert!(cache.get(sha(0).as_bytes(), false).is_some());
        assert!(cache.get(sha(1).as_bytes(), true).is_none());
        assert!(cache.get(sha(19).as_bytes(), true).is_some());
    }

    #[test]
    fn shebang_declares_whether_a_script_writes() {
        let may_write = |text: &str| {
            Script::compile(String::new(), text.as_bytes()).map(|script| script.may_write)
        };
        assert_eq!(may_write("return 1"), Ok(None));
        assert_eq!(may_write("#!lua flags=\nreturn 1"), Ok(Some(true)));
        assert_eq!(
            may_write("#!lua flags=allow-oom,no-writes\n"),
            Ok(Some(false))
        );
        for invalid in ["#!lua", "#!js\n", "#!lua flags=x\n", "#!lua name=x\n"] {
            assert!(may_write(invalid).is_err(), "{invalid}");
        }
    }
}
