//! Checks a run's history against the five guarantees, and counts what each of them covered.
//!
//! The checks know only what the clients and the origin saw, and which faults were injected.

mod calls;
mod healthy;
mod outage;

use std::{cell::RefCell, collections::BTreeMap, fmt::Display, time::Duration};

use super::{
    api::{Fate, UPSTREAM_KEY},
    clients::Exchange,
    faults::{Failure, Scope},
    model::{label_part, narrow},
    origin::Origin,
};
use crate::world::{Fault, FaultKind, NodeId, World};

/// The least that each counter must reach per 10 seeds.
pub(super) const MINIMUMS: &[(&str, u64)] = &[
    ("proxy_successes.checked", 4000),
    ("proxy_successes.checked.beside_an_outage", 1200),
    ("proxy_successes.checked.leader_change", 200),
    ("proxy_successes.checked.slow_read", 200),
    ("proxy_answers.checked", 6000),
    ("proxy_tickets.checked", 200),
    ("proxy_ages.checked", 2000),
    ("proxy_own_writes.checked", 900),
    ("proxy_orders.checked", 1500),
    ("proxy_outage_reads.checked", 600),
    ("proxy_waits.checked", 40),
    ("proxy_calls.checked", 4000),
    ("proxy_whole_outages.checked.reads", 20),
];
/// The highest percentage of a check that each reason may exempt.
pub(crate) const CEILINGS: &[(&str, u64)] = &[
    ("proxy_successes.exempt.outage", 45),
    ("proxy_successes.exempt.node_down", 3),
    ("proxy_ages.exempt.outage", 45),
    ("proxy_ages.exempt.recovery", 30),
    ("proxy_ages.exempt.short_wait", 20),
    ("proxy_ages.exempt.node_down", 3),
    ("proxy_ages.exempt.timeout", 3),
    ("proxy_own_writes.exempt.outage", 20),
    ("proxy_own_writes.exempt.short_wait", 20),
    ("proxy_own_writes.exempt.unhealthy_node", 20),
    ("proxy_orders.exempt.outage", 55),
    ("proxy_orders.exempt.short_wait", 20),
    ("proxy_orders.exempt.timeout", 15),
    ("proxy_orders.exempt.leader_change", 20),
    ("proxy_outage_reads.exempt.node_down", 3),
    ("proxy_outage_reads.exempt.deleted", 25),
    ("proxy_outage_reads.exempt.withdrawn", 35),
    ("proxy_outage_reads.exempt.leader_change", 15),
    ("proxy_outage_reads.exempt.pending", 3),
    ("proxy_outage_reads.exempt.not_replicated", 10),
    ("proxy_waits.exempt.leader_change", 45),
    ("proxy_waits.exempt.first_readers", 60),
];

/// How long after an outage the requests that it hit may still get old responses.
const RECOVERY: Duration = Duration::from_secs(11);
/// Covers the network's latency, and a commit.
const TRANSIT: Duration = Duration::from_millis(100);
/// How long a node may take to catch up after its fault, and the others to elect a leader.
const CATCH_UP: Duration = Duration::from_secs(3);
/// Once this many values of one part of a request have timed out, any other value is like them.
const VARIETY: usize = 3;
const STOPS_NODE: &[FaultKind] = &[FaultKind::Crash, FaultKind::Restart, FaultKind::Pause];

struct Checker<'a> {
    origin: &'a Origin,
    history: Vec<Judged<'a>>,
    faults: Vec<Fault>,
    is_placed: bool,
    counts: RefCell<BTreeMap<String, u64>>,
    /// The number of violations of each kind, and the first of them.
    violations: RefCell<BTreeMap<String, (u64, String)>>,
}

/// An exchange, and what its response was.
struct Judged<'a> {
    exchange: &'a Exchange,
    verdict: Verdict,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// The API's answer to this request, at a version of the resource.
    Answer(usize, Fate),
    /// The API's rejection of this request.
    Rejection,
    /// An answer that differs from any to this request in the named part.
    Foreign(&'static str),
    Failure,
}

/// Reports one violation for each kind that the history has.
pub(super) fn run(world: World, origin: &Origin, history: &[Exchange], is_direct: bool) {
    let judged = history.iter().map(|exchange| Judged {
        exchange,
        verdict: verdict(origin, exchange),
    });
    let checker = Checker {
        origin,
        history: judged.collect(),
        faults: world.faults(),
        is_placed: world.plan().placement.is_some(),
        counts: RefCell::default(),
        violations: RefCell::default(),
    };
    for judged in &checker.history {
        checker.check_success(judged);
        checker.check_identity(judged);
        checker.check_ticket(judged);
        checker.check_age(judged);
        checker.check_own_write(judged);
        checker.check_order(judged);
        if !is_direct {
            checker.check_served(judged);
        }
    }
    if !is_direct {
        checker.check_calls();
        checker.check_load();
    }
    for (name, count) in checker.counts.take() {
        world.add(format!("proxy_{name}").leak(), count);
    }
    for (kind, (count, first)) in checker.violations.take() {
        world.count(format!("proxy_seeds_that_violate.{kind}").leak());
        world.violation(format_args!("{kind}, {count} times, first: {first}"));
    }
}

