//! The `file` upstream: which files a key can name, and change detection.

use std::{
    fs::{self, File},
    os::unix::{fs::symlink, net::UnixListener},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context, ensure};
use futures::StreamExt as _;
use holdfast_client::State;
use holdfast_proto::{Key, peer::Validators, v1::FailureClass};
use holdfast_raft::Clock;
use holdfast_tests::cluster::{Cluster, PATIENCE};
use holdfast_upstream::{
    Bounds, Content, FetchFailed, FetchParams, Fetched, Kind as _, Limits, Parts, Shared, Source,
    UpstreamEvent, file::FileSpec, template::PathTemplate,
};
use http::HeaderMap;
use rustix::fs::{CWD, Mode, mkfifoat};
use tracing::info;

use crate::{in_process, operations::reload::until_reloaded, processes, stored};

const SECRET: &str = "outside";
const HOUR: Duration = Duration::from_secs(3_600);

/// Files of at most 100 bytes below a directory.
fn files(directory: &Path, below: &str) -> Arc<dyn Source> {
    let spec = FileSpec {
        path: PathTemplate::parse(&format!("{}/{below}", directory.display())).unwrap(),
        content_type: None,
        close_timeout: FileSpec::CLOSE_TIMEOUT,
        bounds: Bounds {
            max_body_bytes: 100,
            ..Bounds::default()
        },
    };
    let parts = Parts {
        name: "flags",
        limits: Limits::default(),
        secrets: &Arc::default(),
        shared: &Shared::new(Clock::system()),
    };
    spec.build(parts).unwrap()
}

async fn fetch(
    files: &Arc<dyn Source>,
    name: &str,
    known: Option<&Validators>,
) -> Result<Fetched, FetchFailed> {
    let key = Key::new(format!("flag/{name}")).unwrap();
    let (captures, headers) = ([name.as_bytes()], HeaderMap::new());
    let question = FetchParams::of(&key, &captures, &headers, known);
    files.fetch(question).await
}

async fn read(files: &Arc<dyn Source>, name: &str) -> Result<String, FetchFailed> {
    let value = fetch(files, name, None).await?.into_value().unwrap();
    Ok(String::from_utf8(value.body.to_vec()).unwrap())
}

/// As an atomic writer does it.
fn replace(path: &Path, text: &str) -> anyhow::Result<()> {
    let next = path.with_extension("next");
    fs::write(&next, text)?;
    Ok(fs::rename(next, path)?)
}

/// A directory as Kubernetes mounts it: the files are links into `..data`, which is a link itself.
fn mount(directory: &Path, version: &str, text: &str) -> anyhow::Result<()> {
    fs::create_dir(directory.join(version))?;
    fs::write(directory.join(version).join("a.json"), text)?;
    let next = directory.join("..data_tmp");
    symlink(version, &next)?;
    fs::rename(next, directory.join("..data"))?;
    if !directory.join("a.json").exists() {
        symlink("..data/a.json", directory.join("a.json"))?;
    }
    Ok(())
}

#[tokio::test]
async fn no_key_and_no_link_leads_out_of_the_directory() -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let (outside, inside) = (root.path().join("secret"), root.path().join("flags"));
    fs::create_dir_all(inside.join("deeper"))?;
    fs::write(&outside, SECRET)?;
    fs::write(inside.join("a"), "a")?;
    fs::write(inside.join("deeper/b"), "b")?;
    symlink("../secret", inside.join("relative"))?;
    symlink(&outside, inside.join("absolute"))?;
    symlink("..", inside.join("up"))?;
    symlink("/proc/self/cwd", inside.join("magic"))?;
    symlink("loop", inside.join("loop"))?;
    symlink("deeper/../a", inside.join("within"))?;
    let not_found = FetchFailed::NOT_FOUND;
    let refused = FetchFailed::from(FailureClass::Refused);
    let led_out = FetchFailed::from(FailureClass::Redirect);
    let (one, many) = (files(&inside, "{1}"), files(&inside, "{1:path}"));
    for (name, of_one, of_many) in [
        ("a", Ok("a"), Ok("a")),
        ("within", Ok("a"), Ok("a")),
        ("deeper/b", Err(refused), Ok("b")),
        ("..", Err(refused), Err(refused)),
        (".", Err(refused), Err(refused)),
        ("", Err(refused), Err(refused)),
        ("../secret", Err(refused), Err(refused)),
        ("deeper/../../secret", Err(refused), Err(refused)),
        ("%2e%2e/secret", Err(refused), Err(refused)),
        ("/secret", Err(refused), Err(refused)),
        (outside.to_str().unwrap(), Err(refused), Err(refused)),
        ("deeper//b", Err(refused), Err(refused)),
        ("a\0", Err(refused), Err(refused)),
        ("a%00", Err(not_found), Err(not_found)),
        ("..%2fsecret", Err(not_found), Err(not_found)),
        ("..\\secret", Err(not_found), Err(not_found)),
        ("relative", Err(led_out), Err(led_out)),
        ("absolute", Err(led_out), Err(led_out)),
        ("up/secret", Err(refused), Err(led_out)),
        ("magic/Cargo.toml", Err(refused), Err(led_out)),
        ("loop", Err(led_out), Err(led_out)),
        ("none", Err(not_found), Err(not_found)),
        ("a/below", Err(refused), Err(not_found)),
    ] {
        let wanted = |wanted: Result<&str, _>| wanted.map(str::to_owned);
        assert_eq!(read(&one, name).await, wanted(of_one), "{name}");
        assert_eq!(read(&many, name).await, wanted(of_many), "{name}");
    }
    Ok(())
}

