//! A request has the same response, metrics, log lines and rate-limit charge on every route.
//!
//! Each row of the table runs once per route on two followers, one with `logging.requests: errors`
//! and one with `on`, and on a node that holds none of the keys' shards. Each run has its own keys and
//! its own rate-limited client.

mod routes;
mod testbed;

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use holdfast_proto::reason;
use holdfast_tests::cluster::PATIENCE;

use self::{
    routes::Route,
    testbed::{Testbed, Topology},
};

#[rustfmt::skip]
const TABLE: &[Row] = {
    use self::{Caller::*, Key::*, Op::*, Outcome::*};

    const INVALID: Outcome = Failed(reason::INVALID_FIELD, "INVALID_ARGUMENT");
    const TOO_LARGE: Outcome = Failed(reason::TOO_LARGE, "RESOURCE_EXHAUSTED");
    const CONFLICT: Outcome = Failed(reason::VERSION_CONFLICT, "FAILED_PRECONDITION");
    const DENIED: Outcome = Failed(reason::PERMISSION_DENIED, "PERMISSION_DENIED");
    const UNAUTHENTICATED: Outcome = Failed(reason::UNAUTHENTICATED, "UNAUTHENTICATED");

    &[
        ("fresh hit",               User,      &[(Get, Fresh, Read("FRESH", "old"))]),
        ("miss",                    User,      &[(Get, Absent, Read("MISS", NO_VALUE))]),
        ("stale hit",               User,      &[(Get, Stale, Read("STALE", "old"))]),
        ("miss that is fetched",    User,      &[(Get, Upstream, Read("FRESH", "fetched"))]),
        ("miss at the upstream",    User,      &[(Get, NotAtUpstream, Read("NEGATIVE", NO_VALUE))]),
        ("large fresh hit",         User,      &[(Get, LargeFresh, Read("FRESH", "5000 bytes"))]),
        ("large stale hit",         User,      &[(Get, LargeStale, Read("STALE", "5000 bytes"))]),
        ("invalid key",             User,      &[(Get, TooLong, INVALID)]),
        ("denied key",              User,      &[(Get, Forbidden, DENIED)]),
        ("no credentials",          Anonymous, &[(Get, Fresh, UNAUTHENTICATED)]),
        ("Get by an admin",         Admin,     &[(Get, Fresh, Read("FRESH", "old"))]),
        ("mixed reads",             User,      &[(Get, Stale, Read("STALE", "old")),
                                                 (Get, Absent, Read("MISS", NO_VALUE)),
                                                 (Get, Upstream, Read("FRESH", "fetched")),
                                                 (Get, Fresh, Read("FRESH", "old"))]),
        ("Set",                     User,      &[(Set, Fresh, Stored)]),
        ("conditional Set",         User,      &[(SetIfAbsent, Absent, Stored)]),
        ("conflicting Set",         User,      &[(SetIfAbsent, Fresh, CONFLICT)]),
        ("Set of an invalid key",   User,      &[(Set, TooLong, INVALID)]),
        ("oversize Set",            User,      &[(SetOversize, Upstream, TOO_LARGE)]),
        ("denied Set",              User,      &[(Set, Forbidden, DENIED)]),
        ("Set without credentials", Anonymous, &[(Set, Fresh, UNAUTHENTICATED)]),
        ("Set by an admin",         Admin,     &[(Set, Fresh, Stored)]),
        ("Delete",                  User,      &[(Delete, Fresh, Existed(true))]),
        ("Delete of an absent key", User,      &[(Delete, Absent, Existed(false))]),
        ("Touch",                   User,      &[(Touch, Fresh, Existed(true))]),
        ("mixed writes",            User,      &[(Set, Absent, Stored),
                                                 (SetOversize, Upstream, TOO_LARGE),
                                                 (SetIfAbsent, Fresh, CONFLICT),
                                                 (Delete, Fresh, Existed(true))]),
    ]
};

const NO_VALUE: &str = "no value";
/// The prefix of the proxy's keys.
const PROXY: &str = "api/";
/// Log lines truncate keys to this length.
const LOGGED_KEY_BYTES: usize = 256;

/// A name, the caller, and requests that are sent together where the route allows it.
type Row = (&'static str, Caller, &'static [(Op, Key, Outcome)]);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Caller {
    User,
    Admin,
    Anonymous,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Op {
    Get,
    Set,
    SetIfAbsent,
    /// Exceeds the upstream policy's `max_value_bytes`, but is small enough to be batched.
    SetOversize,
    Delete,
    Touch,
}

/// The state of a key before the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Key {
    Absent,
    Fresh,
    Stale,
    /// Above 4 KiB, so the response needs buffer capacity.
    LargeFresh,
    LargeStale,
    /// Not cached; the upstream has a value.
    Upstream,
    /// Not cached; the upstream responds with 404.
    NotAtUpstream,
    TooLong,
    /// Outside the caller's grants.
    Forbidden,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The entry's state and value.
    Read(&'static str, &'static str),
    Stored,
    Existed(bool),
    /// The error's reason and gRPC code.
    Failed(&'static str, &'static str),
}

