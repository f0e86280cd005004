//! Counts the entries that this node evicted as a leader, by policy and reason.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};

use super::{Metrics, Registrar};

/// Why entries are evicted: the disk's capacity or a policy's `max_bytes`.
const REASONS: [&str; 2] = ["disk", "policy"];

/// The series of all policies.
#[derive(Debug)]
pub(super) struct EvictionFamilies {
    entries: Family<EvictionLabels, Counter>,
    bytes: Family<EvictionLabels, Counter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct EvictionLabels {
    policy: String,
    reason: &'static str,
}

impl Metrics {
    /// Counts evicted entries and their logical bytes. `policy` is the pattern of their policy, or
    /// empty if they match none. `reason` is `disk` or `policy`.
    pub fn evicted(&self, policy: &str, reason: &'static str, entries: u64, bytes: u64) {
        let labels = EvictionLabels {
            policy: policy.to_owned(),
            reason,
        };
        let families = &self.evictions;
        families.entries.get_or_create(&labels).inc_by(entries);
        families.bytes.get_or_create(&labels).inc_by(bytes);
    }

    /// Creates a series of each reason at 0, so that the metrics exist before the first eviction.
    pub(super) fn init_evictions(&self) {
        for reason in REASONS {
            self.evicted("", reason, 0, 0);
        }
    }
}

impl EvictionFamilies {
    pub(super) fn register(add: &mut Registrar) -> Self {
        Self {
            entries: add.plain(
                "evicted_entries",
                "Entries that this node evicted from the cluster as a leader, by policy and by the limit that was reached",
            ),
            bytes: add.bytes(
                "evicted",
                "Logical size of the entries that this node evicted from the cluster as a leader",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evictions_are_counted_under_an_escaped_pattern() {
        let metrics = Metrics::new();
        metrics.init_evictions();
        metrics.evicted("a\\[\"\n*", "policy", 2, 300);
        metrics.evicted("a\\[\"\n*", "policy", 1, 100);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &metrics.registry).unwrap();
        for line in [
            r#"holdfast_evicted_entries_total{policy="a\\[\"\n*",reason="policy"} 3"#,
            r#"holdfast_evicted_bytes_total{policy="a\\[\"\n*",reason="policy"} 400"#,
            r#"holdfast_evicted_entries_total{policy="",reason="disk"} 0"#,
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
