//! Draws the screen at any terminal size: a cluster summary, the tables, the problems and the key
//! bindings. Rows are drawn in sort order, and those that do not fit are counted.

use holdfast_proto::verdict::Severity;
use ratatui::{
    Frame,
    layout::{Alignment, Constraint, Rect},
    style::{Modifier, Style, Stylize as _},
    text::{Line, Text},
    widgets::{self, Paragraph, Row},
};
use tokio::time::Instant;

use super::screen::{Cell, Column, Screen, Table};
use crate::cli::output::time;

const KEYS: &str = "q quit  ? help  tab table  \u{2190}\u{2192} column  \u{2191}\u{2193} order";
/// The number of lines for problems. `holdfast check` lists all of them.
const PROBLEMS_MAX: usize = 5;
/// The minimum height of a table: a header, two rows, the "more" line and an empty line.
const HEIGHT_MIN: usize = 5;
/// The minimum width at which a name is still recognizable.
const NAME_WIDTH: u16 = 10;
const HELP: &str = "\
q, esc, ctrl-c   quit
tab, shift-tab   select the next or previous table
left, right      sort by another column
up, down         sort ascending or descending
?                this help; any key closes it

REV/S            revisions (value changes) per second
LAG              committed log entries not yet applied
VOTERS           healthy voters / all voters
BACKLOG          queued fetches
READERS          requests waiting for a fetch
CALLS/S, FAILED  upstream calls over the last 10 seconds
OVERDUE          keys with a late refresh, in shards that the node leads
EVICTED          entries evicted per second, in shards that the node leads
HOT KEY          the upstreams' most read keys, of those that you may read

To see request rates, pass the nodes' admin addresses: --metrics HOST:PORT,...";

pub(super) fn draw(screen: &Screen, now: Instant, frame: &mut Frame<'_>) {
    let mut rows = Rows(frame.area());
    let keys = rows.bottom(1);
    frame.render_widget(Paragraph::new(headline(screen, now)), rows.top(1));
    rows.top(1);
    if screen.shows_help {
        frame.render_widget(Paragraph::new(HELP), rows.0);
    } else {
        draw_tables(screen, rows, frame);
    }
    frame.render_widget(Paragraph::new(KEYS).dim(), keys);
}

fn headline(screen: &Screen, now: Instant) -> Line<'_> {
    let age = screen
        .updated_at
        .map(|at| now.saturating_duration_since(at).as_secs());
    match (&screen.status_error, age) {
        (None, None) => Line::from("connecting ..."),
        (None, Some(_)) => Line::from(screen.headline.as_str()).bold(),
        (Some(why), None) => Line::from(why.as_str()).red(),
        (Some(why), Some(age)) => {
            let age = time(std::time::Duration::from_secs(age));
            Line::from(format!("as of {age} ago: {why}")).red()
        }
    }
}

fn draw_tables(screen: &Screen, mut rows: Rows, frame: &mut Frame<'_>) {
    let mut problems = problems(screen);
    let tables = screen.tables.iter().enumerate();
    let tables: Vec<(usize, &Table)> = tables.filter(|(_, table)| !table.rows.is_empty()).collect();
    // A table has its header above, and an empty line below.
    let table_heights = tables.iter().map(|(_, table)| table.rows.len() + 2);
    let wanted: Vec<usize> = std::iter::once(problems.len().min(PROBLEMS_MAX))
        .chain(table_heights)
        .collect();
    let focus = tables.iter().position(|&(index, _)| index == screen.focus);
    let heights = heights(rows.0.height.into(), &wanted, focus.map_or(0, |at| at + 1));
    for ((index, table), &height) in tables.into_iter().zip(&heights[1..]) {
        draw_table(table, index == screen.focus, rows.top(height), frame);
    }
    let space = heights[0];
    if problems.len() > space {
        let shown = space.saturating_sub(1);
        let more = format!("... {} more", problems.len() - shown);
        problems.truncate(shown);
        problems.push(Line::from(more).dim());
    }
    frame.render_widget(Paragraph::new(problems), rows.top(space));
}

fn draw_table(table: &Table, has_focus: bool, area: Rect, frame: &mut Frame<'_>) {
    let space = usize::from(area.height).saturating_sub(2);
    let mut shown_rows = table.rows.len();
    if shown_rows > space {
        shown_rows = space.saturating_sub(1);
        let mut below = Rows(area);
        below.top(1 + shown_rows);
        let more = format!("... {} more", table.rows.len() - shown_rows);
        frame.render_widget(Paragraph::new(more).dim(), below.top(1));
    }
    let columns = fitting(table.columns, area.width);
    let rows = table.rows.iter().take(shown_rows).map(|row| {
        let cells = row.iter().zip(columns);
        Row::new(cells.map(|(cell, column)| cell_text(cell, column)))
    });
    let header = columns.iter().enumerate().map(|(index, column)| {
        let name = Line::from(column.name).alignment(alignment(column));
        if has_focus && index == table.order.0 {
            name.style(Style::new().add_modifier(Modifier::REVERSED))
        } else {
            name
        }
    });
    let widths = columns.iter().map(|column| match column.width {
        0 => Constraint::Fill(1),
        width => Constraint::Length(width),
    });
    let table = widgets::Table::new(rows, widths)
        .header(Row::new(header).bold())
        .column_spacing(1);
    // Leaves out the "more" line.
    let area = Rows(area).top(1 + shown_rows);
    frame.render_widget(table, area);
}

