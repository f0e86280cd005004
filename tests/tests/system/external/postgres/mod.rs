//! The PostgreSQL upstream: byte-exact results, injection-safe keys, and databases that hang or are
//! replaced.

mod batch_of_one;
mod channel_listener;
mod gaps;
mod notified;
mod pooled;
mod removed;
mod served;
mod tagged;
mod urls;

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use futures::{StreamExt, future::join_all};
use holdfast_config::Config;
use holdfast_proto::{Key, peer::Validators, v1::FailureClass};
use holdfast_raft::Clock;
use holdfast_tests::{
    certificates::Authority,
    cluster::{Cluster, until},
    servers::Postgres,
};
use holdfast_upstream::{
    Content, FetchFailed, FetchParams, Fetched, Parts, Shared, Source, UpstreamEvent,
};
use http::HeaderMap;
use tempfile::TempDir;

use crate::in_process;

/// The first password, and its replacement, whose spaces are part of it.
const PASSWORDS: [&str; 2] = ["hunter2-is-planted", " battery-staple-is-next "];
const MINUTE: Duration = Duration::from_secs(60);
/// What a query of ours is known by in the server's own views.
const OURS: &str = "application_name = 'holdfast'";

/// A server with tables, a user who may read them, and that user's password in a file.
struct Database {
    server: Postgres,
    directory: TempDir,
}

impl Database {
    async fn with(tables: &str) -> anyhow::Result<Self> {
        Self::on(Postgres::start().await?, tables).await
    }

    async fn on(server: Postgres, tables: &str) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join("password"), PASSWORDS[0])?;
        let user = format!("CREATE ROLE holdfast LOGIN PASSWORD '{}'", PASSWORDS[0]);
        let grant = "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO holdfast";
        server
            .execute(&format!("{user}; {grant}; {tables}"))
            .await?;
        Ok(Self { server, directory })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Upstream `users` behind the keys `user/*`; `postgres` is what is in its section but for where the
    /// server is, `around` what is beside that.
    fn users(&self, postgres: &str, around: &str, policy: &str) -> String {
        format!(
            "secrets: {{users_db: {{file: \"{}\"}}}}\nupstreams: {{users: {{postgres: {{url: \"postgres://holdfast@{}/postgres\", password: \"${{secret:users_db}}\", {postgres}}}{around}}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl_jitter: 0{policy}}}]",
            self.file("password").display(),
            self.server.address(),
        )
    }

    /// The upstream alone, asked without a cluster.
    fn source(&self, postgres: &str, around: &str) -> anyhow::Result<Arc<dyn Source>> {
        self.source_by(&Clock::system(), &self.users(postgres, around, ""))
    }

    fn source_by(&self, clock: &Clock, yaml: &str) -> anyhow::Result<Arc<dyn Source>> {
        let file = self.file("holdfastd.yaml");
        fs::write(&file, yaml)?;
        let config = Config::load(Some(&file), std::iter::empty(), &Default::default())?;
        let upstream = config.upstreams.first().context("no upstream")?;
        let parts = Parts {
            name: &upstream.name,
            limits: upstream.limits,
            secrets: &config.secrets,
            shared: &Shared::new(clock.clone()),
        };
        Ok(upstream.spec.kind().build(parts)?)
    }

    /// One node in front of it.
    async fn cluster(&self, postgres: &str, around: &str, policy: &str) -> anyhow::Result<Cluster> {
        let extra = self.users(postgres, around, policy);
        in_process().nodes(1, 1).extra(extra).start().await
    }

    async fn queries_of_ours(&self) -> anyhow::Result<usize> {
        let active = format!("SELECT 1 FROM pg_stat_activity WHERE {OURS} AND state = 'active'");
        self.server.execute(&active).await
    }
}

