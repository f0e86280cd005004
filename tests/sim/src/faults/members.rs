//! An operator's commands: adding, promoting and removing members, and transferring leadership.

use std::sync::Arc;

use holdfast_raft::{ChangeError, Replicas};

use crate::world::{FaultKind, NodeId, World, node_name};

impl World {
    /// Starts the next spare, which joins by itself.
    pub(crate) async fn add_member(self) -> Option<NodeId> {
        let node = self.next_spare()?;
        self.begin_fault(FaultKind::Membership, &[node], "add");
        self.start(node).await;
        self.end_faults(&[FaultKind::Membership], Some(node));
        Some(node)
    }

    pub(crate) async fn promote(self, via: NodeId, node: NodeId) -> Result<(), String> {
        let promote = async |replicas: Arc<Replicas>, name: String| replicas.promote(&name).await;
        self.command(FaultKind::Membership, "promote", via, node, promote)
            .await?;
        self.count("cluster.promotions");
        Ok(())
    }

    /// Removes a member. It keeps running until it is stopped. With placement, the removal may go on
    /// after an error.
    pub(crate) async fn remove_member(self, via: NodeId, node: NodeId) -> Result<(), String> {
        self.record_removal_request(node);
        let remove =
            async |replicas: Arc<Replicas>, name: String| replicas.remove(&name, None).await;
        self.command(FaultKind::Membership, "remove", via, node, remove)
            .await?;
        self.record_removal(node);
        self.count("cluster.removals");
        Ok(())
    }

    /// Follows the runbook for a lost disk: starts the wiped node, removes the member `old_id` that
    /// it was, and waits until it has joined again. Retries for as long as that takes.
    pub(crate) async fn replace_wiped(self, node: NodeId, old_id: u64) {
        self.start(node).await;
        let has_joined = || self.member_id(node).is_some();
        while !has_joined() {
            let remove = async move |replicas: Arc<Replicas>, name: String| {
                replicas.remove(&name, Some(old_id)).await
            };
            let via = self.any_node();
            let is_listed = self.node(via).is_some_and(|via| {
                let members = via.replicas.members();
                members.iter().any(|member| member.id == old_id)
            });
            if is_listed {
                _ = self
                    .command(FaultKind::Membership, "replace", via, node, remove)
                    .await;
            }
            self.pause(50..300).await;
        }
        self.count("cluster.replacements");
        self.end_faults(&[FaultKind::Wipe], Some(node));
    }

    /// Transfers the leadership of all shards.
    pub(crate) async fn transfer_leader(self, via: NodeId, to: NodeId) -> Result<(), String> {
        let transfer = async |replicas: Arc<Replicas>, name: String| {
            replicas.transfer_leader(&name).await.map(drop)
        };
        self.command(FaultKind::Transfer, "transfer to", via, to, transfer)
            .await?;
        self.count("cluster.transfers");
        Ok(())
    }

    async fn command(
        self,
        kind: FaultKind,
        verb: &str,
        via: NodeId,
        node: NodeId,
        run: impl AsyncFnOnce(Arc<Replicas>, String) -> Result<(), ChangeError> + 'static,
    ) -> Result<(), String> {
        self.begin_fault(kind, &[node], format_args!("{verb} n{node} via n{via}"));
        let reply = self.on(via, move |handles| async move {
            Ok(run(handles.replicas, node_name(node)).await)
        });
        let result = match reply.await.result {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(failure) => Err(failure.to_string()),
        };
        self.trace(format_args!("{verb} n{node}: {result:?}"));
        self.end_faults(&[kind], Some(node));
        result
    }
}
