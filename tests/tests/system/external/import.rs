//! Imports from dache, cachish, Redis and other clusters, using the CLI against real servers.

use std::{fs, net::SocketAddr, path::Path, process::Stdio, time::Duration};

use anyhow::{Context as _, ensure};
use holdfast_tests::{
    certificates::Authority,
    cluster::{Cluster, free_ports, until},
    origin::{Behaviour, Origin},
    servers::{PgBouncer, Postgres, Redis},
};
use serde_json::{Value, json};
use tracing::info;

use crate::{
    api::resp::connection::{RespConnection, RespReply},
    cli::commands::{Ran, Running, User, holdfast, run},
    in_process, stored,
};

const NOT_THE_PASSWORD: &str = "hunter2";
const TABLE: &str =
    "CREATE TABLE dache (key text PRIMARY KEY, value text, expiry timestamp DEFAULT null);";

fn dache_at(address: SocketAddr) -> String {
    format!("import dache --postgres postgres://postgres@{address}/postgres")
}

/// With a password for the source in the environment, or none.
async fn imports(user: &User, words: &[&str], password: Option<&str>) -> anyhow::Result<Ran> {
    let mut command = holdfast(["-e", &user.endpoint]);
    command.args(words);
    for name in ["PGPASSWORD", "REDISCLI_AUTH"] {
        match password {
            Some(password) => command.env(name, password),
            None => command.env_remove(name),
        };
    }
    run(&mut command, b"").await
}

/// What it counted, and how it ended.
async fn counted(user: &User, line: &str) -> anyhow::Result<(Value, Option<i32>)> {
    let line = format!("{line} -o json");
    let words: Vec<&str> = line.split(' ').collect();
    let outcome = imports(user, &words, Some(Postgres::PASSWORD)).await?;
    Ok((outcome.json()?, outcome.code))
}

async fn keys(user: &User) -> anyhow::Result<usize> {
    Ok(user
        .done("scan --all --keys-only -o raw")
        .await?
        .text()
        .lines()
        .count())
}

