//! Static checks of `postgres` upstreams: queries and connection settings.

use super::Fixture;

/// Upstream `u` with this in its section, from line 4 on, and with this beside it.
fn complaints(postgres: &str, around: &str) -> String {
    let yaml = format!(
        "secrets: {{db: {{env: DB}}}}\nupstreams:\n  u:\n    postgres: {{{postgres}}}\n{around}policies: [{{match: a/*, upstream: u}}]\n"
    );
    let fixture = Fixture::new(&yaml).variable("DB", "hunter2");
    fixture
        .load()
        .err()
        .map_or_else(String::new, |error| error.to_string())
}

#[test]
fn invalid_query_or_url_fails_at_load() {
    const URL: &str = "url: 'postgres://me@db/app'";
    const QUERY: &str = "query: 'SELECT * FROM t WHERE id = $1'";
    assert_eq!(
        complaints(&format!("{URL}, {QUERY}, password: '${{secret:db}}'"), ""),
        ""
    );
    for (postgres, why) in [
        (URL.to_owned(), "upstream `u` has no `query`"),
        (QUERY.to_owned(), "upstream `u` has no `url`"),
        (
            format!("{URL}, query: ' ; '"),
            "`upstreams.u.postgres.query`: the query is empty",
        ),
        (
            format!("{URL}, query: 'SELECT 1; SELECT 2'"),
            "more than one statement",
        ),
        (
            format!("{URL}, query: 'DELETE FROM t'"),
            "must start with SELECT",
        ),
        (
            format!("{URL}, query: 'SELECT $2'"),
            "`{2}` is not captured",
        ),
        (format!("{URL}, query: 'SELECT $999999'"), "32 parameters"),
        (
            format!("{URL}, {QUERY}, params: []"),
            "is 0, but the query takes 1",
        ),
        (
            format!("{URL}, {QUERY}, params: ['{{1}}', '{{key}}']"),
            "is 2, but the query takes 1",
        ),
        (
            format!("{URL}, {QUERY}, params: ['${{secret:db}}']"),
            "must not contain a secret",
        ),
        (
            format!("{URL}, {QUERY}, version_query: 'SELECT $1, $2'"),
            "`{2}` is not captured",
        ),
        (
            format!("{URL}, {QUERY}, result: json"),
            "`rows` or `row` or `value`",
        ),
        (format!("{URL}, {QUERY}, listen: ''"), "63 bytes"),
        (format!("{URL}, {QUERY}, tags_column: ''"), "column name"),
        (
            format!("{URL}, {QUERY}, overflow_tags: [a]"),
            "without `tags_column`",
        ),
        (
            format!("{URL}, {QUERY}, tags_column: t, overflow_tags: ['']"),
            "1 to 256 bytes",
        ),
        (
            format!("{URL}, {QUERY}, tags_column: t, overflow_tags: ['a:{{1}}']"),
            "without placeholders",
        ),
        (
            format!("{URL}, {QUERY}, listen: a, listen_tags: a"),
            "must differ",
        ),
        (
            format!("{URL}, {QUERY}, listen_url: 'postgres://u@db/app'"),
            "without a channel",
        ),
        (
            format!("{URL}, {QUERY}, password: hunter2"),
            "must refer to a secret",
        ),
        (
            format!("{URL}, {QUERY}, password: '${{secret:none}}'"),
            "`none` is not declared",
        ),
        (format!("{QUERY}, url: 'http://db/app'"), "postgres://"),
        (
            format!("{QUERY}, url: 'postgres://me:hunter2@db/app'"),
            "must not contain a password",
        ),
        (
            format!("{QUERY}, url: 'postgres://me@db/app?sslmode=always'"),
            "verify-ca or verify-full",
        ),
    ] {
        let complaints = complaints(&postgres, "");
        assert!(
            complaints.contains(why) && complaints.contains(":4: ") | complaints.contains(":5: "),
            "{postgres}: {complaints}"
        );
        assert!(!complaints.contains("hunter2"), "{complaints}");
    }
}

#[test]
fn a_batch_has_one_parameter_which_is_an_array() {
    let batch = "    batch_size: 10\n";
    let query = |query: &str| {
        complaints(
            &format!("url: 'postgres://me@db/app', query: '{query}'"),
            batch,
        )
    };
    assert_eq!(query("SELECT id AS key, a FROM t WHERE id = ANY($1)"), "");
    for several in ["SELECT 1", "SELECT a FROM t WHERE a = $1 AND b = $2"] {
        let complaints = query(several);
        assert!(complaints.contains("ANY($1)"), "{complaints}");
    }
}
