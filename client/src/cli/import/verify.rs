//! Verifies a finished import by counting its keys in the cluster. Keeps 16 bytes per key.

use std::{
    collections::{BTreeMap, HashMap},
    time::SystemTime,
};

use futures::TryStreamExt as _;
use holdfast_proto::{content_hash, database::Database, limits::SCAN_LIMIT_MAX};
use indicatif::ProgressBar;

use super::entry::Entry;
use crate::{Client, Consistency, Error};

#[derive(Debug, Default)]
pub(super) struct ExpectedKeys {
    /// Maps each key's hash to its expiry, in Unix milliseconds.
    keys: HashMap<u64, u64>,
    /// The longest common prefix of the keys in each database, because a scan covers only one.
    prefixes: BTreeMap<Database, Vec<u8>>,
}

impl ExpectedKeys {
    pub(super) fn add(&mut self, entry: &Entry) {
        let expiry = entry.lifetimes.expiry().map_or(u64::MAX, millis);
        self.keys.insert(content_hash(&entry.key), expiry);
        let (database, _) = Database::split(&entry.key);
        let prefix = self.prefixes.entry(database);
        let prefix = prefix.or_insert_with(|| entry.key.clone());
        let common = prefix.iter().zip(&entry.key);
        let common = common.take_while(|(one, other)| one == other).count();
        prefix.truncate(common);
    }

    /// Returns the number of expected keys that the cluster lacks.
    pub(super) async fn missing(
        mut self,
        client: &Client,
        now: impl Fn() -> SystemTime,
        bar: &ProgressBar,
    ) -> Result<u64, Error> {
        for prefix in self.prefixes.into_values() {
            let scan = client.scan().prefix(prefix);
            // A partitioned replica could return outdated keys.
            let scan = scan.consistency(Consistency::Linearizable);
            let mut found = scan.keys_only().limit(SCAN_LIMIT_MAX).stream();
            while !self.keys.is_empty() {
                let Some(entry) = found.try_next().await? else {
                    break;
                };
                if self.keys.remove(&content_hash(&entry.key)).is_some() {
                    bar.inc(1);
                }
            }
        }
        // Keys that have expired since the import are not missing.
        let now = millis(now());
        Ok(self.keys.values().filter(|&&expiry| expiry > now).count() as u64)
    }
}

fn millis(at: SystemTime) -> u64 {
    let since = at.duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;

    use super::{super::entry::Lifetimes, *};
    use crate::test_support::{MockNode, client, token};

    #[tokio::test]
    async fn absent_key_is_missing_unless_expired() {
        let node = MockNode::start([]).await;
        let entry = v1::ScanEntry {
            key: "a".into(),
            answer: Some(v1::Answer::default()),
            entry: None,
        };
        node.page(vec![v1::ScanResponse {
            entries: vec![entry],
            replica: Some(v1::Replica::default()),
            token: token(1).encode(),
            ..Default::default()
        }]);
        let now = SystemTime::UNIX_EPOCH;
        let mut expected = ExpectedKeys::default();
        for (key, expiry) in [("a", None), ("b", None), ("c", Some(now))] {
            expected.add(&Entry {
                key: key.into(),
                lifetimes: Lifetimes::until(expiry),
                ..Entry::default()
            });
        }
        let client = client(&[&node]);
        let bar = ProgressBar::hidden();
        let missing = expected.missing(&client, || now, &bar).await;
        assert_eq!(missing.unwrap(), 1);
    }

    #[test]
    fn scan_is_limited_to_the_common_prefix() {
        let mut expected = ExpectedKeys::default();
        for (key, prefix) in [("user/17", "user/17"), ("user/18", "user/1"), ("v", "")] {
            expected.add(&Entry {
                key: key.into(),
                ..Entry::default()
            });
            assert_eq!(expected.prefixes[&Database::DEFAULT], prefix.as_bytes());
        }
    }
}