/// Returns the leading columns that fit in `width`.
fn fitting(columns: &[Column], width: u16) -> &[Column] {
    let mut used = 0;
    let fits = columns.iter().take_while(|column| {
        let gap = u16::from(used > 0);
        used += gap
            + if column.width == 0 {
                NAME_WIDTH
            } else {
                column.width
            };
        used <= width
    });
    &columns[..fits.count().max(1)]
}

fn cell_text<'c>(cell: &'c Cell, column: &Column) -> Text<'c> {
    let text = Text::from(cell.text.as_str()).alignment(alignment(column));
    if cell.is_bad { text.red() } else { text }
}

fn alignment(column: &Column) -> Alignment {
    if column.is_number {
        Alignment::Right
    } else {
        Alignment::Left
    }
}

/// Returns one line per problem, without the advice that `holdfast check` gives.
fn problems(screen: &Screen) -> Vec<Line<'_>> {
    let findings = screen.findings.iter().map(|finding| {
        let line = Line::from(crate::cli::output::safe(&finding.problem));
        match finding.severity {
            Severity::Critical => line.red().bold(),
            Severity::Ok | Severity::Warning => line.yellow(),
        }
    });
    let metrics_errors = screen
        .metrics_errors
        .iter()
        .map(|why| Line::from(why.as_str()));
    findings.chain(metrics_errors).collect()
}

/// Divides the height among the sections. The focused one gets up to a third first, then each other
/// one gets its minimum while space remains, and the rest is shared. A height of 0 hides a section.
fn heights(space: usize, wanted: &[usize], focus: usize) -> Vec<usize> {
    let mut heights = vec![0; wanted.len()];
    let mut left = space;
    heights[focus] = wanted[focus].min(left).min(HEIGHT_MIN.max(space / 3));
    left -= heights[focus];
    for (height, &wanted) in heights.iter_mut().zip(wanted) {
        let minimum = wanted.min(HEIGHT_MIN);
        if *height == 0 && minimum <= left {
            *height = minimum;
            left -= minimum;
        }
    }
    let missing = heights.iter().zip(wanted);
    let missing: Vec<usize> = missing
        .map(|(&height, wanted)| if height == 0 { 0 } else { wanted - height })
        .collect();
    for (height, more) in heights.iter_mut().zip(shares(left, &missing)) {
        *height += more;
    }
    heights
}

/// Divides `space` by max-min fairness: small demands are met, and the others share the rest
/// equally.
fn shares(space: usize, wanted: &[usize]) -> Vec<usize> {
    let mut by_demand: Vec<usize> = (0..wanted.len()).collect();
    by_demand.sort_by_key(|&index| wanted[index]);
    let mut shares = vec![0; wanted.len()];
    let mut left = space;
    for (given, &index) in by_demand.iter().enumerate() {
        shares[index] = wanted[index].min(left / (wanted.len() - given));
        left -= shares[index];
    }
    shares
}

/// The remaining area of the screen.
struct Rows(Rect);

impl Rows {
    fn top(&mut self, height: impl TryInto<u16>) -> Rect {
        let height = height.try_into().unwrap_or(u16::MAX).min(self.0.height);
        let top = Rect { height, ..self.0 };
        self.0.y += height;
        self.0.height -= height;
        top
    }

    fn bottom(&mut self, height: u16) -> Rect {
        let height = height.min(self.0.height);
        self.0.height -= height;
        Rect {
            y: self.0.y + self.0.height,
            height,
            ..self.0
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_proto::v1;
    use ratatui::{Terminal, backend::TestBackend};

    use super::{super::Sample, *};
    use crate::{
        cli::top::metrics::NodeCounters,
        test_support::operators::{node, status, upstream},
        transport::deadline::now,
    };

    fn drawn(screen: &Screen, at: Instant, width: u16, height: u16) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(screen, at, frame)).unwrap();
        let buffer = terminal.backend().buffer();
        let lines = buffer.content().chunks(width.into());
        lines
            .map(|line| {
                let line: String = line.iter().map(|cell| cell.symbol()).collect();
                line.trim_end().to_owned()
            })
            .collect()
    }