async fn ask(
    source: &Arc<dyn Source>,
    captured: &[u8],
    known: Option<&Validators>,
) -> Result<Fetched, FetchFailed> {
    let key = Key::new([b"user/", captured].concat()).unwrap();
    let headers = HeaderMap::new();
    source
        .fetch(FetchParams::of(&key, &[captured], &headers, known))
        .await
}

/// Its text and its content type, or why there is none.
async fn text(source: &Arc<dyn Source>, captured: &str) -> Result<(String, String), FetchFailed> {
    let value = ask(source, captured.as_bytes(), None).await?.into_value();
    let value = value.expect("a value");
    let body = String::from_utf8(value.body.into()).expect("a text");
    Ok((body, value.content_type))
}

async fn class(source: &Arc<dyn Source>, captured: &str) -> FailureClass {
    text(source, captured).await.unwrap_err().class
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn results_use_postgresql_formatting() -> anyhow::Result<()> {
    let database = Database::with(
        "CREATE TABLE users (id int, name text, born date, score numeric, tags text[], picture bytea, settings jsonb);
         INSERT INTO users VALUES
            (1, 'Zoë \"Z\"', '1999-12-31', 1.50, '{a,b}', '\\x00ff', '{\"b\": 1, \"a\": [null]}'),
            (2, 'two', NULL, NULL, NULL, NULL, NULL), (2, 'twice', NULL, NULL, NULL, NULL, NULL)",
    )
    .await?;
    let json = "application/json".to_owned();
    let all = "SELECT id, name, born, score, tags FROM users WHERE id = $1 ORDER BY name DESC";
    let one = r#"{"id":1,"name":"Zoë \"Z\"","born":"1999-12-31","score":1.50,"tags":["a","b"]}"#;
    let rows = database.source(&format!("query: \"{all}; -- all\""), "")?;
    assert_eq!(
        text(&rows, "1").await.unwrap(),
        (format!("[{one}]"), json.clone())
    );
    assert_eq!(
        text(&rows, "9").await.unwrap(),
        ("[]".to_owned(), json.clone())
    );
    let two: serde_json::Value = serde_json::from_str(&text(&rows, "2").await.unwrap().0)?;
    assert_eq!(
        (&two[0]["name"], &two[1]["name"]),
        (&"two".into(), &"twice".into())
    );

    let row = database.source(&format!("query: \"{all}\", result: row"), "")?;
    assert_eq!(
        text(&row, "1").await.unwrap(),
        (one.to_owned(), json.clone())
    );
    assert_eq!(text(&row, "9").await, Err(FetchFailed::NOT_FOUND));
    assert_eq!(class(&row, "2").await, FailureClass::Malformed);

    let column = |column: &str| {
        let query = format!("SELECT {column} FROM users WHERE id = $1");
        database.source(&format!("query: \"{query}\", result: value"), "")
    };
    let name = column("name")?;
    let plain = "text/plain; charset=utf-8".to_owned();
    assert_eq!(
        text(&name, "1").await.unwrap(),
        ("Zoë \"Z\"".to_owned(), plain)
    );
    assert_eq!(text(&name, "9").await, Err(FetchFailed::NOT_FOUND));
    assert_eq!(class(&name, "2").await, FailureClass::Malformed);
    let settings = text(&column("settings")?, "1").await.unwrap();
    assert_eq!(settings, (r#"{"a": [null], "b": 1}"#.to_owned(), json));
    let picture = ask(&column("picture")?, b"1", None).await.unwrap();
    let picture = picture.into_value().context("no value")?;
    assert_eq!(
        (&picture.body[..], &*picture.content_type),
        (&[0, 255][..], "application/octet-stream")
    );
    assert_eq!(
        class(&column("name, id")?, "1").await,
        FailureClass::Malformed
    );
    assert_eq!(text(&column("score::text")?, "1").await.unwrap().0, "1.50");
    // A little too large, and so much that it is not even sent.
    for size in [11, 1_000] {
        let query = format!("query: \"SELECT repeat('x', {size})\", result: value");
        let source = database.source(&query, ", max_body_bytes: 10B")?;
        assert_eq!(class(&source, "").await, FailureClass::TooLarge);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn key_is_always_a_bound_parameter() -> anyhow::Result<()> {
    const HOSTILE: &str = "'; DROP TABLE users; --\n\\ $1 \"{}, NULL";
    let database = Database::with("CREATE TABLE users (name text, plan text)").await?;
    let insert = "INSERT INTO users VALUES ($1, 'free'), ('other', 'gold')";
    database
        .server
        .connect()
        .await?
        .execute(insert, &[&HOSTILE])
        .await?;
    let query = "query: \"SELECT plan FROM users WHERE name = $1\", result: value";
    let one = database.source(query, "")?;
    let query =
        "query: \"SELECT name AS key, plan FROM users WHERE name = ANY($1)\", result: value";
    let many = database.source(query, ", batch_size: 10")?;
    for source in [one, many] {
        assert_eq!(text(&source, HOSTILE).await.unwrap().0, "free");
        assert_eq!(
            text(&source, "' OR true --").await,
            Err(FetchFailed::NOT_FOUND)
        );
        assert_eq!(class(&source, "a\0b").await, FailureClass::Refused);
        let no_text = ask(&source, b"\xff", None).await.unwrap_err();
        assert_eq!(no_text.class, FailureClass::Refused);
    }
    assert_eq!(database.server.execute("SELECT * FROM users").await?, 2);
    Ok(())
}

/// Not even by a function that the query calls.
#[tokio::test]
#[ignore = "needs postgres"]
async fn nothing_is_ever_written() -> anyhow::Result<()> {
    let database = Database::with(
        "CREATE TABLE read (id text); GRANT INSERT ON read TO holdfast;
         CREATE FUNCTION note(text) RETURNS text LANGUAGE sql AS 'INSERT INTO read VALUES ($1) RETURNING id'",
    )
    .await?;
    // Whatever the url says.
    let yaml = database.users("query: \"SELECT note($1)\"", "", "");
    let yaml = yaml.replace(
        "/postgres\"",
        "/postgres?options=-c%20default_transaction_read_only%3Doff\"",
    );
    let source = database.source_by(&Clock::system(), &yaml)?;
    let failed = text(&source, "7").await.unwrap_err();
    assert_eq!((failed.class, failed.status), (FailureClass::Status, 500));
    assert_eq!(database.server.execute("SELECT * FROM read").await?, 0);
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn batch_has_per_key_rows_and_errors() -> anyhow::Result<()> {
    let database = Database::with(
        "CREATE TABLE users (id int, name text);
         INSERT INTO users SELECT id, 'n' || id FROM generate_series(1, 9) AS id;
         INSERT INTO users VALUES (5, 'm5');
         CREATE TABLE tokens (id uuid, owner text);
         INSERT INTO tokens VALUES ('a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', 'ann')",
    )
    .await?;
    let batch = ", batch_size: 10, batch_buffer_timeout: 1s";
    let query =
        "query: \"SELECT id AS key, name FROM users WHERE id = ANY($1) ORDER BY name DESC\"";
    let ids = [
        "1",
        "007",
        "x7",
        "7",
        "5",
        "99999999999",
        "12",
        "8",
        "9",
        "2",
    ];
    for (result, expected) in [
        ("rows", [r#"[{"name":"n7"}]"#, r#"[{"name":"n5"}, "#, "[]"]),
        ("row", [r#"{"name":"n7"}"#, "", ""]),
        ("value", ["n7", "", ""]),
    ] {
        let source = database.source(&format!("{query}, result: {result}"), batch)?;
        let texts = join_all(ids.iter().map(|captured| text(&source, captured))).await;
        let body = |at: usize| texts[at].as_ref().map_or("", |(body, _)| body.as_str());
        // By what the server makes of them.
        assert_eq!((body(1), body(3)), (expected[0], expected[0]), "{texts:?}");
        ensure!(body(4).starts_with(expected[1]), "{texts:?}");
        assert_eq!(body(6), expected[2], "{texts:?}");
        for at in [2, 5] {
            assert_eq!(texts[at], Err(FailureClass::Refused.into()), "{texts:?}");
        }
        if result != "rows" {
            assert_eq!(texts[4], Err(FailureClass::Malformed.into()), "two rows");
            assert_eq!(texts[6], Err(FetchFailed::NOT_FOUND));
        }
    }
    let query = "query: \"SELECT id AS key, owner FROM tokens WHERE id = ANY($1)\", result: value";
    let source = database.source(query, batch)?;
    let upper = "A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11";
    assert_eq!(text(&source, upper).await.unwrap().0, "ann");
    // Both would be given to the wrong keys, or to none.
    for query in [
        "SELECT owner FROM tokens WHERE id = ANY($1)",
        "SELECT id AS key, owner FROM tokens WHERE id = $1",
    ] {
        let source = database.source(&format!("query: \"{query}\""), batch)?;
        assert_eq!(class(&source, upper).await, FailureClass::Malformed);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn hung_query_times_out_and_is_cancelled() -> anyhow::Result<()> {
    let database =
        Database::with("CREATE TABLE users (id int); INSERT INTO users VALUES (1)").await?;
    let query = "query: \"SELECT * FROM users WHERE id = $1\"";
    let (hasty, patient) = (
        database.source(query, ", fetch_timeout: 500ms")?,
        database.source(query, ", fetch_timeout: 5min")?,
    );
    text(&hasty, "1").await.unwrap();
    let lock = database.server.connect().await?;
    lock.batch_execute("BEGIN; LOCK TABLE users").await?;
    assert_eq!(class(&hasty, "1").await, FailureClass::Timeout);

    let asking = (0..20).map(|_| text(&patient, "1"));
    let all_hang = async || {
        database
            .queries_of_ours()
            .await
            .is_ok_and(|active| active == 8)
    };
    tokio::select! {
        answers = join_all(asking) => panic!("{answers:?}"),
        hang = until("a few hang, for the others there is no connection", all_hang) => hang?,
    }
    until("none of them is left", async || {
        database
            .queries_of_ours()
            .await
            .is_ok_and(|active| active == 0)
    })
    .await?;
    lock.batch_execute("COMMIT").await?;
    text(&patient, "1").await.unwrap();
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn unchanged_version_skips_the_query() -> anyhow::Result<()> {
    let database = Database::with(
        "CREATE TABLE users (id int, name text, version int);
         INSERT INTO users VALUES (1, 'one', 1), (2, 'two', 1)",
    )
    .await?;
    let one = database.source(
        "query: \"SELECT name FROM users WHERE id = $1\", version_query: \"SELECT max(version) FROM users WHERE id = $1\", result: value",
        "",
    )?;
    let many = database.source(
        "query: \"SELECT id AS key, name FROM users WHERE id = ANY($1)\", version_query: \"SELECT id AS key, version FROM users WHERE id = ANY($1)\", result: value",
        ", batch_size: 2, batch_buffer_timeout: 1s",
    )?;
    for (round, source) in [one, many].iter().enumerate() {
        let both = async |known: [Option<&Validators>; 2]| {
            let (one, two) = tokio::join!(ask(source, b"1", known[0]), ask(source, b"2", known[1]));
            (one.unwrap(), two.unwrap())
        };
        let (one, two) = both([None, None]).await;
        let known = [one.validators.as_ref(), two.validators.as_ref()];
        // The name alone says nothing to who is asked for a version.
        database
            .server
            .execute("UPDATE users SET name = name || '!'")
            .await?;
        let (same, same_too) = both(known).await;
        assert_eq!(
            (&same.content, &same_too.content),
            (&Content::Unchanged, &Content::Unchanged)
        );
        assert_eq!(same.validators, one.validators);
        database
            .server
            .execute("UPDATE users SET version = version + 1 WHERE id = 2")
            .await?;
        let (same, new) = both(known).await;
        assert_eq!(same.content, Content::Unchanged);
        let new = new.into_value().context("no value")?;
        assert_eq!(new.body, format!("two{}", "!".repeat(round + 1)));
        // What another one was asked with is no version of this one.
        let other = ask(source, b"2", known[0]);
        let (other, _) = tokio::join!(other, ask(source, b"1", None));
        ensure!(other.unwrap().into_value().is_some());
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn notifications_resume_after_a_database_restart() -> anyhow::Result<()> {
    let mut database = Database::with("").await?;
    let source = database.source("query: \"SELECT 1\", listen: \"Users changed\"", "")?;
    let mut changes = source
        .changes()
        .events()
        .context("it tells of changes")?
        .filter_map(|event| {
            std::future::ready(match event {
                UpstreamEvent::Changed(key) => Some(key),
                _ => None,
            })
        });
    for round in ["user/7", "user/8"] {
        // Told again and again, for nobody hears of what was told before.
        let notify_sql =
            format!("SELECT pg_notify('Users changed', ''), pg_notify('Users changed', '{round}')");
        let notified = tokio::select! {
            key = changes.next() => key.context("no key")?,
            telling = until("it is heard", async || database.server.execute(&notify_sql).await.is_err()) => {
                telling?;
                anyhow::bail!("the server is gone")
            }
        };
        ensure!(
            notified.as_bytes() == round,
            "{notified} instead of {round}"
        );
        database.server.kill();
        database.server.resume().await?;
    }
    ensure!(
        database
            .source("query: \"SELECT 1\"", "")?
            .changes()
            .events()
            .is_none()
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn server_certificate_is_verified() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("databases")?;
    let ca = |name: &str, authority: &Authority| {
        let file = directory.path().join(name);
        fs::write(&file, authority.pem())?;
        anyhow::Ok(format!("tls: {{ca: \"{}\"}}, ", file.display()))
    };
    let identity = authority.issue(directory.path(), "server", &["127.0.0.1"])?;
    let server = Postgres::encrypted(&identity).await?;
    let database = Database::on(server, "").await?;
    let query =
        "query: \"SELECT ssl::text FROM pg_stat_ssl WHERE pid = pg_backend_pid()\", result: value";
    let known = database.source(&format!("{}{query}", ca("ca", &authority)?), "")?;
    assert_eq!(text(&known, "").await.unwrap().0, "true");
    let plain = database.source(query, "")?;
    assert_eq!(
        text(&plain, "").await.unwrap().0,
        "false",
        "it stays on this machine"
    );
    let other = ca("other", &Authority::new("somebody else")?)?;
    let unknown = database.source(&format!("{other}{query}"), "")?;
    assert_eq!(class(&unknown, "").await, FailureClass::Connect);

    // One without TLS is not spoken to in plain text where TLS is wanted.
    let database = Database::with("").await?;
    let wanted = database.source(&format!("{}{query}", ca("ca", &authority)?), "")?;
    assert_eq!(class(&wanted, "").await, FailureClass::Connect);
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_connection_is_used_for_a_minute_and_then_a_new_one_is_made() -> anyhow::Result<()> {
    let database = Database::with("").await?;
    let clock = Clock::system();
    let yaml = database.users(
        "query: \"SELECT pg_backend_pid()::text\", result: value",
        "",
        "",
    );
    let source = database.source_by(&clock, &yaml)?;
    let first = text(&source, "").await;
    assert_eq!(text(&source, "").await, first);
    clock.advance(MINUTE);
    assert_ne!(text(&source, "").await, first);
    // Of several addresses the one that answers: it listens at 127.0.0.1 only.
    let by_name = yaml.replace("@127.0.0.1:", "@localhost:");
    ensure!(by_name != yaml);
    text(&database.source_by(&clock, &by_name)?, "").await?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_value_of_any_type_needs_no_cast() -> anyhow::Result<()> {
    const PLAIN: &str = "text/plain; charset=utf-8";
    let database = Database::with(
        "CREATE EXTENSION citext; CREATE DOMAIN blob AS bytea; CREATE DOMAIN document AS jsonb",
    )
    .await?;
    for (value, expected) in [
        ("9007199254740993::int8", Some(("9007199254740993", PLAIN))),
        ("'Zoë'::citext", Some(("Zoë", PLAIN))),
        ("1.50", Some(("1.50", PLAIN))),
        ("ARRAY[1, 2]", Some(("{1,2}", PLAIN))),
        ("'a'::char(3)", Some(("a  ", PLAIN))),
        ("chr(92) || 'x41'", Some((r"\x41", PLAIN))),
        ("''", Some(("", PLAIN))),
        ("'raw'::blob", Some(("raw", "application/octet-stream"))),
        ("'[1]'::document", Some(("[1]", "application/json"))),
        ("'<a/>'::xml", Some(("<a/>", "application/xml"))),
        ("NULL::char(3)", None),
    ] {
        let expected = expected.map(|(body, kind)| (body.to_owned(), kind.to_owned()));
        for (key, batch) in [("", ""), (", unnest($1::int[]) AS key", ", batch_size: 2")] {
            let source = database.source(
                &format!("query: \"SELECT {value}{key}\", result: value"),
                batch,
            )?;
            assert_eq!(
                text(&source, "1").await,
                expected.clone().ok_or(FetchFailed::NOT_FOUND),
                "{value}{key}"
            );
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_row_that_raises_fails_only_its_own_key() -> anyhow::Result<()> {
    let database = Database::with(
        "CREATE TABLE users AS SELECT generate_series(0, 19) AS id;
         CREATE DOMAIN small AS int CHECK (VALUE < 19);
         CREATE FUNCTION name_of(id int) RETURNS text LANGUAGE plpgsql AS $$ BEGIN
            IF id = 3 THEN RAISE 'broken'; END IF;
            IF id = 4 THEN RAISE insufficient_privilege; END IF;
            IF id = 11 THEN RAISE object_not_in_prerequisite_state; END IF;
            RETURN 'n' || id::small;
         END $$",
    )
    .await?;
    let source = database.source(
        "query: \"SELECT id AS key, name_of(id) FROM users WHERE id = ANY($1)\", result: value",
        ", batch_size: 20, batch_buffer_timeout: 1s, fetch_timeout: 1min",
    )?;
    let ids: Vec<String> = (0..20).map(|id| id.to_string()).collect();
    let results = join_all(ids.iter().map(|id| text(&source, id))).await;
    for (id, result) in results.into_iter().enumerate() {
        let expected = if [3, 4, 11, 19].contains(&id) {
            Err(500)
        } else {
            Ok(format!("n{id}"))
        };
        assert_eq!(
            result.map(|(body, _)| body).map_err(|failed| failed.status),
            expected
        );
    }
    Ok(())
}

/// Refused keys are not counted as calls, so a query that always fails would be listed as ok.
#[tokio::test]
#[ignore = "needs postgres"]
async fn data_error_in_a_row_is_not_blamed_on_the_key() -> anyhow::Result<()> {
    let database = Database::with("CREATE TABLE users AS SELECT 1 AS id, 0 AS n").await?;
    for (query, batch) in [
        ("SELECT 1 / n FROM users WHERE id = $1", ""),
        (
            "SELECT id AS key, 1 / n AS q FROM users WHERE id = ANY($1)",
            ", batch_size: 10",
        ),
    ] {
        let source = database.source(&format!("query: \"{query}\", result: value"), batch)?;
        assert_eq!(class(&source, "1").await, FailureClass::Malformed);
        assert_eq!(class(&source, "one").await, FailureClass::Refused);
    }
    Ok(())
}
