//! Formats a check as one line, following the Monitoring Plugins guidelines:
//! `SERVICE STATUS - text | 'label'=value;warning;critical;minimum;maximum …`.

use std::{
    io::{self, Write as _},
    process::ExitCode,
};

use holdfast_proto::verdict::{Severity, healthy_voters, is_failing};

use super::Report;
use crate::cli::{
    failure::{DEADLINE, Failure, UNAVAILABLE},
    output::safe,
};

/// The exit code of a plugin that cannot determine the status.
const UNKNOWN: u8 = 3;

pub(super) fn line(report: &Report) -> String {
    let status = report.severity().as_str();
    let problems: Vec<&str> = report
        .findings
        .iter()
        .map(|finding| finding.problem.as_str())
        .collect();
    let text = if problems.is_empty() {
        report.healthy_summary()
    } else {
        problems.join("; ")
    };
    format!(
        "HOLDFAST {status} - {} | {}",
        escape(&text),
        performance_data(report)
    )
}

/// Reports a check that could not run. Nagios reads this from stdout too.
pub(in crate::cli) fn report(failure: &Failure) -> ExitCode {
    let (line, exit) = failure_line(failure);
    // If stdout is closed, the exit code still reports the status.
    let _ = writeln!(io::stdout(), "{line}");
    ExitCode::from(exit)
}

/// Returns the line and exit code for a failure. An unreachable cluster is CRITICAL. Any other
/// failure, such as wrong arguments or credentials, is UNKNOWN.
fn failure_line(failure: &Failure) -> (String, u8) {
    let (status, exit) = match failure.exit_code() {
        UNAVAILABLE | DEADLINE => ("CRITICAL", Severity::Critical as u8),
        _ => ("UNKNOWN", UNKNOWN),
    };
    let text = escape(&failure.to_string());
    (format!("HOLDFAST {status} - {text}"), exit)
}

/// Escapes text and replaces `|`, after which Nagios expects performance data.
fn escape(text: &str) -> String {
    safe(text).replace('|', "/")
}

fn performance_data(report: &Report) -> String {
    let Report {
        status,
        upstreams,
        lag_max,
        ..
    } = report;
    let shards = &status.per_shard;
    let led = shards
        .iter()
        .filter(|shard| !shard.leader.is_empty())
        .count();
    // Reports the shard that is closest to losing its quorum.
    let worst = shards
        .iter()
        .map(|shard| (healthy_voters(status, shard), shard.voters.len()))
        .min_by_key(|&(healthy, voters)| (healthy + 1).saturating_sub(voters / 2));
    let (healthy, voters) = worst.unwrap_or_default();
    let lag = status.nodes.iter().map(|node| node.lag).max().unwrap_or(0);
    let failing = upstreams
        .iter()
        .filter(|upstream| is_failing(upstream))
        .count();
    let waiting: u64 = upstreams
        .iter()
        .flat_map(|upstream| &upstream.nodes)
        .map(|at| at.fetches_waiting)
        .sum();
    format!(
        "shards_led={led};;;0;{} voters_well={healthy};;;0;{voters} lag={lag};{lag_max};;0 upstreams_failing={failing};;;0;{} fetches_waiting={waiting};;;0",
        shards.len(),
        upstreams.len(),
    )
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{degraded, healthy},
        *,
    };

    #[test]
    fn line_has_status_and_performance_data() {
        assert_eq!(
            line(&healthy()),
            "HOLDFAST OK - 3 of 3 nodes are healthy, 1 shard has a leader, 1 upstream is ok | shards_led=1;;;0;1 voters_well=3;;;0;3 lag=0;1000;;0 upstreams_failing=0;;;0;1 fetches_waiting=2;;;0"
        );
        assert_eq!(
            line(&degraded()),
            "HOLDFAST WARNING - voter c: it does / not answer; upstream a \"quoted\" one is paused | shards_led=1;;;0;1 voters_well=2;;;0;3 lag=7;1000;;0 upstreams_failing=0;;;0;2 fetches_waiting=4;;;0"
        );
    }

    #[test]
    fn unreachable_is_critical_and_misuse_is_unknown() {
        let reported = failure_line(&Failure::usage("ca", "no such file\n|"));
        assert_eq!(
            reported,
            ("HOLDFAST UNKNOWN - no such file\\n/".to_owned(), 3)
        );
        let unreachable = crate::Error::connect("a:1", "refused", false);
        let reported = failure_line(&unreachable.into());
        let line = "HOLDFAST CRITICAL - cannot connect to a:1: refused";
        assert_eq!(reported, (line.to_owned(), 2));
    }
}
