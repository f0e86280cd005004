//! The guarantee for the origin: a request reaches it once, as it was sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{CATCH_UP, Checker, TRANSIT};
use crate::{
    workloads::proxy::{
        clients::Exchange,
        faults::{Failure, Scope},
        model::{BYTE_RANGE, REQUEST_ID},
        wire::Message,
    },
    world::FaultKind,
};

/// The time that the proxy has to notice that the origin is down, and to stop refreshing.
const DETECTION: Duration = Duration::from_secs(6);
/// In an outage with fewer requests after that time, the breaker's probes can outnumber them.
const REQUESTS_MIN: usize = 40;

impl Checker<'_> {
    pub(super) fn check_calls(&self) {
        let requests = self.origin.requests.borrow();
        let mut calls_by_id = BTreeMap::<&str, Vec<(Duration, &Message)>>::new();
        for (at, call) in requests.iter() {
            match call.header(REQUEST_ID) {
                Some(id) => calls_by_id.entry(id).or_default().push((*at, call)),
                None if self.origin.api.route(call).is_write => {
                    self.violation("one_call", "write_without_its_id", call);
                }
                None => {}
            }
        }
        for exchange in self.history.iter().map(|judged| judged.exchange) {
            let Some(calls) = calls_by_id.get(exchange.id.to_string().as_str()) else {
                continue;
            };
            self.applies("calls", &[]);
            if let Some((_, call)) = calls
                .iter()
                .find(|(_, call)| !is_same(call, &exchange.request))
            {
                self.violation("one_call", "altered", format_args!("{exchange}, as {call}"));
            }
            let last_repeated = calls.iter().rev().nth(1);
            if last_repeated.is_some_and(|(at, _)| calls.len() > self.calls_max(exchange, *at)) {
                let kind = if exchange.route.is_write {
                    "write_repeated"
                } else {
                    "read_repeated"
                };
                let details = format_args!("{exchange}, in {} calls", calls.len());
                self.violation("one_call", kind, details);
            }
        }
    }

    /// Requires that an origin that is wholly down gets no more calls, refreshes included, than it would directly.
    pub(super) fn check_load(&self) {
        for outage in &self.origin.outages {
            let time = outage.time.start + DETECTION..outage.time.end;
            let exchanges = self.history.iter().map(|judged| judged.exchange);
            let sent = Vec::from_iter(exchanges.filter(|one| time.contains(&one.start.time)));
            let is_seen = !matches!(outage.failure, Failure::Refuse | Failure::Unreachable);
            if outage.scope != Scope::Whole || !is_seen || sent.len() < REQUESTS_MIN {
                continue;
            }
            let is_disturbed = sent.iter().any(|one| self.is_cluster_disturbed(one));
            if !self.applies("whole_outages", &[("leader_change", is_disturbed)]) {
                continue;
            }
            for _ in &sent {
                self.count("whole_outages.checked.reads");
            }
            let requests = self.origin.requests.borrow();
            // The call of an earlier request may have been queued. The origin would have got it directly too.
            let ids = BTreeSet::from_iter(sent.iter().map(|one| one.id.to_string()));
            let is_counted =
                |call: &Message| call.header(REQUEST_ID).is_none_or(|id| ids.contains(id));
            let calls = requests
                .iter()
                .filter(|(at, call)| time.contains(at) && is_counted(call));
            let calls = calls.count();
            if calls > sent.len() {
                let details =
                    format_args!("{calls} calls for {} requests in {outage:?}", sent.len());
                self.violation("one_call", "added_load", details);
            }
        }
    }

    /// Returns how often a request may reach the origin. Only a read is ever sent again.
    /// `repeated_at` is the arrival of the call before the last.
    fn calls_max(&self, exchange: &Exchange, repeated_at: Duration) -> usize {
        if exchange.route.is_write {
            return 1;
        }
        let from = exchange.start.time;
        let to = exchange.end.time + TRANSIT;
        // A call may go on after its reader has left with a stored response.
        let is_dropped = self.origin.outages.iter().any(|outage| {
            let is_head = outage.failure == Failure::CutBody && exchange.request.method() == "HEAD";
            (outage.failure.drops_connections() || is_head)
                && outage.hits(&exchange.route)
                && outage.time.start <= to.max(repeated_at) + exchange.route.latency
                && from <= outage.time.end
        });
        let lost_nodes = self.faults.iter().filter(|fault| {
            fault.kind != FaultKind::Transfer
                && fault.overlaps(from.saturating_sub(CATCH_UP), to, FaultKind::ALL)
        });
        let is_widened_in_vain = exchange.request.header("range") == Some(BYTE_RANGE)
            && self.origin.api.is_large(&exchange.route);
        (1 + usize::from(is_dropped)) * (1 + lost_nodes.count() + usize::from(is_widened_in_vain))
    }
}

/// Returns true if a call is the client's request. It may ask for the whole response, or revalidate a stored one.
fn is_same(call: &Message, request: &Message) -> bool {
    let has_header = |(name, value): (&String, &String)| {
        matches!(name.as_str(), "host" | "if-none-match")
            || call
                .header(name)
                .map_or(value == BYTE_RANGE, |sent| sent == value)
    };
    call.method() == request.method()
        && call.target() == request.target()
        && call.body == request.body
        && request.headers.iter().all(has_header)
}
