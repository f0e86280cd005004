//! Script texts, their `#!lua` flags, and the node's cache of them.

use std::{collections::HashMap, sync::Arc};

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
    by_sha: HashMap<Vec<u8>, (Arc<Script>, EvictionRank)>,
    bytes: usize,
    uses: u64,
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

impl ScriptCache {
    pub(super) fn get(&self, sha: &[u8], is_anonymous: bool) -> Option<Arc<Script>> {
        if sha.len() != SHA_DIGITS {
            return None;
        }
        let cached = &mut *self.0.lock();
        let (script, rank) = cached.by_sha.get_mut(&sha.to_ascii_lowercase())?;
        cached.uses += 1;
        rank.last_use = cached.uses;
        rank.has_known_client |= !is_anonymous;
        Some(script.clone())
    }

    pub(super) fn insert(&self, script: Script, is_anonymous: bool) -> Arc<Script> {
        let (script, cached) = (Arc::new(script), &mut *self.0.lock());
        cached.remove(script.sha.as_bytes());
        cached.bytes += script.source.len();
        while (cached.by_sha.len() >= SCRIPTS_MAX || cached.bytes > CACHE_BYTES_MAX)
            && let Some((oldest, _)) = cached.by_sha.iter().min_by_key(|(_, (_, rank))| *rank)
        {
            let oldest = oldest.clone();
            cached.remove(&oldest);
        }
        cached.uses += 1;
        let rank = EvictionRank {
            has_known_client: !is_anonymous,
            last_use: cached.uses,
        };
        let entry = (script.clone(), rank);
        cached.by_sha.insert(script.sha.clone().into_bytes(), entry);
        script
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = CachedScripts::default();
    }
}

impl CachedScripts {
    fn remove(&mut self, sha: &[u8]) {
        if let Some((script, _)) = self.by_sha.remove(sha) {
            self.bytes -= script.source.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sha(number: usize) -> String {
        format!("{number:040}")
    }

    fn script(number: usize, bytes: usize) -> Script {
        Script {
            sha: sha(number),
            source: vec![b' '; bytes].into(),
            may_write: None,
        }
    }

    #[test]
    fn full_cache_evicts_the_least_recently_used_script() {
        for (bytes, capacity) in [(1, SCRIPTS_MAX), (CACHE_BYTES_MAX / 8, 8)] {
            let cache = ScriptCache::default();
            for number in 0..=capacity {
                cache.insert(script(number, bytes), false);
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
            cache.insert(script(number, CACHE_BYTES_MAX / 8), number > 0);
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