async fn alone() -> anyhow::Result<(Cluster, User)> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let user = User::of(&cluster, 0);
    Ok((cluster, user))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn dache_import_keeps_expiries_in_source_time_zone() -> anyhow::Result<()> {
    let postgres = Postgres::start().await?;
    postgres
        .execute(&format!(
            "{TABLE} INSERT INTO dache VALUES
            ('forever', '1', null),
            ('infinite', '2', 'infinity'),
            ('over', '3', '2001-01-01'),
            ('summer', '4', '2036-07-01 14:00:00.25'),
            ('winter', '5', '2036-01-31 13:00:00'),
            ('''; DROP TABLE dache; --', '6', null),
            (repeat('k', 1025), 'its key is too long', null),
            ('large', repeat('x', 1048577), null),
            ('larger', repeat('x', 8388609), null),
            ('null', null, null)"
        ))
        .await?;
    let (cluster, user) = alone().await?;
    let line = format!("{} --time-zone europe/berlin", dache_at(postgres.address()));
    let summary = |written, unchanged, dry_run| {
        json!({
            "read": 10, "written": written, "unchanged": unchanged, "skipped": {"expired": 1, "refused": 4},
            "missing": 0, "dry_run": dry_run, "time_zone": "Europe/Berlin",
        })
    };

    info!("--- a dry run counts the same, and changes nothing");
    let dry = counted(&user, &format!("{line} --dry-run")).await?;
    assert_eq!(dry, (summary(5, 0, true), Some(8)));
    assert_eq!(keys(&user).await?, 0);

    info!("--- what cannot come is named, and keeps nothing else out");
    let words: Vec<&str> = line.split(' ').collect();
    let outcome = imports(&user, &words, Some(Postgres::PASSWORD)).await?;
    assert_eq!(outcome.code, Some(8), "{outcome:?}");
    let sentence = "10 read, 5 written, 5 skipped (1 expired, 4 refused)\ntimes without a zone were read as Europe/Berlin\n";
    ensure!(outcome.text().starts_with(sentence), "{outcome:?}");
    for named in [
        "skipped kkk",
        "skipped large: ",
        "skipped larger: ",
        "skipped null: ",
    ] {
        ensure!(
            outcome.stderr.contains(named),
            "{named}: {}",
            outcome.stderr
        );
    }
    for (key, value, end) in [
        ("forever", "1", Value::Null),
        ("infinite", "2", Value::Null),
        ("summer", "4", json!("2036-07-01T12:00:00.250Z")),
        ("winter", "5", json!("2036-01-31T12:00:00.000Z")),
        ("'; DROP TABLE dache; --", "6", Value::Null),
    ] {
        let entry = user.says(["inspect", key, "-o", "json"]).await?.json()?;
        assert_eq!(entry["entry"]["expires_at"], end, "{key}");
        let found = user.says(["get", key, "--raw"]).await?;
        assert_eq!(found.text(), value, "{key}");
    }

    info!(
        "--- again: only what changed is written, and nothing over what is newer if that is asked for"
    );
    assert_eq!(
        counted(&user, &line).await?,
        (summary(0, 5, false), Some(8))
    );
    postgres
        .execute("UPDATE dache SET value = '4b' WHERE key = 'summer'")
        .await?;
    assert_eq!(
        counted(&user, &line).await?,
        (summary(1, 4, false), Some(8))
    );
    user.done("set forever newer").await?;
    let (kept, _) = counted(&user, &format!("{line} --if-absent")).await?;
    assert_eq!(
        (&kept["written"], &kept["skipped"]["present"]),
        (&json!(0), &json!(1))
    );
    assert_eq!(user.done("get forever --raw").await?.text(), "newer");

    info!("--- or the first one that cannot come ends it");
    let strict = format!("{line} --strict");
    let words: Vec<&str> = strict.split(' ').collect();
    let outcome = imports(&user, &words, Some(Postgres::PASSWORD)).await?;
    ensure!(
        outcome.code == Some(2) && outcome.stdout.is_empty(),
        "{outcome:?}"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres, redis-server"]
async fn unreadable_source_error_hides_the_password() -> anyhow::Result<()> {
    let postgres = Postgres::start().await?;
    postgres.execute(TABLE).await?;
    let redis = Redis::with(&["--requirepass", Postgres::PASSWORD]).await?;
    let nobody = free_ports(1)?[0];
    let (cluster, user) = alone().await?;
    let (known, unknown) = (Some(Postgres::PASSWORD), Some(NOT_THE_PASSWORD));
    let dache = dache_at(postgres.address());
    let with_password = dache.replace("postgres@", "postgres:hunter2@");
    let of_redis = format!("import redis redis://{}", redis.address());

    for (line, more, password, code, why) in [
        (&dache, vec!["--table", "nowhere"], known, 2, "nowhere"),
        (
            &dache,
            vec!["--table", "dache\"; DROP TABLE dache; --"],
            known,
            2,
            "does not exist",
        ),
        (
            &dache,
            vec!["--time-zone", "UTC+2"],
            known,
            2,
            "unknown time zone `UTC+2`",
        ),
        (&dache, vec![], unknown, 7, "password authentication failed"),
        (&dache, vec![], None, 7, "PGPASSWORD"),
        (
            &with_password,
            vec![],
            known,
            7,
            "password authentication failed",
        ),
        (&dache_at(nobody), vec![], unknown, 4, "refused"),
        (
            &format!("{with_password}?frob=1"),
            vec![],
            known,
            2,
            "unknown or unsupported option",
        ),
        (
            &"import dache --postgres postgres:hunter2".to_owned(),
            vec![],
            known,
            2,
            "postgres://USER@HOST",
        ),
        (&of_redis, vec![], unknown, 7, "Redis: "),
        (&of_redis, vec![], None, 7, "Redis: "),
        (
            &format!("import redis redis://{nobody}"),
            vec![],
            unknown,
            4,
            "Redis: ",
        ),
        (
            &"import redis redis//:hunter2@a".to_owned(),
            vec![],
            known,
            2,
            "redis://HOST",
        ),
    ] {
        let words: Vec<&str> = line.split(' ').chain(more).collect();
        let outcome = imports(&user, &words, password).await?;
        ensure!(
            outcome.code == Some(code) && outcome.stderr.contains(why) && outcome.stdout.is_empty(),
            "{words:?}: {outcome:?}"
        );
        let is_told =
            [Postgres::PASSWORD, NOT_THE_PASSWORD].map(|word| outcome.stderr.contains(word));
        assert_eq!(is_told, [false, false], "{words:?}: {outcome:?}");
    }
    info!("--- and with the right one all is well: the table is there still");
    for line in [&dache, &of_redis] {
        let (summary, code) = counted(&user, line).await?;
        assert_eq!((&summary["read"], code), (&json!(0), Some(0)), "{line}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres, redis-server"]
async fn redis_import_is_binary_safe_and_resumable() -> anyhow::Result<()> {
    const MANY: usize = 3000;
    let redis = Redis::with(&["--requirepass", Postgres::PASSWORD]).await?;
    let url = format!("redis://:{}@{}", Postgres::PASSWORD, redis.address());
    let client = redis::Client::open(url)?;
    let mut connection = client.get_multiplexed_async_connection().await?;
    let value: Vec<u8> = (0..=255).collect();
    let mut filled = redis::pipe();
    filled.cmd("SET").arg(&b"odd/\xff\0"[..]).arg(&value);
    filled
        .cmd("SET")
        .arg("odd/timed")
        .arg("")
        .arg("EX")
        .arg(3600);
    filled.cmd("RPUSH").arg("odd/list").arg("item");
    filled.cmd("HSET").arg("odd/hash").arg("field").arg("value");
    for number in 0..MANY {
        filled.cmd("SET").arg(format!("many/{number}")).arg(number);
    }
    filled.exec_async(&mut connection).await?;
    let (cluster, user) = alone().await?;
    let line = format!("import redis redis://{}", redis.address());

    info!("--- some of it, and other types than strings and hashes are counted");
    let some = counted(&user, &format!("{line} --match odd/* --prefix old/")).await?;
    let skipped = json!({"list": 1});
    assert_eq!(
        (&some.0["written"], &some.0["skipped"]),
        (&json!(3), &skipped)
    );
    assert_eq!(some.1, Some(8));
    let found = cluster.client(0).get(b"old/odd/\xff\0").await?;
    assert_eq!(found.value().context("no value")?, &value);
    let hash = user.json("get old/odd/hash").await?;
    assert_eq!(hash["value"], "5:field,5:value,");
    assert_eq!(hash["content_type"], "application/vnd.holdfast.hash");
    let timed = user.json("get old/odd/timed").await?;
    let left = timed["expires_in_ms"].as_u64().context("no expiry")?;
    ensure!(
        timed["value"] == "" && (3_000_000..=3_600_000).contains(&left),
        "{timed}"
    );

    info!("--- killed on its way");
    let line = format!("{line} --match many/*");
    let mut slow = holdfast(["-e", &user.endpoint]);
    slow.args(line.split(' ')).args(["--rate", "100/s"]);
    slow.env("REDISCLI_AUTH", Postgres::PASSWORD);
    slow.stdout(Stdio::null()).stderr(Stdio::null());
    let slow = Running(slow.spawn()?);
    until("a part of it is there", async || {
        keys(&user).await.is_ok_and(|keys| keys > 50)
    })
    .await?;
    drop(slow);
    ensure!(keys(&user).await? < MANY, "it was killed too late");

    info!("--- and run again: what is there is not written again");
    let (summary, code) = counted(&user, &line).await?;
    let count = |name: &str| summary[name].as_u64().unwrap_or_default();
    ensure!(
        code == Some(0) && count("unchanged") > 40 && count("written") > 0 && count("missing") == 0,
        "{summary}"
    );
    assert_eq!(keys(&user).await?, MANY + 3);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn redis_import_reads_a_full_server() -> anyhow::Result<()> {
    let redis = Redis::start().await?;
    for command in [
        "SET timed v EX 600",
        "HSET hash field value",
        "CONFIG SET maxmemory 1",
    ] {
        let words = Vec::from_iter(command.split(' '));
        redis
            .execute::<redis::Value>(redis::cmd(words[0]).arg(&words[1..]))
            .await?;
    }
    let (cluster, user) = alone().await?;
    let url = format!("redis://{}", redis.address());
    let imported = imports(&user, &["import", "redis", &url], None).await?;
    ensure!(imported.code == Some(0), "{imported:?}");
    assert_eq!(user.json("get hash").await?["value"], "5:field,5:value,");
    let timed = user.json("get timed").await?;
    let left = timed["expires_in_ms"].as_u64().context("no expiry")?;
    ensure!(timed["value"] == "v" && left <= 600_000, "{timed}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn redis_import_keeps_databases_apart() -> anyhow::Result<()> {
    let redis = Redis::with(&["--databases", "32"]).await?;
    let mut source = RespConnection::open(redis.address()).await?;
    for number in [0, 1, 20] {
        source.call(&format!("SELECT {number}")).await?;
        source.call(&format!("SET key from-{number}")).await?;
    }
    let cluster = in_process().in_memory().nodes(1, 1).resp().start().await?;
    let user = User::of(&cluster, 0);
    for (rest, code, message) in [
        ("", 0, "database 20 has keys too"),
        ("/1", 0, ""),
        ("/20", 2, "choose one with --database"),
        ("/20 --database 2", 0, ""),
    ] {
        let line = format!("import redis redis://{}{rest}", redis.address());
        let ran = imports(&user, &Vec::from_iter(line.split(' ')), None).await?;
        ensure!(
            ran.code == Some(code) && ran.stderr.contains(message),
            "{rest}: {ran:?}"
        );
    }
    let mut target = RespConnection::open(cluster.addresses(0).resp).await?;
    for (number, value) in [(0, "from-0"), (1, "from-1"), (2, "from-20")] {
        target.call(&format!("SELECT {number}")).await?;
        assert_eq!(target.call("GET key").await?, RespReply::Bulk(value.into()));
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_and_import_keep_every_database() -> anyhow::Result<()> {
    let cluster = in_process()
        .in_memory()
        .nodes(1, 1)
        .shards(3)
        .resp()
        .start()
        .await?;
    let user = User::of(&cluster, 0);
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    for number in [0, 1, 15] {
        redis.call(&format!("SELECT {number}")).await?;
        redis.call(&format!("SET key in-{number} EX 600")).await?;
    }
    redis.call("HSET hash field value").await?;
    let exported = user.types("export jsonl").await?;
    let databases = exported.text();
    let databases = databases
        .lines()
        .map(|line| anyhow::Ok(serde_json::from_str::<Value>(line)?["database"].as_u64()));
    assert_eq!(
        databases.collect::<Result<Vec<_>, _>>()?,
        [None, Some(1), Some(15), Some(15)]
    );
    let some = user.types("export jsonl --prefix k").await?;
    assert_eq!(some.text().lines().count(), 3);

    redis.call("FLUSHALL").await?;
    let import = async |options: &[&str]| {
        let mut command = holdfast(["-e", &user.endpoint, "import", "jsonl"]);
        run(command.args(options), &exported.stdout).await
    };
    let imported = import(&[]).await?;
    ensure!(
        imported.text().ends_with("verified 4 imported keys\n"),
        "{imported:?}"
    );
    assert_eq!(user.types("export jsonl").await?.text(), exported.text());
    assert_eq!(import(&["--prefix", "old:"]).await?.code, Some(0));
    assert_eq!(
        redis.call("GET old:key").await?,
        RespReply::Bulk("in-15".into())
    );
    assert_eq!(
        redis.call("HGET hash field").await?,
        RespReply::Bulk("value".into())
    );
    cluster.stop().await
}

/// By what `sha256sum` says of each path.
fn as_cachish_keeps_it(directory: &Path) -> anyhow::Result<()> {
    let long_ago = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(1_600_000_000);
    for (name, value) in [
        // /heroku/database-url
        (
            "16c3096b714fbb3840e42660423408f42353d377bb59362e875980bb55723ac1",
            r#"{"DATABASE_URL": "old"}"#,
        ),
        // /flags
        (
            "5de68ddac518ff5f3bd7298412b1dff1e1ca82bd142ddc031bd04ba33bc45274",
            "[1, 2]",
        ),
        // /broken
        (
            "51d68929a2eddbc51ed6c3a2dcd89a601a660057eaaa32d23dfcdd0caa8ce98e",
            r#"{"half"#,
        ),
        // Of an item that was removed.
        (
            "8a5edab282632443219e051e4ade2d1d5bbc671c781051bf1437897cbdfea0f1",
            "1",
        ),
        (".0123456789abcdef0123456789abcdef", "being written"),
    ] {
        let file = directory.join(name);
        fs::write(&file, value)?;
        fs::File::options()
            .append(true)
            .open(&file)?
            .set_modified(long_ago)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cachish_import_serves_until_upstream_recovers() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    as_cachish_keeps_it(directory.path())?;
    let config = directory.path().join("cachish.yml");
    fs::write(
        &config,
        format!(
            "cache_dir: {}
auth: {{web: {{token: hunter2, url: '/*'}}}}
items:
  /heroku/database-url: {{module: Heroku, parameters: {{api_token: hunter2, app: a, config_key: DATABASE_URL}}}}
  /flags: {{module: JsonHttp, parameters: {{url: 'https://example.com'}}, disable_auth: yes}}
  /never: {{module: JsonHttp, parameters: {{url: 'https://example.com'}}}}
  /broken: {{module: JsonHttp, parameters: {{url: 'https://example.com'}}}}
",
            directory.path().display()
        ),
    )?;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::status(503));
    let url = origin.url("/{1}");
    let setup = in_process().nodes(1, 1).extra(format!(
        "upstreams: {{heroku: {{http: {{url: \"{url}\"}}}}}}\npolicies: [{{match: \"heroku/*\", upstream: heroku}}]"
    ));
    let cluster = setup.start().await?;
    let user = User::of(&cluster, 0);

    let line = format!("import cachish --config {}", config.display());
    let outcome = user.types(&line).await?;
    let sentence = "5 read, 2 written, 3 skipped (1 absent, 1 orphaned, 1 refused)\n";
    ensure!(
        outcome.code == Some(8) && outcome.text().starts_with(sentence),
        "{outcome:?}"
    );
    ensure!(
        outcome.stderr.contains("skipped 8a5edab2") && outcome.stderr.contains("skipped /broken: "),
        "{outcome:?}"
    );

    info!("--- its upstream fails: the old value is better than none, and says what it is");
    let found = user.json("get heroku/database-url").await?;
    assert_eq!(
        (&found["value"], &found["state"], &found["content_type"]),
        (
            &json!(r#"{"DATABASE_URL": "old"}"#),
            &json!("STALE_ON_ERROR"),
            &json!("application/json")
        )
    );
    let year_ms = 365 * 24 * 3_600_000;
    ensure!(
        found["age_ms"].as_u64() > Some(year_ms),
        "not as old as its file: {found}"
    );
    assert_eq!(user.done("get flags --raw").await?.text(), "[1, 2]");

    info!("--- it answers again");
    origin.respond(Behaviour::json(r#"{"DATABASE_URL":"new"}"#));
    cluster
        .until("the new value is there", async || {
            let found = user.json("get heroku/database-url").await;
            found.is_ok_and(|found| found["state"] == "FRESH")
        })
        .await?;
    let found = user.done("get heroku/database-url --raw").await?.text();
    assert_eq!(found, r#"{"DATABASE_URL":"new"}"#);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_and_import_round_trip() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::json(r#"{"name":"Ada"}"#));
    let url = origin.url("/{1}");
    let setup = in_process().nodes(1, 1).shards(3).extra(format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl: 1h}}]"
    ));
    let cluster = setup.start().await?;
    let (user, client) = (User::of(&cluster, 0), cluster.client(0));
    for line in [
        "set plain v",
        "set timed v --ttl 1h --tag a --tag b --content-type text/plain",
        "set windows v --ttl 1h --stale-while-revalidate 5min --stale-if-error forever",
        "set stale v --expires-at @1 --stale-while-revalidate forever",
    ] {
        user.done(line).await?;
    }
    stored(&client, "user/7").await?;
    client.set(b"\xff\n", b"\0\xfe").await?;
    client.set("text", "\"\u{1}\u{1f600}\n").await?;
    let scanned = async || {
        let lines = user.done("scan --all -o jsonl").await?.text();
        let kept = |line: &str| -> anyhow::Result<Value> {
            let mut entry: Value = serde_json::from_str(line)?;
            let fields = entry.as_object_mut().context("no object")?;
            // What is of the moment.
            for name in ["version", "age_ms", "ttl_ms", "expires_in_ms"] {
                ensure!(fields.remove(name).is_some(), "{name}");
            }
            Ok(entry)
        };
        lines.lines().map(kept).collect::<anyhow::Result<Vec<_>>>()
    };
    let file = cluster.dir().join("all.jsonl");
    let export = format!("export jsonl {}", file.display());
    assert_eq!(user.done(&export).await?.text(), "7 entries\n");
    let (before, scanned_before) = (fs::read_to_string(&file)?, scanned().await?);
    ensure!(
        before
            .lines()
            .any(|line| line.contains(r#""upstream":"users""#)),
        "{before}"
    );

    info!("--- gone, and back");
    user.done("del --all").await?;
    assert_eq!(keys(&user).await?, 0);
    let (summary, code) = counted(&user, &format!("import jsonl {}", file.display())).await?;
    assert_eq!(
        (&summary["written"], code),
        (&json!(7), Some(0)),
        "{summary}"
    );
    user.done(&export).await?;
    assert_eq!(fs::read_to_string(&file)?, before);
    assert_eq!(scanned().await?, scanned_before);
    assert_eq!(origin.calls(), 1, "{:#?}", origin.requests());

    info!("--- through a pipe, and a part of it");
    let some = user.types("export jsonl --prefix t --local").await?;
    assert_eq!((some.text().lines().count(), some.code), (2, Some(0)));
    let copied = run(
        holdfast(["-e", &user.endpoint])
            .args(["import", "jsonl", "--prefix", "copy/", "-o", "raw"]),
        &some.stdout,
    )
    .await?;
    assert_eq!((copied.text().as_str(), copied.code), ("2\n", Some(0)));
    assert_eq!(
        user.json("inspect copy/timed").await?["entry"]["tags"],
        json!(["a", "b"])
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_lines_are_skipped() -> anyhow::Result<()> {
    let (cluster, user) = alone().await?;
    let lines = b"{\"key\":\"a\",\"value\":\"1\"}\nno json\n\n{\"key\":\"\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":2}\n{\"key\":\"c\",\"value\":\"\xff\"}\n{\"key\":\"d\",\"value\":\"4\",\"expires_at\":\"2001-01-01T00:00:00Z\"}\n{\"key\":\"e\",\"value\":\"5\"}";
    let outcome = run(
        holdfast(["-e", &user.endpoint]).args(["import", "jsonl"]),
        lines,
    )
    .await?;
    let sentence = "7 read, 2 written, 5 skipped (1 expired, 4 refused)\n";
    ensure!(
        outcome.code == Some(8) && outcome.text().starts_with(sentence),
        "{outcome:?}"
    );
    for line in ["line 2: ", "line 5: ", "line 6: "] {
        ensure!(outcome.stderr.contains(line), "{line}: {outcome:?}");
    }
    assert_eq!(user.done("scan -o raw").await?.text(), "a\ne\n");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres, pgbouncer"]
async fn dache_import_accepts_libpq_urls_and_poolers() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("databases")?;
    let ca = directory.path().join("ca");
    fs::write(&ca, authority.pem())?;
    let postgres =
        Postgres::encrypted(&authority.issue(directory.path(), "server", &["127.0.0.1"])?).await?;
    postgres
        .execute(&format!("{TABLE} INSERT INTO dache VALUES ('a', '1')"))
        .await?;
    let pooler = PgBouncer::start(&postgres, "transaction", 1).await?;
    // Another client of the pool has left statements under the names that the driver generates.
    let leftovers = "PREPARE s0 AS SELECT 0; PREPARE s1 AS SELECT 1; PREPARE s2 AS SELECT 2";
    pooler.connect().await?.batch_execute(leftovers).await?;
    let (cluster, user) = alone().await?;
    let direct = dache_at(postgres.address());
    for line in [
        dache_at(pooler.address()),
        direct.clone(),
        format!("{direct}?sslmode=prefer&target_session_attrs=primary"),
        format!("{direct}?sslmode=verify-full&sslrootcert={}", ca.display()),
    ] {
        let (tally, code) = counted(&user, &line).await?;
        assert_eq!((&tally["read"], code), (&json!(1), Some(0)), "{line}");
    }
    for mode in ["require", "verify-full"] {
        let untrusted = user.types(&format!("{direct}?sslmode={mode}")).await?;
        ensure!(
            untrusted.code == Some(4) && untrusted.stderr.contains("certificate"),
            "{untrusted:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn redis_import_warns_of_a_cluster_and_rejects_a_sentinel() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let (path, bus) = (
        directory.path().to_string_lossy(),
        free_ports(1)?[0].port().to_string(),
    );
    let node = Redis::with(&[
        "--cluster-enabled",
        "yes",
        "--cluster-port",
        &bus,
        "--dir",
        &path,
    ])
    .await?;
    let sentinel = Redis::sentinel(directory.path()).await?;
    let (cluster, user) = alone().await?;
    for (server, code, message) in [(node, 0, "every master"), (sentinel, 2, "Sentinel")] {
        let url = format!("redis://{}", server.address());
        let outcome = imports(&user, &["import", "redis", &url], None).await?;
        ensure!(
            outcome.code == Some(code) && outcome.stderr.contains(message),
            "{outcome:?}"
        );
    }
    cluster.stop().await
}