/// The value of `logging.requests`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LogMode {
    Errors,
    On,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Responses,
    /// The values of the written keys afterwards.
    StoredValues,
    RequestCounters,
    StaleServed,
    AuditLog,
    RequestLog,
    Charges,
}

/// The effects of one run, as text. Counters and log lines are sorted.
type Effects = BTreeMap<Effect, Vec<String>>;

/// One row on one route.
struct Run {
    row: &'static str,
    route: Route,
    mode: LogMode,
    caller: Caller,
    /// The client's name, which is also its token. Empty for an anonymous caller.
    client: String,
    requests: Vec<Request>,
}

struct Request {
    op: Op,
    key: String,
    before: Key,
    outcome: Outcome,
}

#[tokio::test]
async fn every_route_has_the_same_effects() -> anyhow::Result<()> {
    let (errors, on) = (runs(LogMode::Errors), runs(LogMode::On));
    let testbed = Testbed::start(Topology::Followers, &errors).await?;
    let (mut differences, more) =
        tokio::try_join!(compare(&testbed, &errors), compare(&testbed, &on))?;
    differences.extend(more);
    ensure_none(&differences)?;
    testbed.stop().await
}

#[cfg(feature = "rocksdb")]
#[tokio::test]
async fn node_without_the_shard_has_the_same_effects() -> anyhow::Result<()> {
    let runs = runs(LogMode::On);
    let testbed = Testbed::start(Topology::NonHolder, &runs).await?;
    ensure_none(&compare(&testbed, &runs).await?)?;
    testbed.stop().await
}

fn ensure_none(differences: &BTreeMap<String, String>) -> anyhow::Result<()> {
    let report: Vec<String> = differences
        .iter()
        .map(|(label, difference)| format!("{label}: {difference}"))
        .collect();
    ensure!(
        report.is_empty(),
        "the routes differ from the table:\n{}",
        report.join("\n")
    );
    Ok(())
}

/// Performs the runs in order, and returns the effects that differ from the table by label.
async fn compare(testbed: &Testbed, runs: &[Run]) -> anyhow::Result<BTreeMap<String, String>> {
    let mut observed = Vec::new();
    for run in runs {
        let effects = tokio::time::timeout(PATIENCE, Box::pin(testbed.observe(run))).await;
        let context = || run.label(Effect::Responses);
        observed.push(effects.with_context(context)?.with_context(context)?);
    }
    let mut differences = BTreeMap::new();
    for (run, mut actual) in runs.iter().zip(observed) {
        // Measured last, because the probes would exceed the request log's own rate limit.
        if run.caller != Caller::Anonymous {
            let charges = testbed.charges(run).await? - run.route.connection_charges();
            actual.insert(Effect::Charges, vec![charges.to_string()]);
        }
        for (effect, expected) in run.expected() {
            let actual = &actual[&effect];
            if *actual != expected {
                let difference = format!("expected {expected:?}, got {actual:?}");
                differences.insert(run.label(effect), difference);
            }
        }
    }
    Ok(differences)
}

fn runs(mode: LogMode) -> Vec<Run> {
    let mut runs = Vec::new();
    for &(row, caller, requests) in TABLE {
        for route in Route::ALL {
            if route == Route::BatchGet && requests.iter().any(|(op, ..)| *op != Op::Get) {
                continue;
            }
            // As in Redis, a key that cannot exist reads as missing. No Get is made.
            if route == Route::Resp && matches!(requests, [(Op::Get, Key::TooLong, _)]) {
                continue;
            }
            // A proxy passes writes to the origin, and fetches every URL. It stores a 404 as a
            // value, and shortens a long key.
            let is_unlike_a_url = |(op, key, _): &(Op, Key, Outcome)| {
                *op != Op::Get || matches!(key, Key::Absent | Key::NotAtUpstream | Key::TooLong)
            };
            if route == Route::Proxy && requests.iter().any(is_unlike_a_url) {
                continue;
            }
            let prefix = if route == Route::Proxy { PROXY } else { "" };
            let number = runs.len();
            let requests = requests
                .iter()
                .enumerate()
                .map(|(index, &(op, before, outcome))| Request {
                    op,
                    key: prefix.to_owned() + &before.name(&format!("{mode:?}-{number}-{index}")),
                    before,
                    outcome,
                });
            runs.push(Run {
                row,
                route,
                mode,
                caller,
                // Both log modes use the same names: each node has its own rate limiters.
                client: match caller {
                    Caller::Anonymous => String::new(),
                    Caller::User | Caller::Admin => format!("client-{number}"),
                },
                requests: requests.collect(),
            });
        }
    }
    runs
}

impl Run {
    fn label(&self, effect: Effect) -> String {
        let Self {
            row, route, mode, ..
        } = self;
        format!("{row} / {route:?} / {mode:?} / {effect:?}")
    }

