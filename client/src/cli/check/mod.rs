//! `holdfast check`: queries one node, and reports the cluster's problems and their remedies for
//! people, Nagios or Prometheus.

mod nagios;
mod prometheus;

use std::io;

use clap::{Args, ValueEnum};
use holdfast_proto::{
    v1::{StatusResponse, Upstream},
    verdict::{self, Finding, Severity},
};
use serde::Serialize;

pub(super) use self::nagios::report as report_to_nagios;
use super::{
    Outcome,
    failure::{Failure, print_stderr},
    json,
    output::{Output, OutputFormat, safe},
    protection,
};
use crate::{Client, Error, ProxyProtection};

#[derive(Debug, Args)]
pub(super) struct CheckArguments {
    /// Report format
    #[arg(long, value_enum, ignore_case = true, default_value_t = CheckFormat::Text)]
    pub(super) format: CheckFormat,
    /// Warn if a node has more than this many committed log entries left to apply. Above 1,000, a
    /// node always reports that it is behind
    #[arg(long, value_name = "ENTRIES", default_value_t = verdict::LAG_MAX)]
    pub(super) lag: u64,
    /// Leaves out recent URLs, for a report that is passed on.
    #[arg(skip)]
    pub(super) hides_urls: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum CheckFormat {
    /// Human-readable text, or JSON with `-o json`
    Text,
    /// One line for Nagios-compatible monitors. Exits 0 (ok), 1 (warning), 2 (critical) or 3
    /// (unknown)
    Nagios,
    /// Metrics for a Prometheus textfile collector. Exits 0 regardless of the findings
    Prometheus,
}

/// The observations and the findings derived from them.
struct Report {
    status: StatusResponse,
    upstreams: Vec<Upstream>,
    lag_max: u64,
    findings: Vec<Finding>,
}

#[derive(Serialize)]
struct ReportJson<'a> {
    status: &'static str,
    findings: &'a [Finding],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unprotected_proxies: Vec<json::Object>,
    #[serde(skip_serializing_if = "Option::is_none")]
    feature_level_note: Option<String>,
}

pub(super) async fn check(
    client: &Client,
    arguments: CheckArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let report = Report::fetch(client, arguments.lag).await;
    match arguments.format {
        CheckFormat::Text => {
            let mut report = report?;
            if arguments.hides_urls {
                report.hide_urls();
            }
            print(&report, output)?;
            Ok(Outcome::degraded_unless(report.severity() == Severity::Ok))
        }
        CheckFormat::Nagios => {
            let report = report?;
            output.line(&nagios::line(&report))?;
            Ok(Outcome::Plugin(report.severity() as u8))
        }
        // The page is written even if no node responds, or the collector would keep serving the old
        // one.
        CheckFormat::Prometheus => {
            if let Err(error) = &report {
                print_stderr(&safe(&format!("error: {error}")));
            }
            output.bytes(prometheus::page(report.as_ref().ok()).as_bytes())?;
            Ok(Outcome::Ok)
        }
    }
}

/// Requests the messages that the verdict is derived from.
pub(super) async fn observe(client: &Client) -> Result<(StatusResponse, Vec<Upstream>), Error> {
    let status = client.cluster().status_message().await?;
    // A node that is out of service refuses to list upstreams, and its status says why.
    let upstreams = if status.per_shard.is_empty() {
        Vec::new()
    } else {
        client.upstreams().list_messages().await?
    };
    Ok((status, upstreams))
}

impl Report {
    async fn fetch(client: &Client, lag_max: u64) -> Result<Self, Error> {
        let (status, upstreams) = observe(client).await?;
        Ok(Self::new(status, upstreams, lag_max))
    }

    fn new(status: StatusResponse, upstreams: Vec<Upstream>, lag_max: u64) -> Self {
        let findings = verdict::findings(&status, &upstreams, lag_max);
        Self {
            status,
            upstreams,
            lag_max,
            findings,
        }
    }

    fn severity(&self) -> Severity {
        Severity::of(&self.findings)
    }

    fn healthy_summary(&self) -> String {
        verdict::healthy_summary(&self.status, &self.upstreams)
    }

    fn hide_urls(&mut self) {
        let proxies = self
            .upstreams
            .iter_mut()
            .flat_map(|upstream| &mut upstream.proxies);
        for cause in proxies.flat_map(|proxy| &mut proxy.causes) {
            protection::take_url(&mut cause.explanation);
        }
    }

    /// Returns the proxies with responses that would not survive an outage. They are not findings,
    /// because an operator may have chosen to follow the origin's headers.
    fn unprotected_proxies(&self) -> Vec<ProxyProtection> {
        let proxies = self.upstreams.iter().flat_map(|it| &it.proxies);
        let proxies = proxies.cloned().map(ProxyProtection::from);
        proxies.filter(protection::is_notable).collect()
    }
}

