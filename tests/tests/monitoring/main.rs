//! What lies in `deploy/monitoring`, held to by Prometheus' own tools and a running cluster: rules
//! that fire when they should and not otherwise, and dashboards that name nothing which is not there.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on must stop")]

mod dashboard;
mod expression;
mod live;
mod promtool;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use holdfast_proto::verdict::{Condition, VOTER_OUTAGE_MAX};
use holdfast_telemetry::methods::{Kind, Method};
use serde_json::{Value, json};

use self::{dashboard::Dashboard, expression::series, promtool::promtool};

/// The series that come from Prometheus itself or from the Helm chart.
const NOT_OURS: [&str; 3] = ["up", "ALERTS", "holdfast:release:running"];

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring")
}

fn yaml(file: &str) -> anyhow::Result<Value> {
    let text = fs::read_to_string(directory().join(file)).with_context(|| file.to_owned())?;
    serde_saphyr::from_str(&text).with_context(|| file.to_owned())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Alerts and recording rules.
fn rules() -> anyhow::Result<Vec<Value>> {
    let file = yaml("rules.yaml")?;
    let groups = list(&file["groups"]).iter();
    let rules: Vec<Value> = groups
        .flat_map(|group| list(&group["rules"]).iter().cloned())
        .collect();
    ensure!(!rules.is_empty(), "where are the rules?");
    Ok(rules)
}

#[test]
#[ignore = "needs promtool"]
fn prometheus_takes_the_rules_and_the_configuration() -> anyhow::Result<()> {
    promtool(&["check", "rules", "rules.yaml"], "")?;
    promtool(&["check", "config", "prometheus.yaml"], "")
}

#[test]
#[ignore = "needs promtool"]
fn alerts_fire_when_they_should_and_not_otherwise() -> anyhow::Result<()> {
    promtool(&["test", "rules", "rules.test.yaml"], "")
}

/// Each alert has a case in which it fires and one in which it does not, and says with the labels
/// that it then has what is wrong and what to do.
#[test]
fn every_alert_has_tests_and_annotations() -> anyhow::Result<()> {
    let tests = yaml("rules.test.yaml")?;
    let mut quiet = BTreeSet::new();
    // The labels that all of an alert's cases have.
    let mut fires: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for case in list(&tests["tests"])
        .iter()
        .flat_map(|test| list(&test["promql_expr_test"]))
    {
        let asked = case["expr"].as_str().context("no expression")?;
        let Some((alert, _)) = asked
            .strip_prefix("ALERTS{alertname=\"")
            .and_then(|rest| rest.split_once('"'))
        else {
            continue;
        };
        ensure!(
            asked.contains("alertstate=\"firing\""),
            "{asked}: pending counts"
        );
        if list(&case["exp_samples"]).is_empty() {
            quiet.insert(alert.to_owned());
        }
        for sample in list(&case["exp_samples"]) {
            let labels = sample["labels"].as_str().context("labels")?;
            let names = labels
                .split(['{', ','])
                .filter_map(|label| Some(label.split_once('=')?.0.trim().to_owned()));
            let names: BTreeSet<String> = names.collect();
            fires
                .entry(alert.to_owned())
                .and_modify(|known| known.retain(|label| names.contains(label)))
                .or_insert(names);
        }
    }
    for rule in rules()? {
        let Some(alert) = rule["alert"].as_str() else {
            continue;
        };
        ensure!(
            quiet.contains(alert),
            "{alert}: no case in which it is quiet"
        );
        let labels = fires
            .get(alert)
            .with_context(|| format!("{alert}: no case in which it fires"))?;
        let severity = rule["labels"]["severity"].as_str().unwrap_or_default();
        ensure!(
            ["critical", "warning", "info"].contains(&severity),
            "{alert}: severity `{severity}`"
        );
        for part in ["summary", "description"] {
            let text = rule["annotations"][part].as_str().unwrap_or_default();
            ensure!(!text.is_empty(), "{alert} has no {part}");
            for label in text.split("{{ $labels.").skip(1) {
                let label = label.split(' ').next().unwrap_or_default();
                ensure!(labels.contains(label), "{alert} has no label `{label}`");
            }
        }
    }
    Ok(())
}

/// `holdfast check` and the web page take their findings and severities from the same table.
#[test]
fn alerts_and_manual_match_the_conditions_of_check() -> anyhow::Result<()> {
    let severity = |condition: &Condition| condition.severity().as_str().to_lowercase();
    let conditions = Condition::ALL.iter();
    let mut expected: BTreeMap<String, String> = conditions
        .map(|condition| (condition.alert(), severity(condition)))
        .collect();
    // Advice only, which must not change the exit code of `check`.
    expected.insert("HoldfastInsecure".to_owned(), "info".to_owned());
    // Only Prometheus knows its targets.
    expected.insert("HoldfastClusterMissing".to_owned(), "critical".to_owned());

    let alert = |rule: &Value| {
        let (name, severity) = (&rule["alert"], &rule["labels"]["severity"]);
        Some((name.as_str()?.to_owned(), severity.as_str()?.to_owned()))
    };
    let alerts: BTreeMap<_, _> = rules()?.iter().filter_map(alert).collect();
    assert_eq!(alerts, expected, "rules.yaml");

    let manual = fs::read_to_string(directory().join("../../docs/monitoring.md"))?;
    let row = |line: &str| {
        let (name, rest) = line.strip_prefix("| `")?.split_once("` | ")?;
        let severity = rest.split_once(" | ")?.0;
        ["critical", "warning", "info"]
            .contains(&severity)
            .then(|| (format!("Holdfast{name}"), severity.to_owned()))
    };
    let documented: BTreeMap<_, _> = manual.lines().filter_map(row).collect();
    assert_eq!(documented, expected, "docs/monitoring.md");
    Ok(())
}

#[test]
fn check_waits_for_a_voter_as_long_as_the_alert() -> anyhow::Result<()> {
    let (rules, alert) = (rules()?, Condition::QuorumAtRisk.alert());
    let rule = rules.iter().find(|rule| rule["alert"] == alert.as_str());
    let wait = format!("{}m", VOTER_OUTAGE_MAX.as_secs() / 60);
    assert_eq!(rule.context("no such alert")?["for"], wait.as_str());
    Ok(())
}

#[test]
fn failing_requests_exclude_every_change_of_an_operator() -> anyhow::Result<()> {
    let (rules, alert) = (rules()?, Condition::RequestsFailing.alert());
    let rule = rules.iter().find(|rule| rule["alert"] == alert.as_str());
    let expression = rule.and_then(|rule| rule["expr"].as_str());
    let excluded = expression.and_then(|it| it.split_once("method!~\"")?.1.split('"').next());
    let excluded: Vec<&str> = excluded.context("no exclusion")?.split('|').collect();
    for method in Method::all().filter(|method| method.kind == Kind::Operator) {
        ensure!(excluded.contains(&method.name), "{}", method.name);
    }
    Ok(())
}

#[test]
fn dashboards_are_laid_out_and_their_variables_used() -> anyhow::Result<()> {
    for dashboard in Dashboard::all()? {
        let file = || dashboard.file.clone();
        dashboard.check_layout().with_context(file)?;
        dashboard.check_variables().with_context(file)?;
    }
    Ok(())
}

/// promtool reads expressions only in rules.
#[test]
#[ignore = "needs promtool"]
fn prometheus_understands_every_panel() -> anyhow::Result<()> {
    for dashboard in Dashboard::all()? {
        let expressions = dashboard.expressions().into_iter().enumerate();
        let rules: Vec<Value> = expressions
            .map(|(number, (_, expr))| json!({"record": format!("panel:{number}"), "expr": expr}))
            .collect();
        let file = tempfile::NamedTempFile::new()?;
        let groups = json!({"groups": [{"name": "panels", "rules": rules}]});
        fs::write(&file, groups.to_string())?;
        let path = file.path().to_str().context("no path")?;
        promtool(&["check", "rules", path], "").with_context(|| dashboard.file.clone())?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs promtool"]
async fn rules_and_dashboards_use_existing_metrics() -> anyhow::Result<()> {
    let rules = rules()?;
    let mut named: Vec<(String, String)> = Vec::new();
    for rule in &rules {
        let name = rule["alert"].as_str().or(rule["record"].as_str());
        let expression = rule["expr"].as_str().context("no expression")?;
        let place = name.context("no name")?;
        named.extend(
            series(expression)
                .into_iter()
                .map(|name| (place.to_owned(), name)),
        );
    }
    for dashboard in Dashboard::all()? {
        for (panel, expression) in dashboard.expressions() {
            let names = series(&expression).into_iter();
            named.extend(names.map(|name| (format!("{}: {panel}", dashboard.file), name)));
        }
        for series_of in dashboard.variable_series() {
            let names = series(series_of).into_iter();
            named.extend(names.map(|name| (format!("{}: its variables", dashboard.file), name)));
        }
    }

    let pages = live::pages().await?;
    for page in &pages {
        promtool(&["check", "metrics"], page)?;
    }
    let there: BTreeSet<&str> = pages
        .iter()
        .flat_map(|page| page.lines())
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split(['{', ' ']).next())
        .chain(NOT_OURS)
        .chain(rules.iter().filter_map(|rule| rule["record"].as_str()))
        .collect();
    let missing: Vec<_> = named
        .iter()
        .filter(|(_, name)| !there.contains(name.as_str()))
        .collect();
    ensure!(missing.is_empty(), "no such metric: {missing:#?}");
    Ok(())
}
