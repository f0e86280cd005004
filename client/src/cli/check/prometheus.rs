//! Formats a check for a Prometheus textfile collector. Metric names start with `holdfast_check_`,
//! so that they cannot collide with those in a node's `/metrics`.

use std::fmt::Write as _;

use holdfast_proto::{
    v1,
    verdict::{Severity, healthy_voters, is_failing},
};

use super::Report;

#[derive(Default)]
struct Page(String);

/// Renders the metrics. `report` is `None` if no node responded.
pub(super) fn page(report: Option<&Report>) -> String {
    let mut page = Page::default();
    page.number("up", "1 if a node responded", report.is_some().into());
    if let Some(report) = report {
        findings(report, &mut page);
        shards(report, &mut page);
        nodes(report, &mut page);
        upstreams(report, &mut page);
    }
    page.0
}

fn findings(report: &Report, page: &mut Page) {
    let counts = [Severity::Warning, Severity::Critical].map(|severity| {
        let found = report.findings.iter().filter(|f| f.severity == severity);
        let name = severity.as_str().to_ascii_lowercase();
        (name, found.count() as u64)
    });
    let help = "Number of problems that `holdfast check` found";
    page.family("findings", help, "severity", counts);
}

fn shards(report: &Report, page: &mut Page) {
    let status = &report.status;
    let shards = |value: &dyn Fn(&v1::ShardStatus) -> u64| {
        let values = status.per_shard.iter();
        let values = values.map(|shard| (shard.shard.to_string(), value(shard)));
        values.collect::<Vec<_>>()
    };
    page.family(
        "shard_has_leader",
        "1 if the shard has a leader",
        "shard",
        shards(&|shard| (!shard.leader.is_empty()).into()),
    );
    page.family(
        "shard_voters",
        "Voters of the shard",
        "shard",
        shards(&|shard| shard.voters.len() as u64),
    );
    page.family(
        "shard_voters_well",
        "Voters of the shard that are reachable and caught up",
        "shard",
        shards(&|shard| healthy_voters(status, shard) as u64),
    );
}

fn nodes(report: &Report, page: &mut Page) {
    let nodes = |value: &dyn Fn(&v1::NodeStatus) -> u64| {
        let values = report.status.nodes.iter();
        let values = values.map(|node| (node.name.clone(), value(node)));
        values.collect::<Vec<_>>()
    };
    page.family(
        "node_healthy",
        "1 if the node is reachable, caught up and reports no problems",
        "node",
        nodes(&|node| node.healthy.into()),
    );
    page.family(
        "node_lag_entries",
        "Committed log entries that the node has not applied",
        "node",
        nodes(&|node| node.lag),
    );
}

fn upstreams(report: &Report, page: &mut Page) {
    let upstreams = |value: &dyn Fn(&v1::Upstream) -> u64| {
        let values = report.upstreams.iter();
        let values = values.map(|upstream| (upstream.name.clone(), value(upstream)));
        values.collect::<Vec<_>>()
    };
    page.family(
        "upstream_failing",
        "1 if the upstream's breaker is open, or its calls fail",
        "upstream",
        upstreams(&|upstream| is_failing(upstream).into()),
    );
    page.family(
        "upstream_paused",
        "1 if the upstream is paused",
        "upstream",
        upstreams(&|upstream| upstream.paused.into()),
    );
    page.family(
        "upstream_fetches_waiting",
        "Queued fetches, summed over all nodes",
        "upstream",
        upstreams(&|upstream| upstream.nodes.iter().map(|at| at.fetches_waiting).sum()),
    );
}

impl Page {
    fn number(&mut self, name: &str, help: &str, value: u64) {
        self.head(name, help);
        self.line(format_args!("holdfast_check_{name} {value}"));
    }

    /// Writes a metric family, unless it has no samples.
    fn family(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        samples: impl IntoIterator<Item = (String, u64)>,
    ) {
        let mut samples = samples.into_iter().peekable();
        if samples.peek().is_some() {
            self.head(name, help);
        }
        for (label_value, value) in samples {
            let label_value = escaped(&label_value);
            self.line(format_args!(
                "holdfast_check_{name}{{{label}=\"{label_value}\"}} {value}"
            ));
        }
    }

    fn head(&mut self, name: &str, help: &str) {
        self.line(format_args!("# HELP holdfast_check_{name} {help}"));
        self.line(format_args!("# TYPE holdfast_check_{name} gauge"));
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        writeln!(self.0, "{line}").expect("writing to a String cannot fail");
    }
}

fn escaped(label: &str) -> String {
    label
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::{super::tests::degraded, *};

    #[test]
    fn every_series_follows_its_type_line() {
        let page = page(Some(&degraded()));
        for line in [
            "holdfast_check_up 1",
            r#"holdfast_check_findings{severity="warning"} 2"#,
            r#"holdfast_check_findings{severity="critical"} 0"#,
            r#"holdfast_check_shard_voters_well{shard="0"} 2"#,
            r#"holdfast_check_node_healthy{node="c"} 0"#,
            r#"holdfast_check_node_lag_entries{node="c"} 7"#,
            r#"holdfast_check_upstream_paused{upstream="a \"quoted\" one"} 1"#,
            r#"holdfast_check_upstream_failing{upstream="profiles"} 0"#,
        ] {
            assert!(
                page.lines().any(|actual| actual == line),
                "{line} is not in\n{page}"
            );
        }
        let mut described = "";
        for line in page.lines() {
            match line.strip_prefix("# TYPE ") {
                Some(kind) => described = kind.strip_suffix(" gauge").unwrap(),
                None if line.starts_with('#') => {}
                None => assert!(line.starts_with(described), "{line}"),
            }
        }
    }

    #[test]
    fn unreachable_cluster_reports_up_zero() {
        assert_eq!(
            page(None),
            "# HELP holdfast_check_up 1 if a node responded\n# TYPE holdfast_check_up gauge\nholdfast_check_up 0\n"
        );
    }
}
