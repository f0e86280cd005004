//! Invalidates, through the log, the values that came from another source than their policy's.
//!
//! Reads do not depend on this, because they compare fingerprints themselves. The invalidation tells
//! watchers and near caches, starts the stale windows, and makes the values due for a refresh.

use std::{io, time::Duration};

use holdfast_proto::{
    Key,
    limits::ENTRY_COMMANDS_MAX,
    peer::{self, command::Op, txn_op},
    timeline::Phase,
    v1::{TxnCompare, txn_compare::Condition},
};
use holdfast_raft::{Replica, View};

use crate::{
    policy::{Policy, source::SourceHash},
    refresh::Refresher,
};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Refresher {
    /// Returns whether a reload has changed what the same upstream fetches for a key.
    pub(crate) fn is_redefined(&self, key: &Key, policy: &Policy, used: SourceHash) -> bool {
        let rules = self.rules.load();
        let (current, source) = rules.policy_set().sourced(key);
        source != used && current.is_some_and(|current| current.upstream == policy.upstream)
    }

    /// Invalidates those of `entries` that are outdated and still fresh.
    pub(super) async fn invalidate_other_sources(
        &self,
        replica: &Replica,
        entries: &[(Key, View)],
    ) -> io::Result<()> {
        let (rules, now) = (self.rules.load_full(), replica.now());
        for chunk in entries.chunks(ENTRY_COMMANDS_MAX) {
            let mut commands = Vec::new();
            for (key, view) in chunk {
                if view.phase(now) == Phase::Fresh && rules.source(key).outdates(view) {
                    commands.push((invalidation(key, view), None));
                }
            }
            if commands.is_empty() {
                continue;
            }
            let deadline = self.clock.deadline(COMMIT_TIMEOUT);
            for outcome in replica.write_batch(commands, &deadline).await {
                outcome.map_err(io::Error::other)?;
            }
        }
        Ok(())
    }
}

/// Builds an invalidation that spares a value written since `view` was read.
fn invalidation(key: &Key, view: &View) -> Op {
    let key = key.as_bytes().clone();
    let condition = if view.is_negative() {
        Condition::Exists(false)
    } else {
        Condition::VersionEquals(view.version())
    };
    let invalidate = txn_op::Op::Invalidate(peer::Invalidate { key: key.clone() });
    Op::Txn(peer::Txn {
        compare: vec![TxnCompare {
            key,
            condition: Some(condition),
        }],
        then: vec![peer::TxnOp {
            op: Some(invalidate),
        }],
        ..peer::Txn::default()
    })
}
