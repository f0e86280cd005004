//! Shares OAuth 2 tokens between nodes, reloads and upstreams with the same credentials, because some
//! issuers keep only a client's latest token alive.
//!
//! A node that needs a token polls all members and takes the newest. If none has one, the member with
//! the lowest ID among those that responded asks the issuer. A node waits only for lower IDs, so waits
//! cannot form a cycle. No leader is needed.

use std::{
    fmt,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::peer::ShareTokenRequest;
use holdfast_raft::{Peers, Replicas};
use parking_lot::Mutex;

use super::{
    oauth2::TokenSource,
    token::{Token, TokenKey},
};

/// The token sources of one node, and its way to those of the others.
#[derive(Default)]
pub(crate) struct TokenExchange {
    /// Oldest first.
    sources: Mutex<Vec<Weak<TokenSource>>>,
    replicas: OnceLock<Weak<Replicas>>,
}

/// Asks other members for the token of one set of credentials.
pub(super) struct TokenPeers<'a> {
    replicas: Arc<Replicas>,
    peers: Arc<Peers>,
    upstream: &'a str,
    key: &'a TokenKey,
}

/// The responses of the members that have the same credentials.
pub(super) struct TokenPoll {
    pub(super) newest: Option<Token>,
    /// The member that asks the issuer, unless that is this node.
    pub(super) obtainer: Option<u64>,
}

impl TokenExchange {
    pub(crate) fn connect(&self, replicas: &Arc<Replicas>) {
        let _ = self.replicas.set(Arc::downgrade(replicas));
    }

    /// Returns the sealed token, which may be empty, or `None` if this node has other credentials.
    pub(crate) async fn serve(&self, request: &ShareTokenRequest) -> Option<Bytes> {
        let source = self.find(&request.credentials_id)?;
        Some(source.serve(request).await.unwrap_or_default())
    }

    /// Returns the latest source that has these credentials.
    pub(super) fn find(&self, credentials_id: &[u8]) -> Option<Arc<TokenSource>> {
        let sources = self.sources.lock();
        let mut alive = sources.iter().rev().filter_map(Weak::upgrade);
        alive.find(|source| source.key.id == credentials_id)
    }

    pub(super) fn add(&self, source: &Arc<TokenSource>) {
        let mut sources = self.sources.lock();
        sources.retain(|source| source.strong_count() > 0);
        sources.push(Arc::downgrade(source));
    }

    /// Returns `None` until this node belongs to a cluster.
    pub(super) fn peers<'a>(&self, upstream: &'a str, key: &'a TokenKey) -> Option<TokenPeers<'a>> {
        let replicas = self.replicas.get()?.upgrade()?;
        Some(TokenPeers {
            peers: replicas.peers()?,
            replicas,
            upstream,
            key,
        })
    }
}

impl TokenPeers<'_> {
    /// Asks all other members for the token that they have.
    pub(super) async fn poll(&self, timeout: Duration) -> TokenPoll {
        let own = self.peers.identity().node_id;
        let mut calls = Vec::new();
        for member in self.peers.members() {
            if member.id != own {
                calls.push(self.call(member.id, ShareTokenRequest::default(), timeout));
            }
        }
        let responses = Vec::from_iter(join_all(calls).await.into_iter().flatten());
        let lowest = responses.iter().map(|(id, _)| *id).min();
        let tokens = responses.into_iter().filter_map(|(_, token)| token);
        let now = self.now();
        TokenPoll {
            newest: tokens.min_by_key(|token| token.age(now)),
            obtainer: lowest.filter(|id| *id < own),
        }
    }

    /// Asks a member for a token that replaces `known`, from the issuer if it has none.
    pub(super) async fn obtain(
        &self,
        member: u64,
        known: Option<&Token>,
        timeout: Duration,
    ) -> Option<Token> {
        let replaced = known.and_then(|known| self.key.seal(known, self.now()));
        let request = ShareTokenRequest {
            obtains: true,
            replaced: replaced.unwrap_or_default(),
            ..Default::default()
        };
        self.call(member, request, timeout).await?.1
    }

    /// Returns `None` if the member is unreachable, slow or older, or has other credentials.
    async fn call(
        &self,
        member: u64,
        request: ShareTokenRequest,
        timeout: Duration,
    ) -> Option<(u64, Option<Token>)> {
        let request = ShareTokenRequest {
            upstream: self.upstream.to_owned(),
            credentials_id: self.key.id.clone(),
            ..request
        };
        let header = self.peers.header(member, 0);
        let deadline = self.replicas.clock().deadline(timeout);
        let call = Box::pin(self.peers.call(header, &deadline, request));
        let response = call.await.ok()?;
        Some((member, self.key.open(&response.sealed, self.now())))
    }

    fn now(&self) -> Duration {
        self.replicas.clock().monotonic()
    }
}

impl fmt::Debug for TokenExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenExchange")
    }
}