fn print(report: &Report, output: &mut Output) -> io::Result<()> {
    let severity = report.severity().as_str();
    let proxies = report.unprotected_proxies();
    let level_note = verdict::feature_level_note(&report.status);
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&ReportJson {
            status: severity,
            findings: &report.findings,
            unprotected_proxies: proxies.iter().map(json::object).collect(),
            feature_level_note: level_note,
        }),
        OutputFormat::Raw => output.line(severity),
        OutputFormat::Table => {
            let mut line = |label: &str, text: &str| output.line(&format!("{label:8}  {text}"));
            if report.findings.is_empty() {
                line(severity, &report.healthy_summary())?;
            }
            for finding in &report.findings {
                line(finding.severity.as_str(), &safe(&finding.problem))?;
                line("", &safe(&finding.advice))?;
            }
            if let Some(note) = level_note {
                line("NOTE", &safe(&note))?;
            }
            for proxy in &proxies {
                let (name, summary) = (safe(&proxy.name), protection::summary(proxy));
                line("NOTE", &format!("proxy {name}: {summary}"))?;
                protection::causes(proxy).try_for_each(|cause| line("", &cause))?;
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1::{NodeProblem, ProblemKind, UpstreamState};

    use super::*;
    use crate::test_support::operators::{node, proxy, status, upstream};

    /// Returns a report with an unresponsive voter and a paused upstream.
    pub(super) fn degraded() -> Report {
        let mut status = status();
        let lost = node(&mut status, "c");
        lost.healthy = false;
        lost.lag = 7;
        lost.add_problem(NodeProblem::new(
            ProblemKind::Unspecified,
            "it does | not answer",
        ));
        let mut paused = upstream("a \"quoted\" one");
        paused.paused = true;
        paused.set_state(UpstreamState::Paused);
        let upstreams = vec![paused, upstream("profiles")];
        Report::new(status, upstreams, 1_000)
    }

    pub(super) fn healthy() -> Report {
        Report::new(status(), vec![upstream("profiles")], 1_000)
    }

    fn printed(report: &Report, format: OutputFormat) -> String {
        let (mut output, written) = Output::into_memory(format);
        print(report, &mut output).unwrap();
        output.finish().unwrap();
        String::from_utf8(written.take()).unwrap()
    }

    #[test]
    fn text_lists_problems_and_advice() {
        assert_eq!(
            printed(&healthy(), OutputFormat::Table),
            "OK        3 of 3 nodes are healthy, 1 shard has a leader, 1 upstream is ok\n"
        );
        let text = printed(&degraded(), OutputFormat::Table);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4, "{text}");
        assert_eq!(lines[0], "WARNING   voter c: it does | not answer");
        assert!(lines[1].starts_with("          "), "{text}");
    }

    #[test]
    fn unprotected_responses_are_a_note_and_no_finding() {
        let mut proxied = upstream("profiles");
        proxied.proxies = vec![proxy(0, 7), proxy(1, 4)];
        let report = Report::new(status(), vec![proxied], 1_000);
        assert_eq!(report.severity(), Severity::Ok);
        assert_eq!(nagios::line(&report), nagios::line(&healthy()));
        assert_eq!(
            printed(&report, OutputFormat::Table),
            printed(&healthy(), OutputFormat::Table)
                + "NOTE      proxy api: 25% of recent responses (1 of 4) would not survive an outage\n"
                + "          25% cookie: It sets a cookie. Set `fallback: all`.\n"
        );
        let json = printed(&report, OutputFormat::Json);
        let cause = serde_json::json!({
            "cause": "cookie", "responses": 1,
            "explanation": "It sets a cookie.", "remedy": "Set `fallback: all`.",
        });
        let proxy = serde_json::json!({
            "name": "api", "responses": 4, "unprotected": 1, "causes": [cause], "idle_ms": null,
        });
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&json).unwrap(),
            serde_json::json!({"status": "OK", "findings": [], "unprotected_proxies": [proxy]})
        );
    }

    #[test]
    fn json_lists_the_same_findings() {
        let json = |report: &Report| {
            serde_json::from_str::<serde_json::Value>(&printed(report, OutputFormat::Json)).unwrap()
        };
        let degraded = json(&degraded());
        assert_eq!(degraded["status"], "WARNING");
        assert_eq!(
            degraded["findings"][1]["problem"],
            "upstream a \"quoted\" one is paused"
        );
        let healthy = json(&healthy());
        assert_eq!(healthy, serde_json::json!({"status": "OK", "findings": []}));
    }
}
