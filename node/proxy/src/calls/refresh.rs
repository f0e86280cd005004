//! Runs the flight of a proxy's key that has no caller: a refresh, or a read through another protocol.
//!
//! The flight is one more reader of a call. It ends after `fetch_timeout` like any other, while the call goes on.

use std::sync::atomic::Ordering;

use holdfast_fetch::{
    Failure, FetchOutcome, FetchReport, Need, commands::commit, flight::turn::Turn, queue::Flight,
};
use holdfast_policy::rules::Rules;
use holdfast_proto::{
    Key,
    peer::{CommitFetch, Withdrawn, command::Op, commit_fetch},
    v1::FailureClass,
};
use holdfast_raft::Replica;
use holdfast_telemetry::metrics::upstream::FetchReason;
use holdfast_upstream::http::reverse::{PostBody, ProxyRequest, StoredResponse, key};
use http::HeaderMap;

use super::{
    OriginCalls,
    call::{CallOrder, Purpose},
    entry::{KeyRules, KeyShard},
    table::{Admission, Moment, Outcome, SharedCall},
    wait::is_unchanged,
};

impl OriginCalls {
    /// Returns `None` if the flight's waiters need another flight.
    pub(crate) async fn refresh(
        &self,
        flight: &Flight,
        rules: &Rules,
        reason: FetchReason,
        turn: Turn,
    ) -> Option<FetchReport> {
        let Flight { key, replica, .. } = flight;
        let rules = KeyRules::of(rules, key)?;
        let failed = |class| FetchOutcome::Failed(Failure::unstored(class, 1, replica.now()));
        // Another node's call makes this one needless, and may be waiting for the turn.
        if flight.need() != Need::Newest
            && let Some(other) = self
                .state()
                .claims
                .held_by_other(key, Some(replica.node_id()))
        {
            drop(turn);
            let ended = tokio::time::timeout(rules.http.fetch_timeout(), other.released()).await;
            return ended.err().map(|_| failed(FailureClass::Timeout).into());
        }
        let shard = KeyShard::held_by(replica);
        let arrival = self.moment(&shard);
        let stored = self.entry(key, replica, &rules).await;
        let stored = stored.map(|entry| entry.open(key, None));
        let response = stored.as_ref().and_then(|stored| stored.response.as_ref());
        let response = response.map(|(response, _)| response);
        if response.is_some_and(|stored| {
            rules
                .proxy
                .holds_credential(rules.http, stored.request_text())
        }) {
            let withdrawn = CommitFetch {
                key: key.clone().into(),
                fetch_started_revision: arrival.revision,
                term: flight.term,
                result: Some(commit_fetch::Result::Withdrawn(Withdrawn::default())),
                fetched_by: replica.node_id(),
            };
            let _ = commit(replica, Op::CommitFetch(withdrawn)).await;
            return Some(failed(FailureClass::NoStore).into());
        }
        let Some(request) = request_to_repeat(key, response, &rules) else {
            let failed = FailureClass::Refused.into();
            let queue = self.flights.queues.get(&rules.policy.upstream);
            let live = stored
                .as_ref()
                .filter(|stored| stored.entry.is_live())
                .map(|stored| &stored.entry.view);
            let recorded = queue.gate.failed(
                key,
                live,
                rules.policy,
                &failed,
                replica.now(),
                rand::random(),
            );
            return Some(FetchOutcome::Failed(recorded.failure).into());
        };
        drop(stored);
        let latest = self.state().calls.latest_shared(key);
        let mut known = latest.as_ref().map_or(0, |call| call.number);
        if let Some(latest) = &latest
            && flight.need() != Need::Newest
            && serves_refresh(latest, replica, key, arrival).await
        {
            known -= 1;
        }
        let shared_after = (flight.need() != Need::Newest).then_some(known);
        let mut progress = match self
            .state()
            .admit(key, replica.shard(), &request, 0, shared_after)
        {
            Admission::Joined(call) => {
                drop(turn);
                call.is_awaited.store(true, Ordering::Relaxed);
                if call.progress().is_committing {
                    self.flights.commit_groups.hurry(replica.shard());
                }
                call.subscribe()
            }
            Admission::Started(listed) => {
                listed.call.is_awaited.store(true, Ordering::Relaxed);
                let progress = listed.call.subscribe();
                self.start(CallOrder {
                    listed,
                    shard,
                    planned: None,
                    purpose: Purpose::Refresh(flight.need(), reason),
                    turn: Some(turn),
                });
                progress
            }
        };
        flight.reporter.set_called(arrival.at);
        let ended = progress.wait_for(|progress| {
            progress.report.is_some() || (progress.is_silent && !progress.is_committing)
        });
        let report = ended.await.ok()?.report.clone();
        let report = report.unwrap_or_else(|| failed(FailureClass::Timeout).into());
        match report.outcome {
            FetchOutcome::NotLeading => {
                flight.set_overtaken();
                None
            }
            FetchOutcome::Unstored {
                class: FailureClass::Unspecified,
                ..
            } if !report.is_committing => {
                flight.set_overtaken();
                Some(report)
            }
            _ => Some(report),
        }
    }
}

/// Returns whether a call that is in flight makes a refresh needless.
async fn serves_refresh(call: &SharedCall, replica: &Replica, key: &Key, arrival: Moment) -> bool {
    let progress = call.progress().clone();
    let has_ended =
        progress.report.is_some() || matches!(progress.outcome, Some(Outcome::Failed(..)));
    match progress.start {
        _ if has_ended || progress.is_silent => false,
        Some(start) => is_unchanged(replica, key, &[], start, arrival).await,
        None => true,
    }
}

/// Returns the stored request, or else a plain GET of the key's URL.
fn request_to_repeat(
    key: &Key,
    stored: Option<&StoredResponse>,
    rules: &KeyRules<'_>,
) -> Option<ProxyRequest> {
    let KeyRules { proxy, http, .. } = *rules;
    let of_entry = || {
        let stored = stored?;
        // An earlier release has stored the headers of one call too.
        let request = (stored.request()?)
            .for_refresh(|name| stored.varies_by(name) || proxy.vary_headers.lists(name.as_str()));
        // A client may have Set it, to make a request for which it has no grant.
        let body = request.body.clone().map(PostBody::from);
        let is_read = proxy.is_read(&request.target, &request.headers, body.as_ref());
        (is_read && proxy.may_fill(http, key, &request)).then_some(request)
    };
    let of_key = || {
        let target = str::from_utf8(&key[proxy.name.len()..]).ok()?;
        let request = ProxyRequest::new(target, HeaderMap::new());
        let is_plain = key::check_target(target).is_ok() && !proxy.has_credential(http, &request);
        (is_plain && proxy.is_read(target, &request.headers, None)).then_some(request)
    };
    of_entry().or_else(of_key)
}
