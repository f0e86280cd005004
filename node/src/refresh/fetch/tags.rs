//! The tags of a fetched value: the policy's, followed by the upstream's.
//!
//! The order is canonical, so a value is rewritten for its tags only if they really differ. Stored
//! validators stop matching when the policy's tags change.

use holdfast_proto::{limits::TAGS_MAX, peer::Validators};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::policy::is_tag;

/// Merges both lists. Returns `None` if an upstream tag is invalid or there are too many tags.
pub(crate) fn merge(policy_tags: Vec<String>, mut own: Vec<String>) -> Option<Vec<String>> {
    // The upstream may send tags in any order, and may repeat the policy's.
    own.retain(|tag| !policy_tags.contains(tag));
    own.sort_unstable();
    own.dedup();
    let is_valid = own.iter().all(|tag| is_tag(tag)) && policy_tags.len() + own.len() <= TAGS_MAX;
    is_valid.then(|| [policy_tags, own].concat())
}

/// Mixes the policy's tags into the validators' `source` hash. Applying it again restores the
/// original.
pub(crate) fn mix_into(validators: &Validators, policy_tags: &[String]) -> Validators {
    let hash = policy_tags
        .iter()
        .fold(0, |hash, tag| xxh3_64_with_seed(tag.as_bytes(), hash ^ 1));
    Validators {
        source: validators.source ^ hash,
        ..validators.clone()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::limits::TAG_BYTES_MAX;

    use super::*;

    fn tags(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_upstreams_tags_follow_the_policys_each_once_and_in_order() {
        let both = merge(tags(&["z", "a"]), tags(&["c", "a", "b", "c"]));
        assert_eq!(both, Some(tags(&["z", "a", "b", "c"])));
        assert_eq!(merge(tags(&["z"]), Vec::new()), Some(tags(&["z"])));
    }

    #[test]
    fn invalid_or_excess_tags_are_rejected() {
        let longest = "t".repeat(TAG_BYTES_MAX);
        assert!(merge(Vec::new(), tags(&[&longest])).is_some());
        assert!(merge(Vec::new(), tags(&[&format!("{longest}t")])).is_none());
        assert!(merge(Vec::new(), tags(&["a", ""])).is_none());
        let many: Vec<String> = (0..TAGS_MAX).map(|n| n.to_string()).collect();
        assert!(merge(Vec::new(), many.clone()).is_some());
        assert!(merge(tags(&["one more"]), many).is_none());
    }

    #[test]
    fn validators_depend_on_the_policy_tags() {
        let own = Validators {
            etag: "1".into(),
            source: 7,
            ..Default::default()
        };
        for same in [tags(&[]), tags(&["a", "b"])] {
            assert_eq!(mix_into(&mix_into(&own, &same), &same), own);
        }
        let stored = mix_into(&own, &tags(&["a", "b"]));
        for other in [tags(&[]), tags(&["a"]), tags(&["b", "a"]), tags(&["ab"])] {
            assert_ne!(mix_into(&stored, &other).source, own.source, "{other:?}");
        }
        assert_eq!(mix_into(&own, &[]), own);
    }
}
