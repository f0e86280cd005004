//! Gathers what a read's decisions rest on: the key's settings, its entry, and what this node knows of the origin.
//!
//! By default, earlier failures refuse only a read that has a stored response to be served.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_fetch::{
    BRIEF_WAIT, Failure, PendingFill,
    breaker::health::Evidence,
    context::{NO_TERM, NodeContext},
    flight::call_context::CallContext,
    queue::{FetchQueue, Flight},
    verdicts::KeyFetch,
};
use holdfast_policy::{
    Policy, Read,
    proxy::{Disposition, ProxySettings},
    rules::Rules,
};
use holdfast_proto::{Key, Revision, ShardId, timeline::Millis, v1::FailureClass};
use holdfast_raft::{InMemory, Leader, Replica, View};
use holdfast_upstream::{
    Upstream,
    directives::ExplicitSettings,
    http::{
        Http,
        reverse::{CallerCredentials, ProxyRequest, StoredResponse, is_copy},
    },
};

use super::{
    EntryRef, Fault, OriginCalls, Relayed,
    decide::{
        plan::{LiveEntry, WaitLimits},
        route::LeaderPlace,
    },
};

/// The settings that apply to one key of a proxy.
#[derive(Clone, Copy)]
pub(super) struct KeyRules<'a> {
    pub(super) all: &'a Rules,
    pub(super) proxy: &'a ProxySettings,
    pub(super) policy: &'a Policy,
    pub(super) explicit: ExplicitSettings,
    pub(super) upstream: &'a Upstream,
    pub(super) http: &'a Http,
}

/// A key's shard, as this node sees it.
#[derive(Clone)]
pub(super) struct KeyShard {
    pub(super) id: ShardId,
    /// Unless the shard `is_held`, this is shard 0's. It has the time and the upstreams' state, but not the key.
    pub(super) replica: Arc<Replica>,
    pub(super) is_held: bool,
}

/// A key's entry, which may have expired.
#[derive(Clone)]
pub(super) struct KeyEntry {
    pub(super) view: View,
    /// Set if the entry is not committed yet.
    pub(super) pending: Option<Arc<PendingFill>>,
    /// The shard's log time when the entry was read.
    pub(super) read_at: Millis,
}

/// The revision and the log time of an entry's last change. It is zero for an absent entry.
pub(super) type Stamp = (Revision, Millis);

/// A key's entry, as one request sees it.
pub(super) struct Stored {
    pub(super) entry: KeyEntry,
    /// The response and the value that holds it, unless the request may not have them.
    pub(super) response: Option<(StoredResponse, Bytes)>,
}

impl<'a> KeyRules<'a> {
    pub(super) fn of(all: &'a Rules, key: &Key) -> Option<Self> {
        let policy = all.policy(key)?;
        let upstream = all.upstream(&policy.upstream)?;
        Some(Self {
            all,
            proxy: all.policy_set().proxy_of(key)?,
            policy,
            explicit: all.policy_set().explicit(key),
            upstream,
            http: upstream.http()?,
        })
    }

    /// Returns how long a call may take to get a response.
    pub(super) fn call_timeout(&self) -> Duration {
        let default = self.proxy.response_timeout.max(self.policy.hard_timeout);
        self.proxy.limits.fetch_timeout.unwrap_or(default)
    }

    /// Returns whether two requests are so alike that the failure of one stands for the other. Errors
    /// rarely have `Vary`, although the origin may fail for one tenant only.
    pub(super) fn fail_alike(&self, one: &ProxyRequest, other: &ProxyRequest, status: u32) -> bool {
        let lasting = |request: &ProxyRequest| request.for_refresh(|_| false).headers;
        // A timeout may be due to a deadline in the headers of one call.
        one.headers == other.headers
            || (!matches!(status, 408 | 504) && lasting(one) == lasting(other))
    }

