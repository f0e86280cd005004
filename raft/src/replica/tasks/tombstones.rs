//! Keeps a shard's tombstones within their allowance. The leader retires the oldest ones early, and
//! delays deletes that outrun it.

use std::{io, sync::Arc, time::Duration};

use holdfast_proto::{
    peer::{Command, Sweep, SweepKey, TxnOp, command::Op, txn_op},
    timeline::{FOREVER, Millis},
};

use crate::{
    replica::Replica,
    runtime::task::blocking_io,
    state::{
        record::DueKind,
        usage::{RowKind, row_bytes},
    },
};

/// Each kind of row may take this fraction of the disk limit, and of the smallest voter's capacity.
const LIMIT_SHARE: u64 = 32;
const CAPACITY_SHARE: u64 = 16;
const ALLOWANCE_BYTES_MIN: u64 = 64 << 10;
/// Deletes wait while the tombstones take this multiple of their allowance.
const DELAY_FACTOR: u64 = 2;
const RETIRE_BATCH: usize = 1_000;
const RETIRE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const POLL_EVERY: Duration = Duration::from_millis(5);

impl Replica {
    /// Derives the shard's allowance from the node's disk limit.
    pub(crate) fn update_allowance(&self, limit_bytes: u64, shards: u64) {
        let capacity = self.disk_capacity().unwrap_or(u64::MAX);
        let bytes = (limit_bytes / LIMIT_SHARE).min(capacity / CAPACITY_SHARE) / shards.max(1);
        self.state.set_allowance(bytes.max(ALLOWANCE_BYTES_MIN));
    }

    pub(super) async fn retire_tombstones(self: Arc<Self>) {
        loop {
            self.state.tombstones_exceed_allowance().await;
            if let Err(error) = self.retire_excess().await {
                tracing::debug!(%error, shard = self.shard, "retiring tombstones is delayed");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Returns true if the commands may add tombstones to far too many.
    pub(in crate::replica) fn outruns_retirement(&self, commands: &[Command]) -> bool {
        commands.iter().any(may_leave_tombstone) && self.has_tombstone_backlog()
    }

    /// Waits until the tombstones are near their allowance, for at most `patience`.
    pub(in crate::replica) async fn wait_for_retirement(&self, patience: Duration) {
        let deadline = self.clock.deadline(patience);
        while self.has_tombstone_backlog() && !deadline.has_passed() {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    fn has_tombstone_backlog(&self) -> bool {
        let limit = self.state.allowance().saturating_mul(DELAY_FACTOR);
        self.state.bytes_of(RowKind::Tombstone) > limit && self.retires_tombstones()
    }

    fn retires_tombstones(&self) -> bool {
        self.leads().is_some() && self.state.can_retire_tombstones()
    }

    /// Retires tombstones down to three quarters of the allowance, so that rounds are few. Each one
    /// starts by skipping the index rows that earlier ones removed.
    async fn retire_excess(self: &Arc<Self>) -> io::Result<()> {
        let mut from = 0;
        while self.retires_tombstones() {
            let target = self.state.allowance() / 4 * 3;
            let excess = self
                .state
                .bytes_of(RowKind::Tombstone)
                .saturating_sub(target);
            if excess == 0 {
                break;
            }
            let this = self.clone();
            let (tombstones, last) =
                blocking_io(move || this.oldest_tombstones(from, excess)).await?;
            if tombstones.is_empty() {
                break;
            }
            from = last;
            let op = Op::Sweep(Sweep {
                tombstones,
                ..Sweep::default()
            });
            let proposed = self.propose_own(op, RETIRE_TIMEOUT).await;
            proposed.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Returns up to `bytes` of the tombstones that expire first from `from` on, and the last one's
    /// expiry. Blocks.
    fn oldest_tombstones(
        &self,
        from: Millis,
        mut bytes: u64,
    ) -> io::Result<(Vec<SweepKey>, Millis)> {
        let due = self
            .state
            .due(DueKind::Tombstone, from, None, FOREVER - 1, RETIRE_BATCH)?;
        let (mut chosen, mut last) = (Vec::new(), from);
        for (at, key) in due {
            if bytes == 0 {
                break;
            }
            // A key that was deleted again since the scan has a new tombstone, which stays.
            if let Some(tombstone) = self.state.tombstone(&key)?
                && tombstone.expires_at_ms == at
            {
                bytes = bytes.saturating_sub(row_bytes(&key));
                last = at;
                chosen.push(SweepKey {
                    key: key.into(),
                    changed: tombstone.revision,
                });
            }
        }
        Ok((chosen, last))
    }
}

fn may_leave_tombstone(command: &Command) -> bool {
    let removes = |op: &TxnOp| {
        matches!(
            op.op,
            Some(txn_op::Op::Delete(_) | txn_op::Op::Invalidate(_))
        )
    };
    match &command.op {
        Some(Op::Delete(_) | Op::Invalidate(_)) => true,
        Some(Op::Txn(txn)) => txn.then.iter().chain(&txn.otherwise).any(removes),
        _ => false,
    }
}
