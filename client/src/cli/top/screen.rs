//! The terminal-independent model of `top`: sorted tables computed from the last two samples.

use std::{cmp::Ordering, collections::HashMap, time::Duration};

use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use holdfast_proto::{
    v1,
    verdict::{self, Finding, LAG_MAX},
};
use tokio::time::Instant;

use super::{Sample, metrics::NodeCounters};
use crate::{
    ClusterStatus, NodeStatus, ShardStatus, Upstream, UpstreamAtNode, UpstreamState,
    cli::output::{display_bytes, safe},
};

/// The window over which nodes count upstream calls.
const CALLS_SECONDS: f64 = 10.0;

pub(super) struct Screen {
    /// The tables of nodes, shards, upstreams, requests and hot keys, in this order.
    pub(super) tables: [Table; 5],
    /// The index of the table that the arrow keys sort.
    pub(super) focus: usize,
    pub(super) shows_help: bool,
    /// A one-line summary of the cluster.
    pub(super) headline: String,
    pub(super) findings: Vec<Finding>,
    /// Nodes whose metrics cannot be read, and why.
    pub(super) metrics_errors: Vec<String>,
    /// The error of the last status request, if it failed.
    pub(super) status_error: Option<String>,
    /// When the displayed status was requested.
    pub(super) updated_at: Option<Instant>,
    revisions: Rates,
    last_counters: HashMap<String, (Instant, NodeCounters)>,
}

pub(super) struct Table {
    pub(super) columns: &'static [Column],
    pub(super) rows: Vec<Vec<Cell>>,
    /// The sort column, and whether the order is descending.
    pub(super) order: (usize, bool),
}

pub(super) struct Column {
    pub(super) name: &'static str,
    /// 0 fills the remaining width.
    pub(super) width: u16,
    pub(super) is_number: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Cell {
    pub(super) text: String,
    /// The sort key of a numeric cell.
    number: Option<f64>,
    pub(super) is_bad: bool,
}

/// The action that follows a key press.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyAction {
    Draw,
    Quit,
}

/// The revisions last seen, from which their growth rates are computed.
#[derive(Default)]
struct Rates {
    at: Option<Instant>,
    revisions: HashMap<String, u64>,
}

const fn text(name: &'static str, width: u16) -> Column {
    Column {
        name,
        width,
        is_number: false,
    }
}

const fn number(name: &'static str, width: u16) -> Column {
    Column {
        name,
        width,
        is_number: true,
    }
}

// Each table fits in 80 columns, with 12 left for the name.
const NODES: &[Column] = &[
    text("NODE", 0),
    text("ROLE", 7),
    text("REGION", 12),
    text("HEALTHY", 8),
    number("REVISION", 10),
    number("REV/S", 7),
    number("LAG", 7),
    text("VERSION", 8),
];
const SHARDS: &[Column] = &[
    number("SHARD", 6),
    text("LEADER", 0),
    number("TERM", 6),
    number("REVISION", 10),
    number("REV/S", 7),
    number("VOTERS", 7),
    number("LEARNERS", 9),
];
const UPSTREAMS: &[Column] = &[
    text("UPSTREAM", 0),
    text("STATE", 8),
    number("IN FLIGHT", 10),
    number("BACKLOG", 8),
    number("READERS", 8),
    number("CALLS/S", 8),
    number("FAILED", 7),
    text("LAST FAILURE", 12),
];
const REQUESTS: &[Column] = &[
    text("REQUESTS TO", 0),
    number("REQ/S", 7),
    number("FRESH", 6),
    number("STALE", 6),
    number("ON ERROR", 8),
    number("MISS", 6),
    number("FAILED", 6),
    number("OVERDUE", 7),
    number("EVICTED", 7),
];
const HOT_KEYS: &[Column] = &[
    text("HOT KEY", 0),
    number("READS/S", 8),
    text("UPSTREAM", 16),
];

impl Screen {
    pub(super) fn new() -> Self {
        let mut tables = [NODES, SHARDS, UPSTREAMS, REQUESTS, HOT_KEYS].map(|columns| Table {
            columns,
            rows: Vec::new(),
            order: (0, false),
        });
        tables[4].order = (1, true);
        Self {
            tables,
            focus: 0,
            shows_help: false,
            headline: String::new(),
            findings: Vec::new(),
            metrics_errors: Vec::new(),
            status_error: None,
            updated_at: None,
            revisions: Rates::default(),
            last_counters: HashMap::new(),
        }
    }

