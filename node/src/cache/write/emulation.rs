//! Emulates a transaction on one key as a compare-and-set, while a rolling upgrade keeps the cluster
//! below the feature level of transactions. Earlier releases support INCR and similar Redis commands,
//! so these must keep working.

use std::{slice, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision,
    peer::{TxnError, TxnOutcome, outcome},
    reason, v1,
};
use holdfast_raft::{Deadline, ReadRequirement, Replica};

use super::{Mutation, WritePath, WriteResult, single_result};
use crate::{
    cache::{Speculation, Txn, TxnOp, checked_key, supports},
    error::Error,
    policy::rules::Rules,
};

/// The longest pause after a conflict.
const BACKOFF_MAX: Duration = Duration::from_millis(64);

impl WritePath {
    /// Returns whether the shard lacks transactions and one conditional write can replace this one. A
    /// request ID rules that out, because each attempt would need its own.
    pub(super) fn needs_emulation(&self, mutation: &Mutation) -> bool {
        let (Mutation::Txn(txn), Some(key)) = (mutation, mutation.key()) else {
            return false;
        };
        let route = self.router.route(key);
        route.is_some_and(|route| !supports(route, Replica::can_txn))
            && txn.request_id.is_none()
            && !txn.writes_hash()
            && txn.compare.is_empty()
            && txn.otherwise.is_empty()
            && txn.keys().all(|other| other == key)
            && !txn.then.iter().any(|op| matches!(op, TxnOp::Invalidate(_)))
    }

    /// Retries after a conflict until the deadline, or until the shard supports the real transaction.
    pub(super) async fn emulate(
        &self,
        mutation: Mutation,
        rules: &Rules,
        deadline: &Deadline,
    ) -> Result<WriteResult, Error> {
        let mut backoff = Duration::from_millis(1);
        while self.needs_emulation(&mutation)
            && let Mutation::Txn(txn) = &mutation
        {
            match self.emulate_once(txn, rules, deadline).await {
                Err(error) if error.reason() == reason::VERSION_CONFLICT => {}
                result => return result,
            }
            if deadline.left() <= 2 * BACKOFF_MAX {
                let message = "too many concurrent writes to this key; retry later, or finish upgrading the cluster";
                return Err(Error::new(reason::OVERLOADED, message).not_applied());
            }
            tokio::time::sleep(backoff.mul_f64(rand::random())).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
        single_result(self.commit(vec![mutation], rules, deadline).await)
    }

    async fn emulate_once(
        &self,
        txn: &Txn,
        rules: &Rules,
        deadline: &Deadline,
    ) -> Result<WriteResult, Error> {
        let key = txn.keys().next().cloned().unwrap_or_default();
        let key = checked_key(key).map_err(Error::not_applied)?;
        let evaluated = self.evaluate_locally(txn, &key, deadline).await;
        let (mut evaluation, write) = evaluated.map_err(Error::not_applied)?;
        if let Some(write) = write {
            let mut written = single_result(self.commit(vec![write], rules, deadline).await)?;
            evaluation.revision = written.revision;
            written.replica.revision = written.revision;
            // A Get after a write saw a placeholder, because the revision was not known yet.
            for result in &mut evaluation.results {
                if let Some(entry) = &mut result.entry {
                    entry.changed = entry.changed.min(written.revision);
                    if entry.version == Revision::MAX {
                        entry.version = written.revision;
                    }
                }
            }
            written.txn = Some(evaluation);
            return Ok(written);
        }
        let (peers, route) = (self.router.require_peers()?, self.router.route_of(&key)?);
        let revisions = self.tokens.shard_revisions();
        let acknowledge = self.acknowledger(&peers, route, &revisions);
        acknowledge(outcome::Result::Txn(evaluation).into())
    }

    /// Returns the transaction's outcome, and the conditional write that it depends on. The read is
    /// linearizable, because nothing else confirms an outcome without a write.
    async fn evaluate_locally(
        &self,
        txn: &Txn,
        key: &Key,
        deadline: &Deadline,
    ) -> Result<(TxnOutcome, Option<Mutation>), Error> {
        let route = self.router.route_of(key)?;
        let replica = route
            .local()
            .ok_or_else(|| Error::not_here(route.shard()))?;
        replica
            .wait_until_seen(&ReadRequirement::Everything, deadline.left(), deadline)
            .await
            .map_err(|error| self.router.with_leader_hint(&replica, error.into()))?;
        let mut speculation = self.loader.speculate(Bytes::new());
        let keys = slice::from_ref(key.as_bytes());
        speculation.load(keys, deadline).await?;
        let results = speculation.run(txn.then.clone())?;
        let mut evaluation = TxnOutcome {
            revision: replica.visible(),
            succeeded: true,
            at_ms: speculation.now(),
            ..TxnOutcome::default()
        };
        let failed_at = results
            .iter()
            .position(|result| result.error() != TxnError::Unspecified);
        if let Some(index) = failed_at.filter(|_| !txn.continue_on_error) {
            evaluation.aborted = results[index].error;
            evaluation.aborted_at = u32::try_from(index).unwrap_or(u32::MAX);
            return Ok((evaluation, None));
        }
        let executed_ops = txn.then.iter().zip(&results);
        let writes: Vec<_> = executed_ops
            .filter_map(|(op, result)| result.written.then_some(op))
            .collect();
        let write = conditional_write(&mut speculation, key, &writes)?;
        evaluation.results = results;
        Ok((evaluation, write))
    }
}

/// Returns one write with the effect of `writes`, conditional on the version that they ran on.
fn conditional_write(
    speculation: &mut Speculation,
    key: &Key,
    writes: &[&TxnOp],
) -> Result<Option<Mutation>, Error> {
    let version = speculation.stored_version(key);
    match writes.last() {
        None => return Ok(None),
        Some(TxnOp::Touch { request, .. })
            if writes.iter().all(|op| matches!(op, TxnOp::Touch { .. })) =>
        {
            return Ok(Some(Mutation::Touch(v1::TouchRequest {
                if_version: Some(version),
                ..(**request).clone()
            })));
        }
        Some(_) => {}
    }
    let mut request = match speculation.current(key.as_bytes())? {
        Some(request) => request,
        None if version == 0 => return Ok(None),
        // Delete has no condition, so an expired value takes its place.
        None => v1::SetRequest {
            key: key.as_bytes().clone(),
            expires_at: Some(prost_types::Timestamp::default()),
            stale_while_revalidate: Some(prost_types::Duration::default()),
            stale_if_error: Some(prost_types::Duration::default()),
            ..Default::default()
        },
    };
    request.if_version = Some(version);
    // A concurrent Touch changes no version, and must not be undone.
    let keeps_ttl = writes
        .iter()
        .all(|op| matches!(op, TxnOp::Modify { .. } | TxnOp::Set { keep_ttl: true, .. }));
    Ok(Some(if keeps_ttl {
        Mutation::SetKeepingTtl(request)
    } else {
        Mutation::Set(request)
    }))
}
