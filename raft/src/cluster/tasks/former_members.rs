//! Announces a recovered cluster to the members of the cluster that it replaced, once it has looked
//! for its source among them. Superseded nodes announce it too, so that it also reaches nodes that
//! the successor cannot.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use holdfast_proto::peer::{HelloResponse, Member, NodeState, Predecessor, SourceCheck, Successor};

use super::NodeMaintenance;
use crate::{
    cluster::{
        bootstrap::discovery::{self, HELLO_TIMEOUT},
        lineage::{
            epoch,
            source::{self, ContactTime},
        },
        succession::{self, rivals},
    },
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
        let mut contact = ContactTime::default();
        loop {
            tokio::select! {
                _ = every.tick() => {}
                Ok(()) = membership.changed() => {}
            }
            if let Some(successor) = self.local.sightings().take_undecided() {
                self.consult_members().await;
                succession::settle(&self.local, &successor).await;
            }
            self.check_sources(&mut contact).await;
            tokio::join!(self.notify_all(), self.visit_rivals());
        }
    }

    fn is_recent(&self, epoch: u64) -> bool {
        epoch::age(epoch, self.local.clock().wall_ms()) <= NOTIFY_FOR
    }

    async fn notify_all(&self) {
        let successor = succession::announcement(&self.local);
        if let Some(successor) = successor.filter(|it| self.is_recent(it.epoch)) {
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

    /// Learns from the other members which clusters they know to be copies.
    async fn consult_members(&self) {
        let members = succession::other_members(&self.local);
        let inquiries = members
            .iter()
            .map(|member| discovery::inquire(&self.local, &member.peer_address, "", HELLO_TIMEOUT));
        join_all(inquiries).await;
    }

    /// Keeps in contact with rivals, which need not run at a former member's address.
    async fn visit_rivals(&self) {
        let known = rivals::current(&self.local);
        let addresses = known.iter().flat_map(|rival| &rival.peer_addresses);
        let visits =
            addresses.map(|address| discovery::inquire(&self.local, address, "", NOTIFY_TIMEOUT));
        join_all(visits).await;
    }

    /// Looks for the source of each unconfirmed recovery.
    async fn check_sources(&self, contact: &mut ContactTime) {
        let (Some(own), Some(cluster)) = (
            succession::lineage(&self.local),
            self.local.identity().record().cluster,
        ) else {
            return;
        };
        let (pending, _) = source::split(&cluster.predecessors);
        if pending.is_empty() {
            return;
        }
        let me = self.local.myself();
        let sources: Vec<_> = pending.iter().filter_map(source::unconfirmed).collect();
        let is_first = sources
            .iter()
            .any(|it| it.check() == SourceCheck::Unspecified);
        // A recovery in place must fence soon. Any other must not mistake a slow node for a lost one.
        let timeout = if sources.iter().any(|it| source::is_in_place(it, &me)) {
            HELLO_TIMEOUT
        } else {
            NOTIFY_TIMEOUT
        };
        let mut responses = self.local.sightings().take_callers();
        if is_first || self.is_recent(own.epoch) {
            // Another member may have seen the source while this node could not.
            let survey = self.survey(pending, &responses, timeout);
            let (surveyed, ()) = tokio::join!(survey, self.consult_members());
            responses.extend(surveyed);
        }
        // A node that is superseded or empty names no cluster.
        let is_former = |hello: &HelloResponse| {
            hello.cluster_id.is_empty() || own.replaces.contains(&hello.cluster_id)
        };
        if responses.iter().any(is_former) {
            contact.note(self.local.clock().monotonic());
        }
        self.local.sightings().set_responding(&responses);
        // Newest first, because giving one up also gives up the earlier ones.
        for old in pending.iter().rev() {
            if let Some(source) = source::unconfirmed(old) {
                let is_member = |hello: &&HelloResponse| hello.cluster_id == old.cluster_id;
                let members: Vec<_> = responses.iter().filter(is_member).collect();
                let verdict = source::decide(source, &me, &members, contact.total());
                succession::record_verdict(&self.local, &old.cluster_id, verdict);
            }
        }
    }

    /// Calls the predecessors' nodes at their recorded addresses, and then at those that their
    /// members list today.
    async fn survey(
        &self,
        predecessors: &[Predecessor],
        callers: &[HelloResponse],
        timeout: Duration,
    ) -> Vec<HelloResponse> {
        let mut targets = BTreeMap::new();
        for old in predecessors {
            let source = old.source.as_ref().and_then(|it| it.member.as_ref());
            for member in old.members.iter().chain(source) {
                targets.insert(member.peer_address.clone(), old.cluster_id.clone());
            }
        }
        for caller in callers {
            if let Some(member) = &caller.self_ {
                targets.insert(member.peer_address.clone(), caller.cluster_id.clone());
            }
        }
        let mut responses = self.inquire_all(&targets, timeout).await;
        let called: BTreeSet<String> = std::mem::take(&mut targets).into_keys().collect();
        for old in predecessors {
            let members = responses.iter();
            let members = members.filter(|hello| hello.cluster_id == old.cluster_id);
            let rosters = members.filter_map(|hello| hello.roster.as_ref());
            for member in rosters.flat_map(|roster| &roster.members) {
                if !called.contains(&member.peer_address) {
                    targets.insert(member.peer_address.clone(), old.cluster_id.clone());
                }
            }
        }
        responses.extend(self.inquire_all(&targets, timeout).await);
        responses
    }

    /// Returns the responses from `targets`, which maps addresses to the clusters expected there.
    async fn inquire_all(
        &self,
        targets: &BTreeMap<String, String>,
        timeout: Duration,
    ) -> Vec<HelloResponse> {
        let inquiries = targets.iter().map(|(address, cluster_id)| {
            discovery::inquire(&self.local, address, cluster_id, timeout)
        });
        join_all(inquiries).await.into_iter().flatten().collect()
    }
}
