//! Removes the stored responses that a proxied write has outdated (RFC 9111 §4.4).
//!
//! A write runs in a task of its own, so a caller that disconnects cannot skip this step.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use holdfast_cache::{Cache, Purge, PurgeEffect, PurgeTarget};
use holdfast_error::Error;
use holdfast_fetch::Refresher;
use holdfast_proto::Key;
use holdfast_request::Operation;
use holdfast_upstream::http::reverse::{OriginResponse, key, links};
use http::Method;
use tokio::sync::oneshot;

use super::{ProxiedRequest, Proxy, ProxyError};
use crate::calls::PassedCall;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a write's purges wait for this node to join a cluster.
const RETRIES_FOR: Duration = Duration::from_secs(600);
/// The most writes of one proxy that wait for that.
pub(super) const RETRYING_MAX: usize = 1024;

/// The keys that one write has changed, or may have.
struct OutdatedKeys<'a> {
    proxy: &'a str,
    targets: BTreeSet<PurgeTarget>,
}

impl Proxy {
    /// Sends a write, and returns its response once each shard has purged the URLs or has failed to.
    ///
    /// A write may change the response for its path with any query, and a GraphQL write that to any
    /// document. Those only become stale, so that they remain for an outage.
    pub(super) async fn write(
        self: &Arc<Self>,
        request: &ProxiedRequest,
        passed: PassedCall,
        operation: Arc<Operation>,
    ) -> Result<OriginResponse, ProxyError> {
        let (proxy, url) = (self.clone(), request.access.key.clone());
        let (settings, http) = (request.settings().clone(), request.http().clone());
        let method = passed.call.method.clone();
        let target = passed.call.target.clone();
        // A POST usually adds to its URL, and does not replace it.
        let is_post = method == Method::POST;
        let keeps_stale = settings.is_graphql(&url) || (is_post && !http.is_s3());
        let features = request.features().of_write();
        let (respond, response) = oneshot::channel();
        let calls = self.node.calls.clone();
        calls.clone().run_detached(|stop| async move {
            let features = move || features;
            let result = match stop.run_until_cancelled(calls.pass(passed, &features)).await {
                Some(called) => called.map_err(|fault| ProxyError::of_fault(fault, &settings.upstream)),
                None => Err(stopping().into()),
            };
            let effect = match &result {
                Ok(response) if response.status.as_u16() < 400 && keeps_stale => {
                    PurgeEffect::Supersede
                }
                Ok(response) if response.status.as_u16() < 400 => PurgeEffect::Delete,
                // The origin may be down, so its last good responses stay in service.
                Err(failure) if !failure.error.is_not_applied() => PurgeEffect::Invalidate,
                _ => return drop(respond.send(result)),
            };
            let mut outdated = OutdatedKeys::new(&proxy.name);
            let mut related = OutdatedKeys::new(&proxy.name);
            outdated.add_url(url);
            if http.is_s3() {
                outdated.add_s3_write(&method, &target);
            } else {
                related.add_path(split_target(&target).0);
            }
            if let Ok(response) = &result {
                for target in links::named_targets(&response.headers, &target) {
                    outdated.add_url(settings.url_key(&http, &target));
                }
            }
            related.targets.retain(|target| !outdated.targets.contains(target));
            let endpoint = result.as_ref().ok().map(|response| response.endpoint);
            let written_in = endpoint.and_then(|endpoint| http.region_among_several(endpoint));
            let mut purges = outdated.into_purges(effect, written_in);
            purges.extend(related.into_purges(effect.min(PurgeEffect::Supersede), written_in));
            let mut is_published = proxy.publish(&purges).await;
            drop((respond.send(result), operation));
            if !is_published {
                is_published = stop.run_until_cancelled(proxy.retry(&purges)).await == Some(true);
            }
            if !is_published {
                tracing::warn!(
                    proxy = &*proxy.name,
                    "cannot invalidate a URL after a write; its old response is served until the next refresh"
                );
            }
        });
        response.await.map_err(|_| stopping())?
    }

    /// Returns false if this node does not belong to a cluster.
    async fn publish(&self, purges: &[Purge]) -> bool {
        Box::pin(self.cache.purges().publish(purges)).await.is_ok()
    }

    async fn retry(&self, purges: &[Purge]) -> bool {
        let deadline = self.node.replicas.clock().deadline(RETRIES_FOR);
        let permit = self.retrying.try_acquire();
        while permit.is_ok() && !deadline.has_passed() {
            tokio::time::sleep(RETRY_PAUSE).await;
            if self.publish(purges).await {
                return true;
            }
        }
        false
    }
}

/// Returns a function that deletes a URL and its variants in the background.
pub(super) fn url_remover(cache: &Arc<Cache>, refresher: &Arc<Refresher>) -> impl Fn(Key) + use<> {
    let (cache, refresher) = (Arc::downgrade(cache), Arc::downgrade(refresher));
    move |url| {
        let Some((cache, refresher)) = cache.upgrade().zip(refresher.upgrade()) else {
            return;
        };
        let mut outdated = OutdatedKeys::new("");
        outdated.add_url(url);
        let purges = outdated.into_purges(PurgeEffect::Delete, None);
        refresher.context().spawn("withdraw URL", async move {
            // A node that has fetched belongs to a cluster.
            let _ = cache.purges().publish(&purges).await;
        });
    }
}