    pub(super) fn wait_limits(&self) -> WaitLimits {
        WaitLimits {
            hard_timeout: self.policy.hard_timeout,
            refresh_wait: self.policy.refresh_wait(),
            is_network_first: self.policy.read == Read::NetworkFirst,
            restricts_calls: self.proxy.limits.restrict_calls(),
        }
    }

    /// Describes an entry that may be served.
    pub(super) fn live_entry(&self, key: &Key, view: &View, now: Millis) -> LiveEntry {
        let timeline = view.timeline();
        LiveEntry {
            fetched_at: timeline.fetched_at,
            born_at: now.saturating_sub(timeline.age(now)),
            due_at: timeline.due_at(),
            fresh_until: timeline.fresh_until,
            stale_until: timeline.stale_until(),
            changed_at: view.changed_at(),
            is_copy: is_copy(view.content_type()),
            is_invalidated: view.is_invalidated(),
            must_revalidate: self.all.must_revalidate(key, view, self.policy, now),
            may_recheck: self.all.may_recheck(key, Some(view), now),
        }
    }

    /// Returns for how long a read could still get an entry without a call.
    pub(super) fn reusable_for(&self, key: &Key, view: View, now: Millis) -> Duration {
        let entry = self.live_entry(key, &self.all.judge(key, view, now), now);
        let is_rechecked = self.policy.read == Read::NetworkFirst && entry.may_recheck;
        if entry.is_copy || entry.must_revalidate || is_rechecked {
            return Duration::ZERO;
        }
        Duration::from_millis(entry.stale_until.saturating_sub(now))
    }

    /// Lends a call that began at revision `started` the rules by which flights interpret responses.
    pub(super) fn context(
        &self,
        node: &'a NodeContext,
        flight: &'a Flight,
        queue: &'a FetchQueue,
        started: Revision,
        entry: Option<&'a KeyEntry>,
    ) -> CallContext<'a> {
        CallContext {
            node,
            flight,
            queue,
            upstream: self.upstream,
            policy: self.policy,
            explicit: self.explicit,
            source: self.all.source(&flight.key),
            proxy: Some(self.proxy),
            term: NO_TERM,
            started,
            is_probe: flight.is_probe(),
            stored: entry.map(|entry| &entry.view),
            live: entry
                .filter(|entry| entry.is_live())
                .map(|entry| &entry.view),
        }
    }
}

impl KeyShard {
    pub(super) fn of(node: &NodeContext, key: &Key) -> Option<Self> {
        Self::with_id(node, node.replicas.route(key)?.shard())
    }

    pub(super) fn with_id(node: &NodeContext, id: ShardId) -> Option<Self> {
        Some(match node.replicas.route_to(id)?.local() {
            Some(replica) => Self::held_by(&replica),
            None => Self {
                id,
                replica: node.replicas.first()?.clone(),
                is_held: false,
            },
        })
    }

    pub(super) fn held_by(replica: &Arc<Replica>) -> Self {
        Self {
            id: replica.shard(),
            replica: replica.clone(),
            is_held: true,
        }
    }

    pub(super) fn held(&self) -> Option<&Arc<Replica>> {
        self.is_held.then_some(&self.replica)
    }

    pub(super) fn leader(&self, node: &NodeContext) -> Option<Leader> {
        match self.held() {
            Some(replica) => replica.leader(),
            None => node.replicas.route_to(self.id)?.leader(),
        }
    }

    pub(super) fn leader_place(&self, node: &NodeContext) -> LeaderPlace {
        match self.leader(node) {
            None => LeaderPlace::Unknown,
            Some(leader) if leader.is_self => LeaderPlace::Here,
            Some(leader) if node.is_far(leader.id) => LeaderPlace::Far,
            Some(_) => LeaderPlace::Near,
        }
    }

    /// Returns the term in which this node would commit, or `NO_TERM` if there is no leader.
    pub(super) fn term(&self, node: &NodeContext) -> u64 {
        let led = self.held().and_then(|replica| replica.leads());
        led.or_else(|| Some(self.leader(node)?.term))
            .unwrap_or(NO_TERM)
    }
}