    /// Derives every effect from the outcomes in the table.
    fn expected(&self) -> Effects {
        let client = &self.client;
        let is_batch = self.route == Route::BatchGet;
        // The method, logged key, state and code of each request that the server admits.
        let mut admitted = Vec::new();
        let mut audit = Vec::new();
        for request in &self.requests {
            let method = if is_batch {
                "BatchGet"
            } else {
                request.op.method()
            };
            let key = self.logged_key(request);
            let (state, code) = match request.outcome {
                Outcome::Read(state, _) => (state, "OK"),
                Outcome::Stored | Outcome::Existed(_) => ("", "OK"),
                Outcome::Failed(_, code) => ("", code),
            };
            if matches!(code, "PERMISSION_DENIED" | "UNAUTHENTICATED") {
                audit.push(format!("refused|{method}|{client}|{key}|{code}"));
            } else if self.caller == Caller::Admin && request.op != Op::Get {
                audit.push(format!("admin operation|{method}|{client}|{key}|{code}"));
            }
            admitted.push((method, key.to_owned(), state, code));
        }
        if is_batch {
            // A BatchGet is one request, which succeeds even if its keys fail.
            admitted = vec![(
                "BatchGet",
                format!("{} keys", self.requests.len()),
                "",
                "OK",
            )];
        }

        let (mut counters, mut log) = (Vec::new(), Vec::new());
        for (method, key, state, code) in &admitted {
            let is_ok = *code == "OK";
            let label = if is_ok { *state } else { "ERROR" };
            counters.push(format!(
                r#"method="{method}",state="{label}",code="{code}""#
            ));
            if !is_ok || self.mode == LogMode::On {
                log.push(format!("{method}|{client}|{key}|{state}|{code}"));
            }
        }
        for lines in [&mut counters, &mut audit, &mut log] {
            lines.sort();
        }

        let outcomes = || self.requests.iter().map(|request| request.outcome);
        let responses = self
            .requests
            .iter()
            .map(|request| self.route.expected_response(request));
        let stale = outcomes().filter(|outcome| matches!(outcome, Outcome::Read("STALE", _)));
        let stored = self.writes().map(|write| write.expected_value().to_owned());
        let mut effects = Effects::from([
            (Effect::Responses, responses.collect()),
            (Effect::StoredValues, stored.collect()),
            (Effect::RequestCounters, counters),
            (Effect::StaleServed, vec![stale.count().to_string()]),
            (Effect::AuditLog, audit),
            (Effect::RequestLog, log),
        ]);
        if self.caller != Caller::Anonymous {
            effects.insert(Effect::Charges, vec![admitted.len().to_string()]);
        }
        effects
    }

    fn logged_key<'r>(&self, request: &'r Request) -> &'r str {
        // Unary gRPC refuses an anonymous write before it decodes the message. The testbed has
        // public keys, so an anonymous Get is always decoded first, however late its body arrives.
        if self.route == Route::Unary && self.caller == Caller::Anonymous && request.op != Op::Get {
            return "";
        }
        &request.key[..request.key.len().min(LOGGED_KEY_BYTES)]
    }

    /// Returns the writes whose keys can be read back.
    fn writes(&self) -> impl Iterator<Item = &Request> {
        let requests = self.requests.iter();
        requests.filter(|request| request.op != Op::Get && request.before != Key::TooLong)
    }
}

impl Request {
    /// Returns the key's value after this write.
    fn expected_value(&self) -> &'static str {
        match (self.op, self.outcome) {
            (_, Outcome::Stored) => "new",
            (Op::Touch, Outcome::Existed(true)) => "old, expiring",
            (_, Outcome::Failed(..)) if self.before == Key::Fresh => "old",
            _ => NO_VALUE,
        }
    }
}

impl Op {
    fn method(self) -> &'static str {
        match self {
            Self::Get => "Get",
            Self::Set | Self::SetIfAbsent | Self::SetOversize => "Set",
            Self::Delete => "Delete",
            Self::Touch => "Touch",
        }
    }

    /// Returns the value that a Set writes.
    fn value(self) -> String {
        match self {
            Self::SetOversize => "x".repeat(2000),
            _ => "new".to_owned(),
        }
    }
}

impl Key {
    fn name(self, id: &str) -> String {
        match self {
            Self::Upstream => format!("user/{id}"),
            Self::NotAtUpstream => format!("user/absent-{id}"),
            Self::TooLong => format!("plain/{id}-{}", "k".repeat(1024)),
            Self::Forbidden => format!("forbidden/{id}"),
            _ => format!("plain/{id}"),
        }
    }
}

/// Formats a value as the table does.
fn describe(value: Option<&[u8]>) -> String {
    match value {
        None => NO_VALUE.to_owned(),
        Some(value) if value.len() > 32 => format!("{} bytes", value.len()),
        Some(value) => String::from_utf8_lossy(value).into_owned(),
    }
}
