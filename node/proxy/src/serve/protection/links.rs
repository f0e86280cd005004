//! Samples the bodies that callers get, and searches them in the background for links that lead past the proxy.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use holdfast_policy::proxy::FingerprintSet;
use holdfast_proto::timeline::Millis;
use holdfast_telemetry::metrics::proxy::Unprotected;
use holdfast_upstream::{
    directives::millis,
    http::reverse::{StoredResponse, may_be_text},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::serve::{ProxiedRequest, Proxy, own_host};

/// A URL is sampled once in each period, which is shorter than the time that `check` covers.
const PERIOD: Duration = Duration::from_secs(120);
/// Samples are this far apart on average, and one more millisecond for every so many bytes.
const SAMPLE_MS: Millis = 200;
const BYTES_PER_MS: usize = 256;
/// How far the samples may run ahead of that pace.
const BURST_MS: Millis = 10_000;

/// Chooses the bodies of one proxy that are searched.
#[derive(Default)]
pub(in crate::serve) struct LinkSampler {
    sampled: FingerprintSet,
    /// The monotonic time at which the samples so far are paid for.
    busy_until: AtomicU64,
}

impl LinkSampler {
    /// Returns whether to search a response to `url` that is sent at the monotonic time `now`.
    fn takes(&self, url: &[u8], response: &StoredResponse, now: Duration) -> bool {
        let busy_until = self.busy_until.load(Relaxed).max(millis(now));
        if busy_until > millis(now) + BURST_MS
            || response.body.is_empty()
            || !response.status.is_success()
        {
            return false;
        }
        let member = xxh3_64_with_seed(url, now.as_secs() / PERIOD.as_secs());
        if !self.sampled.insert(member) || !may_be_text(&response.headers) {
            return false;
        }
        let cost_ms = SAMPLE_MS + (response.body.len() / BYTES_PER_MS) as Millis;
        self.busy_until.fetch_max(millis(now), Relaxed);
        self.busy_until.fetch_add(cost_ms, Relaxed);
        true
    }
}

impl Proxy {
    /// Counts one more unprotected response, if this one is sampled and has such links.
    pub(in crate::serve) fn sample_links(
        &self,
        request: &ProxiedRequest,
        response: &StoredResponse,
    ) {
        if self
            .links
            .takes(&request.access.key, response, request.admission.arrived())
        {
            self.search_for_links(request, response);
        }
    }

    #[cold]
    fn search_for_links(&self, request: &ProxiedRequest, response: &StoredResponse) {
        let Some(host) = own_host(&request.head) else {
            return;
        };
        let http = request.http().clone();
        let counters = self.counters.clone();
        // A caller chooses the host, which then appears in advice.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        let is_remedy = http.may_send_proxy_host(request.admission.is_encrypted())
            && host.as_str().len() <= 255
            && host.as_str().bytes().all(is_plain);
        let example = request.example(Vec::from_iter(is_remedy.then(|| host.to_string())));
        let headers = response.headers.clone();
        let body = response.body.clone();
        self.node
            .refresher
            .context()
            .spawn("search for links", async move {
                if http.has_links_past(&host, &headers, body).await {
                    counters.count_protection(Some(Unprotected::BodyLinks), || example);
                }
            });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_url_is_sampled_once_a_period_and_at_a_bounded_pace() {
        let response =
            StoredResponse::decode(&"GET / HTTP/1.1\r\n\r\nHTTP/1.1 200\r\n\r\n{}".into()).unwrap();
        let sampler = LinkSampler::default();
        let taken = |urls: std::ops::Range<u32>, now| {
            let twice = urls.clone().chain(urls);
            twice
                .filter(|url| sampler.takes(&url.to_be_bytes(), &response, now))
                .count() as Millis
        };
        assert_eq!(taken(0..3, Duration::ZERO), 3);
        assert_eq!(taken(0..3, PERIOD), 3);
        assert_eq!(taken(0..1000, 2 * PERIOD), 1 + BURST_MS / SAMPLE_MS);
    }
}
