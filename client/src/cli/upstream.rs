//! The commands on upstreams.

use std::io;

use clap::Subcommand;
use serde::Serialize;

use super::{
    Outcome, data,
    failure::{Failure, print_stderr},
    json,
    output::{self, Output, OutputFormat, safe},
    protection, savings,
};
use crate::{Client, Error, LifetimeSuggestion, Previewed, Upstream, UpstreamAtNode};

#[derive(Debug, Subcommand)]
pub(super) enum UpstreamCommand {
    /// List the upstreams and their state
    List,
    /// Show an upstream's state, the calls saved, its hottest keys, its activity on each node, its
    /// proxies' unprotected responses, and the endpoints that deserve a lifetime
    Show { name: String },
    /// Stop fetching from an upstream until it is resumed
    Pause { name: String },
    /// Resume fetching from a paused upstream
    Resume { name: String },
    /// Count the stored keys that a policy pattern would match
    Preview {
        #[arg(value_name = "PATTERN")]
        r#match: String,
    },
}

#[derive(Serialize)]
struct UpstreamJson<'a> {
    name: &'a str,
    kind: &'a str,
    state: &'static str,
    paused: bool,
    breaker: &'static str,
    probe_at: Option<String>,
    nodes: Vec<AtNodeJson<'a>>,
    proxies: Vec<json::Object>,
    usage: Option<json::Object>,
    /// Only `show` has them: a debug bundle includes the list, and must not include keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    hot_keys: Option<Vec<json::Object>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lifetimes: Vec<json::Object>,
}

#[derive(Serialize)]
struct AtNodeJson<'a> {
    node: &'a str,
    calls_in_flight: u64,
    max_concurrent: u64,
    fetches_waiting: u64,
    requests_waiting: u64,
    calls: u64,
    calls_failed: u64,
    usual_fetch_ms: Option<u64>,
    last_success: Option<String>,
    last_failure: Option<json::Object>,
    last_failure_cause: Option<&'a str>,
}

impl<'a> From<&'a Upstream> for UpstreamJson<'a> {
    fn from(upstream: &'a Upstream) -> Self {
        Self {
            name: &upstream.name,
            kind: &upstream.kind,
            state: upstream.state.as_str(),
            paused: upstream.paused,
            breaker: upstream.breaker.as_str(),
            probe_at: upstream.probe_at.map(json::instant),
            nodes: upstream.nodes.iter().map(AtNodeJson::from).collect(),
            proxies: upstream.proxies.iter().map(json::object).collect(),
            usage: upstream.usage.as_ref().map(json::object),
            hot_keys: None,
            lifetimes: Vec::new(),
        }
    }
}

impl<'a> From<&'a UpstreamAtNode> for AtNodeJson<'a> {
    fn from(at: &'a UpstreamAtNode) -> Self {
        Self {
            node: &at.node,
            calls_in_flight: at.calls_in_flight,
            max_concurrent: at.max_concurrent,
            fetches_waiting: at.fetches_waiting,
            requests_waiting: at.requests_waiting,
            calls: at.calls,
            calls_failed: at.calls_failed,
            usual_fetch_ms: at.usual_fetch.map(json::millis),
            last_success: at.last_success.map(json::instant),
            last_failure: at.last_failure.as_ref().map(json::object),
            last_failure_cause: at.last_failure_cause.as_deref(),
        }
    }
}

