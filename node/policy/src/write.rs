//! Applies the policies to a value that a client writes.

use holdfast_proto::limits::VALUE_BYTES_MAX;
use holdfast_upstream::secret::Secrets;

use crate::{Policy, is_tag};

/// The rules for one key.
#[derive(Debug, Clone, Copy)]
pub struct WriteRules<'p> {
    /// The key's policy, with or without an upstream. `None` outside database 0.
    policy: Option<&'p Policy>,
    pub max_value_bytes: u64,
}

impl<'p> WriteRules<'p> {
    pub(crate) fn new(policy: Option<&'p Policy>, max_value_bytes: u64) -> Self {
        Self {
            policy,
            max_value_bytes: max_value_bytes.min(VALUE_BYTES_MAX as u64),
        }
    }

    /// Returns the policy that gives the value its times, which is one with an upstream.
    pub fn timing(self) -> Option<&'p Policy> {
        self.policy.filter(|policy| policy.has_upstream())
    }

    /// Renders the policy's tags for `key`. One that is not a valid tag for this key is left out,
    /// because no request could name it.
    pub fn tags(self, key: &[u8]) -> Vec<String> {
        let tagged = self.policy.filter(|policy| !policy.tags.is_empty());
        let Some(policy) = tagged else {
            return Vec::new();
        };
        let Some(captures) = policy.pattern.captures(key) else {
            return Vec::new();
        };
        let (templates, secrets) = (policy.tags.iter(), Secrets::default());
        templates
            .filter_map(|template| template.fill(key, captures.as_slice(), &secrets).ok())
            .filter(|tag| is_tag(tag))
            .collect()
    }
}
