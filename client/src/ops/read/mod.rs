//! Request builders for Get, BatchGet and Inspect.

mod first_attempt;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::{Revision, Token, limits::BATCH_KEYS_MAX, reason, v1};
use tokio::task::coop;

use crate::{
    Batch, Client, Consistency, Error, Found, Inspection,
    near::NearStore,
    ops::{
        builder::{send_when_awaited, setters},
        read::first_attempt::FirstAttempt,
    },
    transport::deadline::Deadline,
    types::times::duration,
};

/// A request that reads one key. Created by [`Client::get`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Get {
    client: Client,
    key: Bytes,
    options: ReadOptions,
    demand: GetOptions,
}

/// Whether a miss waits for the fetch. Defaults to the setting of the key's policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchOnMiss {
    Sync,
    /// Returns immediately with [`State::Placeholder`](crate::State::Placeholder).
    Async,
}

/// The options that only a Get has.
#[derive(Debug, Clone, Copy, Default)]
struct GetOptions {
    max_age: Option<Duration>,
    only_if_cached: bool,
    no_cache: bool,
    if_version_not: Option<Revision>,
    fetch_on_miss: Option<FetchOnMiss>,
    lag_max: Option<Duration>,
}

/// A request that reads many keys. Created by [`Client::batch_get`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct BatchGet {
    client: Client,
    keys: Vec<Bytes>,
    options: ReadOptions,
}

/// A request that explains the state of one key. Created by [`Client::inspect`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Inspect {
    client: Client,
    key: Bytes,
    options: ReadOptions,
}

/// The options common to all reads.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadOptions {
    pub(crate) consistency: Consistency,
    pub(crate) on_behind: v1::OnBehind,
    pub(crate) token: Option<Token>,
    pub(crate) timeout: Option<Duration>,
}

impl FetchOnMiss {
    pub(crate) fn to_wire(setting: Option<Self>) -> i32 {
        let setting = match setting {
            None => v1::FetchOnMiss::Unspecified,
            Some(Self::Sync) => v1::FetchOnMiss::Sync,
            Some(Self::Async) => v1::FetchOnMiss::Async,
        };
        setting.into()
    }
}

impl GetOptions {
    /// Returns whether an option could change the result for a fresh value.
    fn needs_node(&self) -> bool {
        self.max_age.is_some()
            || self.only_if_cached
            || self.no_cache
            || self.if_version_not.is_some()
    }
}

impl Get {
    pub(crate) fn new(client: Client, key: Bytes) -> Self {
        Self {
            client,
            key,
            options: ReadOptions::default(),
            demand: GetOptions::default(),
        }
    }

    setters!(consistency, serve_behind, fail_behind);

    /// Refetches the value if it is older than `max_age`. The older value is not served even if the
    /// fetch fails.
    pub fn max_age(mut self, max_age: Duration) -> Self {
        self.demand.max_age = Some(max_age);
        self
    }

    /// Returns the stored value or a miss. The read never starts or waits for a fetch.
    pub fn only_if_cached(mut self) -> Self {
        self.demand.only_if_cached = true;
        self
    }

    /// Always fetches from the upstream. The stored value is not served even if the fetch fails.
    pub fn no_cache(mut self) -> Self {
        self.demand.no_cache = true;
        self
    }

    /// Omits the value from the response if it has this version.
    pub fn if_version_not(mut self, version: Revision) -> Self {
        self.demand.if_version_not = Some(version);
        self
    }

    pub fn fetch_on_miss(mut self, fetch_on_miss: FetchOnMiss) -> Self {
        self.demand.fetch_on_miss = Some(fetch_on_miss);
        self
    }

    setters!(token, read_timeout);

    /// Avoids replicas that lag by more than this, like [`Builder::max_replica_lag`](crate::Builder::max_replica_lag).
    pub(crate) fn max_replica_lag(mut self, lag: Duration) -> Self {
        self.demand.lag_max = Some(lag);
        self
    }

    async fn send(&self) -> Result<Found, Error> {
        let near = self.options.near_store(&self.client);
        let near = near.filter(|_| !self.demand.needs_node());
        if near.is_some()
            && let Some(found) = self.client.get_near(&self.key).await
        {
            return Ok(found);
        }
        self.fetch(near).await
    }

    /// Reads the key from the cluster. `near` keeps the result if the node tracks it.
    pub(crate) async fn fetch(&self, near: Option<&Arc<NearStore>>) -> Result<Found, Error> {
        let Self {
            client, options, ..
        } = self;
        let (token, deadline) = (
            options.encoded_token_for(client),
            client.deadline(options.timeout),
        );
        // Only the general path checks the replica's lag.
        let mut quick = match self.demand.lag_max.or(client.shared.retry_policy.lag_max) {
            None => {
                let request = || self.request(&token);
                FirstAttempt::send(&client.shared, &self.key, request, near, deadline)
            }
            Some(_) => None,
        };
        if let Some(quick) = &mut quick
            && let Some(reply) = quick.reply().await
            && let Some(found) = quick.finish(reply, client)
        {
            return found;
        }
        self.send_with_retries(token, near, deadline, quick).await
    }

