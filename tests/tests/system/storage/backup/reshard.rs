//! `holdfastd reshard` keeps every entry, reads the images of past releases, and refuses bad input
//! without leaving a file.

use std::{
    fs,
    io::Read as _,
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use holdfast_client::{Client, Scope};
use holdfast_proto::{
    SlotRule,
    image::{self, ImageWriter, PART_BYTES},
    peer::{ImageFile, ImageHeader, ImageShard},
};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Origin},
};

use super::{REFUSED, STEADY, USAGE, output_text, restore, save, shown, succeeded, write_steady};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    cli::configuration::holdfastd,
    processes,
    storage::stored_releases::{RELEASES, unpack},
    stored, users,
};

fn reshard(dir: &Path, arguments: &str) -> anyhow::Result<Output> {
    let arguments: Vec<&str> = ["reshard"]
        .into_iter()
        .chain(arguments.split(' '))
        .collect();
    Ok(holdfastd(dir, &arguments, &[]).output()?)
}

/// Reshards a snapshot, and starts a one-node cluster from the result.
async fn migrate(
    snapshot: &Path,
    shards: u32,
    flags: &str,
    extra: &str,
) -> anyhow::Result<Cluster> {
    let setup = processes().nodes(1, 1).shards(shards).resp().extra(extra);
    let mut cluster = setup.configure()?;
    fs::copy(snapshot, cluster.dir().join("in"))?;
    let output = reshard(cluster.dir(), &format!("in out --shards {shards}{flags}"))?;
    succeeded(&output)?;
    ensure!(String::from_utf8(output.stderr)?.ends_with("writing: 100%\n"));
    ensure!(!cluster.dir().join("out.resharding").exists());
    succeeded(&restore(&cluster, 0, &cluster.dir().join("out"))?)?;
    cluster.start_node(0).await?;
    cluster.ready(0).await?;
    assert_eq!(cluster.client(0).cluster().status().await?.shards, shards);
    Ok(cluster)
}

fn export(cluster: &Cluster) -> anyhow::Result<String> {
    let output = cluster.holdfast(0, &["export", "jsonl"])?;
    succeeded(&output)?;
    Ok(String::from_utf8(output.stdout)?)
}

async fn call(cluster: &Cluster, commands: &[&str]) -> anyhow::Result<Vec<RespReply>> {
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    redis.pipeline(commands).await
}

