//! Chooses the format of `/metrics`: OpenMetrics if the scraper asks for it, and otherwise Prometheus' text
//! format, which every scraper and `promtool` can parse. The series are the same in both.

use std::fmt;

use holdfast_telemetry::metrics;
use http::{HeaderMap, header::ACCEPT};
use prometheus_client::{
    encoding::{prometheus_text, text},
    registry::Registry,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetricsFormat {
    OpenMetrics,
    Text,
}

impl MetricsFormat {
    pub(super) fn of_request(request: &HeaderMap) -> Self {
        let lines = request.get_all(ACCEPT).into_iter();
        let mut ranges = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
        if ranges.any(is_open_metrics) {
            Self::OpenMetrics
        } else {
            Self::Text
        }
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => metrics::CONTENT_TYPE,
            Self::Text => prometheus_text::CONTENT_TYPE,
        }
    }

    /// Renders one page. It ends with `# EOF`, which is a comment in the text format.
    pub(super) fn encode(self, registries: &[&Registry]) -> Result<String, fmt::Error> {
        let mut page = String::new();
        for registry in registries {
            match self {
                Self::OpenMetrics => text::encode_registry(&mut page, registry)?,
                Self::Text => prometheus_text::encode(&mut page, registry)?,
            }
        }
        text::encode_eof(&mut page)?;
        Ok(page)
    }
}

fn is_open_metrics(range: &str) -> bool {
    let mut parts = range.split(';').map(str::trim);
    let is_refusal = |part: &str| {
        part.strip_prefix("q=")
            .is_some_and(|q| q.parse() == Ok(0.0))
    };
    let media_type = parts.next().unwrap_or_default();
    media_type.eq_ignore_ascii_case("application/openmetrics-text") && !parts.any(is_refusal)
}

#[cfg(test)]
mod tests {
    use MetricsFormat::{OpenMetrics, Text};

    use super::*;

    #[test]
    fn only_a_scraper_that_asks_gets_open_metrics() {
        let prometheus =
            "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2";
        for (accept, expected) in [
            (prometheus, OpenMetrics),
            ("*/*", Text),
            ("text/plain, application/openmetrics-text; q=0", Text),
        ] {
            let request = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            assert_eq!(MetricsFormat::of_request(&request), expected);
        }
    }
}