    /// Continues with retries and hedging. Boxed and not inlined, so that the fast path's future
    /// and stack frame stay small.
    #[inline(never)]
    fn send_with_retries<'a>(
        &'a self,
        token: Bytes,
        near: Option<&'a Arc<NearStore>>,
        deadline: Deadline,
        quick: Option<FirstAttempt>,
    ) -> BoxFuture<'a, Result<Found, Error>> {
        Box::pin(async move {
            let client = &self.client;
            let begun = quick
                .map(|quick| quick.into_in_flight(self.request(&token), near.cloned(), deadline));
            let response = client
                .begin_read(Some(&self.key[..]), deadline)
                .with_lag_max(self.demand.lag_max)
                .read(begun, |wire, left| {
                    wire.get(self.request(&token), near, left)
                })
                .await;
            let sent = Token::decode(&token).ok().flatten();
            let response = client.reset_session_if_rejected(sent, response)?;
            let found = Found::from_wire(response, deadline.began())?;
            client.see(&found.token);
            Ok(found)
        })
    }

    /// Builds the request for each attempt, so that the fast path need not keep a copy.
    #[inline]
    fn request(&self, token: &Bytes) -> v1::GetRequest {
        let Self {
            options, demand, ..
        } = self;
        v1::GetRequest {
            key: self.key.clone(),
            consistency: options.consistency.to_wire(),
            token: token.clone(),
            max_staleness: options.max_staleness(),
            on_behind: options.on_behind(),
            max_age: demand.max_age.map(duration),
            only_if_cached: demand.only_if_cached,
            no_cache: demand.no_cache,
            if_version_not: demand.if_version_not,
            fetch_on_miss: FetchOnMiss::to_wire(demand.fetch_on_miss),
            ..Default::default()
        }
    }
}

impl BatchGet {
    pub(crate) fn new(client: Client, keys: Vec<Bytes>) -> Self {
        Self {
            client,
            keys,
            options: ReadOptions::default(),
        }
    }

    setters!(consistency, serve_behind, fail_behind, token, read_timeout);

    async fn send(mut self) -> Result<Batch, Error> {
        let keys = std::mem::take(&mut self.keys);
        let asked = keys.len();
        // Checked here only because the keys might not fit in a message. The node has the same
        // limit.
        if asked > BATCH_KEYS_MAX {
            return Err(Error::too_large(
                Some("keys"),
                &format!("the batch has {asked} keys; the limit is {BATCH_KEYS_MAX}"),
                false,
            ));
        }
        let near = self.options.near_store(&self.client);
        let mut local = None;
        if let Some(near) = near {
            coop::consume_budget().await;
            local = near.get_many(&keys, &self.client.session);
        }
        // Boxed, so that a batch of local hits has a small future.
        let Some(local) = local else {
            return Box::pin(self.fetch(keys, near)).await;
        };
        let missing = local.missing(keys);
        if missing.is_empty() {
            return Ok(local.complete(None));
        }
        let remote = Box::pin(self.fetch(missing, near)).await?;
        Ok(local.complete(Some(remote)))
    }

    /// Reads keys from the cluster. `near` keeps the results that the node tracks.
    async fn fetch(&self, keys: Vec<Bytes>, near: Option<&Arc<NearStore>>) -> Result<Batch, Error> {
        let Self {
            client, options, ..
        } = self;
        let request = v1::BatchGetRequest {
            keys,
            consistency: options.consistency.to_wire(),
            token: options.encoded_token_for(client),
            max_staleness: options.max_staleness(),
            on_behind: options.on_behind(),
        };
        let deadline = client.deadline(options.timeout);
        let response = client
            .begin_read(client.shared.routes.common_key(&request.keys), deadline)
            .read(None, |wire, left| wire.batch_get(&request, near, left))
            .await;
        let sent = Token::decode(&request.token).ok().flatten();
        let response = client.reset_session_if_rejected(sent, response)?;
        let batch = Batch::from_wire(response, request.keys.len(), deadline.began())?;
        client.see(&batch.token);
        Ok(batch)
    }
}

impl Inspect {
    pub(crate) fn new(client: Client, key: Bytes) -> Self {
        Self {
            client,
            key,
            options: ReadOptions::default(),
        }
    }

    setters!(consistency, serve_behind, fail_behind, token, read_timeout);

