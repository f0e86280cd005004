//! The claims that a leader has granted, by key. They are neither replicated nor handed to the next leader.

use std::{collections::HashMap, sync::Arc};

use holdfast_proto::Key;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::calls::table::Moment;

#[derive(Clone, Default)]
pub(in crate::calls) struct ClaimTable(Arc<Mutex<Claims>>);

#[derive(Default)]
struct Claims {
    /// Each key's claims are in the order of their numbers.
    by_key: HashMap<Key, Vec<OtherClaim>>,
    last_number: u64,
}

/// A claim, as the calls that wait for it see it.
#[derive(Clone)]
pub(in crate::calls) struct OtherClaim {
    pub(super) number: u64,
    /// The node that has made it, if that shares calls among its own readers.
    node: Option<u64>,
    /// Closes when the claim ends.
    state: watch::Receiver<ClaimState>,
}

/// A claim, which ends on drop.
pub(super) struct HeldClaim {
    table: ClaimTable,
    key: Key,
    number: u64,
    state: watch::Sender<ClaimState>,
}

#[derive(Default)]
struct ClaimState {
    /// Set once the call has its turn.
    start: Option<Moment>,
    /// Its node has ended the claim, rather than fallen silent.
    is_returned: bool,
}

impl ClaimTable {
    /// Returns the key's latest claim, apart from those of `node`.
    pub(in crate::calls) fn held_by_other(
        &self,
        key: &Key,
        node: Option<u64>,
    ) -> Option<OtherClaim> {
        latest_of_other(self.0.lock().by_key.get(key)?, node).cloned()
    }

    /// Adds a claim, unless another node has made one after the claim with the number `seen`.
    pub(super) fn add(&self, key: &Key, node: Option<u64>, seen: u64) -> Option<HeldClaim> {
        let claims = &mut *self.0.lock();
        let of_key = claims.by_key.entry(key.clone()).or_default();
        if latest_of_other(of_key, node).is_some_and(|other| other.number > seen) {
            return None;
        }
        claims.last_number += 1;
        let number = claims.last_number;
        let (sender, state) = watch::channel(ClaimState::default());
        of_key.push(OtherClaim {
            number,
            node,
            state,
        });
        Some(HeldClaim {
            table: self.clone(),
            key: key.clone(),
            number,
            state: sender,
        })
    }
}

impl OtherClaim {
    pub(super) fn start(&self) -> Option<Moment> {
        self.state.borrow().start
    }

    /// Resolves once the call has its turn, or the claim has ended.
    pub(super) async fn started(&mut self) {
        let _ = self.state.wait_for(|state| state.start.is_some()).await;
    }

    /// Waits for the end of the claim. Returns false if its node was lost.
    pub(in crate::calls) async fn released(mut self) -> bool {
        self.state.wait_for(|state| state.is_returned).await.is_ok()
    }
}

impl HeldClaim {
    pub(super) fn set_start(&self, start: Moment) {
        self.state.send_modify(|state| state.start = Some(start));
    }

    pub(super) fn give_back(self) {
        self.state.send_modify(|state| state.is_returned = true);
    }
}

impl Drop for HeldClaim {
    fn drop(&mut self) {
        let mut claims = self.table.0.lock();
        if let Some(of_key) = claims.by_key.get_mut(&self.key) {
            of_key.retain(|claim| claim.number != self.number);
            if of_key.is_empty() {
                claims.by_key.remove(&self.key);
            }
        }
    }
}

fn latest_of_other(claims: &[OtherClaim], node: Option<u64>) -> Option<&OtherClaim> {
    claims
        .iter()
        .rfind(|claim| node.is_none() || claim.node != node)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn claim_holds_back_only_other_nodes_until_it_ends() {
        let (table, key) = (ClaimTable::default(), Key::new(b"api/a".to_vec()).unwrap());
        let first = table.add(&key, Some(1), 0).unwrap();
        assert!(table.held_by_other(&key, Some(1)).is_none());
        assert!(table.add(&key, Some(2), 0).is_none());
        assert!(table.add(&key, None, 0).is_none());

        let other = table.held_by_other(&key, Some(2)).unwrap();
        assert!(table.add(&key, Some(2), other.number).is_some());
        assert!(other.clone().released().now_or_never().is_none());
        drop(first);
        assert_eq!(other.released().now_or_never(), Some(false));
        assert!(table.0.lock().by_key.is_empty());
    }
}
