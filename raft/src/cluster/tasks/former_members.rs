//! Announces a recovered cluster to the members of the cluster that it replaced. Superseded nodes do
//! the same, so the announcement also reaches nodes that the successor cannot.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::peer::{Member, NodeState, Successor};

use super::NodeMaintenance;
use crate::{
    cluster::{bootstrap::discovery, lineage::epoch, succession},
    runtime::task::every,
};

const NOTIFY_EVERY: Duration = Duration::from_secs(2);
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time since the recovery, a former member learns of it only by calling a member.
const NOTIFY_FOR: Duration = Duration::from_secs(30 * 24 * 3600);

impl NodeMaintenance {
    /// Notifies the former members periodically, and as soon as this node is superseded.
    pub(crate) async fn notify_former_members(self: Arc<Self>) {
        let mut every = every(NOTIFY_EVERY);
        let mut membership = self.local.membership();
        loop {
            tokio::select! {
                _ = every.tick() => {}
                Ok(()) = membership.changed() => {}
            }
            let Some(successor) = succession::announcement(&self.local) else {
                continue;
            };
            if epoch::age(successor.epoch, self.local.clock().wall_ms()) > NOTIFY_FOR {
                continue;
            }
            let former = succession::former_members(&self.local);
            join_all(former.iter().map(|member| self.notify(member, &successor))).await;
        }
    }

    async fn notify(&self, former: &Member, successor: &Successor) {
        let (local, address) = (&self.local, &former.peer_address);
        let response = discovery::announce(local, address, successor.clone(), NOTIFY_TIMEOUT).await;
        let is_empty = response.is_some_and(|response| {
            response.state() == NodeState::Empty
                && response.self_.is_some_and(|node| node.name == former.name)
        });
        // A former member without data may know no address of the successor. A probe invites it.
        if is_empty && succession::successor(local).is_none() {
            discovery::probe(local, address, NOTIFY_TIMEOUT).await;
        }
    }
}