#[tokio::test]
async fn only_whole_regular_files_are_values() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    fs::create_dir(path("directory"))?;
    mkfifoat(CWD, path("pipe"), Mode::RUSR)?;
    let _socket = UnixListener::bind(path("socket"))?;
    fs::write(path("large"), [b'x'; 101])?;
    fs::write(path("broken.json"), "{\"a\": ")?;
    fs::write(path("good.JSON"), "{\"a\": 1}")?;
    fs::write(path("empty"), "")?;
    let files = files(directory.path(), "{1}");
    for (name, class) in [
        ("directory", FailureClass::Malformed),
        ("pipe", FailureClass::Malformed),
        ("socket", FailureClass::Malformed),
        ("large", FailureClass::TooLarge),
        ("broken.json", FailureClass::Malformed),
    ] {
        assert_eq!(read(&files, name).await, Err(class.into()), "{name}");
    }
    assert_eq!(read(&files, "empty").await, Ok(String::new()));
    let good = fetch(&files, "good.JSON", None).await?.into_value();
    assert_eq!(good.context("no value")?.content_type, "application/json");

    // A volume that is not mounted says nothing of which files there are.
    drop(directory);
    assert_eq!(
        read(&files, "empty").await,
        Err(FailureClass::Connect.into())
    );
    Ok(())
}

