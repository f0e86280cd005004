//! Extends a client's Delete or Invalidate of a proxy's URL to the URL's variants.
//!
//! The variants follow once the URL's own mutation has committed, so they are not part of its
//! transaction or its request ID. They change only the token of its result.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_policy::rules::Rules;
use holdfast_proto::{Key, peer::TxnError};
use holdfast_raft::Deadline;
use holdfast_upstream::http::reverse::key::url_of_variant;

use super::{Purge, PurgeEffect, PurgeTarget, Purges};
use crate::{
    txn::TxnOp,
    write::{Mutation, WriteResult},
};

/// The longest that a client waits for the variants' shards.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// A purge that is due if a mutation succeeds.
pub(crate) struct VariantPurge {
    /// The mutation's index in the batch.
    index: usize,
    /// In a transaction: whether the operation is in `then`, and its index in that branch.
    operation: Option<(bool, usize)>,
    purge: Purge,
}

/// Returns the variants of a key, if it is the key of a proxy's URL.
pub(crate) fn of_key(key: &Bytes, rules: &Rules) -> Option<PurgeTarget> {
    if rules.policy_set().proxy_of(key).is_none() || url_of_variant(key).is_some() {
        return None;
    }
    PurgeTarget::variants_of(&Key::new(key.clone()).ok()?)
}

/// Returns the purges that a batch may cause.
pub(crate) fn of_batch(mutations: &[Mutation], rules: &Rules) -> Vec<VariantPurge> {
    let mut purges = Vec::new();
    if rules.policy_set().node.proxies.is_empty() {
        return purges;
    }
    for (index, mutation) in mutations.iter().enumerate() {
        let mut add = |key: &Bytes, effect, operation| {
            purges.extend(of_key(key, rules).map(|target| VariantPurge {
                index,
                operation,
                purge: Purge {
                    target,
                    effect,
                    written_in: None,
                },
            }));
        };
        match (mutation, mutation.key()) {
            (Mutation::Delete(_), Some(key)) => add(key, PurgeEffect::Delete, None),
            (Mutation::Invalidate(_), Some(key)) => add(key, PurgeEffect::Invalidate, None),
            (Mutation::Txn(txn), _) => {
                for (is_then, ops) in [(true, &txn.then), (false, &txn.otherwise)] {
                    for (position, op) in ops.iter().enumerate() {
                        let operation = Some((is_then, position));
                        match op {
                            TxnOp::Delete(key) => add(key, PurgeEffect::Delete, operation),
                            TxnOp::Invalidate(key) => add(key, PurgeEffect::Invalidate, operation),
                            _ => {}
                        }
                    }
                }
            }
            _ => {}
        }
    }
    purges
}

impl VariantPurge {
    fn is_due(&self, results: &[Result<WriteResult, Error>]) -> bool {
        let Some(Ok(written)) = results.get(self.index) else {
            return false;
        };
        let (Some((is_then, position)), Some(txn)) = (self.operation, &written.txn) else {
            return true;
        };
        let result = txn.results.get(position);
        txn.succeeded == is_then
            && txn.aborted() == TxnError::Unspecified
            && result.is_none_or(|result| result.error() == TxnError::Unspecified)
    }
}

impl Purges {
    /// Commits the purges of the mutations that took effect, and adds them to their session tokens.
    pub(crate) async fn purge_variants(
        self: &Arc<Self>,
        mut variants: Vec<VariantPurge>,
        results: &mut [Result<WriteResult, Error>],
        deadline: &Deadline,
    ) {
        variants.retain(|variant| variant.is_due(results));
        let purges: Vec<_> = variants.iter().map(|it| it.purge.clone()).collect();
        let deadline = deadline.at_most(WAIT_MAX.min(deadline.left() / 2));
        let Ok(purged) = self.commit(&purges, &deadline).await else {
            return;
        };
        variants.dedup_by_key(|variant| variant.index);
        for variant in variants {
            if let Ok(WriteResult { token, .. }) = &mut results[variant.index] {
                let own = token.seen().next();
                token.merge(&purged);
                // A watch from the token must not miss a write of the URL between the two commits.
                if let Some((shard, revision)) = own {
                    token.set_watch_start(shard, revision);
                }
            }
        }
    }
}