impl KeyEntry {
    /// Identifies the entry's last change. Pending fills can share a revision.
    pub(super) fn stamp_of(entry: Option<&Self>) -> Stamp {
        entry.map_or((0, 0), |entry| {
            (entry.view.changed(), entry.view.changed_at())
        })
    }

    pub(super) fn is_live(&self) -> bool {
        self.view.is_live(self.read_at)
    }

    pub(super) fn reference(&self) -> EntryRef {
        let logged = || EntryRef::Logged(self.view.changed());
        self.pending.clone().map_or_else(logged, EntryRef::Pending)
    }

    /// Decodes the entry's response.
    pub(super) fn open(self, key: &Key, caller: Option<&CallerCredentials>) -> Stored {
        let response = self.view.value().and_then(|value| {
            let response =
                StoredResponse::of_entry(key, (self.view.content_type(), &value), caller);
            Some((response?, value))
        });
        Stored {
            entry: self,
            response,
        }
    }

    /// Like [`Self::open`], without a response that earlier settings have stored and these would not.
    pub(super) fn open_for(
        self,
        key: &Key,
        request: &ProxyRequest,
        rules: &KeyRules<'_>,
    ) -> Stored {
        let KeyRules { proxy, .. } = rules;
        let mut stored = self.open(key, request.caller.as_ref());
        let is_copy = stored.is_copy();
        stored.response.take_if(|(response, _)| {
            proxy.holds_credential(rules.http, response.request_text())
                || proxy.stored_account(response.request_text()) != proxy.account(&request.headers)
                || (is_copy && !proxy.allows_copy(key, response, rules.policy))
        });
        stored
    }
}

impl Stored {
    /// Returns the response, if it may be served.
    pub(super) fn live(&self) -> Option<&StoredResponse> {
        let response = self.response.as_ref().filter(|_| self.entry.is_live());
        response.map(|(response, _)| response)
    }

    pub(super) fn is_copy(&self) -> bool {
        is_copy(self.entry.view.content_type())
    }
}

impl OriginCalls {
    /// Reads a key's entry, which may be a pending fill. One that cannot be read counts as absent.
    pub(super) async fn entry(
        &self,
        key: &Key,
        replica: &Replica,
        rules: &KeyRules<'_>,
    ) -> Option<KeyEntry> {
        let failover = &self.flights.failover;
        let pending = failover.pending(replica, key);
        let view = match &pending {
            Some(fill) => fill.view.clone(),
            None => failover.with_known_changes(replica, key, replica.read(key).await.ok()??),
        };
        // The leader's pending fill can be ahead of this node's log time.
        let filled_at = pending.as_ref().map_or(0, |fill| fill.view.changed_at());
        let read_at = replica.now().max(filled_at);
        Some(KeyEntry {
            view: rules.all.judge(key, view, read_at),
            pending,
            read_at,
        })
    }

    /// Like [`Self::entry`], but waits briefly for a commit that may bring one.
    pub(super) async fn entry_after_commit(
        &self,
        key: &Key,
        replica: &Replica,
        rules: &KeyRules<'_>,
    ) -> Option<KeyEntry> {
        if let Some(entry) = self
            .entry(key, replica, rules)
            .await
            .filter(KeyEntry::is_live)
        {
            return Some(entry);
        }
        let deadline = replica.deadline(rules.policy.soft_timeout.max(BRIEF_WAIT));
        let _ = deadline.limit(self.flights.fills().flush_key(key)).await;
        self.entry(key, replica, rules).await
    }

