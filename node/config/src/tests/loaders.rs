//! Errors in `grpc` upstreams, and their line numbers.

use super::refusals::refused;

/// A `grpc` section of these lines.
fn loader(lines: &str) -> String {
    format!("upstreams:\n  u:\n    grpc:\n{lines}")
}

#[test]
fn loader_needs_a_valid_url() {
    refused(
        "upstreams:\n  u:\n    grpc: {tls: {}}\n",
        3,
        "upstream `u` has no `url`",
    );
    for url in [
        "loader:50051",
        "https://me:hunter2@loader:50051",
        "http://loader/{key}",
    ] {
        let complaint = "`upstreams.u.grpc.url`: invalid loader address: expected http://";
        refused(&loader(&format!("      url: '{url}'\n")), 4, complaint);
    }
}

#[test]
fn invalid_loader_metadata_is_rejected() {
    let sent = |line: &str| {
        loader(&format!(
            "      url: http://h:1\n      metadata:\n        {line}\n"
        ))
    };
    refused(
        &sent("a: '${secret:token}'"),
        6,
        "secret `token` is not declared",
    );
    refused(&sent("a b: c"), 6, "`a b` is not a valid header name");
}

#[test]
fn tls_settings_require_https() {
    let lines = "      url: http://h:1\n      tls:\n        ca: /nonexistent\n";
    let complaints = super::Fixture::new(&loader(lines)).complaints();
    assert!(complaints.contains("use https://"), "{complaints}");
}
