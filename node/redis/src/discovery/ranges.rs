//! Real slot ranges, in cluster mode under the `redis` slot rule: keeps the masters up to date, and
//! tells cluster clients from others.
//!
//! Libraries read the slot map on one connection and use it on others. A connection therefore counts as
//! a cluster client's if its address had asked any node for the map before it was opened. The address is
//! forgotten some time after its last such connection to any node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use holdfast_policy::redis::RedisMode;
use holdfast_proto::{ShardId, SlotRule, SlotTable};

use super::{Discovery, State, clients, masters};
use crate::{discovery::clients::ADDRESS_LIFETIME, session::Session};

/// How often the addresses of cluster clients are renewed.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

impl Discovery {
    /// Returns the shards that a connection lists and counts, or `None` for all. A cluster client asks
    /// every master, and joins the replies.
    pub(crate) fn listed_shards(&self, session: &Session) -> Option<Vec<ShardId>> {
        self.slot_table()?;
        let state = self.state.lock();
        let is_limited = self.clients.is_cluster_client(session.id) && !state.masters.is_empty();
        is_limited.then(|| state.own.mastered_shards.clone())
    }

    /// Returns the slot table if clients are told the real ranges.
    pub(super) fn slot_table(&self) -> Option<&SlotTable> {
        let table = self.replicas.slot_table();
        table.filter(|table| self.mode == RedisMode::Cluster && table.rule() == SlotRule::Redis)
    }

    /// Records that a client asks for the slot map. The masters must know before it reaches them.
    pub(super) async fn note_map_request(&self, session: &mut Session) {
        if self.slot_table().is_none() {
            return;
        }
        let opened = self.now().saturating_sub(session.age());
        let address = clients::address(session);
        let until = self.now() + ADDRESS_LIFETIME;
        let told_peers = self.state.lock().map_askers.note(address, opened, until);
        self.clients.mark_cluster_client(session.id);
        let tell_peers = || Box::pin(self.introduce_to_all());
        told_peers.get_or_init(tell_peers).await;
    }

    /// Returns whether every peer has the latest renewal, and no other is due. A list that is in flight
    /// when a test advances the clock would add the jump to its addresses' lifetimes.
    pub fn has_shared_renewals(&self) -> bool {
        if self.slot_table().is_none() {
            return true;
        }
        let state = self.state.lock();
        self.now() < state.renewal_due && state.unrenewed.is_empty() && state.exchanging.is_empty()
    }

    /// If it is due, renews the addresses of connected cluster clients, and forgets those that have
    /// expired. The next exchange with each of `members` passes the renewals on.
    pub(super) fn renew_map_askers(&self, members: &[u64]) {
        if self.slot_table().is_none() {
            return;
        }
        let (mut state, now) = (self.state.lock(), self.now());
        if now < state.renewal_due {
            return;
        }
        state.renewal_due = now + RENEWAL_INTERVAL;
        for address in self.clients.cluster_client_addresses() {
            state.map_askers.renew(address, now + ADDRESS_LIFETIME);
        }
        state.map_askers.forget_expired(now);
        state.unrenewed = members.iter().copied().collect();
    }

    /// Chooses the masters, and updates this node's report and its redirections.
    pub(super) fn update_ranges(&self, state: &mut State, me: u64, now: Duration) {
        let Some(table) = self.slot_table() else {
            return;
        };
        let digest = state.map_askers.digest();
        if std::mem::replace(&mut state.own.map_askers_digest, digest) != digest {
            self.clients.mark_cluster_clients(&state.map_askers);
        }
        if self.replicas.why_retired().is_some() {
            let redirections = state.masters.final_redirections(me);
            return self.redirections.store(Arc::new(redirections));
        }
        state.own.shards = masters::held_shards(&self.replicas, &state.own.shards);
        let mut live = BTreeMap::from([(me, &state.own)]);
        for (&id, peer) in &state.peers {
            if let Some(report) = &peer.report
                && peer.responds(now)
            {
                live.insert(id, report);
            }
        }
        state.masters.update(now, me, table.data_shards(), &live);
        state.own.mastered_shards = state.masters.shards_of(me);
        let redirections = state.masters.redirections(now, me, &state.own);
        self.redirections.store(Arc::new(redirections));
    }
}
