//! The guarantee for outages: a response that was read before is served, and only the first
//! readers wait for a timeout.

use std::{collections::BTreeSet, time::Duration};

use super::{CATCH_UP, Checker, Judged, RECOVERY, TRANSIT, VARIETY, Verdict};
use crate::workloads::proxy::{
    api::{Fate, HARD_TIMEOUT},
    clients::Exchange,
    faults::Scope,
    model::{BYTE_RANGE, REQUEST_ID},
};
use crate::world::FaultKind;

/// The reads through one node that may run into a timeout, one after the other.
const TIMEOUTS_MAX: usize = 3;
/// The longest that a fill waits for others, and for its commit.
const PENDING_MAX: Duration = Duration::from_millis(600);
/// The longest that later reads may wait.
const WAIT_MAX: Duration = Duration::from_millis(1_300);

impl Checker<'_> {
    pub(super) fn check_served(&self, &Judged { exchange, verdict }: &Judged<'_>) {
        let is_refused_later = verdict == Verdict::Failure && self.is_hit(exchange, RECOVERY);
        if exchange.route.is_write || !(self.is_hit(exchange, Duration::ZERO) || is_refused_later) {
            return;
        }
        let earlier = self.earlier_reads(exchange);
        if earlier.is_empty() || self.origin.api.rejection(&exchange.request).is_some() {
            return;
        }
        // Each reason leaves fewer of the earlier reads that must have left a response behind.
        let mut kept = earlier;
        let mut leaves_none = |is_lost: &dyn Fn(&Exchange, usize) -> bool| {
            kept.retain(|(read, version)| !is_lost(read, *version));
            kept.is_empty()
        };
        let deleted_at = self.deleted_at(exchange);
        let own_fault = self.faults_near(exchange, Some(exchange.node)).next();
        let exemptions = [
            ("node_down", self.is_down(exchange)),
            (
                "deleted",
                leaves_none(&|read, _| Some(read.start.time) <= deleted_at),
            ),
            (
                "withdrawn",
                leaves_none(&|_, version| self.is_withdrawn(version, exchange)),
            ),
            (
                "leader_change",
                leaves_none(&|read, _| self.is_cluster_disturbed(read)),
            ),
            (
                "pending",
                leaves_none(&|read, _| self.may_lack_fill(read, exchange)),
            ),
            ("not_replicated", own_fault.is_some() && self.is_placed),
        ];
        if !self.applies("outage_reads", &exemptions) {
            return;
        }
        if verdict != Verdict::Failure {
            return self.check_wait(exchange);
        }
        let kind = match exchange.response.as_ref().map(|response| response.status()) {
            Ok(200) => "graphql_failure_served",
            Ok(403) => "throttled_by_403",
            _ if self.is_cluster_disturbed(exchange) => "not_served_in_a_leader_change",
            _ => "not_served",
        };
        let (read, _) = kept[kept.len() - 1];
        self.violation("outage", kind, format_args!("{exchange}, after {read}"));
    }

    fn check_wait(&self, exchange: &Exchange) {
        let hang = self.origin.outages.iter().find(|outage| {
            outage.failure.causes_timeouts()
                && outage.scope == Scope::Whole
                && outage.time.contains(&exchange.start.time)
        });
        let Some(hang) = hang else {
            return;
        };
        // A new leader or a restarted node has to learn of the hang again. So do the readers of entries
        // that a node invalidates once it is back.
        let faults = self.faults.iter().filter_map(|fault| fault.end);
        let faults = faults.filter(|end| *end < exchange.start);
        let since = faults.fold(hang.time.start, |since, end| since.max(end.time + CATCH_UP));
        let timeouts = self.history.iter().filter(|other| {
            let other = other.exchange;
            other.has_cache_status("STALE_ON_ERROR")
                && other.route.latency <= HARD_TIMEOUT
                && other.node == exchange.node
                // The holder of each shard learns of a hang by itself.
                && (!self.is_placed || other.request == exchange.request)
                && since < other.start.time
                && other.end.time + TRANSIT < exchange.start.time
                && other.duration() > WAIT_MAX
        });
        let timeouts = Vec::from_iter(timeouts.map(|other| other.exchange));
        // A request on an open connection to an unreachable origin merely hangs.
        let has_failed_to_connect = self.history.iter().any(
            |&Judged {
                 exchange: other, ..
             }| {
                let response = other.response.as_ref();
                other.node == exchange.node
                    && since < other.start.time
                    && other.end.time < exchange.start.time
                    && other.duration() > WAIT_MAX
                    && response.is_ok_and(|response| response.body.contains(r#""class":"CONNECT""#))
            },
        );
        let is_first = timeouts.len() < TIMEOUTS_MAX
            || !(has_failed_to_connect || resembles(exchange, &timeouts));
        // Once the hang has ended, a read that gets a new response has waited for a working origin.
        let waited_until = if exchange.has_cache_status("STALE_ON_ERROR") {
            exchange.end.time
        } else {
            exchange.end.time.min(hang.time.end)
        };
        let has_waited = waited_until > exchange.start.time + WAIT_MAX;
        let exemptions = [
            ("leader_change", self.is_cluster_disturbed(exchange)),
            ("first_readers", has_waited && is_first),
        ];
        if self.applies("waits", &exemptions) && has_waited {
            self.violation("outage", "waits_again", exchange);
        }
    }

    /// Returns true if a fault has hit a read's response while it was a pending fill, so that the `later` request
    /// may not find it. The reader's node keeps it, if that holds the shard, and hands it to the next leader.
    fn may_lack_fill(&self, read: &Exchange, later: &Exchange) -> bool {
        self.faults.iter().any(|fault| {
            let is_abrupt = !matches!(fault.kind, FaultKind::Restart | FaultKind::Transfer);
            if !is_abrupt
                || !(read.end.time..read.end.time + PENDING_MAX).contains(&fault.start.time)
            {
                return false;
            }
            let has_hit_reader = self.is_placed || fault.nodes.contains(&read.node);
            let handed_over_by = match fault.end {
                _ if !has_hit_reader && later.node == read.node => return false,
                _ if !has_hit_reader => fault.start.time + CATCH_UP,
                Some(end) if fault.kind != FaultKind::Crash => end.time + CATCH_UP,
                _ => return true,
            };
            later.start.time < handed_over_by
        })
    }

    /// Returns the same requests that got a good response before this one, with their versions.
    fn earlier_reads(&self, exchange: &Exchange) -> Vec<(&Exchange, usize)> {
        let reads = self.history.iter().filter_map(|other| {
            let (read, Verdict::Answer(version, Fate::Present)) = (other.exchange, other.verdict)
            else {
                return None;
            };
            let is_same = read.route.resource == exchange.route.resource
                && read.end.time + TRANSIT < exchange.start.time
                && read.request == exchange.request;
            (is_same && self.is_storable(read) && !self.is_sent_narrow(read))
                .then_some((read, version))
        });
        reads.collect()
    }

    /// Returns true if the origin got the client's own range or validator, and so sent no whole response.
    fn is_sent_narrow(&self, read: &Exchange) -> bool {
        let response = read.response.as_ref();
        let name = match response.map(|response| response.status()) {
            Ok(206) if read.request.header("range") == Some(BYTE_RANGE) => "range",
            Ok(304) => "if-none-match",
            _ => return false,
        };
        let id = read.id.to_string();
        read.has_cache_status("fwd=miss")
            && self.origin.requests.borrow().iter().any(|(_, call)| {
                call.header(REQUEST_ID) == Some(id.as_str())
                    && call.header(name) == read.request.header(name)
            })
    }

    /// Returns false for a response that is too large, or that is late and states no lifetime, as a long poll's.
    fn is_storable(&self, read: &Exchange) -> bool {
        let api = &self.origin.api;
        let endpoint = &api.endpoints[read.route.resource.endpoint];
        let has_lifetime = endpoint.cache_control.is_some() && !endpoint.lifetime.is_zero();
        // A hang makes a quick response late too.
        let is_late = read.route.latency > HARD_TIMEOUT
            || (read.duration() > HARD_TIMEOUT && read.has_cache_status("fwd=bypass"));
        !api.is_large(&read.route) && (!is_late || has_lifetime)
    }

    /// Returns the last time at which a PUT to the exact URL may have deleted a response for `read`.
    fn deleted_at(&self, read: &Exchange) -> Option<Duration> {
        let url = |one: &Exchange| (one.route.resource.endpoint, one.route.resource.id);
        let writes = self.history.iter().map(|judged| judged.exchange);
        let writes = writes.filter(|write| {
            write.route.is_write
                && url(write) == url(read)
                && write.start < read.end
                && write.request.method() == "PUT"
                && write.request.target() == read.request.target()
                && !write.response.as_ref().is_ok_and(|one| one.status() >= 400)
        });
        // A node that is cut off deletes the response once it is back.
        let done_at = |write: &Exchange| {
            let ends = self.faults_near(write, None).filter_map(|fault| fault.end);
            ends.fold(write.end.time, |done, end| done.max(end.time + CATCH_UP))
        };
        writes.map(done_at).max()
    }

    /// Returns true if the origin has answered with something else since that version.
    fn is_withdrawn(&self, version: usize, later: &Exchange) -> bool {
        self.origin.versions(later.route.resource, |all| {
            let mut since = all[version..].iter();
            since.any(|one| one.fate != Fate::Present && one.since <= later.end.time)
        })
    }
}

/// Returns true if a read is like those that have timed out: one had its headers, and each other part
/// has timed out with the same value or with several.
fn resembles(read: &Exchange, timeouts: &[&Exchange]) -> bool {
    fn parts(read: &Exchange) -> [&str; 4] {
        let target = &read.request.target()[1..];
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (endpoint, id) = path.split_once('/').unwrap_or((path, ""));
        [endpoint, id, query, &read.request.body]
    }
    let has_headers = |other: &&Exchange| other.request.headers == read.request.headers;
    timeouts.iter().any(has_headers)
        && parts(read).into_iter().enumerate().all(|(index, own)| {
            let values = BTreeSet::from_iter(timeouts.iter().map(|other| parts(other)[index]));
            values.contains(own) || values.len() >= VARIETY
        })
}
