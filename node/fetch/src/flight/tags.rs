//! The tags of a fetched value: the policy's, followed by the upstream's.
//!
//! The order is canonical, so a value is rewritten for its tags only if they really differ. Stored
//! validators stop matching when the policy's tags change.

use holdfast_policy::is_tag;
use holdfast_proto::{limits::TAGS_MAX, peer::Validators};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Merges both lists. Returns them as the error if an entry cannot hold them: an upstream tag is
/// invalid, or there are too many tags.
pub(crate) fn merge(
    policy_tags: &[String],
    mut own: Vec<String>,
) -> Result<Vec<String>, Vec<String>> {
    // The upstream may send tags in any order, and may repeat the policy's.
    own.retain(|tag| !policy_tags.contains(tag));
    own.sort_unstable();
    own.dedup();
    let is_valid = own.iter().all(|tag| is_tag(tag)) && policy_tags.len() + own.len() <= TAGS_MAX;
    own.splice(..0, policy_tags.iter().cloned());
    if is_valid { Ok(own) } else { Err(own) }
}

/// Like [`merge`], but replaces the upstream's tags with `overflow`, if any, when they do not fit.
pub(crate) fn merge_or_replace(
    policy_tags: &[String],
    own: Vec<String>,
    overflow: &[String],
) -> Result<Vec<String>, Vec<String>> {
    match merge(policy_tags, own) {
        Err(_) if !overflow.is_empty() => merge(policy_tags, overflow.to_vec()),
        merged => merged,
    }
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
        let both = merge(&tags(&["z", "a"]), tags(&["c", "a", "b", "c"]));
        assert_eq!(both, Ok(tags(&["z", "a", "b", "c"])));
        assert_eq!(merge(&tags(&["z"]), Vec::new()), Ok(tags(&["z"])));
    }

    #[test]
    fn invalid_or_excess_tags_are_rejected() {
        let longest = "t".repeat(TAG_BYTES_MAX);
        assert!(merge(&[], tags(&[&longest])).is_ok());
        assert!(merge(&[], tags(&[&format!("{longest}t")])).is_err());
        assert!(merge(&[], tags(&["a", ""])).is_err());
        let many: Vec<String> = (0..TAGS_MAX).map(|n| n.to_string()).collect();
        assert!(merge(&[], many.clone()).is_ok());
        assert!(merge(&tags(&["one more"]), many).is_err());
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