#[tokio::test]
async fn unchanged_file_is_not_reread() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("a");
    fs::write(&path, "first")?;
    let files = files(directory.path(), "{1}");
    let young = fetch(&files, "a", None).await?;
    assert_eq!(young.validators, None, "it may change within the same tick");

    File::open(&path)?.set_modified(SystemTime::UNIX_EPOCH + HOUR)?;
    let known = fetch(&files, "a", None).await?.validators;
    let same = fetch(&files, "a", known.as_ref()).await?;
    assert_eq!(
        (same.content, &same.validators),
        (Content::Unchanged, &known)
    );
    // Of the same size and time, and another file all the same.
    replace(&path, "other")?;
    File::open(&path)?.set_modified(SystemTime::UNIX_EPOCH + HOUR)?;
    let other = fetch(&files, "a", known.as_ref()).await?.into_value();
    assert_eq!(other.context("no value")?.body, "other");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_changes_notify_the_requesting_keys() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    mount(directory.path(), "..1", "1")?;
    fs::create_dir(path("deeper"))?;
    for name in ["in_place", "renamed", "gone", "same", "unasked", "deeper/b"] {
        fs::write(path(name), "old")?;
    }
    let files = files(directory.path(), "{1:path}");
    let mut changes = files
        .changes()
        .events()
        .context("changes")?
        .filter_map(|event| {
            std::future::ready(match event {
                UpstreamEvent::Changed(key) => Some(key),
                _ => None,
            })
        });
    let mut next = async || {
        let next = tokio::time::timeout(PATIENCE, changes.next()).await;
        anyhow::Ok(
            next.context("no change")?
                .context("the stream goes on")?
                .to_string(),
        )
    };
    let names = [
        "a.json", "in_place", "renamed", "gone", "same", "deeper/b", "new",
    ];
    for name in names {
        _ = fetch(&files, name, None).await;
    }
    fs::write(path("unasked"), "newer")?;
    type Change<'c> = &'c dyn Fn() -> anyhow::Result<()>;
    let changed: [(&str, Change<'_>); 6] = [
        ("a.json", &|| mount(directory.path(), "..2", "2")),
        ("in_place", &|| Ok(fs::write(path("in_place"), "newer")?)),
        ("renamed", &|| replace(&path("renamed"), "new")),
        ("gone", &|| Ok(fs::remove_file(path("gone"))?)),
        ("deeper/b", &|| replace(&path("deeper/b"), "new")),
        ("new", &|| Ok(fs::write(path("new"), "new")?)),
    ];
    for (name, change) in changed {
        info!("--- {name}");
        change()?;
        assert_eq!(next().await?, format!("flag/{name}"));
    }

    info!("--- it is told again once it was asked for again");
    replace(&path("renamed"), "newer")?;
    replace(&path("same"), "newer")?;
    assert_eq!(next().await?, "flag/same");
    assert_eq!(read(&files, "renamed").await, Ok("newer".to_owned()));
    replace(&path("renamed"), "newest")?;
    assert_eq!(next().await?, "flag/renamed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mounted_volume_serves_updates_and_survives_unmount() -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let directory = root.path().join("flags");
    let extra = format!(
        "upstreams: {{flags: {{file: {{path: \"{}/{{1}}.json\"}}}}}}\npolicies: [{{match: \"flag/*\", upstream: flags, ttl_jitter: 0, ttl: 1min, stale_while_revalidate: 1d}}]",
        directory.display()
    );
    let cluster = in_process()
        .in_memory()
        .nodes(1, 1)
        .extra(extra)
        .start()
        .await?;
    let client = cluster.client(0);
    ensure!(client.get("flag/a").await.is_err(), "it is not mounted yet");

    fs::create_dir(&directory)?;
    mount(&directory, "..1", "1")?;
    cluster
        .until("it is mounted", async || client.get("flag/a").await.is_ok())
        .await?;
    let answer = stored(&client, "flag/a").await?.answer;
    assert_eq!(answer.content_type.as_deref(), Some("application/json"));
    assert_eq!(client.get("flag/b").await?.answer.state, State::Negative);
    mount(&directory, "..2", "[2]")?;
    cluster.advance(HOUR).await?;
    let is_new = async || {
        let answer = client.get("flag/a").await.map(|found| found.answer);
        answer.is_ok_and(|answer| answer.value.as_deref() == Some(b"[2]"))
    };
    cluster.until("the new version is read", is_new).await?;

    // In one step, as an unmount: removing the files first would withdraw their values.
    fs::rename(&directory, directory.with_extension("gone"))?;
    cluster.advance(HOUR).await?;
    cluster
        .until("it is known to be gone", async || {
            let answer = client.get("flag/a").await.map(|found| found.answer);
            let error = answer.ok().and_then(|answer| answer.last_error);
            error.is_some_and(|error| error.class == "CONNECT")
        })
        .await?;
    ensure!(is_new().await);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_files_are_watched_after_reload_election_and_restart() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("a");
    let extra = format!(
        "upstreams: {{flags: {{file: {{path: \"{}/{{1}}\"}}}}}}\npolicies: [{{match: \"flag/*\", upstream: flags, ttl: 1h}}]",
        directory.path().display()
    );
    let mut cluster = processes().extra(extra).start().await?;
    // Revalidation may pick up the first change. Only a watch can pick up the second.
    let follows_changes = async |cluster: &Cluster, phase: &str| {
        let client = cluster.client_of_all();
        for text in [format!("{phase} 1"), format!("{phase} 2")] {
            replace(&file, &text)?;
            let is_served = async || {
                let answer = client.get("flag/a").await.map(|found| found.answer);
                answer.is_ok_and(|answer| {
                    answer.stored && answer.value.as_deref() == Some(text.as_bytes())
                })
            };
            cluster.until(&text, is_served).await?;
        }
        anyhow::Ok(())
    };
    follows_changes(&cluster, "start").await?;

    let leader = cluster.leader().await?;
    cluster.hang_up(leader)?;
    until_reloaded(&cluster, leader, "taken", 1.0).await?;
    follows_changes(&cluster, "reload").await?;

    cluster.stop_node(leader).await?;
    follows_changes(&cluster, "election").await?;

    cluster.stop_node((leader + 1) % 3).await?;
    cluster.stop_node((leader + 2) % 3).await?;
    cluster.start_together(&[0, 1, 2]).await?;
    follows_changes(&cluster, "restart").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notified_change_is_fetched_during_backoff() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("a.json");
    replace(&file, "1")?;
    let extra = format!(
        "upstreams: {{flags: {{file: {{path: \"{}/{{1}}.json\"}}}}}}\npolicies: [{{match: \"flag/*\", upstream: flags, ttl: 1h, retry_base: 1h, retry_cap: 1h}}]",
        directory.path().display()
    );
    let cluster = in_process().nodes(1, 1).extra(extra).start().await?;
    let client = cluster.client(0);
    stored(&client, "flag/a").await?;
    let answer = async || client.get("flag/a").await.map(|found| found.answer);

    replace(&file, "{typo")?;
    let has_failed = async || answer().await.is_ok_and(|it| it.last_error.is_some());
    cluster.until("the typo is rejected", has_failed).await?;
    replace(&file, "2")?;
    let is_repaired = async || {
        let answer = answer().await;
        answer.is_ok_and(|it| it.value.as_deref() == Some(b"2"))
    };
    cluster.until("the repair is served", is_repaired).await?;
    cluster.stop().await
}