    /// Returns for how long a read could still get the key's present entry, or `None` unless memory tells.
    pub(super) fn entry_reusable_for(
        &self,
        key: &Key,
        replica: &Replica,
        rules: &KeyRules<'_>,
    ) -> Option<Duration> {
        let view = match self.flights.failover.pending(replica, key) {
            Some(fill) => fill.view.clone(),
            None => match replica.in_memory(key) {
                InMemory::Found(view) => view,
                InMemory::Absent => return Some(Duration::ZERO),
                InMemory::Unknown => return None,
            },
        };
        Some(rules.reusable_for(key, view, replica.now()))
    }

    /// Gathers what this node knows about the origin of a caller's request.
    pub(super) fn evidence(
        &self,
        key: &Key,
        request: &ProxyRequest,
        falls_back: bool,
        replica: &Replica,
        rules: &KeyRules<'_>,
        stored: Option<&Stored>,
    ) -> Evidence {
        let KeyRules { proxy, policy, .. } = *rules;
        let fetch = KeyFetch {
            key,
            policy,
            view: stored
                .filter(|stored| stored.entry.is_live())
                .map(|stored| &stored.entry.view),
            request: Some(request),
        };
        let mut evidence = self.flights.breakers.evidence_for_reader(replica, &fetch);
        // The commit of a pending fill must not end its backoff.
        evidence.key_failure = evidence.key_failure.or_else(|| {
            let view = fetch.view?;
            let gate = &self.flights.queues.get(&policy.upstream).gate;
            gate.failures.last_while_pending(key, view)
        });
        let now = replica.now();
        let fallback = stored.filter(|stored| falls_back && stored.live().is_some());
        evidence.overrides_backoff = evidence.key_failure.is_some_and(|failure| match fallback {
            // The origin has answered, and only the commit of its response or withdrawal has failed.
            _ if failure.is_of_commit() || failure.class == FailureClass::NoStore => true,
            Some(stored) => {
                !Fault::of_refusal(&failure, now).allows_stored(proxy, stored.is_copy())
            }
            None => !self.refuses_miss(key, request, rules, &failure),
        });
        // Only the key's own entry shows whether a write has just reached the origin.
        let may_be_written = stored.is_none() && evidence.may_follow_write;
        evidence.is_outside_outage |=
            (!falls_back || may_be_written) && !proxy.breaker_refuses_misses();
        evidence
    }

    /// Returns whether a key's backoff holds back a request for which nothing would be served.
    fn refuses_miss(
        &self,
        key: &Key,
        request: &ProxyRequest,
        rules: &KeyRules<'_>,
        failure: &Failure,
    ) -> bool {
        let KeyRules { proxy, .. } = rules;
        let is_configured = rules.delays_misses(failure.status);
        let is_outage = match failure.class {
            // It may have been a long poll's.
            FailureClass::Timeout => proxy.limits.fetch_timeout.is_some(),
            FailureClass::TooLarge => false,
            _ => !Fault::of_refusal(failure, 0).is_rejection(),
        };
        let is_alike = |last: Bytes| {
            let sent = ProxyRequest::decode(&last);
            sent.is_some_and(|sent| rules.fail_alike(&sent, request, failure.status))
                && StoredResponse::decode(&last).is_none_or(|error| error.matches(request))
        };
        is_configured && is_outage && self.state().errors.get(key).is_none_or(is_alike)
    }

    /// Returns the origin's response that has caused a key's backoff.
    pub(super) fn last_error(&self, key: &Key, failure: &Failure) -> Option<Relayed> {
        let last = self.state().errors.get(key).filter(|_| failure.count > 0)?;
        Some(Relayed::whole(
            StoredResponse::decode(&last)?,
            Disposition::Unshared,
        ))
    }

    /// Returns whether the key's responses are unshareable, as far as this node has seen.
    pub(super) fn is_unshared(
        &self,
        rules: &KeyRules<'_>,
        key: &Key,
        stored: Option<&Stored>,
    ) -> bool {
        rules.proxy.is_unshared(key)
            || self.state().changing.get(key).is_some()
            || stored.map_or_else(|| self.state().is_like_long_poll(key), Stored::is_copy)
    }
}