    /// Applies a sample. If the status request failed, the cluster's tables keep their rows.
    pub(super) fn update(&mut self, sample: Sample) {
        let Sample {
            began,
            cluster,
            counters,
        } = sample;
        self.metrics_errors.clear();
        let rows = counters
            .into_iter()
            .map(|(address, node_counters)| self.request_row(address, node_counters, began))
            .collect();
        self.tables[3].fill(rows);
        match cluster {
            Ok((status, upstreams)) => {
                self.update_cluster(status, upstreams, began);
                self.updated_at = Some(began);
                self.status_error = None;
            }
            Err(error) => self.status_error = Some(safe(&error.to_string())),
        }
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> KeyAction {
        if key.kind == KeyEventKind::Release {
            return KeyAction::Draw;
        }
        let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
        match key.code {
            KeyCode::Char('c') if is_control => return KeyAction::Quit,
            KeyCode::Char('q') => return KeyAction::Quit,
            KeyCode::Esc if !self.shows_help => return KeyAction::Quit,
            KeyCode::Char('?' | 'h') => self.shows_help = !self.shows_help,
            _ if self.shows_help => self.shows_help = false,
            KeyCode::Tab => self.move_focus(1),
            KeyCode::BackTab => self.move_focus(self.tables.len() - 1),
            KeyCode::Right => self.tables[self.focus].move_sort_column(1),
            KeyCode::Left => {
                let table = &mut self.tables[self.focus];
                table.move_sort_column(table.columns.len() - 1);
            }
            KeyCode::Up => self.tables[self.focus].order_by(false),
            KeyCode::Down => self.tables[self.focus].order_by(true),
            _ => {}
        }
        KeyAction::Draw
    }

    /// Moves the focus to the next table that has rows.
    fn move_focus(&mut self, by: usize) {
        for _ in 0..self.tables.len() {
            self.focus = (self.focus + by) % self.tables.len();
            if !self.tables[self.focus].rows.is_empty() {
                return;
            }
        }
    }

    fn update_cluster(
        &mut self,
        status: v1::StatusResponse,
        upstreams: Vec<v1::Upstream>,
        at: Instant,
    ) {
        self.findings = verdict::findings(&status, &upstreams, LAG_MAX);
        let healthy_in = |shard: &v1::ShardStatus| verdict::healthy_voters(&status, shard);
        let healthy_voters: Vec<usize> = status.per_shard.iter().map(healthy_in).collect();
        let status = ClusterStatus::from(status);
        let upstreams: Vec<Upstream> = upstreams.into_iter().map(Upstream::from).collect();

        let healthy = status.nodes.iter().filter(|node| node.healthy).count();
        let leader = status.leader.as_deref().map_or("none".to_owned(), safe);
        let cluster = status.cluster_id.get(..8).unwrap_or(&status.cluster_id);
        self.headline = format!(
            "cluster {}  leader {leader}  {healthy} of {} nodes healthy",
            safe(cluster),
            status.nodes.len()
        );

        let node_key = |node: &NodeStatus| format!("node {}", node.name);
        let shard_key = |shard: &ShardStatus| format!("shard {}", shard.shard);
        let nodes = status.nodes.iter();
        let shards = status.per_shard.iter();
        let revisions = nodes
            .map(|node| (node_key(node), node.revision))
            .chain(shards.map(|shard| (shard_key(shard), shard.revision)))
            .collect();
        let before = std::mem::replace(
            &mut self.revisions,
            Rates {
                at: Some(at),
                revisions,
            },
        );
        let rate = |key: &str, revision| before.rate(key, revision, at);
        let nodes = status.nodes.iter();
        let nodes = nodes.map(|node| node_row(node, rate(&node_key(node), node.revision)));
        self.tables[0].fill(nodes.collect());
        let shards = status.per_shard.iter();
        let shards = shards.zip(healthy_voters).map(|(shard, healthy)| {
            let per_second = rate(&shard_key(shard), shard.revision);
            shard_row(shard, healthy, per_second)
        });
        self.tables[1].fill(shards.collect());
        self.tables[2].fill(upstreams.iter().map(upstream_row).collect());
        self.tables[4].fill(upstreams.iter().flat_map(hot_key_rows).collect());
    }

    fn request_row(
        &mut self,
        address: String,
        node_counters: Result<NodeCounters, String>,
        at: Instant,
    ) -> Vec<Cell> {
        let now = match node_counters {
            Ok(now) => now,
            Err(why) => {
                self.last_counters.remove(&address);
                self.metrics_errors
                    .push(safe(&format!("metrics of {address}: {why}")));
                let mut row = vec![Cell::text(&address).bad_if(true)];
                row.resize(REQUESTS.len(), Cell::rate(None));
                return row;
            }
        };
        let before = self.last_counters.insert(address.clone(), (at, now));
        let rate = |field: fn(&NodeCounters) -> f64| {
            let (then, before) = before.as_ref()?;
            per_second(field(&now) - field(before), at.duration_since(*then))
        };
        let failed = rate(|node_counters| node_counters.failed);
        vec![
            Cell::text(&address),
            Cell::rate(rate(|node_counters| node_counters.requests)),
            Cell::rate(rate(|node_counters| node_counters.fresh)),
            Cell::rate(rate(|node_counters| node_counters.stale)),
            Cell::rate(rate(|node_counters| node_counters.stale_on_error)),
            Cell::rate(rate(|node_counters| node_counters.miss)),
            Cell::rate(failed).bad_if(failed.is_some_and(|failed| failed > 0.0)),
            Cell::count(now.overdue as u64),
            Cell::rate(rate(|node_counters| node_counters.evicted)),
        ]
    }
}

impl Table {
    fn fill(&mut self, rows: Vec<Vec<Cell>>) {
        self.rows = rows;
        self.sort();
    }