impl<'a> OutdatedKeys<'a> {
    fn new(proxy: &'a str) -> Self {
        let targets = BTreeSet::new();
        Self { proxy, targets }
    }

    fn add_url(&mut self, url: Key) {
        self.targets.extend(PurgeTarget::variants_of(&url));
        self.targets.insert(PurgeTarget::Key(url));
    }

    /// Adds a path with any query, or none.
    fn add_path(&mut self, path: &str) {
        self.add_url(key::of_target(self.proxy, path));
        self.add_prefix(&format!("{path}?"));
    }

    /// Adds the URLs that begin with `start`. The keys of long URLs agree up to their digest.
    fn add_prefix(&mut self, start: &str) {
        let key = key::of_target(self.proxy, start);
        let digest_mark = key.iter().position(|byte| *byte == b'#');
        let length = digest_mark.map_or(key.len(), |mark| mark + 1);
        let prefix = Key::new(key.as_bytes().slice(..length));
        self.targets.extend(prefix.map(PurgeTarget::Prefix));
    }

    /// Adds what a write to S3 changes besides its own URL.
    fn add_s3_write(&mut self, method: &Method, target: &str) {
        let (path, query) = split_target(target);
        let has = |name| {
            let mut parameters = query.split('&');
            parameters.any(|parameter| parameter.split('=').next() == Some(name))
        };
        let is_post = method == Method::POST;
        // Until an upload is completed, only the list of its parts changes.
        if has("uploads") || (has("uploadId") && !is_post) {
            return self.add_prefix(&format!("{path}?"));
        }
        // DeleteObjects and a form's upload name their objects in the body.
        if is_post && (has("delete") || query.is_empty()) {
            self.add_prefix(&format!("{}/", path.trim_end_matches('/')));
        }
        // The listings are at the root if the base URL names the bucket, which any host name may do.
        let bucket = path.split('/').nth(1).unwrap_or_default();
        for path in [path, "/", &format!("/{bucket}"), &format!("/{bucket}/")] {
            self.add_path(path);
        }
    }

    fn into_purges(self, effect: PurgeEffect, written_in: Option<&str>) -> Vec<Purge> {
        let purge = |target| Purge {
            target,
            effect,
            written_in: written_in.map(Arc::from),
        };
        self.targets.into_iter().map(purge).collect()
    }
}

/// Returns a target's path and query.
fn split_target(target: &str) -> (&str, &str) {
    target.split_once('?').unwrap_or((target, ""))
}

fn stopping() -> Error {
    Error::not_ready(Some("this node is stopping".into())).maybe_applied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn s3_write_outdates(write: &str, read: &str) -> bool {
        let (method, target) = write.split_once(' ').unwrap();
        let mut outdated = OutdatedKeys::new("api");
        outdated.add_s3_write(&method.parse::<Method>().unwrap(), target);
        let read = key::of_target("api", read);
        outdated.targets.iter().any(|target| match target {
            PurgeTarget::Key(key) => *key == read,
            PurgeTarget::Prefix(prefix) => read.starts_with(prefix),
        })
    }

    #[test]
    fn s3_write_outdates_its_object_and_the_listings() {
        for (write, read, is_outdated) in [
            ("PUT /b/k", "/b/k?tagging", true),
            ("PUT /b/k", "/b?list-type=2", true),
            ("PUT /b/k", "/b/?prefix=k", true),
            ("PUT /b/k", "/b", true),
            ("PUT /b/k", "/b/k2", false),
            ("PUT /b/k", "/c?list-type=2", false),
            ("PUT /dir/k", "/?list-type=2", true),
            ("DELETE /b/k?versionId=1", "/b/k", true),
            ("POST /b/k?uploads", "/b/k", false),
            ("PUT /b/k?partNumber=1&uploadId=u", "/b/k", false),
            ("PUT /b/k?partNumber=1&uploadId=u", "/b/k?uploadId=u", true),
            ("DELETE /b/k?uploadId=u", "/b/k", false),
            ("POST /b/k?uploadId=u", "/b/k", true),
            ("POST /b/k?uploadId=u", "/b/other", false),
            ("POST /b?delete", "/b/dir/k", true),
            ("POST /b/?delete=", "/b/dir/k", true),
            ("POST /b?delete", "/b2/k", false),
            ("POST /?delete", "/dir/k", true),
            ("POST /b", "/b/k", true),
        ] {
            let found = s3_write_outdates(write, read);
            assert_eq!(found, is_outdated, "{write} and GET {read}");
        }
    }

    #[test]
    fn s3_write_outdates_a_long_name_with_any_query() {
        for length in 940..970 {
            let path = format!("/b/{}", "k".repeat(length));
            let (write, read) = (format!("PUT {path}"), format!("{path}?versionId=1"));
            assert!(s3_write_outdates(&write, &read), "{length}");
        }
    }
}
