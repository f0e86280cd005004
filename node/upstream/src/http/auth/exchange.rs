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
use futures::future::{BoxFuture, join_all};
use holdfast_proto::peer::ShareTokenRequest;
use holdfast_runtime::clock::Clock;
use parking_lot::Mutex;

use super::{
    oauth2::TokenSource,
    token::{Token, TokenKey},
};

/// Carries token requests to the other members of the cluster.
pub trait TokenTransport: Send + Sync {
    /// Returns this node's ID, or `None` while it belongs to no cluster.
    fn own_id(&self) -> Option<u64>;

    fn member_ids(&self) -> Vec<u64>;

    /// Returns the member's sealed token, which may be empty. Returns `None` if the member is
    /// unreachable, slow or older, or has other credentials.
    fn call(
        &self,
        member: u64,
        request: ShareTokenRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Option<Bytes>>;
}

/// The token sources of one node, and its way to those of the others.
#[derive(Default)]
pub struct TokenExchange {
    /// Oldest first.
    sources: Mutex<Vec<Weak<TokenSource>>>,
    transport: OnceLock<Box<dyn TokenTransport>>,
}

/// Asks other members for the token of one set of credentials.
pub(super) struct TokenPeers<'a> {
    transport: &'a dyn TokenTransport,
    own_id: u64,
    clock: &'a Clock,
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
    pub fn connect(&self, transport: impl TokenTransport + 'static) {
        let _ = self.transport.set(Box::new(transport));
    }

    /// Returns the sealed token, which may be empty, or `None` if this node has other credentials.
    pub async fn serve(&self, request: &ShareTokenRequest) -> Option<Bytes> {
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
    pub(super) fn peers<'a>(
        &'a self,
        upstream: &'a str,
        key: &'a TokenKey,
        clock: &'a Clock,
    ) -> Option<TokenPeers<'a>> {
        let transport = self.transport.get()?.as_ref();
        Some(TokenPeers {
            transport,
            own_id: transport.own_id()?,
            clock,
            upstream,
            key,
        })
    }
}

impl TokenPeers<'_> {
    /// Asks all other members for the token that they have.
    pub(super) async fn poll(&self, timeout: Duration) -> TokenPoll {
        let mut calls = Vec::new();
        for member in self.transport.member_ids() {
            if member != self.own_id {
                calls.push(self.call(member, ShareTokenRequest::default(), timeout));
            }
        }
        let responses = Vec::from_iter(join_all(calls).await.into_iter().flatten());
        let lowest = responses.iter().map(|(id, _)| *id).min();
        let tokens = responses.into_iter().filter_map(|(_, token)| token);
        let now = self.clock.monotonic();
        TokenPoll {
            newest: tokens.min_by_key(|token| token.age(now)),
            obtainer: lowest.filter(|id| *id < self.own_id),
        }
    }

    /// Asks a member for a token that replaces `known`, from the issuer if it has none.
    pub(super) async fn obtain(
        &self,
        member: u64,
        known: Option<&Token>,
        timeout: Duration,
    ) -> Option<Token> {
        let replaced = known.and_then(|known| self.key.seal(known, self.clock.monotonic()));
        let request = ShareTokenRequest {
            obtains: true,
            replaced: replaced.unwrap_or_default(),
            ..Default::default()
        };
        self.call(member, request, timeout).await?.1
    }

    /// Opens the token as soon as it arrives, because its times are relative.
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
        let sealed = self.transport.call(member, request, timeout).await?;
        Some((member, self.key.open(&sealed, self.clock.monotonic())))
    }
}

impl fmt::Debug for TokenExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenExchange")
    }
}
