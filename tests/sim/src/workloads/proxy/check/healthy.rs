//! The guarantees for requests that the origin would answer: no added failure, no foreign answer,
//! and bounded age, which includes that reads do not go backwards.

use std::{collections::BTreeSet, io::ErrorKind::UnexpectedEof, time::Duration};

use super::{CATCH_UP, Checker, Judged, RECOVERY, TRANSIT, VARIETY, Verdict};
use crate::{
    workloads::proxy::{
        api::{Fate, HARD_TIMEOUT},
        clients::Exchange,
        faults::{Outage, Scope},
        model::TICKET,
    },
    world::FaultKind,
};

/// The default `min_refresh_interval`, for which any response may be reused.
const REUSE: Duration = Duration::from_secs(1);
/// For this long after a timeout, a read may wait only `SHORT_WAIT` for its fetch.
const DOUBT: Duration = Duration::from_secs(60);
const SHORT_WAIT: Duration = Duration::from_secs(1);

impl Checker<'_> {
    pub(super) fn check_success(&self, &Judged { exchange, verdict }: &Judged<'_>) {
        let exemptions = [
            ("outage", self.is_hit(exchange, Duration::ZERO)),
            ("node_down", self.is_down(exchange)),
        ];
        if !self.applies("successes", &exemptions) {
            return;
        }
        let mut outages = self.origin.outages.iter();
        let is_beside_outage = outages.any(|outage| {
            (outage.time.start..outage.time.end + RECOVERY).contains(&exchange.end.time)
        });
        let circumstances = [
            ("slow_read", exchange.route.latency > HARD_TIMEOUT),
            ("leader_change", self.is_cluster_disturbed(exchange)),
            ("beside_an_outage", is_beside_outage),
        ];
        for (name, _) in circumstances.iter().filter(|(_, holds)| *holds) {
            self.count(&format!("successes.checked.{name}"));
        }
        if verdict == Verdict::Failure {
            let circumstance = circumstances.iter().find(|(_, holds)| *holds);
            let kind = match exchange.response.as_ref().map(|response| response.status()) {
                Ok(401) => "lost_credential",
                Ok(400) => "rejection_of_another",
                Ok(429) => "overloaded",
                Ok(503) => "refused",
                Err(error)
                    if error.kind() == UnexpectedEof && self.is_cluster_disturbed(exchange) =>
                {
                    "cut_in_a_leader_change"
                }
                _ => circumstance.map_or("all_healthy", |&(name, _)| name),
            };
            self.violation("no_added_failure", kind, exchange);
        }
    }

    pub(super) fn check_identity(&self, &Judged { exchange, verdict }: &Judged<'_>) {
        if verdict != Verdict::Failure
            && self.applies("answers", &[])
            && let Verdict::Foreign(part) = verdict
        {
            self.violation("no_foreign_answer", part, exchange);
        }
    }

    /// Requires that a ticket reaches only the caller for which it was made, unless it is marked as stale. The
    /// other checks decide when a stale response may be served.
    pub(super) fn check_ticket(&self, &Judged { exchange, .. }: &Judged<'_>) {
        let response = exchange.response.as_ref().ok();
        if let Some(ticket) = response.and_then(|response| response.header(TICKET))
            && !exchange.has_cache_status("STALE")
            && self.applies("tickets", &[])
            && ticket != exchange.id.to_string()
        {
            let details = format_args!("{exchange}, with the ticket of #{ticket}");
            self.violation("no_foreign_answer", "ticket", details);
        }
    }

    /// Counts only reads for which the origin has had a version that is now too old.
    pub(super) fn check_age(&self, &Judged { exchange, verdict }: &Judged<'_>) {
        let (Verdict::Answer(version, fate), false) = (verdict, exchange.route.is_write) else {
            return;
        };
        let Some(fetch) = self.fetching_read(exchange) else {
            return;
        };
        let limit = self.age_limit(exchange, fate);
        let (oldest, current) = self.origin.versions(exchange.route.resource, |all| {
            let oldest = all.partition_point(|one| one.since + limit < fetch.start.time);
            let oldest = oldest.saturating_sub(1);
            (oldest, all[oldest].fate)
        });
        let exemptions = [
            ("outage", self.is_hit(exchange, Duration::ZERO)),
            ("recovery", self.is_hit(exchange, RECOVERY)),
            ("short_wait", self.may_stop_waiting(exchange)),
            ("node_down", self.is_down(exchange)),
            ("timeout", self.may_time_out_by_a_freeze(exchange)),
        ];
        if oldest > 0 && self.applies("ages", &exemptions) && version < oldest {
            let kind = match current {
                Fate::Status(_) => "hidden_status",
                Fate::GraphqlNotFound => "hidden_not_found",
                Fate::HashForgotten => "hidden_forgotten_hash",
                Fate::Present if fate != Fate::Present => "old_error",
                Fate::Present if self.is_cluster_disturbed(exchange) => "leader_change",
                Fate::Present => "old_value",
            };
            let details = format_args!("{exchange}, but version {oldest} is over {limit:?} old");
            self.violation("bounded_age", kind, details);
        }
    }

    /// Counts only reads for which the limit on age would allow a version from before the write.
    pub(super) fn check_own_write(&self, &Judged { exchange, verdict }: &Judged<'_>) {
        let (Verdict::Answer(version, fate), false) = (verdict, exchange.route.is_write) else {
            return;
        };
        let Some(fetch) = self.fetching_read(exchange) else {
            return;
        };
        let writes = self.history.iter().filter_map(|other| {
            let Exchange { route, end, .. } = other.exchange;
            let is_earlier = route.resource == exchange.route.resource && *end < fetch.start;
            match other.verdict {
                Verdict::Answer(written, _) if route.is_write && is_earlier => {
                    Some((written, other.exchange))
                }
                _ => None,
            }
        });
        let Some((written, write)) = writes.max_by_key(|(written, _)| *written) else {
            return;
        };
        let is_recent = fetch.start.time < write.end.time + self.age_limit(exchange, fate);
        let is_unhealthy = self.is_node_unhealthy(exchange) || self.is_node_unhealthy(write);
        // Only a failure after the write counts. A call from the end of a hang can time out much later.
        let since_write = exchange.start.time - write.start.time;
        let may_time_out = self.origin.outages.iter().any(|outage| {
            outage.failure.causes_timeouts()
                && outage.hits(&exchange.route)
                && (outage.time.end..outage.time.end + HARD_TIMEOUT).contains(&write.start.time)
        });
        let is_hit = self.is_hit(exchange, RECOVERY.min(since_write))
            || (may_time_out && self.is_hit(exchange, RECOVERY));
        let exemptions = [
            ("outage", is_hit),
            ("short_wait", self.may_stop_waiting(exchange)),
            ("unhealthy_node", is_unhealthy),
        ];
        if is_recent && self.applies("own_writes", &exemptions) && version < written {
            let endpoint = &self.origin.api.endpoints[exchange.route.resource.endpoint];
            let kind = if self.is_hit(exchange, RECOVERY) {
                "write_after_an_outage"
            } else if self.is_cluster_disturbed(write) {
                "write_in_a_leader_change"
            } else if endpoint.style.is_graphql() {
                "mutation"
            } else if write.request.target() == exchange.request.target() {
                "write_to_the_url"
            } else {
                "write_with_another_query"
            };
            let details = format_args!("{exchange}, after {write}");
            self.violation("bounded_age", kind, details);
        }
    }

    /// Counts only reads that follow the same request, once that has seen a change.
    pub(super) fn check_order(&self, &Judged { exchange, verdict }: &Judged<'_>) {
        let (Verdict::Answer(version, _), false) = (verdict, exchange.route.is_write) else {
            return;
        };
        let earlier = self.history.iter().filter_map(|other| {
            let (read, Verdict::Answer(seen @ 1.., _)) = (other.exchange, other.verdict) else {
                return None;
            };
            // Another node applies a commit a moment later.
            let is_earlier = if read.node == exchange.node && !self.is_placed {
                read.end < exchange.start
            } else {
                read.end.time + TRANSIT < exchange.start.time
            };
            let is_same =
                read.route.resource == exchange.route.resource && read.request == exchange.request;
            (is_earlier && is_same).then_some((seen, read))
        });
        let Some((seen, read)) = earlier.max_by_key(|(seen, _)| *seen) else {
            return;
        };
        let has_timed_out =
            exchange.route.latency > HARD_TIMEOUT && exchange.has_cache_status("STALE");
        let exemptions = [
            ("outage", self.is_hit(exchange, RECOVERY)),
            ("short_wait", self.may_stop_waiting(exchange)),
            (
                "timeout",
                has_timed_out || self.may_time_out_by_a_freeze(exchange),
            ),
            (
                "leader_change",
                self.is_cluster_disturbed(exchange) || self.is_cluster_disturbed(read),
            ),
        ];
        if self.applies("orders", &exemptions) && version < seen {
            self.violation(
                "bounded_age",
                "goes_back",
                format_args!("{exchange}, after {read}"),
            );
        }
    }

    /// Returns the read whose call this one must reflect. A slow read may leave with the stored response, which
    /// is then the late result of the same request's last call, if nothing has kept that from being stored.
    fn fetching_read<'a>(&'a self, exchange: &'a Exchange) -> Option<&'a Exchange> {
        let latency = exchange.route.latency;
        if latency <= HARD_TIMEOUT || !exchange.has_cache_status("STALE") {
            return Some(exchange);
        }
        let reads = self.history.iter().rev().map(|judged| judged.exchange);
        let mut reads = reads.filter(|read| read.request == exchange.request);
        let stored_by = |read: &Exchange| read.start.time + latency + REUSE;
        let read = reads.find(|read| stored_by(read) < exchange.start.time)?;
        let is_disturbed = self.faults.iter().any(|fault| {
            let from = read.start.time.saturating_sub(CATCH_UP);
            fault.overlaps(from, exchange.end.time, FaultKind::ALL)
        });
        let is_hit = self.origin.outages.iter().any(|outage| {
            outage.time.start < stored_by(read) && read.start.time < outage.time.end + RECOVERY
        });
        let is_overtaken = self.history.iter().any(|other| {
            let Exchange {
                route, start, end, ..
            } = other.exchange;
            route.is_write
                && route.resource.endpoint == read.route.resource.endpoint
                && read.start < *end
                && start.time < stored_by(read)
        });
        (!is_disturbed && !is_hit && !is_overtaken).then_some(read)
    }

    /// Returns true if the read got an old response after a call may have timed out because its node was
    /// frozen. With placement, any node may serve the read.
    fn may_time_out_by_a_freeze(&self, exchange: &Exchange) -> bool {
        let from = exchange.start.time.saturating_sub(doubted_for(exchange));
        exchange.has_cache_status("STALE_ON_ERROR")
            && self.faults.iter().any(|fault| {
                (self.is_placed || fault.nodes.contains(&exchange.node))
                    && fault.overlaps(from, exchange.end.time, &[FaultKind::Pause])
            })
    }

    /// Returns true if one caller or tenant has hung with so many sets of headers that any other is like them.
    fn hangs_for_any_headers(&self, outage: &Outage, until: Duration) -> bool {
        let exchanges = self.history.iter().map(|judged| judged.exchange);
        let hung = exchanges.filter(|one| {
            outage.hits(&one.route)
                && (outage.time.start..until.min(outage.time.end)).contains(&one.start.time)
        });
        matches!(outage.scope, Scope::Caller(_) | Scope::Tenant(_))
            && BTreeSet::from_iter(hung.map(|one| &one.request.headers)).len() >= VARIETY
    }

    /// Returns true if a slow read follows a hang of requests like it, so that it may not have waited for its fetch.
    fn may_stop_waiting(&self, exchange: &Exchange) -> bool {
        let follows = |outage: &Outage| {
            outage.failure.causes_timeouts()
                && (outage.time.start..outage.time.end + DOUBT).contains(&exchange.start.time)
                && (outage.hits(&exchange.route)
                    || outage.scope == Scope::OddIds
                    || self.hangs_for_any_headers(outage, exchange.start.time))
        };
        is_slow(exchange) && self.origin.outages.iter().any(follows)
    }

    fn age_limit(&self, exchange: &Exchange, fate: Fate) -> Duration {
        let api = &self.origin.api;
        let endpoint = &api.endpoints[exchange.route.resource.endpoint];
        let reusable_for = match fate {
            Fate::Status(_) if !endpoint.errors_have_lifetime => api.ttl + api.stale_window,
            _ => endpoint.lifetime + endpoint.stale_window,
        };
        reusable_for + exchange.route.latency + TRANSIT + REUSE
    }
}

fn is_slow(exchange: &Exchange) -> bool {
    exchange.route.latency.max(exchange.duration()) + TRANSIT >= SHORT_WAIT
}

/// Returns for how long a timeout can keep the read from waiting for its fetch.
fn doubted_for(exchange: &Exchange) -> Duration {
    if is_slow(exchange) { DOUBT } else { RECOVERY }
}
