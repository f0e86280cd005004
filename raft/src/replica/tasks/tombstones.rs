//! Keeps a shard's tombstones within their allowance. The leader retires the oldest ones early.

use std::{io, sync::Arc, time::Duration};

use holdfast_proto::{
    peer::{Sweep, SweepKey, command::Op},
    timeline::{FOREVER, Millis},
};

use crate::{
    replica::{Wiring, admission::LocalProposer},
    runtime::task::blocking_io,
    state::{
        State,
        record::DueKind,
        usage::{RowKind, row_bytes},
    },
};

const RETIRE_BATCH: usize = 1_000;
const RETIRE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct TombstoneRetirer {
    state: Arc<State>,
    proposer: Arc<LocalProposer>,
}

impl TombstoneRetirer {
    pub(super) fn new(wiring: &Wiring, proposer: &Arc<LocalProposer>) -> Self {
        Self {
            state: wiring.state.clone(),
            proposer: proposer.clone(),
        }
    }

    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.state.tombstones_exceed_allowance().await;
            if let Err(error) = self.run_once().await {
                tracing::debug!(%error, shard = self.state.shard(), "retiring tombstones is delayed");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Retires tombstones down to three quarters of the allowance, so that rounds are few. Each one
    /// starts by skipping the index rows that earlier ones removed.
    pub(super) async fn run_once(&self) -> io::Result<()> {
        let mut from = 0;
        while self.proposer.retires_tombstones() {
            let target = self.state.allowance() / 4 * 3;
            let bytes = self.state.bytes_of(RowKind::Tombstone);
            let excess = bytes.saturating_sub(target);
            if excess == 0 {
                break;
            }
            let state = self.state.clone();
            let (tombstones, last) =
                blocking_io(move || oldest_tombstones(&state, from, excess)).await?;
            if tombstones.is_empty() {
                break;
            }
            from = last;
            let op = Op::Sweep(Sweep {
                tombstones,
                ..Sweep::default()
            });
            let proposed = self.proposer.propose_own(op, RETIRE_TIMEOUT).await;
            proposed.map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// Returns up to `bytes` of the tombstones that expire first from `from` on, and the last one's
/// expiry. Blocks.
fn oldest_tombstones(
    state: &State,
    from: Millis,
    mut bytes: u64,
) -> io::Result<(Vec<SweepKey>, Millis)> {
    let due = state.due(DueKind::Tombstone, from, None, FOREVER - 1, RETIRE_BATCH)?;
    let (mut chosen, mut last) = (Vec::new(), from);
    for (at, key) in due {
        if bytes == 0 {
            break;
        }
        // A key that was deleted again since the scan has a new tombstone, which stays.
        if let Some(tombstone) = state.tombstone(&key)?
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
