//! Chooses the format of `/metrics`: OpenMetrics if the scraper asks for it, and otherwise Prometheus' text
//! format, which every scraper and `promtool` can parse. The series are the same in both.

use std::{collections::HashMap, fmt::Write as _};

use http::{HeaderMap, header::ACCEPT};

use crate::telemetry::metrics;

const TEXT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Returns the content type and the text for a request with these headers. `page` is in OpenMetrics.
pub(super) fn negotiate(request: &HeaderMap, page: String) -> (&'static str, String) {
    let lines = request.get_all(ACCEPT).into_iter();
    let mut ranges = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
    if ranges.any(is_open_metrics) {
        (metrics::CONTENT_TYPE, page)
    } else {
        (TEXT_TYPE, to_text_format(&page))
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

/// In the text format, a family has the whole name of its series, and no unit or type `info`. `# EOF` stays, as a
/// comment.
fn to_text_format(page: &str) -> String {
    let described = |line, keyword| str::strip_prefix(line, keyword)?.split_once(' ');
    let types = page.lines().filter_map(|line| described(line, "# TYPE "));
    let types: HashMap<&str, &str> = types.collect();
    let family = |name| match types.get(name).copied().unwrap_or("untyped") {
        "counter" => ("_total", "counter"),
        "info" => ("_info", "gauge"),
        other => ("", other),
    };
    let mut text = String::with_capacity(page.len());
    for line in page.lines() {
        // Writing to a string cannot fail.
        let _ = if let Some((name, help)) = described(line, "# HELP ") {
            writeln!(text, "# HELP {name}{} {help}", family(name).0)
        } else if let Some((name, _)) = described(line, "# TYPE ") {
            let (suffix, kind) = family(name);
            writeln!(text, "# TYPE {name}{suffix} {kind}")
        } else if line.starts_with("# UNIT ") {
            continue;
        } else {
            writeln!(text, "{line}")
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_scraper_that_asks_gets_open_metrics() {
        let page = "# HELP a A.\n# TYPE a counter\na_total 1\n# HELP b B.\n# TYPE b info\nb_info 1\n# EOF\n";
        let text = "# HELP a_total A.\n# TYPE a_total counter\na_total 1\n# HELP b_info B.\n# TYPE b_info gauge\nb_info 1\n# EOF\n";
        let prometheus =
            "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.2";
        for (accept, expected) in [
            (prometheus, (metrics::CONTENT_TYPE, page)),
            ("*/*", (TEXT_TYPE, text)),
            (
                "text/plain, application/openmetrics-text; q=0",
                (TEXT_TYPE, text),
            ),
        ] {
            let request = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            let (content_type, body) = negotiate(&request, page.to_owned());
            assert_eq!((content_type, body.as_str()), expected);
        }
    }
}
