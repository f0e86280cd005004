//! Removes the stored responses that a proxied write has outdated (RFC 9111 §4.4).
//!
//! A write runs in a task of its own, so a caller that disconnects cannot skip this step.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Key, Token,
    v1::{self, delete_request, invalidate_request},
};
use tokio::sync::oneshot;

use super::{ProxiedRequest, Proxy};
use crate::{
    cache::{Mutation, WriteOrder},
    error::Error,
    request::Operation,
    upstream::http::reverse::{DirectCall, DirectResponse, key, links},
};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a node without a quorum keeps trying.
const RETRIES_FOR: Duration = Duration::from_secs(600);
/// The most writes of one proxy whose invalidations are being retried.
pub(super) const RETRYING_MAX: usize = 1024;

/// The URLs that one write has changed, or may have.
struct OutdatedUrls {
    keys: Vec<Key>,
    /// Otherwise the origin did not respond, and its last good responses only become stale.
    is_certain: bool,
    committed: Option<Token>,
}

impl Proxy {
    /// Sends a write, and returns its response once the URLs are invalidated or that has failed once.
    pub(super) async fn write(
        self: &Arc<Self>,
        request: &ProxiedRequest,
        call: DirectCall,
        operation: Arc<Operation>,
    ) -> Result<DirectResponse, Error> {
        let (proxy, url) = (self.clone(), request.access.key.clone());
        let (settings, http) = (request.settings.clone(), request.http.clone());
        let (respond, response) = oneshot::channel();
        let calls = self.node.refresher.direct_calls();
        calls.run_detached(|stop| async move {
            let calls = proxy.node.refresher.direct_calls();
            let deadline = &operation.call().deadline;
            let called = calls.call(&settings.upstream, &http, &call, deadline);
let result = stop.run_until_cancelled(called).await.unwrap_or_else(|| Err(stopping()));
            let mut urls = OutdatedUrls {
                keys: vec![url],
                is_certain: result.is_ok(), committed: None,
            };
            match &result {
                Ok(response) if response.status.as_u16() < 400 => {
                    for target in links::named_targets(&response.headers, &call.target) {
                        let plain = http
                            .credentials
                            .split_query(&target, &settings.credential_parameters)
                            .map_or(target, |(plain, _)| plain);
                        urls.keys.push(key::of_target(&proxy.name, &plain));
                    }
                    urls.keys.dedup();
                }
                Err(error) if !error.is_not_applied() => {}
                _ => return drop(respond.send(result)),
            }
            let is_applied = proxy.invalidate(&mut urls).await;
            drop((respond.send(result), call, operation));
            if !is_applied {
                stop.run_until_cancelled(proxy.retry(&mut urls)).await;
            }
            if urls.committed.is_none() {
                tracing::warn!(
                    proxy = &*proxy.name,
                    "cannot invalidate a URL after a write; its old response is served until the next refresh"
                );
            }
        });
        response.await.map_err(|_| stopping())?
    }

    async fn retry(&self, urls: &mut OutdatedUrls) {
        let deadline = self.node.replicas.clock().deadline(RETRIES_FOR);
        let permit = self.retrying.try_acquire();
        while permit.is_ok() && !deadline.has_passed() {
            tokio::time::sleep(RETRY_PAUSE).await;
            if self.invalidate(urls).await {
                return;
            }
        }
    }

    /// Returns whether this node has applied the invalidation. Until then, it passes reads of the URLs
    /// through.
    async fn invalidate(&self, urls: &mut OutdatedUrls) -> bool {
        if urls.committed.is_none() {
            match self.commit(urls).await {
                Ok(token) => urls.committed = token,
                Err(error) => tracing::debug!(%error, "cannot invalidate a URL yet"),
            }
        }
        let is_applied = match &urls.committed {
            Some(token) => Box::pin(self.cache.propagation().wait_for(token)).await,
            None => false,
        };
        let state = self.node.refresher.proxies();
        for key in urls.keys.iter().filter(|_| urls.is_certain) {
            state.set_outdated(key, !is_applied);
        }
        is_applied
    }

    async fn commit(&self, urls: &OutdatedUrls) -> Result<Option<Token>, Error> {
        let mutations = urls
            .keys
            .iter()
            .flat_map(|key| mutations(key, urls.is_certain))
            .collect();
        let deadline = self.node.replicas.clock().deadline(COMMIT_TIMEOUT);
        let mut all: Option<Token> = None;
        let writes = self.cache.writes();
        for written in Box::pin(writes.write_batch(mutations, WriteOrder::Any, &deadline)).await {
            let token = written?.token;
            all.get_or_insert_with(|| token.clone()).merge(&token);
        }
        Ok(all)
    }
}

fn stopping() -> Error {
    Error::not_ready(Some("this node is stopping".into())).maybe_applied()
}

/// Returns the mutations for a URL's own key and for its variants.
fn mutations(url: &Key, deletes: bool) -> [Mutation; 2] {
    let (key, prefix) = (
        url.as_bytes().clone(),
        Bytes::from(key::variant_prefix(url)),
    );
    if deletes {
        use delete_request::Target;
        [Target::Key(key), Target::Prefix(prefix)].map(|target| {
            Mutation::Delete(v1::DeleteRequest {
                target: Some(target),
                ..Default::default()
            })
        })
    } else {
        use invalidate_request::Target;
        [Target::Key(key), Target::Prefix(prefix)].map(|target| {
            Mutation::Invalidate(v1::InvalidateRequest {
                target: Some(target),
                ..Default::default()
            })
        })
    }
}