    /// Sorts by another column, descending if it is numeric.
    fn move_sort_column(&mut self, by: usize) {
        let column = (self.order.0 + by) % self.columns.len();
        self.order.0 = column;
        self.order_by(self.columns[column].is_number);
    }

    fn order_by(&mut self, descending: bool) {
        self.order.1 = descending;
        self.sort();
    }

    /// Sorts the rows, and breaks ties by the first column.
    fn sort(&mut self) {
        let (column, descending) = self.order;
        self.rows.sort_by(|a, b| {
            let order = a[column].compare(&b[column]);
            let order = if descending { order.reverse() } else { order };
            order.then_with(|| a[0].compare(&b[0]))
        });
    }
}

impl Cell {
    fn text(text: &str) -> Self {
        Self {
            text: safe(text),
            number: None,
            is_bad: false,
        }
    }

    fn count(number: u64) -> Self {
        Self::numeric(number.to_string(), number as f64)
    }

    /// Creates a cell that shows `text` and sorts by `number`.
    fn numeric(text: String, number: f64) -> Self {
        Self {
            text,
            number: Some(number),
            is_bad: false,
        }
    }

    fn rate(per_second: Option<f64>) -> Self {
        match per_second {
            None => Self::text("-"),
            Some(rate) if rate == 0.0 || rate >= 10.0 => Self::numeric(format!("{rate:.0}"), rate),
            Some(rate) => Self::numeric(format!("{rate:.1}"), rate),
        }
    }

    fn bad_if(self, is_bad: bool) -> Self {
        Self { is_bad, ..self }
    }

