//! Reads request statistics, which the gRPC API lacks, from the nodes' admin ports over plain HTTP.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::Uri;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};

use crate::error::last_cause;

const PATH: &str = "/metrics";
/// A slower node has no metrics in this sample.
const TIMEOUT: Duration = Duration::from_secs(2);
/// With thousands of upstreams, a metrics page has a few MiB.
const PAGE_BYTES_MAX: usize = 32 << 20;

/// The metrics endpoints of a set of nodes.
pub(super) struct Metrics {
    client: Client<HttpConnector, Empty<Bytes>>,
    pages: Vec<Uri>,
}

/// A node's counters since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct NodeCounters {
    /// All client requests.
    pub(super) requests: f64,
    /// Requests that failed.
    pub(super) failed: f64,
    /// Reads by the state of their answer.
    pub(super) fresh: f64,
    pub(super) stale: f64,
    pub(super) stale_on_error: f64,
    pub(super) miss: f64,
    /// Keys that are currently overdue for a refresh, in the shards that the node leads.
    pub(super) overdue: f64,
    /// Entries that the node evicted as a leader.
    pub(super) evicted: f64,
}

/// Parses `host:port` or a URL. The path defaults to `/metrics`.
pub(in crate::cli) fn page(text: &str) -> Result<Uri, String> {
    let invalid = || "expected host:port or http://host:port".to_owned();
    if text.starts_with("https://") {
        return Err("metrics can be read only over plain HTTP".to_owned());
    }
    let url = text.strip_prefix("http://").unwrap_or(text);
    let (authority, path) = match url.split_once('/') {
        Some((authority, path)) if !path.is_empty() => (authority, format!("/{path}")),
        Some((authority, _)) => (authority, PATH.to_owned()),
        None => (url, PATH.to_owned()),
    };
    let page = Uri::builder()
        .scheme("http")
        .authority(authority)
        .path_and_query(path)
        .build()
        .map_err(|_| invalid())?;
    page.port_u16().map(|_| page.clone()).ok_or_else(invalid)
}

impl Metrics {
    pub(super) fn new(pages: Vec<Uri>) -> Self {
        Self {
            client: Client::builder(TokioExecutor::new()).build_http(),
            pages,
        }
    }

    /// Returns each node's address and counters, in the given order.
    pub(super) async fn read(&self) -> Vec<(String, Result<NodeCounters, String>)> {
        let read = self.pages.iter().map(|page| async move {
            let address = page.authority().map(ToString::to_string);
            let counters = tokio::time::timeout(TIMEOUT, self.read_page(page)).await;
            let counters = counters.unwrap_or_else(|_| Err("timed out".to_owned()));
            (address.unwrap_or_default(), counters)
        });
        join_all(read).await
    }

    async fn read_page(&self, page: &Uri) -> Result<NodeCounters, String> {
        let response = self.client.get(page.clone()).await;
        let response = response.map_err(|error| last_cause(&error))?;
        if !response.status().is_success() {
            return Err(format!("status {}", response.status().as_u16()));
        }
        let body = Limited::new(response.into_body(), PAGE_BYTES_MAX);
        let body = body.collect().await.map_err(|error| error.to_string())?;
        Ok(NodeCounters::from_page(&String::from_utf8_lossy(
            &body.to_bytes(),
        )))
    }
}

impl NodeCounters {
    /// Parses a page in the Prometheus text format.
    fn from_page(page: &str) -> Self {
        let mut counters = Self::default();
        for line in page.lines() {
            if let Some((labels, value)) = sample(line, "holdfast_requests_total") {
                counters.count(labels, value);
            } else if let Some((_, value)) = sample(line, "holdfast_refresh_overdue") {
                counters.overdue += value;
            } else if let Some((_, value)) = sample(line, "holdfast_evicted_entries_total") {
                counters.evicted += value;
            }
        }
        counters
    }

    fn count(&mut self, labels: &str, value: f64) {
        let has_label = |label: &str| labels.split(',').any(|pair| pair == label);
        // Probes do not count as client requests.
        if has_label(r#"method="health""#) || has_label(r#"method="reflection""#) {
            return;
        }
        self.requests += value;
        for (label, count) in [
            (r#"state="ERROR""#, &mut self.failed),
            (r#"state="FRESH""#, &mut self.fresh),
            (r#"state="STALE""#, &mut self.stale),
            (r#"state="STALE_ON_ERROR""#, &mut self.stale_on_error),
            (r#"state="MISS""#, &mut self.miss),
        ] {
            if has_label(label) {
                *count += value;
            }
        }
    }
}

/// Returns a line's labels and value if it belongs to the metric `name`. The labels end at the last
/// brace, because a policy's pattern may contain one.
fn sample<'l>(line: &'l str, name: &str) -> Option<(&'l str, f64)> {
    let (labels, value) = line
        .strip_prefix(name)?
        .strip_prefix('{')?
        .rsplit_once('}')?;
    Some((labels, value.split_whitespace().next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const PAGE: &str = r#"# TYPE holdfast_requests counter
holdfast_requests_total{method="Get",state="FRESH",code="OK"} 90
holdfast_requests_total{method="Get",state="STALE",code="OK"} 6
holdfast_requests_total{method="Get",state="STALE_ON_ERROR",code="OK"} 3
holdfast_requests_total{method="Get",state="MISS",code="OK"} 1
holdfast_requests_total{method="Set",state="",code="OK"} 10
holdfast_requests_total{method="Set",state="ERROR",code="UNAVAILABLE"} 2
holdfast_requests_total{method="health",state="",code="OK"} 1000
holdfast_refresh_overdue{shard="0"} 4
holdfast_refresh_overdue{shard="1"} 5
holdfast_refresh_overdue_of_another_kind{shard="1"} 5
holdfast_evicted_entries_total{policy="",reason="disk"} 20
holdfast_evicted_entries_total{policy="{a} 1/*",reason="policy"} 7
# EOF
"#;

    #[test]
    fn counters_are_parsed_from_a_page() {
        let counters = NodeCounters {
            requests: 112.0,
            failed: 2.0,
            fresh: 90.0,
            stale: 6.0,
            stale_on_error: 3.0,
            miss: 1.0,
            overdue: 9.0,
            evicted: 27.0,
        };
        assert_eq!(NodeCounters::from_page(PAGE), counters);
        assert_eq!(NodeCounters::from_page("<html>"), NodeCounters::default());
    }

    #[test]
    fn address_gets_default_scheme_and_path() {
        for (text, url) in [
            ("a:7402", "http://a:7402/metrics"),
            ("http://a:7402/", "http://a:7402/metrics"),
            ("http://a:80/nodes/a", "http://a:80/nodes/a"),
        ] {
            assert_eq!(page(text).map(|page| page.to_string()), Ok(url.into()));
        }
        for bad in ["", "a", "https://a:7402", "http://", "a b:1"] {
            assert!(page(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn unreachable_node_does_not_affect_the_others() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let read = connection.read(&mut request).await.unwrap();
            assert!(request[..read].starts_with(b"GET /metrics HTTP/1.1\r\n"));
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", PAGE.len());
            connection.write_all(head.as_bytes()).await.unwrap();
            connection.write_all(PAGE.as_bytes()).await.unwrap();
        });
        let pages = [&address, "127.0.0.1:1"].map(|address| page(address).unwrap());
        let read = Metrics::new(pages.to_vec()).read().await;
        assert_eq!(read[0], (address, Ok(NodeCounters::from_page(PAGE))));
        assert!(read[1].1.is_err(), "{read:?}");
    }
}