    /// Returns a screen with one of three voters unresponsive and one of two upstreams paused.
    fn degraded(at: Instant) -> Screen {
        let mut screen = Screen::new();
        for second in 0..2 {
            let mut status = status();
            node(&mut status, "a").revision += 25 * second;
            let lost = node(&mut status, "c");
            lost.healthy = false;
            lost.lag = 1_234;
            lost.add_problem(v1::NodeProblem::new(
                v1::ProblemKind::Unspecified,
                "it does not answer",
            ));
            let mut paused = upstream("orders");
            paused.paused = true;
            paused.set_state(v1::UpstreamState::Paused);
            screen.update(Sample {
                began: at + Duration::from_secs(second),
                cluster: Ok((status, vec![upstream("profiles"), paused])),
                counters: vec![(
                    "127.0.0.1:7402".to_owned(),
                    Ok(NodeCounters {
                        requests: 1_200.0 * second as f64,
                        fresh: 1_000.0 * second as f64,
                        miss: 2.0 * second as f64,
                        evicted: 40.0 * second as f64,
                        ..NodeCounters::default()
                    }),
                )],
            });
        }
        screen
    }

    #[test]
    fn cluster_fits_in_80_by_24() {
        let at = now();
        let lines = drawn(&degraded(at), at, 80, 24);
        let expected = [
            "cluster 22072abb  leader a  2 of 3 nodes healthy",
            "",
            "NODE           ROLE    REGION       HEALTHY    REVISION   REV/S     LAG VERSION",
            "a              leader  eu-west      yes              65      25       0 0.1.0",
            "b              voter   eu-west      yes              40       0       0 0.1.0",
            "c              voter   eu-west      no               40       0    1234 0.1.0",
            "",
            " SHARD LEADER                          TERM   REVISION   REV/S  VOTERS  LEARNERS",
            "     0 a                                  4         40       0     2/3         0",
            "",
            "UPSTREAM     STATE     IN FLIGHT  BACKLOG  READERS  CALLS/S  FAILED LAST FAILURE",
            "orders       paused         3/32        2        1      4.0      0%",
            "profiles     ok             3/32        2        1      4.0      0%",
            "",
            "REQUESTS TO           REQ/S  FRESH  STALE ON ERROR   MISS FAILED OVERDUE EVICTED",
            "127.0.0.1:7402         1200   1000      0        0    2.0      0       0      40",
            "",
            "voter c: it does not answer",
            "upstream orders is paused",
            "",
            "",
            "",
            "",
            KEYS,
        ];
        assert_eq!(lines, expected, "\n{}", lines.join("\n"));
    }

    #[test]
    fn small_terminal_shows_the_sections_that_fit() {
        let at = now();
        let mut screen = degraded(at);
        for (width, height) in [(1, 1), (10, 2), (20, 3), (79, 9), (200, 60)] {
            drawn(&screen, at, width, height);
        }
        screen.focus = 2;
        let lines = drawn(&screen, at, 50, 13);
        let expected = [
            "cluster 22072abb  leader a  2 of 3 nodes healthy",
            "",
            " SHARD LEADER              TERM   REVISION   REV/S",
            "     0 a                      4         40       0",
            "",
            "UPSTREAM     STATE     IN FLIGHT  BACKLOG  READERS",
            "orders       paused         3/32        2        1",
            "profiles     ok             3/32        2        1",
            "",
            "voter c: it does not answer",
            "upstream orders is paused",
            "",
            KEYS,
        ];
        assert_eq!(lines, expected, "\n{}", lines.join("\n"));
        screen.shows_help = true;
        let lines = drawn(&screen, at, 80, 24);
        assert!(lines.iter().any(|line| line.starts_with("BACKLOG ")));
        assert!(
            lines
                .iter()
                .any(|line| line.starts_with("To see request rates"))
        );
    }

    #[test]
    fn headline_shows_error_and_data_age() {
        let at = now();
        let refused = || crate::Error::connect("a:1", "refused", false);
        let failed = || Sample {
            began: at,
            cluster: Err(refused()),
            counters: Vec::new(),
        };
        let mut screen = Screen::new();
        assert_eq!(drawn(&screen, at, 80, 24)[0], "connecting ...");
        screen.update(failed());
        assert_eq!(
            drawn(&screen, at, 80, 24)[0],
            "cannot connect to a:1: refused"
        );
        let mut screen = degraded(at);
        screen.update(failed());
        let later = at + Duration::from_secs(8);
        assert_eq!(
            drawn(&screen, later, 80, 24)[0],
            "as of 7s ago: cannot connect to a:1: refused"
        );
    }

    #[test]
    fn height_is_shared_fairly() {
        assert_eq!(shares(20, &[5, 3, 4]), [5, 3, 4]);
        assert_eq!(shares(20, &[100, 3, 100]), [8, 3, 9]);
        assert_eq!(shares(0, &[1, 2]), [0, 0]);
        assert_eq!(heights(21, &[2, 5, 3, 4, 3], 1), [2, 5, 3, 4, 3]);
        assert_eq!(heights(21, &[2, 50, 50, 50], 1), [2, 7, 6, 6]);
        assert_eq!(heights(9, &[2, 50, 3, 50], 3), [2, 0, 0, 7]);
        assert_eq!(heights(0, &[2, 5], 1), [0, 0]);
    }
}
