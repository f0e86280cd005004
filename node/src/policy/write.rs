//! What the policies decide about a value that a client writes.

use holdfast_proto::limits::VALUE_BYTES_MAX;

use super::Policy;

/// The rules for one key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteRules<'p> {
    /// The key's policy, with or without an upstream. `None` outside database 0.
    policy: Option<&'p Policy>,
    pub(crate) max_value_bytes: u64,
}

impl<'p> WriteRules<'p> {
    pub(super) fn new(policy: Option<&'p Policy>, max_value_bytes: u64) -> Self {
        Self {
            policy,
            max_value_bytes: max_value_bytes.min(VALUE_BYTES_MAX as u64),
        }
    }

    /// Returns the policy that gives the value its times, which is one with an upstream.
    pub(crate) fn timing(self) -> Option<&'p Policy> {
        self.policy.filter(|policy| policy.has_upstream())
    }
}