    async fn send(self) -> Result<Inspection, Error> {
        let (client, options) = (&self.client, &self.options);
        let token = options.token_for(client);
        let request = v1::InspectRequest {
            key: self.key,
            consistency: options.consistency.to_wire(),
            token: encoded(token.as_ref()),
            max_staleness: options.max_staleness(),
            on_behind: options.on_behind(),
        };
        let key = Some(&request.key[..]);
        let response =
            client.read_unary(key, options.timeout, &request, |wire, request| async move {
                wire.cache().inspect(request).await
            });
        let response = Box::pin(response).await;
        let inspection = Inspection::from_wire(client.reset_session_if_rejected(token, response)?)?;
        client.see(&inspection.token);
        Ok(inspection)
    }
}

impl IntoFuture for Get {
    type Output = Result<Found, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.send().await })
    }
}

send_when_awaited!(BatchGet => Batch);
send_when_awaited!(Inspect => Inspection);

impl ReadOptions {
    pub(crate) fn max_staleness(&self) -> Option<prost_types::Duration> {
        match self.consistency {
            Consistency::Bounded(most) => Some(duration(most)),
            _ => None,
        }
    }

    pub(crate) fn on_behind(&self) -> i32 {
        self.on_behind.into()
    }

    /// Returns the token to send: the session's for a session read, merged with the caller's.
    pub(crate) fn token_for(&self, client: &Client) -> Option<Token> {
        let kept = (self.consistency == Consistency::Session).then(|| client.token());
        let mut token = kept.filter(|token| !token.is_empty());
        if let Some(named) = &self.token {
            // A token from another epoch is sent alone, because merging would silently drop it.
            match &mut token {
                Some(kept) if kept.epoch() == named.epoch() || named.is_empty() => {
                    kept.merge(named)
                }
                _ => token = Some(named.clone()),
            }
        }
        token
    }

    /// Returns the client's near cache, if it may serve a read with these options.
    fn near_store<'c>(&self, client: &'c Client) -> Option<&'c Arc<NearStore>> {
        let is_plain = self.consistency == Consistency::Session && self.token.is_none();
        client.shared.near.as_ref().filter(|_| is_plain)
    }

    /// Like `token_for`, but encoded.
    fn encoded_token_for(&self, client: &Client) -> Bytes {
        match (self.consistency, &self.token) {
            (Consistency::Session, None) => client.encoded_token(),
            _ => encoded(self.token_for(client).as_ref()),
        }
    }
}

impl Client {
    /// Serves a plain Get from the client's near cache, if it has one and that has the key.
    pub(crate) async fn get_near(&self, key: &[u8]) -> Option<Found> {
        let near = self.shared.near.as_ref()?;
        // A loop of hits must let the runtime read invalidations.
        coop::consume_budget().await;
        near.get(key, &self.session)
    }

    /// Discards the session token if the node reports that it predates a restore or is ahead of the
    /// cluster. Otherwise every later session read would fail too.
    pub(crate) fn reset_session_if_rejected<T>(
        &self,
        sent: Option<Token>,
        outcome: Result<T, Error>,
    ) -> Result<T, Error> {
        let is_refused = outcome.as_ref().is_err_and(|error| {
            matches!(error.reason(), reason::TOKEN_EPOCH | reason::TOKEN_AHEAD)
        });
        if let Some(sent) = sent.filter(|_| is_refused) {
            self.forget_epoch(sent.epoch());
        }
        outcome
    }
}

pub(crate) fn encoded(token: Option<&Token>) -> Bytes {
    token.map(Token::encode).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(shard: u32, revision: u64) -> Token {
        let mut token = Token::new(1);
        token.see(shard, revision);
        token
    }

    fn client() -> Client {
        Client::builder()
            .endpoints(["127.0.0.1:1"])
            .build()
            .unwrap()
    }

    #[test]
    fn session_read_merges_session_and_explicit_tokens() {
        let client = client();
        assert_eq!(client.get("k").options.token_for(&client), None);
        client.see(&token(0, 5));
        assert_eq!(
            client.get("k").options.token_for(&client),
            Some(token(0, 5))
        );
        let merged = client
            .get("k")
            .token(token(1, 9))
            .options
            .token_for(&client)
            .unwrap();
        assert_eq!((merged.revision(0), merged.revision(1)), (5, 9));
        assert_eq!(
            client.token().revision(1),
            0,
            "a token for one call stays with that call"
        );
    }

    #[test]
    fn old_epoch_token_is_sent_unchanged() {
        let client = client();
        let mut seen = Token::new(2);
        seen.see(0, 5);
        client.see(&seen);
        let old = client.get("k").token(token(0, 9)).options;
        assert_eq!(old.token_for(&client), Some(token(0, 9)));
    }

    #[test]
    fn local_read_sends_only_the_explicit_token() {
        let client = client();
        client.see(&token(0, 5));
        let local = client.get("k").consistency(Consistency::Local);
        assert_eq!(local.options.token_for(&client), None);
        assert_eq!(
            local.token(token(0, 2)).options.token_for(&client),
            Some(token(0, 2))
        );
    }
}
