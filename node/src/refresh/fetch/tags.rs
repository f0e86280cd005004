//! The tags of a fetched value: the policy's, followed by the upstream's.
//!
//! The order is canonical, so a value is rewritten for its tags only if they really differ. Stored
//! validators stop matching when the policy's tags change.

use holdfast_proto::{limits::TAGS_MAX, peer::Validators};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::policy::is_tag;

/// Merges both lists. Returns `None` if an upstream tag is invalid or there are too many tags.
pub(crate) fn joined(of_policy: Vec<String>, mut own: Vec<String>) -> Option<Vec<String>> {
    // The upstream may send tags in any order, and may repeat the policy's.
    own.retain(|tag| !of_policy.contains(tag));
    own.sort_unstable();
    own.dedup();
    let is_sound = own.iter().all(|tag| is_tag(tag)) && of_policy.len() + own.len() <= TAGS_MAX;
    is_sound.then(|| [of_policy, own].concat())
}

/// Mixes the policy's tags into the validators' `source` hash. Applying it again restores the
/// original.
pub(crate) fn marked(validators: &Validators, of_policy: &[String]) -> Validators {
    let mark = of_policy
        .iter()
        .fold(0, |mark, tag| xxh3_64_with_seed(tag.as_bytes(), mark ^ 1));
    Validators {
        source: validators.source ^ mark,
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
        let both = joined(tags(&["z", "a"]), tags(&["c", "a", "b", "c"]));
        assert_eq!(both, Some(tags(&["z", "a", "b", "c"])));
        assert_eq!(joined(tags(&["z"]), Vec::new()), Some(tags(&["z"])));
    }

    #[test]
    fn invalid_or_excess_tags_are_rejected() {
        let longest = "t".repeat(TAG_BYTES_MAX);
        assert!(joined(Vec::new(), tags(&[&longest])).is_some());
        assert!(joined(Vec::new(), tags(&[&format!("{longest}t")])).is_none());
        assert!(joined(Vec::new(), tags(&["a", ""])).is_none());
        let many: Vec<String> = (0..TAGS_MAX).map(|n| n.to_string()).collect();
        assert!(joined(Vec::new(), many.clone()).is_some());
        assert!(joined(tags(&["one more"]), many).is_none());
    }

    #[test]
    fn validators_depend_on_the_policy_tags() {
        let own = Validators {
            etag: "1".into(),
            source: 7,
            ..Default::default()
        };
        for same in [tags(&[]), tags(&["a", "b"])] {
            assert_eq!(marked(&marked(&own, &same), &same), own);
        }
        let stored = marked(&own, &tags(&["a", "b"]));
        for other in [tags(&[]), tags(&["a"]), tags(&["b", "a"]), tags(&["ab"])] {
            assert_ne!(marked(&stored, &other).source, own.source, "{other:?}");
        }
        assert_eq!(marked(&own, &[]), own);
    }
}
