//! The keys of one policy, and the recorded requests that clients make for them.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{Token, reason, v1};
use holdfast_raft::Replica;
use tokio::time::timeout;

use super::{
    history::{Change, KeyHistory, Read, ReadMode, Write},
    origin::{Behaviour, Origin, padded},
    profiles::Profile,
};
use crate::world::{Failure, NodeId, ReadProbe, Setup, World};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);
const OVERRUN_MAX: Duration = Duration::from_millis(90);
const MAX_STALENESS: Duration = Duration::from_millis(500);
pub(super) const VALUE_BYTES: usize = 250;

pub(super) struct Group {
    pub(super) profile: Profile,
    pub(super) keys: Vec<String>,
    pub(super) origin: Origin,
    world: World,
    /// One for each key, without its fetches.
    histories: RefCell<Vec<KeyHistory>>,
}

/// The keys that a Delete or Invalidate names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Key,
    Prefix,
    Tag,
}

impl Group {
    /// Declares a group whose upstream has one of the latencies, and a random reliability and limit.
    pub(super) fn declare(
        setup: &mut Setup,
        world: World,
        profile: Profile,
        latencies_ms: &[u64],
    ) -> Self {
        let behaviour = Behaviour {
            latency_max_ms: world.pick(latencies_ms),
            value_bytes: VALUE_BYTES,
            changes: profile.changes,
            irregular: world.pick(&[0.0, 0.05, 0.15]),
            allows_no_store: !profile.retains_values(),
        };
        let concurrency = world.pick(&["", ", max_concurrent: 4", ", rate_limit: 20/s"]);
        let limits = format!("breaker: {{calls: 3, window: 2s, open: 1s, probes: 2}}{concurrency}");
        let count = if profile.quota.is_some() { 6 } else { 4 };
        Self::new(setup, world, profile, behaviour, &limits, count)
    }

    pub(super) fn new(
        setup: &mut Setup,
        world: World,
        profile: Profile,
        behaviour: Behaviour,
        limits: &str,
        count: usize,
    ) -> Self {
        let origin = Origin::declare(setup, world, profile.name, limits, behaviour);
        setup.policy(profile.policy());
        let name = |index| format!("{}{index}", profile.prefix());
        Self {
            profile,
            keys: (0..count).map(name).collect(),
            origin,
            world,
            histories: RefCell::new((0..count).map(|_| KeyHistory::default()).collect()),
        }
    }

    /// Removes and returns what has happened to a key.
    pub(super) fn take_history(&self, index: usize) -> KeyHistory {
        KeyHistory {
            fetches: self.origin.fetches(&self.keys[index]),
            ..std::mem::take(&mut self.histories.borrow_mut()[index])
        }
    }

    /// Reads a key, and returns the answer if there was one.
    pub(super) async fn read(
        &self,
        node: NodeId,
        index: usize,
        consistency: v1::Consistency,
        mode: ReadMode,
    ) -> Option<v1::Answer> {
        let (world, key) = (self.world, &self.keys[index]);
        let request = get_request(key, consistency, mode);
        let observation = Rc::new(Cell::new(None));
        let (observed, shard) = (observation.clone(), world.shard_of(key.as_bytes()));
        let reply = world.request(node, REQUEST_TIMEOUT, move |cache, call| async move {
            let (probe, start) = (ReadProbe::begin(world, node, shard), world.time());
            // A read that overruns its deadline is judged too.
            let result = timeout(REQUEST_TIMEOUT + OVERRUN_MAX, cache.get(request, &call)).await;
            let leaderless = probe.local().and_then(Replica::leaderless_for);
            let leaderless = leaderless.zip(world.plan().failover_after);
            let elapsed = world.time() - start;
            let has_failed_over = leaderless.is_some_and(|(since, after)| since > after + elapsed);
            // A node that is stopping ends its fetches.
            let is_failing_over = has_failed_over && world.running_nodes().contains(&node);
            observed.set(Some((probe.access(), probe.applied(), is_failing_over)));
            result.unwrap_or_else(|_| Err(Error::deadline()))
        });
        let reply = reply.await;
        let (access, applied, is_failing_over) = observation.get()?;
        let mut holder = node;
        let result = match reply.result {
            Ok(response) => {
                let answer = response.answer.expect("a response has an answer");
                let replica = response.replica.expect("a response names its replica");
                count_answer(world, &answer);
                holder = world.node_of(replica.node_id).unwrap_or(node);
                Ok((answer, replica.revision))
            }
            Err(Failure::Error(error)) => {
                if error.metadata(reason::CLASS) == Some("BREAKER") {
                    world.count("upstream.open_breakers");
                }
                Err(error.reason().to_owned())
            }
            Err(Failure::Down | Failure::Crashed) => return None,
        };
        let read = Read {
            node: holder,
            consistency,
            mode,
            start: reply.start.time,
            end: reply.end.time,
            access,
            applied,
            is_failing_over,
            result,
        };
        world.trace(format_args!("{key}: {read}"));
        let answer = read.answer().cloned();
        self.histories.borrow_mut()[index].reads.push(read);
        answer
    }

