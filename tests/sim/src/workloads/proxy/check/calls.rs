//! The guarantee for the origin: a request reaches it once, as it was sent.

use std::{collections::BTreeMap, time::Duration};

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
        let mut calls_by_id = BTreeMap::<&str, Vec<&Message>>::new();
        for (_, call) in requests.iter() {
            match call.header(REQUEST_ID) {
                Some(id) => calls_by_id.entry(id).or_default().push(call),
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
            if let Some(call) = calls.iter().find(|call| !is_same(call, &exchange.request)) {
                self.violation("one_call", "altered", format_args!("{exchange}, as {call}"));
            }
            if calls.len() > self.calls_max(exchange) {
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
            let calls = requests.iter().filter(|(at, _)| time.contains(at)).count();
            if calls > sent.len() {
                let details =
                    format_args!("{calls} calls for {} requests in {outage:?}", sent.len());
                self.violation("one_call", "added_load", details);
            }
        }
    }

    /// Returns how often a request may reach the origin. Only a read is ever sent again.
    fn calls_max(&self, exchange: &Exchange) -> usize {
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
                && outage.time.start <= to + exchange.route.latency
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