fn verdict(origin: &Origin, exchange: &Exchange) -> Verdict {
    let request = &exchange.request;
    let Ok(response) = &exchange.response else {
        return Verdict::Failure;
    };
    let is_unchanged = response.status() == 304;
    let version = if is_unchanged {
        request
            .header("if-none-match")
            .map(|tag| tag.trim_matches('"'))
    } else {
        label_part(response, "version")
    };
    let Some(version) = version.and_then(|text| text.parse::<usize>().ok()) else {
        let rejection = origin.api.rejection(request);
        return match rejection.map(|due| narrow(request, due)) {
            Some(due) if (due.status(), &due.body) == (response.status(), &response.body) => {
                Verdict::Rejection
            }
            _ if is_unchanged => Verdict::Foreign("status"),
            _ => Verdict::Failure,
        };
    };
    let known = origin.versions(exchange.route.resource, |all| all.get(version).copied());
    let known = known.filter(|known| known.since <= exchange.end.time);
    let fate = known.map_or(Fate::Present, |known| known.fate);
    if is_unchanged {
        return Verdict::Answer(version, fate);
    }
    let mut due = origin.api.answer(request, version, fate);
    // A server may ignore a range.
    if response.status() != 200 || request.method() == "HEAD" {
        due = narrow(request, due);
    }
    let mut parts = ["resource", "page", "tenant", "caller"].into_iter();
    match parts.find(|part| label_part(response, part) != label_part(&due, part)) {
        Some(part) => Verdict::Foreign(part),
        None if known.is_none() || response.body != due.body => Verdict::Foreign("body"),
        None if response.status() != due.status() => Verdict::Foreign("status"),
        None if response.header("content-type") != due.header("content-type") => {
            Verdict::Foreign("content_type")
        }
        None => Verdict::Answer(version, fate),
    }
}

impl Checker<'_> {
    /// Counts a case of `check`, and returns true unless one of the reasons exempts it.
    fn applies(&self, check: &str, exemptions: &[(&str, bool)]) -> bool {
        let reason = exemptions.iter().find(|(_, holds)| *holds);
        self.count(check);
        self.count(&match reason {
            Some((reason, _)) => format!("{check}.exempt.{reason}"),
            None => format!("{check}.checked"),
        });
        reason.is_none()
    }

    fn count(&self, name: &str) {
        *self.counts.borrow_mut().entry(name.into()).or_default() += 1;
    }

    fn violation(&self, guarantee: &str, kind: &str, details: impl Display) {
        let mut violations = self.violations.borrow_mut();
        let entry = violations.entry(format!("{guarantee}.{kind}"));
        entry.or_insert_with(|| (0, details.to_string())).0 += 1;
    }

    /// Returns true if an outage hit such requests during this one, or up to `before` earlier.
    fn is_hit(&self, exchange: &Exchange, before: Duration) -> bool {
        self.origin.outages.iter().any(|outage| {
            let overlaps = |after| {
                outage.time.start <= exchange.end.time
                    && exchange.start.time <= outage.time.end + after + TRANSIT
            };
            // The upstream's credential obeys a `Retry-After` for its endpoint, and for all if several send one.
            let is_held = matches!(outage.failure, Failure::RetryAfter(403 | 429, seconds)
                if overlaps(Duration::from_secs(seconds)))
                && exchange.route.is_shared()
                && !matches!(outage.scope, Scope::Caller(key) if key != UPSTREAM_KEY)
                && !matches!(outage.scope, Scope::Endpoint(_) if !outage.hits(&exchange.route));
            is_held || outage.hits(&exchange.route) && overlaps(before)
        })
    }

    /// Returns true if the node's process did not run throughout the request.
    fn is_down(&self, exchange: &Exchange) -> bool {
        let (from, to) = (exchange.start.time, exchange.end.time);
        let mut faults = self.faults.iter();
        faults.any(|one| one.nodes.contains(&exchange.node) && one.overlaps(from, to, STOPS_NODE))
    }

    /// Returns the faults of `node`, or of any node, from which it may not have recovered at some
    /// time during the request.
    fn faults_near(
        &self,
        exchange: &Exchange,
        node: Option<NodeId>,
    ) -> impl Iterator<Item = &Fault> {
        let (from, to) = (
            exchange.start.time.saturating_sub(CATCH_UP),
            exchange.end.time,
        );
        self.faults.iter().filter(move |fault| {
            let is_there = |node| fault.nodes.contains(&node) && fault.kind != FaultKind::Transfer;
            node.is_none_or(is_there) && fault.overlaps(from, to, FaultKind::ALL)
        })
    }

    fn is_node_unhealthy(&self, exchange: &Exchange) -> bool {
        let mut faults = self.faults_near(exchange, Some(exchange.node));
        faults.next().is_some()
    }

    fn is_cluster_disturbed(&self, exchange: &Exchange) -> bool {
        self.faults_near(exchange, None).next().is_some()
    }
}
