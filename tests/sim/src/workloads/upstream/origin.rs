//! A scripted upstream that changes its values, fails with the world's outages and records every call.
//! A value never returns once it has changed, so a body identifies the calls that delivered it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::{peer::Validators, v1::FailureClass};
use holdfast_upstream::{
    CacheDirectives, Content, FetchFailed, FetchParams, Fetched, Source, Value,
};
use parking_lot::Mutex;

use super::history::{Fetch, Response, Role};
use crate::{
    machine::on_task_end,
    world::{NodeId, Setup, UpstreamHealth, World},
};

/// How long a call to a hung upstream takes to fail. A source enforces its own timeout.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How an origin responds while the world lets it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Behaviour {
    pub(crate) latency_max_ms: u64,
    pub(crate) value_bytes: usize,
    /// The probability that a key has changed since the previous call.
    pub(crate) changes: f64,
    /// The probability of each irregular response: 404, 503 and, if allowed, `no-store`.
    pub(crate) irregular: f64,
    pub(crate) allows_no_store: bool,
}

/// One upstream, shared by all nodes.
#[derive(Debug, Clone)]
pub(crate) struct Origin {
    world: World,
    state: Arc<Mutex<OriginState>>,
}

#[derive(Debug)]
struct OriginState {
    behaviour: Behaviour,
    /// How often each key has changed.
    generations: BTreeMap<String, u64>,
    fetches: Vec<Fetch>,
}

/// One node's client of an origin.
#[derive(Debug)]
struct OriginClient {
    origin: Origin,
    node: NodeId,
}

/// Records the end of a call, also if it is cancelled or its node crashes.
struct CallGuard<'a> {
    origin: &'a Origin,
    index: usize,
}

impl Origin {
    /// Declares an upstream with the given limits on every node.
    pub(crate) fn declare(
        setup: &mut Setup,
        world: World,
        name: &str,
        limits: &str,
        behaviour: Behaviour,
    ) -> Self {
        let state = Arc::new(Mutex::new(OriginState {
            behaviour,
            generations: BTreeMap::new(),
            fetches: Vec::new(),
        }));
        let origin = Self { world, state };
        let declared = origin.clone();
        setup.upstream(name, limits, move |node| -> Arc<dyn Source> {
            let origin = declared.clone();
            Arc::new(OriginClient { origin, node })
        });
        origin
    }

    /// Makes every later call return a value.
    pub(crate) fn end_irregular_responses(&self) {
        self.state.lock().behaviour.irregular = 0.0;
    }

    /// Returns the calls for a key, in the order in which they started.
    pub(crate) fn fetches(&self, key: &str) -> Vec<Fetch> {
        let state = self.state.lock();
        let of_key = state.fetches.iter().filter(|fetch| fetch.key == key);
        of_key.cloned().collect()
    }

    /// Returns the number of a key's current value, after changing it by chance.
    fn generation(&self, key: &str, changes: f64) -> u64 {
        let has_changed = self.world.chance(changes);
        let mut state = self.state.lock();
        let generation = state.generations.entry(key.to_owned()).or_default();
        *generation += u64::from(has_changed);
        *generation
    }

