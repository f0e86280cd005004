//! Carries a write's purges to other nodes.
//!
//! A node that is far from the leader has that commit them and ask the members around it, which takes one round
//! trip instead of two. If that fails, the node commits them itself.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_error::Error;
use holdfast_proto::{
    Key, Token,
    peer::{
        PurgeRequest,
        purge_request::{self, purge::Effect},
    },
};
use holdfast_raft::{Deadline, Peers};

use super::{COMMIT_TIMEOUT, Purge, PurgeEffect, PurgeTarget, Purges};

/// Leaves the writer's node a part of its time to commit by itself.
const DELEGATE_TIMEOUT: Duration = Duration::from_secs(2);

impl Purges {
    /// Serves the request of the member `from`. Returns a token if it has committed all purges.
    pub async fn serve(self: &Arc<Self>, from: u64, request: PurgeRequest) -> Result<Token, Error> {
        let purges = request.purges.into_iter().map(Purge::try_from);
        let purges: Vec<_> = purges.collect::<Result<_, _>>()?;
        self.note_writes(&purges);
        if !request.commits {
            return Ok(Token::default());
        }
        let token = self
            .commit(&purges, &self.router.clock().deadline(DELEGATE_TIMEOUT))
            .await?;
        if !self.backlogs.read().is_empty() {
            return Ok(Token::default());
        }
        let peers = self.router.require_peers()?;
        let region = |id| peers.member(id).map(|member| member.region);
        let senders = region(from);
        // The sender asks the members of its own region, and those without one.
        let is_far =
            |id| region(id).is_some_and(|own| !own.is_empty() && Some(&own) != senders.as_ref());
        self.propagation.wait_for(&token, is_far).await;
        Ok(token)
    }

    /// Records which region has taken a write. Returns the work of telling the other members, if there is any.
    pub(super) fn announce(&self, purges: &[Purge]) -> Option<impl Future<Output = ()> + use<>> {
        purges.iter().find(|purge| purge.written_in.is_some())?;
        self.note_writes(purges);
        let peers = self.router.peers()?;
        let request = request_for(purges, false);
        let deadline = self.router.clock().deadline(COMMIT_TIMEOUT);
        Some(async move {
            let mut others = Vec::from_iter(peers.members().iter().map(|member| member.id));
            others.retain(|id| *id != peers.identity().node_id);
            let tell = |id| peers.call(peers.header(id, 0), &deadline, request.clone());
            // A member that misses this fetches from its usual endpoint.
            join_all(Vec::from_iter(others.into_iter().map(tell))).await;
        })
    }

    /// Has a leader in another region publish the purges. Returns `None` unless it has committed them all.
    pub(super) async fn delegate(
        &self,
        peers: &Peers,
        purges: &[Purge],
        deadline: &Deadline,
    ) -> Option<Token> {
        let route = self.router.route(purges.first()?.target.key())?;
        let leader = route.leader().filter(|leader| !leader.is_self)?;
        if !peers.is_in_another_region(leader.id) || !self.backlogs.read().is_empty() {
            return None;
        }
        let request = request_for(purges, true);
        let deadline = deadline.at_most(DELEGATE_TIMEOUT);
        let response = tokio::select! {
            biased;
            response = Box::pin(peers.call(route.header(leader.id), &deadline, request)) => response.ok()?,
            () = route.leader_is_gone(leader) => return None,
        };
        Token::decode(&response.token)
            .ok()?
            .filter(|token| !token.is_empty())
    }

    fn note_writes(&self, purges: &[Purge]) {
        let proxies = self.refresher.proxies();
        for purge in purges {
            if let Some(region) = &purge.written_in {
                proxies.note_write(purge.target.key(), region);
            }
        }
    }
}

impl TryFrom<purge_request::Purge> for Purge {
    type Error = Error;

    fn try_from(sent: purge_request::Purge) -> Result<Self, Error> {
        let effect = match sent.effect() {
            Effect::Unspecified => PurgeEffect::Invalidate,
            Effect::Supersede => PurgeEffect::Supersede,
            Effect::Delete => PurgeEffect::Delete,
        };
        let key = Key::new(sent.key).map_err(|invalid| Error::key("key", invalid))?;
        let target = if sent.is_prefix {
            PurgeTarget::Prefix(key)
        } else {
            PurgeTarget::Key(key)
        };
        Ok(Self {
            target,
            effect,
            written_in: (!sent.written_in.is_empty()).then(|| sent.written_in.into()),
        })
    }
}

fn request_for(purges: &[Purge], commits: bool) -> PurgeRequest {
    let purges = purges.iter().map(|purge| {
        let effect = match purge.effect {
            PurgeEffect::Invalidate => Effect::Unspecified,
            PurgeEffect::Supersede => Effect::Supersede,
            PurgeEffect::Delete => Effect::Delete,
        };
        purge_request::Purge {
            key: purge.target.key().clone().into(),
            is_prefix: matches!(purge.target, PurgeTarget::Prefix(_)),
            effect: effect.into(),
            written_in: purge.written_in.as_deref().unwrap_or_default().to_owned(),
        }
    });
    PurgeRequest {
        header: None,
        purges: purges.collect(),
        commits,
    }
}