pub(super) async fn upstream(
    client: &Client,
    command: UpstreamCommand,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let upstreams = client.upstreams();
    match command {
        UpstreamCommand::List => {
            let mut listed = upstreams.list().await?;
            // Debug bundles include the list, so it names no keys.
            let proxies = listed.iter_mut().flat_map(|upstream| &mut upstream.proxies);
            for cause in proxies.flat_map(|proxy| &mut proxy.causes) {
                protection::take_url(&mut cause.explanation);
            }
            list(&listed, output)?;
        }
        UpstreamCommand::Show { name } => {
            let listed = upstreams.list().await?;
            match listed.iter().find(|upstream| upstream.name == name) {
                Some(upstream) => show(upstream, &lifetimes(client, upstream).await?, output)?,
                None => {
                    let message =
                        format!("no upstream `{name}` is configured; see `holdfast upstream list`");
                    return Err(Failure::usage("name", message));
                }
            }
        }
        UpstreamCommand::Pause { name } => {
            upstreams.pause(&name).await?;
            done("paused", &name, output)?;
        }
        UpstreamCommand::Resume { name } => {
            upstreams.resume(&name).await?;
            done("resumed", &name, output)?;
        }
        UpstreamCommand::Preview { r#match } => {
            let preview = upstreams.preview(Previewed::Match(r#match)).await?;
            data::print_preview(&preview, output)?;
        }
    }
    Ok(Outcome::Ok)
}

fn list(upstreams: &[Upstream], output: &mut Output) -> io::Result<()> {
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => {
            output.objects("upstreams", upstreams.iter().map(UpstreamJson::from))
        }
        OutputFormat::Raw => upstreams
            .iter()
            .try_for_each(|upstream| output.line(&safe(&upstream.name))),
        OutputFormat::Table => {
            let rows = upstreams.iter().map(|upstream| {
                let sum = |field: fn(&UpstreamAtNode) -> u64| -> u64 {
                    upstream.nodes.iter().map(field).sum()
                };
                vec![
                    safe(&upstream.name),
                    safe(&upstream.kind),
                    state_label(upstream),
                    sum(|at| at.calls_in_flight).to_string(),
                    sum(|at| at.fetches_waiting).to_string(),
                    sum(|at| at.calls).to_string(),
                    sum(|at| at.calls_failed).to_string(),
                ]
            });
            let header = [
                "NAME",
                "KIND",
                "STATE",
                "IN FLIGHT",
                "WAITING",
                "CALLS (10s)",
                "FAILED (10s)",
            ];
            output.table(&header, rows)
        }
    }
}

async fn lifetimes(client: &Client, upstream: &Upstream) -> Result<Vec<LifetimeSuggestion>, Error> {
    if upstream.proxies.is_empty() {
        return Ok(Vec::new());
    }
    let mut suggestions = client.upstreams().suggest_lifetimes().await?;
    suggestions.retain(|suggestion| suggestion.upstream == upstream.name);
    Ok(suggestions)
}

fn show(
    upstream: &Upstream,
    lifetimes: &[LifetimeSuggestion],
    output: &mut Output,
) -> io::Result<()> {
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&UpstreamJson {
            hot_keys: Some(upstream.hot_keys.iter().map(json::object).collect()),
            lifetimes: lifetimes.iter().map(json::object).collect(),
            ..upstream.into()
        }),
        OutputFormat::Raw => output.line(&state_label(upstream)),
        OutputFormat::Table => {
            let mut fields = vec![
                ("name", Some(safe(&upstream.name))),
                ("kind", Some(safe(&upstream.kind))),
                ("state", Some(state_label(upstream))),
                ("next probe", upstream.probe_at.map(json::instant)),
            ];
            fields.extend(upstream.usage.iter().flat_map(savings::usage_fields));
            fields.extend(savings::hot_key_fields(&upstream.hot_keys));
            fields.extend(savings::lifetime_fields(lifetimes));
            for at in &upstream.nodes {
                let in_flight = format!("{} of {}", at.calls_in_flight, at.max_concurrent);
                let (fetches, requests) = (at.fetches_waiting, at.requests_waiting);
                let waiting = format!("{fetches} fetches, {requests} requests");
                let calls = format!("{} calls, {} failed", at.calls, at.calls_failed);
                let failure = at.last_failure.as_ref().map(|failure| {
                    let at = failure.at.map(json::instant).unwrap_or_default();
                    format!("{} at {at}", data::failure_class(failure))
                });
                fields.extend([
                    ("node", Some(safe(&at.node))),
                    ("in flight", Some(in_flight)),
                    ("waiting", Some(waiting)),
                    ("last 10 s", Some(calls)),
                    ("usual fetch", at.usual_fetch.map(output::time)),
                    ("last success", at.last_success.map(json::instant)),
                    ("last failure", failure),
                    ("cause", at.last_failure_cause.as_deref().map(safe)),
                ]);
            }
            for proxy in &upstream.proxies {
                fields.push(("proxy", Some(safe(&proxy.name))));
                fields.push(("unprotected", Some(protection::summary(proxy))));
                fields.extend(protection::causes(proxy).map(|line| ("", Some(line))));
            }
            output.fields(&fields)
        }
    }
}

/// Returns the upstream's state in lower case.
fn state_label(upstream: &Upstream) -> String {
    upstream.state.as_str().to_ascii_lowercase()
}

fn done(action: &str, name: &str, output: &mut Output) -> io::Result<()> {
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&serde_json::json!({})),
        OutputFormat::Raw | OutputFormat::Table => {
            print_stderr(&format!("{action} {}", safe(name)));
            Ok(())
        }
    }
}
