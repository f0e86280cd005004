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
    BreakerState, ClusterStatus, NodeStatus, ShardStatus, Upstream, UpstreamAtNode, UpstreamState,
    cli::output::safe,
};

/// The window over which nodes count upstream calls.
const CALLS_SECONDS: f64 = 10.0;

pub(super) struct Screen {
    /// The tables of nodes, shards, upstreams and requests, in this order.
    pub(super) tables: [Table; 4],
    /// The index of the table that the arrow keys sort.
    pub(super) focus: usize,
    pub(super) shows_help: bool,
    /// A one-line summary of the cluster.
    pub(super) headline: String,
    pub(super) findings: Vec<Finding>,
    /// Nodes whose metrics cannot be read, and why.
    pub(super) unread: Vec<String>,
    /// The error of the last status request, if it failed.
    pub(super) trouble: Option<String>,
    /// When the displayed status was requested.
    pub(super) seen_at: Option<Instant>,
    revisions: Rates,
    counted: HashMap<String, (Instant, NodeCounters)>,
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
const ANSWERS: &[Column] = &[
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

impl Screen {
    pub(super) fn new() -> Self {
        let tables = [NODES, SHARDS, UPSTREAMS, ANSWERS].map(|columns| Table {
            columns,
            rows: Vec::new(),
            order: (0, false),
        });
        Self {
            tables,
            focus: 0,
            shows_help: false,
            headline: String::new(),
            findings: Vec::new(),
            unread: Vec::new(),
            trouble: None,
            seen_at: None,
            revisions: Rates::default(),
            counted: HashMap::new(),
        }
    }

    /// Applies a sample. If the status request failed, the cluster's tables keep their rows.
    pub(super) fn take(&mut self, sample: Sample) {
        let Sample {
            began,
            cluster,
            answers,
        } = sample;
        self.unread.clear();
        let answers = answers
            .into_iter()
            .map(|(address, counted)| self.answers(address, counted, began))
            .collect();
        self.tables[3].fill(answers);
        match cluster {
            Ok((status, upstreams)) => {
                self.take_cluster(status, upstreams, began);
                self.seen_at = Some(began);
                self.trouble = None;
            }
            Err(error) => self.trouble = Some(safe(&error.to_string())),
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
            KeyCode::Tab => self.turn_focus(1),
            KeyCode::BackTab => self.turn_focus(self.tables.len() - 1),
            KeyCode::Right => self.tables[self.focus].turn_order(1),
            KeyCode::Left => {
                let table = &mut self.tables[self.focus];
                table.turn_order(table.columns.len() - 1);
            }
            KeyCode::Up => self.tables[self.focus].order_by(false),
            KeyCode::Down => self.tables[self.focus].order_by(true),
            _ => {}
        }
        KeyAction::Draw
    }

    /// Moves the focus to the next table that has rows.
    fn turn_focus(&mut self, by: usize) {
        for _ in 0..self.tables.len() {
            self.focus = (self.focus + by) % self.tables.len();
            if !self.tables[self.focus].rows.is_empty() {
                return;
            }
        }
    }

    fn take_cluster(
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

        let well = status.nodes.iter().filter(|node| node.healthy).count();
        let leader = status.leader.as_deref().map_or("none".to_owned(), safe);
        let cluster = status.cluster_id.get(..8).unwrap_or(&status.cluster_id);
        self.headline = format!(
            "cluster {}  leader {leader}  {well} of {} nodes healthy",
            safe(cluster),
            status.nodes.len()
        );

        let of_node = |node: &NodeStatus| format!("node {}", node.name);
        let of_shard = |shard: &ShardStatus| format!("shard {}", shard.shard);
        let nodes = status.nodes.iter();
        let shards = status.per_shard.iter();
        let revisions = nodes
            .map(|node| (of_node(node), node.revision))
            .chain(shards.map(|shard| (of_shard(shard), shard.revision)))
            .collect();
        let before = std::mem::replace(
            &mut self.revisions,
            Rates {
                at: Some(at),
                revisions,
            },
        );
        let rate = |of: &str, revision| before.rate(of, revision, at);
        let nodes = status.nodes.iter();
        let nodes = nodes.map(|node| node_row(node, rate(&of_node(node), node.revision)));
        self.tables[0].fill(nodes.collect());
        let shards = status.per_shard.iter();
        let shards = shards.zip(healthy_voters).map(|(shard, healthy)| {
            let per_second = rate(&of_shard(shard), shard.revision);
            shard_row(shard, healthy, per_second)
        });
        self.tables[1].fill(shards.collect());
        self.tables[2].fill(upstreams.iter().map(upstream_row).collect());
    }

    fn answers(
        &mut self,
        address: String,
        counted: Result<NodeCounters, String>,
        at: Instant,
    ) -> Vec<Cell> {
        let now = match counted {
            Ok(now) => now,
            Err(why) => {
                self.counted.remove(&address);
                self.unread
                    .push(safe(&format!("metrics of {address}: {why}")));
                let mut row = vec![Cell::text(&address).bad_if(true)];
                row.resize(ANSWERS.len(), Cell::rate(None));
                return row;
            }
        };
        let before = self.counted.insert(address.clone(), (at, now));
        let rate = |of: fn(&NodeCounters) -> f64| {
            let (then, before) = before.as_ref()?;
            per_second(of(&now) - of(before), at.duration_since(*then))
        };
        let failed = rate(|counted| counted.failed);
        vec![
            Cell::text(&address),
            Cell::rate(rate(|counted| counted.requests)),
            Cell::rate(rate(|counted| counted.fresh)),
            Cell::rate(rate(|counted| counted.stale)),
            Cell::rate(rate(|counted| counted.stale_on_error)),
            Cell::rate(rate(|counted| counted.miss)),
            Cell::rate(failed).bad_if(failed.is_some_and(|failed| failed > 0.0)),
            Cell::count(now.overdue as u64),
            Cell::rate(rate(|counted| counted.evicted)),
        ]
    }
}

impl Table {
    fn fill(&mut self, rows: Vec<Vec<Cell>>) {
        self.rows = rows;
        self.sort();
    }

    /// Sorts by another column, descending if it is numeric.
    fn turn_order(&mut self, by: usize) {
        let column = (self.order.0 + by) % self.columns.len();
        self.order.0 = column;
        self.order_by(self.columns[column].is_number);
    }

    fn order_by(&mut self, greatest_first: bool) {
        self.order.1 = greatest_first;
        self.sort();
    }

    /// Sorts the rows, and breaks ties by the first column.
    fn sort(&mut self) {
        let (column, greatest_first) = self.order;
        self.rows.sort_by(|a, b| {
            let order = a[column].compare(&b[column]);
            let order = if greatest_first {
                order.reverse()
            } else {
                order
            };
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
        Self::of(number.to_string(), number as f64)
    }

    /// Creates a cell that shows `text` and sorts by `number`.
    fn of(text: String, number: f64) -> Self {
        Self {
            text,
            number: Some(number),
            is_bad: false,
        }
    }

    fn rate(per_second: Option<f64>) -> Self {
        match per_second {
            None => Self::text("-"),
            Some(rate) if rate == 0.0 || rate >= 10.0 => Self::of(format!("{rate:.0}"), rate),
            Some(rate) => Self::of(format!("{rate:.1}"), rate),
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
    fn rate(&self, of: &str, revision: u64, at: Instant) -> Option<f64> {
        let grown = revision as f64 - *self.revisions.get(of)? as f64;
        per_second(grown, at.duration_since(self.at?))
    }
}

/// Returns the rate, or `None` if the counter was reset.
fn per_second(grown: f64, within: Duration) -> Option<f64> {
    (grown >= 0.0 && !within.is_zero()).then(|| grown / within.as_secs_f64())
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

fn shard_row(shard: &ShardStatus, well: usize, per_second: Option<f64>) -> Vec<Cell> {
    let voters = shard.voters.len();
    let leader = shard.leader.as_deref().unwrap_or("none");
    vec![
        Cell::count(shard.shard.into()),
        Cell::text(leader).bad_if(shard.leader.is_none()),
        Cell::count(shard.term),
        Cell::count(shard.revision),
        Cell::rate(per_second),
        Cell::of(format!("{well}/{voters}"), well as f64).bad_if(well < voters),
        Cell::count(shard.learners.len() as u64),
    ]
}

fn upstream_row(upstream: &Upstream) -> Vec<Cell> {
    let sum = |of: fn(&UpstreamAtNode) -> u64| upstream.nodes.iter().map(of).sum::<u64>();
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
        Cell::of(format!("{running}/{slots}"), running as f64),
        Cell::count(sum(|at| at.fetches_waiting)),
        Cell::count(sum(|at| at.requests_waiting)),
        Cell::rate(Some(calls as f64 / CALLS_SECONDS)),
        Cell::of(format!("{share:.0}%"), share).bad_if(share >= 50.0),
        Cell::text(&last.unwrap_or_default()),
    ]
}

/// Returns the state's label, and whether it indicates a problem.
fn state(upstream: &Upstream) -> (&'static str, bool) {
    match upstream.state {
        UpstreamState::Paused => ("paused", true),
        UpstreamState::Failing if upstream.breaker == BreakerState::Open => ("open", true),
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
            answers: Vec::new(),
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
    fn rates_come_with_the_second_sample_and_not_of_what_began_anew() {
        let (mut screen, at) = (Screen::new(), now());
        screen.take(sample(at, status()));
        assert_eq!(column(&screen.tables[0], "REV/S"), ["-", "-", "-"]);
        let mut later = status();
        node(&mut later, "a").revision = 100;
        node(&mut later, "b").revision = 43;
        node(&mut later, "c").revision = 0;
        screen.take(sample(at + Duration::from_secs(2), later));
        assert_eq!(column(&screen.tables[0], "REV/S"), ["30", "1.5", "-"]);
    }

    #[test]
    fn requests_are_counted_between_two_pages_of_a_node() {
        let (mut screen, at) = (Screen::new(), now());
        let mut take = |seconds, counted: Result<NodeCounters, String>| {
            screen.take(Sample {
                answers: vec![("a:7402".to_owned(), counted)],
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
        assert_eq!(take(0, fresh(100.0)), ["-"]);
        assert_eq!(take(1, fresh(350.0)), ["250"]);
        assert_eq!(take(2, fresh(10.0)), ["-"], "the node restarted");
        assert_eq!(take(3, fresh(15.0)), ["5.0"]);
        assert_eq!(take(4, Err("refused".to_owned())), ["-"]);
        assert_eq!(take(5, fresh(20.0)), ["-"]);
    }

    #[test]
    fn keys_choose_a_table_and_the_order_of_its_rows() {
        let mut screen = Screen::new();
        let mut lagging = status();
        node(&mut lagging, "b").lag = 9;
        node(&mut lagging, "c").lag = 10;
        screen.take(sample(now(), lagging));
        let names = |screen: &Screen| column(&screen.tables[0], "NODE").concat();
        assert_eq!(names(&screen), "abc");
        press(&mut screen, KeyCode::Left);
        press(&mut screen, KeyCode::Left);
        assert_eq!(names(&screen), "cba", "descending by lag");
        press(&mut screen, KeyCode::Up);
        assert_eq!(names(&screen), "abc");
        press(&mut screen, KeyCode::Down);
        screen.take(sample(now(), status()));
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
    fn help_takes_one_key_to_go_and_ctrl_c_quits_from_everywhere() {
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
    fn what_was_seen_stays_while_nobody_answers() {
        let (mut screen, at) = (Screen::new(), now());
        screen.take(sample(at, status()));
        screen.take(Sample {
            began: at + Duration::from_secs(1),
            cluster: Err(crate::Error::connect("a:1", "refused", false)),
            answers: Vec::new(),
        });
        assert_eq!(screen.seen_at, Some(at));
        assert_eq!(screen.tables[0].rows.len(), 3);
        assert!(screen.trouble.as_ref().unwrap().contains("refused"));
    }
}