    /// Sets a key to a value that no other write or fetch has.
    pub(super) async fn set(&self, node: NodeId, index: usize) {
        let value = padded(&format!("set#{}", self.world.now().seq), VALUE_BYTES);
        self.write(node, index, Change::Set(value), Scope::Key)
            .await;
    }

    pub(super) async fn write(&self, node: NodeId, index: usize, change: Change, scope: Scope) {
        let (world, key) = (self.world, &self.keys[index]);
        let (target, prefix, sent) = (key.clone(), self.profile.prefix(), change.clone());
        let reply = world.request(node, REQUEST_TIMEOUT, move |cache, call| async move {
            let token = match sent {
                Change::Set(value) => {
                    let request = v1::SetRequest {
                        key: target.into(),
                        value,
                        tags: vec![prefix],
                        ..Default::default()
                    };
                    cache.set(request, &call).await?.response.token
                }
                Change::Delete => {
                    let request = delete_request(scope, target, prefix);
                    cache.delete(request, &call).await?.response.token
                }
                Change::Invalidate => {
                    let request = invalidate_request(scope, target, prefix);
                    cache.invalidate(request, &call).await?.response.token
                }
            };
            Ok::<_, Error>(Token::decode(&token)?.expect("a write returns a token"))
        });
        let reply = reply.await;
        let outcome = reply.result.as_ref().map_err(Failure::reason);
        let outcome = outcome.map(|token| token.revision(world.shard_of(key.as_bytes())));
        world.trace(format_args!(
            "{key}: {change} by {scope:?} on n{node}: {outcome:?}"
        ));
        match &reply.result {
            Ok(_) => world.acknowledged(node),
            Err(failure) if failure.is_not_applied() => return,
            Err(_) => {}
        }
        let mut histories = self.histories.borrow_mut();
        for (history, covered) in histories.iter_mut().zip(&self.keys) {
            if scope != Scope::Key || covered == key {
                let token = reply.result.as_ref().ok();
                history.writes.push(Write {
                    change: change.clone(),
                    start: reply.start.time,
                    end: reply.end.time,
                    revision: token.map(|token| token.revision(world.shard_of(covered.as_bytes()))),
                });
            }
        }
    }

    /// Requests an explicit refresh, whose fetch races with the others.
    pub(super) async fn refresh(&self, node: NodeId, index: usize) {
        let (world, key) = (self.world, &self.keys[index]);
        let request = v1::RefreshRequest {
            target: Some(v1::refresh_request::Target::Key(key.clone().into())),
            wait: world.chance(0.5),
        };
        let reply = world.request(node, REQUEST_TIMEOUT, move |cache, call| async move {
            cache.refresh(request, &call).await
        });
        let result = reply.await.result;
        let refreshed = result.as_ref().map(|response| response.refreshed);
        let refreshed = refreshed.map_err(Failure::reason);
        world.trace(format_args!("{key}: Refresh on n{node}: {refreshed:?}"));
    }
}

fn get_request(key: &str, consistency: v1::Consistency, mode: ReadMode) -> v1::GetRequest {
    let mut request = v1::GetRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        consistency: consistency.into(),
        ..Default::default()
    };
    if consistency == v1::Consistency::Bounded {
        request.max_staleness = MAX_STALENESS.try_into().ok();
    }
    match mode {
        ReadMode::Plain => {}
        ReadMode::OnlyIfCached => request.only_if_cached = true,
        ReadMode::AsyncMiss => request.set_fetch_on_miss(v1::FetchOnMiss::Async),
        ReadMode::NoCache => request.no_cache = true,
        ReadMode::MaxAge(age) => request.max_age = age.try_into().ok(),
    }
    request
}

pub(crate) fn delete_request(scope: Scope, key: String, prefix: String) -> v1::DeleteRequest {
    use v1::delete_request::Target;
    v1::DeleteRequest {
        target: Some(match scope {
            Scope::Key => Target::Key(key.into()),
            Scope::Prefix => Target::Prefix(prefix.into()),
            Scope::Tag => Target::Tag(prefix),
        }),
        request_id: None,
    }
}

pub(crate) fn invalidate_request(
    scope: Scope,
    key: String,
    prefix: String,
) -> v1::InvalidateRequest {
    use v1::invalidate_request::Target;
    v1::InvalidateRequest {
        target: Some(match scope {
            Scope::Key => Target::Key(key.into()),
            Scope::Prefix => Target::Prefix(prefix.into()),
            Scope::Tag => Target::Tag(prefix),
        }),
        request_id: None,
    }
}

fn count_answer(world: World, answer: &v1::Answer) {
    world.count(match answer.state() {
        v1::State::Fresh if !answer.stored => "upstream.unstored_reads",
        v1::State::Fresh => "upstream.fresh_reads",
        v1::State::Stale => "upstream.stale_reads",
        v1::State::StaleOnError => "upstream.stale_on_error_reads",
        v1::State::Negative => "upstream.negative_reads",
        _ => "upstream.missed_reads",
    });
}
