//! Describes an upstream's reads, calls, hottest keys and suggested lifetimes for `upstream show`.

use std::collections::BTreeMap;

use super::{
    output::{display_bytes, safe},
    protection::percent,
};
use crate::{HotKey, LifetimeSuggestion, UpstreamUsage};

type Field = (&'static str, Option<String>);

/// Returns a summary such as `40 reads, 4 calls, 36 saved (90%)`, followed by its details.
pub(super) fn usage_fields(usage: &UpstreamUsage) -> [Field; 5] {
    let (reads, calls) = (usage.reads.values().sum::<u64>(), usage.calls);
    let saved = match u64::try_from(usage.calls_saved) {
        Ok(saved) => format!("{saved} saved ({})", percent(saved, reads)),
        Err(_) => format!(
            "{} more than without a cache",
            usage.calls_saved.unsigned_abs()
        ),
    };
    let unused = format!("{} refreshes that no read used", usage.refreshes_unused);
    let missing = (usage.nodes_missing > 0).then(|| {
        let nodes = usage.nodes_missing;
        format!("the reads and calls of {nodes} node(s), which did not report any figures")
    });
    [
        (
            "last 5 min",
            Some(format!("{reads} reads, {calls} calls, {saved}")),
        ),
        ("reads", shares(&usage.reads)),
        ("fetches", shares(&usage.fetches)),
        ("unused", Some(unused)),
        ("missing", missing),
    ]
}

pub(super) fn hot_key_fields(keys: &[HotKey]) -> impl Iterator<Item = Field> {
    keys.iter().enumerate().map(|(rank, hot)| {
        let (rate, key) = (hot.reads_per_second, display_bytes(&hot.key));
        let decimals = if rate < 10.0 { 2 } else { 0 };
        let name = if rank == 0 { "hot keys" } else { "" };
        (name, Some(format!("{rate:>6.decimals$}/s  {key}")))
    })
}

pub(super) fn lifetime_fields(suggestions: &[LifetimeSuggestion]) -> impl Iterator<Item = Field> {
    suggestions.iter().enumerate().map(|(rank, suggestion)| {
        let LifetimeSuggestion { endpoint, reads, ttl, calls_saved, reads_outdated, .. } = suggestion;
        let text = format!(
            "{}: `ttl: {}s` would save {calls_saved} calls, and make {reads_outdated} of {reads} reads outdated",
            safe(endpoint),
            ttl.as_secs()
        );
        (if rank == 0 { "rarely change" } else { "" }, Some(text))
    })
}

/// Lists counts with their shares, the largest first.
fn shares(counts: &BTreeMap<String, u64>) -> Option<String> {
    let all = counts.values().sum();
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|&(_, &count)| std::cmp::Reverse(count));
    let share = |(label, &count): (&String, &u64)| {
        format!("{count} {} ({})", safe(label), percent(count, all))
    };
    (all > 0).then(|| Vec::from_iter(counts.into_iter().map(share)).join(", "))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;

    use super::*;

    #[test]
    fn extra_calls_and_missing_nodes_are_named() {
        let usage = UpstreamUsage::from(v1::UpstreamUsage {
            reads: [("fresh".to_owned(), 1), ("miss".to_owned(), 3)].into(),
            calls: 6,
            calls_saved: -2,
            nodes_missing: 1,
            ..Default::default()
        });
        let [summary, reads, fetches, _, missing] = usage_fields(&usage).map(|(_, text)| text);
        let expected = "4 reads, 6 calls, 2 more than without a cache";
        assert_eq!(summary.unwrap(), expected);
        assert_eq!(reads.unwrap(), "3 miss (75%), 1 fresh (25%)");
        assert_eq!(fetches, None);
        assert!(missing.unwrap().contains("1 node"));
    }
}