/// Writes entries that bulk operations cover, and some that they do not.
async fn write_bulk(client: &Client) -> anyhow::Result<()> {
    for key in ["gone/1", "gone/2", "old/1", "old/2"] {
        let hour = Duration::from_secs(3600);
        let set = client.set(key, key).tag(&key[..3]).ttl(hour);
        set.stale_while_revalidate(hour).await?;
    }
    client.delete_many(Scope::Prefix("gone/".into())).await?;
    client.invalidate_many(Scope::Tag("old".into())).await?;
    client.set("gone/2", "written again").await?;
    client.set("large", "x".repeat(100_000)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shard_becomes_many_and_one_again_with_equal_data() -> anyhow::Result<()> {
    const READS: [&str; 6] = [
        "HGETALL h",
        "TYPE h",
        "SELECT 3",
        "GET k",
        "PEXPIRETIME k",
        "DBSIZE",
    ];
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    let extra = users(&origin, "", ", ttl: 1h");
    let original = processes().nodes(1, 1).resp().extra(&extra).start().await?;
    let client = original.client(0);
    write_steady(&client).await?;
    stored(&client, "user/7").await?;
    client.upstreams().pause("users").await?;
    call(
        &original,
        &["HSET h a 1 b 2", "SELECT 3", "SET k v EX 3600"],
    )
    .await?;
    write_bulk(&client).await?;
    let (snapshot, _) = save(&original, 0)?;
    let (exported, replies) = (export(&original)?, call(&original, &READS).await?);
    let entries = shown(&client, "").await?;
    ensure!(entries.len() > STEADY / 2 && !exported.contains("gone/1"));
    assert_eq!(replies[1], RespReply::Status("hash".into()));
    assert_eq!(replies[3], RespReply::Bulk("v".into()));

    let many = migrate(&snapshot, 5, " --slot-rule redis", &extra).await?;
    let (snapshot, _) = save(&many, 0)?;
    assert_eq!(many.client(0).inspect("foo").await?.slot, 12_182);
    succeeded(&reshard(many.dir(), "snapshot kept --shards 2")?)?;
    let kept = image::check(fs::File::open(many.dir().join("kept"))?)?;
    assert_eq!(kept.slot_rule(), SlotRule::Redis);
    let one = migrate(&snapshot, 1, " --slot-rule whole_key", &extra).await?;

    for cluster in [many, one] {
        let client = cluster.client(0);
        assert_eq!(export(&cluster)?, exported);
        assert_eq!(shown(&client, "").await?, entries);
        assert_eq!(call(&cluster, &READS).await?, replies);
        ensure!(client.upstreams().list().await?[0].paused);
        ensure!(client.get("user/8").await.is_err(), "fetched while paused");

        client.invalidate_many(Scope::Tag("a".into())).await?;
        let after = shown(&client, "steady/").await?;
        for (key, (.., entry)) in &entries {
            if key.starts_with(b"steady/") {
                let is_unchanged = after.get(key).is_some_and(|(.., now)| now == entry);
                assert_eq!(is_unchanged, entry.tags.is_empty(), "{key:?}");
            }
        }
        cluster.stop().await?;
    }
    original.stop().await
}

/// Writes an image of the flushed states in a data directory.
fn image_of(data_dir: &Path, path: &Path) -> anyhow::Result<()> {
    let (mut shards, mut contents) = (Vec::new(), Vec::new());
    for shard in 0..2 {
        let mut files = Vec::new();
        for file in fs::read_dir(data_dir.join(format!("state/{shard}/1")))? {
            let file = file?;
            files.push(ImageFile {
                name: file.file_name().to_string_lossy().into_owned(),
                size_bytes: file.metadata()?.len(),
            });
            contents.push(fs::read(file.path())?);
        }
        shards.push(ImageShard {
            files,
            ..Default::default()
        });
    }
    let (mut writer, prefix) = ImageWriter::begin(&header(shards));
    let mut image = prefix.to_vec();
    for part in contents.iter().flat_map(|file| file.chunks(PART_BYTES)) {
        image.extend(writer.part(part.to_vec()));
    }
    image.extend(writer.end());
    Ok(fs::write(path, image)?)
}

fn header(shards: Vec<ImageShard>) -> ImageHeader {
    ImageHeader {
        epoch: 1,
        engine: "rocksdb 11.8.1".into(),
        shards,
        ..Default::default()
    }
}

/// Writes the image that release 33c54c02 saved to `dir/in`.
fn released_image(dir: &Path) -> anyhow::Result<PathBuf> {
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/33c54c02.snap.gz");
    let mut image = Vec::new();
    flate2::read::GzDecoder::new(fs::File::open(fixture)?).read_to_end(&mut image)?;
    let path = dir.join("in");
    fs::write(&path, image)?;
    Ok(path)
}

/// Checks the first `count` keys of `fixtures/README.md`.
async fn check_released_keys(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    let entries = shown(&cluster.client(0), "k/").await?;
    for number in 0..count {
        let key = format!("k/{{t{}}}/{number}", number % 7);
        let (value, ..) = entries.get(key.as_bytes()).context(key.clone())?;
        assert_eq!(value.as_deref(), Some(key.repeat(9).as_bytes()));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn images_of_past_releases_convert() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    for release in RELEASES {
        let (old, snapshot) = (unpack(release)?, dir.path().join(release));
        image_of(old.data_dir(0), &snapshot)?;
        let cluster = migrate(&snapshot, 3, " --slot-rule redis", "").await?;
        check_released_keys(&cluster, 300).await.context(release)?;
        cluster.stop().await?;
    }

    let cluster = migrate(&released_image(dir.path())?, 3, " --slot-rule redis", "").await?;
    check_released_keys(&cluster, 600).await?;
    let client = cluster.client(0);
    assert_eq!(client.get("tagged").await?.answer.version, 302);
    assert_eq!(client.get("gone/1").await?.value_str(), None);
    let replies = call(&cluster, &["STRLEN blob", "SELECT 4", "DBSIZE"]).await?;
    let expected = [
        RespReply::Integer(102_400),
        RespReply::Ok,
        RespReply::Integer(0),
    ];
    assert_eq!(replies, expected);
    cluster.stop().await
}

#[test]
fn bad_input_is_refused_and_leaves_no_file() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let whole = fs::read(released_image(dir)?)?;
    let mut damaged = whole.clone();
    damaged[whole.len() / 2] ^= 1;
    let huge = ImageShard {
        files: vec![ImageFile {
            name: "000001.sst".into(),
            size_bytes: 1 << 60,
        }],
        ..Default::default()
    };
    let (_, huge) = ImageWriter::begin(&header(vec![huge]));
    let files = [
        ("in", &whole[..]),
        ("damaged", &damaged[..]),
        ("cut", &whole[..whole.len() - 1]),
        ("huge", &huge[..]),
        ("text", &b"not a snapshot"[..]),
        ("busy.resharding", &b"kept"[..]),
    ];
    for (name, contents) in files {
        fs::write(dir.join(name), contents)?;
    }
    for (arguments, code, message) in [
        ("in out --shards 0", USAGE, "1..=256"),
        ("in out --shards 257", USAGE, "1..=256"),
        ("in out --shards 2 --slot-rule crc", USAGE, "redis"),
        (
            "in out --shards 1 --slot-rule redis",
            REFUSED,
            "at least 2 shards",
        ),
        ("in ./in --shards 2", REFUSED, "is also the input"),
        ("in text --shards 2", REFUSED, "exists already"),
        ("in busy --shards 2", REFUSED, "was interrupted"),
        (
            "in missing/out --shards 2",
            REFUSED,
            "cannot create missing/out",
        ),
        ("missing out --shards 2", REFUSED, "missing: cannot read"),
        ("text out --shards 2", REFUSED, "not a Holdfast snapshot"),
        ("damaged out --shards 2", REFUSED, "is damaged"),
        ("cut out --shards 2", REFUSED, "is truncated"),
        ("huge out --shards 2", REFUSED, "has only"),
    ] {
        let output = reshard(dir, arguments)?;
        let text = output_text(&output);
        assert_eq!(output.status.code(), code, "{arguments}: {text}");
        assert!(text.contains(message), "{arguments}: {text}");
        assert_eq!(fs::read_dir(dir)?.count(), files.len(), "{arguments}");
    }
    for (name, contents) in files {
        ensure!(fs::read(dir.join(name))? == contents, "{name} has changed");
    }
    Ok(())
}