    /// Returns a response, and the body that it delivers or confirms.
    async fn respond(
        &self,
        key: &str,
        etag: Option<&str>,
    ) -> Result<(Fetched, Bytes), FetchFailed> {
        let (world, behaviour) = (self.world, self.state.lock().behaviour);
        let generation = self.generation(key, behaviour.changes);
        match world.upstream_health() {
            UpstreamHealth::Up => {}
            UpstreamHealth::Slow(delay) if delay < FETCH_TIMEOUT => tokio::time::sleep(delay).await,
            UpstreamHealth::Slow(_) | UpstreamHealth::Hung => {
                tokio::time::sleep(FETCH_TIMEOUT).await;
                return Err(FailureClass::Timeout.into());
            }
            UpstreamHealth::Down => return Err(FailureClass::Connect.into()),
        }
        world.pause(1..behaviour.latency_max_ms + 1).await;
        if world.chance(behaviour.irregular) {
            return Err(FetchFailed::NOT_FOUND);
        }
        if world.chance(behaviour.irregular) {
            return Err(FetchFailed {
                status: 503,
                ..FetchFailed::NOT_FOUND
            });
        }
        let body = padded(&format!("{key}#{generation}"), behaviour.value_bytes);
        let current = generation.to_string();
        let content = if etag == Some(current.as_str()) {
            world.count("upstream.not_modified");
            Content::Unchanged
        } else {
            Content::Value(Value {
                body: body.clone(),
                content_type: String::new(),
            })
        };
        let fetched = Fetched {
            content,
            http_directives: None,
            said: CacheDirectives {
                no_store: behaviour.allows_no_store && world.chance(behaviour.irregular),
                ..CacheDirectives::default()
            },
            // Without an ETag, the node has to recognise an identical body itself.
            validators: (!generation.is_multiple_of(3)).then(|| Validators {
                etag: current,
                ..Validators::default()
            }),
        };
        Ok((fetched, body))
    }
}

impl OriginClient {
    /// Records the start of a call, with the state of the calling replica.
    fn begin(&self, key: &str) -> CallGuard<'_> {
        let world = self.origin.world;
        let node = world.node(self.node).expect("a node that fetches is up");
        let shard = world.shard_of(key.as_bytes());
        let replica = node.replicas.replica(shard);
        let leaderless = replica.as_ref().and_then(|it| it.leaderless_for());
        let route = node.replicas.route_to(shard);
        let outage = leaderless.max(route.and_then(|it| it.unserved_for()));
        let outage = outage.zip(world.plan().failover_after);
        let role = if outage.is_some_and(|(outage, after)| outage >= after) {
            world.count("upstream.failover_fetches");
            Role::Failover
        } else {
            let term = replica.as_ref().and_then(|it| it.leads());
            term.map_or(Role::Follower, |term| Role::Leader { term })
        };
        let fetch = Fetch {
            key: key.to_owned(),
            node: self.node,
            role,
            revision: replica.map_or(0, |it| it.applied().revision),
            start: world.time(),
            end: None,
            commit_end: None,
            response: Response::Failed,
        };
        world.trace(format_args!(
            "fetch {key} starts on n{} as {role:?} at revision {}",
            self.node, fetch.revision
        ));
        let mut state = self.origin.state.lock();
        state.fetches.push(fetch);
        let (index, shared) = (state.fetches.len() - 1, self.origin.state.clone());
        // One task calls the upstream and commits its response.
        on_task_end(move || shared.lock().fetches[index].commit_end = Some(world.time()));
        CallGuard {
            origin: &self.origin,
            index,
        }
    }
}

impl Source for OriginClient {
    fn has_own_timeout(&self) -> bool {
        true
    }

    fn fetch<'a>(&'a self, params: FetchParams<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        Box::pin(async move {
            let key = String::from_utf8_lossy(params.key.as_bytes());
            let call = self.begin(&key);
            let etag = params.known.map(|known| known.etag.as_str());
            let result = self.origin.respond(&key, etag).await;
            let response = match &result {
                Ok((_, body)) => Response::Value(body.clone()),
                Err(FetchFailed::NOT_FOUND) => Response::NotFound,
                Err(_) => Response::Failed,
            };
            let (world, node) = (self.origin.world, self.node);
            world.trace(format_args!("fetch {key} ends on n{node}: {response}"));
            self.origin.state.lock().fetches[call.index].response = response;
            result.map(|(fetched, _)| fetched)
        })
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let now = self.origin.world.time();
        self.origin.state.lock().fetches[self.index].end = Some(now);
    }
}

/// Returns `text`, filled up to `bytes` with spaces.
pub(crate) fn padded(text: &str, bytes: usize) -> Bytes {
    format!("{text:bytes$}").into()
}