    /// Compares cells. An unknown value sorts before every number.
    fn compare(&self, other: &Self) -> Ordering {
        match (self.number, other.number) {
            (Some(one), Some(other)) => one.total_cmp(&other),
            (None, None) => self.text.cmp(&other.text),
            (one, other) => one.is_some().cmp(&other.is_some()),
        }
    }
}

impl Rates {
    fn rate(&self, key: &str, revision: u64, at: Instant) -> Option<f64> {
        let increase = revision as f64 - *self.revisions.get(key)? as f64;
        per_second(increase, at.duration_since(self.at?))
    }
}

/// Returns the rate, or `None` if the counter was reset.
fn per_second(increase: f64, elapsed: Duration) -> Option<f64> {
    (increase >= 0.0 && !elapsed.is_zero()).then(|| increase / elapsed.as_secs_f64())
}

fn node_row(node: &NodeStatus, per_second: Option<f64>) -> Vec<Cell> {
    let healthy = if node.healthy { "yes" } else { "no" };
    vec![
        Cell::text(&node.name),
        Cell::text(node.role.as_str()),
        Cell::text(&node.region),
        Cell::text(healthy).bad_if(!node.healthy),
        Cell::count(node.revision),
        Cell::rate(per_second),
        Cell::count(node.lag).bad_if(node.lag > LAG_MAX),
        Cell::text(&node.version),
    ]
}

fn shard_row(shard: &ShardStatus, healthy: usize, per_second: Option<f64>) -> Vec<Cell> {
    let voters = shard.voters.len();
    let leader = shard.leader.as_deref().unwrap_or("none");
    vec![
        Cell::count(shard.shard.into()),
        Cell::text(leader).bad_if(shard.leader.is_none()),
        Cell::count(shard.term),
        Cell::count(shard.revision),
        Cell::rate(per_second),
        Cell::numeric(format!("{healthy}/{voters}"), healthy as f64).bad_if(healthy < voters),
        Cell::count(shard.learners.len() as u64),
    ]
}

fn upstream_row(upstream: &Upstream) -> Vec<Cell> {
    let sum = |field: fn(&UpstreamAtNode) -> u64| upstream.nodes.iter().map(field).sum::<u64>();
    let (running, slots) = (sum(|at| at.calls_in_flight), sum(|at| at.max_concurrent));
    let (calls, failed) = (sum(|at| at.calls), sum(|at| at.calls_failed));
    let share = if calls == 0 {
        0.0
    } else {
        100.0 * failed as f64 / calls as f64
    };
    let failures = upstream
        .nodes
        .iter()
        .filter_map(|at| at.last_failure.as_ref());
    let last = failures
        .max_by_key(|failure| failure.at)
        .map(|failure| match failure.status {
            Some(status) => format!("{} {status}", failure.class),
            None => failure.class.clone(),
        });
    let (state, is_bad) = state(upstream);
    vec![
        Cell::text(&upstream.name),
        Cell::text(state).bad_if(is_bad),
        Cell::numeric(format!("{running}/{slots}"), running as f64),
        Cell::count(sum(|at| at.fetches_waiting)),
        Cell::count(sum(|at| at.requests_waiting)),
        Cell::rate(Some(calls as f64 / CALLS_SECONDS)),
        Cell::numeric(format!("{share:.0}%"), share).bad_if(share >= 50.0),
        Cell::text(&last.unwrap_or_default()),
    ]
}

fn hot_key_rows(upstream: &Upstream) -> impl Iterator<Item = Vec<Cell>> {
    upstream.hot_keys.iter().map(|hot| {
        vec![
            Cell::text(&display_bytes(&hot.key)),
            Cell::rate(Some(hot.reads_per_second)),
            Cell::text(&upstream.name),
        ]
    })
}

/// Returns the state's label, and whether it indicates a problem.
fn state(upstream: &Upstream) -> (&'static str, bool) {
    match upstream.state {
        UpstreamState::Paused => ("paused", true),
        UpstreamState::Failing => ("failing", true),
        UpstreamState::Probed => ("probed", true),
        UpstreamState::Degraded => ("degraded", true),
        UpstreamState::Ok => ("ok", false),
        UpstreamState::Unknown => ("unknown", false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        test_support::operators::{node, status, upstream},
        transport::deadline::now,
    };

    fn sample(began: Instant, status: v1::StatusResponse) -> Sample {
        Sample {
            began,
            cluster: Ok((status, vec![upstream("profiles")])),
            counters: Vec::new(),
        }
    }

    fn column(table: &Table, name: &str) -> Vec<String> {
        let index = table.columns.iter().position(|column| column.name == name);
        let cells = table
            .rows
            .iter()
            .map(|row| row[index.unwrap()].text.clone());
        cells.collect()
    }

    fn press(screen: &mut Screen, code: KeyCode) -> KeyAction {
        screen.press(KeyEvent::from(code))
    }

    #[test]
    fn rate_needs_two_samples_without_a_reset() {
        let (mut screen, at) = (Screen::new(), now());
        screen.update(sample(at, status()));
        assert_eq!(column(&screen.tables[0], "REV/S"), ["-", "-", "-"]);
        let mut later = status();
        node(&mut later, "a").revision = 100;
        node(&mut later, "b").revision = 43;
        node(&mut later, "c").revision = 0;
        screen.update(sample(at + Duration::from_secs(2), later));
        assert_eq!(column(&screen.tables[0], "REV/S"), ["30", "1.5", "-"]);
    }

    #[test]
    fn request_rates_use_consecutive_samples() {
        let (mut screen, at) = (Screen::new(), now());
        let mut update = |seconds, node_counters: Result<NodeCounters, String>| {
            screen.update(Sample {
                counters: vec![("a:7402".to_owned(), node_counters)],
                ..sample(at + Duration::from_secs(seconds), status())
            });
            column(&screen.tables[3], "FRESH")
        };
        let fresh = |fresh| {
            Ok(NodeCounters {
                fresh,
                ..NodeCounters::default()
            })
        };
        assert_eq!(update(0, fresh(100.0)), ["-"]);
        assert_eq!(update(1, fresh(350.0)), ["250"]);
        assert_eq!(update(2, fresh(10.0)), ["-"], "the node restarted");
        assert_eq!(update(3, fresh(15.0)), ["5.0"]);
        assert_eq!(update(4, Err("refused".to_owned())), ["-"]);
        assert_eq!(update(5, fresh(20.0)), ["-"]);
    }

    #[test]
    fn keys_select_and_sort_tables() {
        let mut screen = Screen::new();
        let mut lagging = status();
        node(&mut lagging, "b").lag = 9;
        node(&mut lagging, "c").lag = 10;
        screen.update(sample(now(), lagging));
        let names = |screen: &Screen| column(&screen.tables[0], "NODE").concat();
        assert_eq!(names(&screen), "abc");
        press(&mut screen, KeyCode::Left);
        press(&mut screen, KeyCode::Left);
        assert_eq!(names(&screen), "cba", "descending by lag");
        press(&mut screen, KeyCode::Up);
        assert_eq!(names(&screen), "abc");
        press(&mut screen, KeyCode::Down);
        screen.update(sample(now(), status()));
        assert_eq!(names(&screen), "abc", "ties are ordered by name");

        press(&mut screen, KeyCode::Tab);
        press(&mut screen, KeyCode::Tab);
        assert_eq!(screen.focus, 2);
        press(&mut screen, KeyCode::Tab);
        assert_eq!(screen.focus, 0, "the empty request table is skipped");
        press(&mut screen, KeyCode::BackTab);
        assert_eq!(screen.focus, 2);
    }

    #[test]
    fn hot_keys_of_all_upstreams_are_ranked_and_escaped() {
        let with_key = |name, key: &'static [u8], reads_per_second| v1::Upstream {
            hot_keys: vec![v1::HotKey {
                key: key.into(),
                reads_per_second,
            }],
            ..upstream(name)
        };
        let upstreams = vec![with_key("a", b"\x1b[2J", 2.0), with_key("b", b"\xff", 30.0)];
        let mut screen = Screen::new();
        screen.update_cluster(status(), upstreams, now());
        assert_eq!(
            column(&screen.tables[4], "HOT KEY"),
            [r"\xff", r"\u{1b}[2J"]
        );
        assert_eq!(column(&screen.tables[4], "READS/S"), ["30", "2.0"]);
    }

    #[test]
    fn escape_closes_help_and_ctrl_c_quits() {
        let mut screen = Screen::new();
        press(&mut screen, KeyCode::Char('?'));
        assert!(screen.shows_help);
        assert_eq!(press(&mut screen, KeyCode::Esc), KeyAction::Draw);
        assert!(!screen.shows_help);
        press(&mut screen, KeyCode::Char('?'));
        let interrupt = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(screen.press(interrupt), KeyAction::Quit);
        assert_eq!(press(&mut screen, KeyCode::Char('c')), KeyAction::Draw);
        assert_eq!(press(&mut screen, KeyCode::Char('q')), KeyAction::Quit);
    }

    #[test]
    fn failed_sample_keeps_the_last_tables() {
        let (mut screen, at) = (Screen::new(), now());
        screen.update(sample(at, status()));
        screen.update(Sample {
            began: at + Duration::from_secs(1),
            cluster: Err(crate::Error::connect("a:1", "refused", false)),
            counters: Vec::new(),
        });
        assert_eq!(screen.updated_at, Some(at));
        assert_eq!(screen.tables[0].rows.len(), 3);
        assert!(screen.status_error.as_ref().unwrap().contains("refused"));
    }
}
