//! A watch on any node delivers every change once and in order, or reports that some are no longer
//! available.

#[cfg(target_os = "linux")]
mod cut_off;
mod tokens;

use std::{
    collections::{BTreeMap, HashMap},
    io::{BufRead as _, BufReader},
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream::select_all};
use holdfast_client::{
    Cause, Client, Error, Event, Revision, Scope, Subject, Token, WatchStream, Watched,
};
use holdfast_proto::reason;
use holdfast_tests::cluster::{Cluster, PATIENCE};
use tracing::info;

use crate::in_process;

const MIB: usize = 1 << 20;
/// More than a node keeps of what changed.
const MORE_THAN_KEPT: usize = 80;

/// The next message, which has to come.
async fn next(watch: &mut WatchStream) -> anyhow::Result<Watched> {
    let message = tokio::time::timeout(PATIENCE, watch.next()).await?;
    Ok(message.context("the watch has ended")??)
}

/// Waits until the watch has begun.
async fn begun(client: &Client, scope: Scope) -> anyhow::Result<(WatchStream, Token)> {
    let mut watch = client.watch_many(scope).stream();
    let first = next(&mut watch).await?;
    ensure!(first.events.is_empty() && !first.begins, "{first:?}");
    Ok((watch, first.token.context("where to go on")?))
}

/// So many events, and not one more in their last message.
async fn events(watch: &mut WatchStream, count: usize) -> anyhow::Result<Vec<Event>> {
    let mut events = Vec::new();
    while events.len() < count {
        events.extend(next(watch).await?.events);
    }
    ensure!(events.len() == count, "{events:?}");
    Ok(events)
}

fn summaries(events: &[Event]) -> Vec<String> {
    let one = |event: &Event| {
        let what = match &event.subject {
            Subject::Key(key) => String::from_utf8_lossy(key).into_owned(),
            other => format!("{other:?}"),
        };
        let removed = if event.removed { " removed" } else { "" };
        format!("{} {what}{removed}", event.cause.as_str())
    };
    events.iter().map(one).collect()
}

/// What a watcher of everything was told: each revision of each shard must come once, in order.
#[derive(Default)]
struct Record {
    last: BTreeMap<u32, Revision>,
    keys: HashMap<Bytes, Revision>,
    token: Token,
}

impl Record {
    fn from(token: Token, shards: u32) -> Self {
        Self {
            last: (0..shards)
                .map(|shard| (shard, token.revision(shard)))
                .collect(),
            keys: HashMap::new(),
            token,
        }
    }

    fn take(&mut self, watched: &Watched) -> anyhow::Result<()> {
        let before = self.last.clone();
        for event in &watched.events {
            let last = self.last.entry(event.shard).or_default();
            // One sweep removes many keys.
            let is_same = event.cause == Cause::Sweep
                && event.revision == *last
                && before.get(&event.shard) != Some(last);
            ensure!(
                is_same || event.revision == *last + 1,
                "shard {}: {} after {last}",
                event.shard,
                event.revision
            );
            *last = event.revision;
            if let Subject::Key(key) = &event.subject {
                self.keys.insert(key.clone(), event.revision);
            }
        }
        if let Some(token) = &watched.token {
            for (&shard, &last) in &self.last {
                ensure!(token.revision(shard) == last, "{token:?} after {last}");
            }
            self.token = token.clone();
        }
        Ok(())
    }

    fn has_reached(&self, token: &Token) -> bool {
        self.last
            .iter()
            .all(|(&shard, &last)| last >= token.revision(shard))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_gets_matching_events_with_causes() -> anyhow::Result<()> {
    let cluster = in_process().shards(3).start().await?;
    let (writer, reader) = (cluster.client(0), cluster.client(1));
    let (mut key, _) = {
        let mut watch = reader.watch("user/1").with_values().stream();
        let first = next(&mut watch).await?;
        (watch, first)
    };
    let (mut prefix, _) = begun(&reader, Scope::Prefix("user/".into())).await?;
    let (mut tag, _) = begun(&reader, Scope::Tag("admin".into())).await?;

    writer.set("user/1", "ada").tag("admin").await?;
    let set = events(&mut key, 1).await?.remove(0);
    let answer = set.answer.context("no entry")?;
    assert_eq!((set.cause, answer.value), (Cause::Set, Some("ada".into())));
    assert_eq!(
        (set.revision, set.tags),
        (answer.version, vec!["admin".to_owned()])
    );
    // Who is told of it reads nothing older, though another node is asked.
    let read = reader.get("user/1").await?;
    assert_eq!(read.answer.version, answer.version);

    writer.set("group/1", "all").await?;
    writer.set("user/2", "eve").await?;
    writer.invalidate("user/1").await?;
    writer.set("user/1", "ada").await?;
    writer.delete("user/1").await?;
    let ended = ["INVALIDATE user/1", "SET user/1", "DELETE user/1 removed"];
    assert_eq!(summaries(&events(&mut key, 3).await?), ended);
    // The second Set took the tag away: that is told, and nothing of the key behind it.
    assert_eq!(
        summaries(&events(&mut tag, 3).await?),
        ["SET user/1", "INVALIDATE user/1", "SET user/1"]
    );
    let mut all = summaries(&events(&mut prefix, 5).await?);
    all.sort();
    let mut expected = [&["SET user/1", "SET user/2"], &ended[..]].concat();
    expected.sort_unstable();
    assert_eq!(all, expected);

    info!("--- many at once: one change of each shard");
    writer.delete_many(Scope::Tag("admin".into())).await?;
    for event in events(&mut tag, 3).await? {
        assert_eq!((event.cause, event.removed), (Cause::Barrier, true));
        assert_eq!(event.subject, Subject::Many(Scope::Tag("admin".into())));
    }
    writer
        .invalidate_many(Scope::Prefix("group/".into()))
        .await?;
    writer.set("user/3", "max").await?;
    let rest = events(&mut prefix, 4).await?;
    assert_eq!(summaries(&rest[3..]), ["SET user/3"], "groups are no users");
    cluster.stop().await
}

/// A watch from before what is known, and one that was there all the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_fails_only_watches_from_older_tokens() -> anyhow::Result<()> {
    let cluster = in_process()
        .nodes(1, 1)
        // This limit gives the watch history 64 MiB on any machine.
        .extra("storage: {log_keep_entries: 10}\nmemory: {limit: 4GiB}")
        .start()
        .await?;
    let client = cluster.client(0);
    let (mut watch, began) = begun(&client, Scope::All).await?;
    let written = async {
        let mut token = Token::default();
        for n in 0..MORE_THAN_KEPT {
            let stored = client.set(format!("{}", n % 7), vec![7_u8; MIB]).await?;
            token.merge(&stored.token);
        }
        anyhow::Ok(token)
    };
    let watched = async {
        let mut record = Record::from(began.clone(), 1);
        while record.last[&0] < began.revision(0) + MORE_THAN_KEPT as u64 {
            record.take(&next(&mut watch).await?)?;
        }
        anyhow::Ok(record)
    };
    let (written, record) = tokio::try_join!(written, watched)?;
    ensure!(record.has_reached(&written));

    info!("--- from before what is kept");
    let mut late = client.watch_many(Scope::All).after(began.clone()).stream();
    let error = late
        .next()
        .await
        .context("the watch has ended")?
        .unwrap_err();
    assert_eq!(
        (error.reason(), error.code()),
        (reason::COMPACTED, holdfast_client::Code::OutOfRange)
    );
    let oldest = error.oldest().context("the oldest one")?.clone();
    let missed = oldest.revision(0) - began.revision(0);
    ensure!((10..=30).contains(&missed), "{missed} of {MORE_THAN_KEPT}");
    let mut record = Record::from(oldest.clone(), 1);
    let mut late = client.watch_many(Scope::All).after(oldest).stream();
    while !record.has_reached(&written) {
        record.take(&next(&mut late).await?)?;
    }

    info!("--- whoever wants the first state is given it");
    let mut whole = client.watch_many(Scope::All).first_state().stream();
    let first = next(&mut whole).await?;
    ensure!(
        first.begins
            && first
                .events
                .iter()
                .all(|event| event.cause == Cause::Stored)
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_watcher_fails_with_too_slow() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let client = cluster.client(0);
    let mut slow = client.watch_many(Scope::All).with_values().stream();
    let began = next(&mut slow).await?.token.context("no token")?;
    // As many again as may lie between the two.
    for _ in 0..MORE_THAN_KEPT + 20 {
        client.set("k", vec![7_u8; MIB]).await?;
    }
    let first = began.revision(0);
    let mut record = Record::from(began, 1);
    let error = loop {
        match tokio::time::timeout(PATIENCE, slow.next())
            .await?
            .context("the watch has ended")?
        {
            Ok(watched) => record.take(&watched)?,
            Err(error) => break error,
        }
    };
    assert_eq!(error.reason(), reason::TOO_SLOW, "{error}");
    let read = record.last[&0] - first;
    ensure!(read < 60, "{read} were kept for it");
    // Others are not hindered.
    ensure!(client.get("k").await?.answer.value.is_some());
    cluster.stop().await
}

/// What is stored, and all that changes while and after that is read, comes to what is stored then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_state_plus_events_equals_stored_state() -> anyhow::Result<()> {
    const KEYS: usize = 1_500;
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = in_process().shards(2).start().await?;
    let writer = cluster.client(0);
    let keys: Vec<String> = (0..KEYS).map(|n| format!("{}/{n}", n % 3)).collect();
    for chunk in keys.chunks(100) {
        let sets = chunk.iter().map(|key| {
            let set = writer.set(key, "old").tag("t");
            // What is invalidated stays.
            set.stale_while_revalidate(HOUR).into_future()
        });
        try_join_all(sets).await?;
    }
    let reader = cluster.client(1);
    reader.see(&writer.token());
    let mut watch = reader.watch_many(Scope::All).first_state().stream();
    let mut mirror: HashMap<Bytes, (Revision, Revision)> = HashMap::new();

    let change = async {
        for (round, chunk) in keys.chunks(50).enumerate() {
            match round % 5 {
                0 => {
                    _ = writer
                        .delete_many(Scope::Prefix(Bytes::from(chunk[0].clone())))
                        .await?
                }
                1 => _ = writer.invalidate_many(Scope::Tag("t".into())).await?,
                _ => {}
            }
            let changes = chunk.iter().enumerate().map(|(n, key)| {
                let writer = &writer;
                async move {
                    match n % 3 {
                        0 => writer.delete(key).await.map(|_| ()),
                        1 => writer.set(key, "new").await.map(|_| ()),
                        _ => writer.set(format!("{key}/more"), "new").await.map(|_| ()),
                    }
                }
            });
            try_join_all(changes).await?;
        }
        let last = writer.set("last", "v").await?;
        anyhow::Ok(last.version)
    };
    let follow = async {
        let mut is_first = true;
        loop {
            let watched = next(&mut watch).await?;
            ensure!(watched.begins == is_first, "it begins once");
            is_first = false;
            for event in watched.events {
                apply(&mut mirror, &event);
                if event.subject == Subject::Key("last".into()) && watched.token.is_some() {
                    return Ok(());
                }
            }
        }
    };
    tokio::try_join!(change, follow)?;
    // The other shard may have had something to tell yet.
    let until = writer.token();
    loop {
        let watched = next(&mut watch).await?;
        watched
            .events
            .iter()
            .for_each(|event| apply(&mut mirror, event));
        let token = watched.token.context("no token")?;
        if (0..2).all(|shard| token.revision(shard) >= until.revision(shard)) {
            break;
        }
    }

    let mut stored = HashMap::new();
    reader.see(&until);
    let mut scan = reader.scan().limit(1_000).keys_only().stream();
    while let Some(entry) = scan.try_next().await? {
        stored.insert(entry.key, entry.answer.version);
    }
    let mirrored: HashMap<Bytes, Revision> = mirror
        .into_iter()
        .filter(|(_, (_, version))| *version > 0)
        .map(|(key, (_, version))| (key, version))
        .collect();
    ensure!(stored.len() > KEYS / 2, "{}", stored.len());
    let differs = |key: &&Bytes| stored.get(*key) != mirrored.get(*key);
    let differing: Vec<_> = stored
        .keys()
        .chain(mirrored.keys())
        .filter(differs)
        .collect();
    ensure!(
        differing.is_empty(),
        "{} differ: {differing:?}",
        differing.len()
    );
    cluster.stop().await
}

/// As the contract says: the higher revision is the later one. Of each key its last revision, and the
/// version; 0 if it is gone.
fn apply(mirror: &mut HashMap<Bytes, (Revision, Revision)>, event: &Event) {
    let version = event.answer.as_ref().map_or(0, |answer| answer.version);
    match &event.subject {
        Subject::Key(key) => {
            let known = mirror.entry(key.clone()).or_default();
            if event.revision > known.0 {
                *known = (event.revision, version);
            }
        }
        // Revisions of two shards do not compare: each has a change of its own.
        Subject::Many(Scope::Prefix(prefix)) if event.removed => {
            let covered = mirror.iter_mut().filter(|(key, (revision, _))| {
                key.starts_with(prefix) && *revision < event.revision
            });
            for (key, known) in covered {
                if shard(key) == event.shard {
                    *known = (event.revision, 0);
                }
            }
        }
        _ => {}
    }
}

fn shard(key: &[u8]) -> u32 {
    holdfast_proto::SlotTable::even(2).shard_of(key)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_watchers_get_their_own_events() -> anyhow::Result<()> {
    const WATCHERS: usize = 10_000;
    /// Of one client, which has one connection for them.
    const TOGETHER: usize = 1_000;
    let cluster = in_process().nodes(1, 1).in_memory().start().await?;
    let client = cluster.client(0);
    let clients: Vec<Client> = (0..WATCHERS / TOGETHER)
        .map(|_| cluster.client(0))
        .collect();
    let minute = Duration::from_secs(60);
    let watches = (0..WATCHERS).map(|n| {
        let watch = clients[n / TOGETHER].watch(format!("k{n}"));
        let watch = watch.progress_interval(minute).timeout(minute);
        watch.stream().map(move |watched| (n, watched)).boxed()
    });
    let mut watches = select_all(watches);
    let mut begun = 0;
    while begun < WATCHERS {
        let (_, watched) = watches.next().await.context("they go on")?;
        begun += usize::from(watched?.token.is_some());
    }

    info!("--- each is told of its own key");
    let started = cluster.clock.monotonic();
    let notified: Vec<usize> = (0..WATCHERS).step_by(50).collect();
    for chunk in notified.chunks(50) {
        let sets = chunk
            .iter()
            .map(|n| client.set(format!("k{n}"), "v").into_future());
        try_join_all(sets).await?;
    }
    let mut received = Vec::new();
    while received.len() < notified.len() {
        let message = tokio::time::timeout(PATIENCE, watches.next()).await?;
        let (n, watched) = message.context("they go on")?;
        for event in watched?.events {
            ensure!(
                event.subject == Subject::Key(format!("k{n}").into()),
                "{n}: {event:?}"
            );
            received.push(n);
        }
    }
    received.sort_unstable();
    ensure!(received == notified);
    println!(
        "{} of {WATCHERS} were told in {:?}",
        notified.len(),
        cluster.clock.monotonic() - started
    );

    info!("--- and all of what concerns all");
    let started = cluster.clock.monotonic();
    client.invalidate_many(Scope::All).await?;
    let mut received = 0;
    while received < WATCHERS {
        let message = tokio::time::timeout(PATIENCE, watches.next()).await?;
        let (n, watched) = message.context("they go on")?;
        for event in watched?.events {
            // Behind it comes the sweep of what it ended.
            match event.cause {
                Cause::Barrier => received += 1,
                cause => ensure!(
                    cause == Cause::Sweep && notified.contains(&n),
                    "{n}: {event:?}"
                ),
            }
        }
    }
    println!(
        "all {WATCHERS} were told in {:?}",
        cluster.clock.monotonic() - started
    );
    drop(watches);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_fails_over_when_its_node_stops() -> anyhow::Result<()> {
    let mut cluster = in_process().start().await?;
    let alone = cluster.client(1);
    let (mut lost, _) = begun(&alone, Scope::All).await?;
    let both = cluster.client_of(&[1, 2]);
    let (mut goes_on, began) = begun(&both, Scope::All).await?;
    // Both watches are still open, and the node must not wait for their end.
    cluster.stop_node(1).await?;
    cluster.client(2).set("k", "v").await?;
    let mut record = Record::from(began, 1);
    while record.keys.is_empty() {
        record.take(&next(&mut goes_on).await?)?;
    }
    // With nowhere to go it says so, after a while.
    let error = loop {
        match tokio::time::timeout(PATIENCE, lost.next())
            .await?
            .context("the watch has ended")?
        {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    ensure!(error.is_retryable(), "{error:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusable_tokens_are_rejected_with_a_reason() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let client = cluster.client(0);
    let seen = client.set("k", "v").await?.token;
    let refused = async |node: usize, token: Token| {
        let client = cluster.client(node);
        let mut watch = client.watch("k").after(token).stream();
        let first = watch.next().await.context("the watch has ended")?;
        anyhow::Ok(first.err().context("it is refused")?)
    };
    for node in 0..3 {
        let mut ahead = Token::new(seen.epoch());
        ahead.see(0, seen.revision(0) + 1_000);
        let error = refused(node, ahead).await?;
        assert_eq!(error.reason(), reason::TOKEN_AHEAD, "node {node}: {error}");
        ensure!(matches!(error, Error::OutOfRange { .. }));
    }

    info!("--- of another cluster");
    let another = in_process().nodes(1, 1).start().await?;
    let other = another.client(0).set("k", "v").await?.token;
    for node in 0..3 {
        let error = refused(node, other.clone()).await?;
        assert_eq!(error.reason(), reason::TOKEN_EPOCH, "node {node}: {error}");
    }
    another.stop().await?;
    cluster.stop().await
}

/// A program that is ended with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// So many lines of `holdfast watch`.
fn lines(
    cluster: &Cluster,
    arguments: &[&str],
    count: usize,
) -> anyhow::Result<Vec<serde_json::Value>> {
    let endpoint = cluster.addresses(0).client.to_string();
    let mut command = std::process::Command::new(crate::PROGRAMS.holdfast);
    command
        .args(["watch", "-o", "jsonl", "-e", &endpoint])
        .args(arguments);
    let mut running = Running(command.stdout(Stdio::piped()).spawn()?);
    let stdout = running.0.stdout.take().context("no pipe")?;
    let lines = BufReader::new(stdout).lines().take(count);
    lines
        .map(|line| Ok(serde_json::from_str(&line?)?))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_prints_one_line_per_change() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let client = cluster.client(0);
    let before = client.set("a", "1").tag("t").await?.token;
    client.set("b", vec![0xff]).await?;
    client.delete("a").await?;
    let from = URL_SAFE_NO_PAD.encode(before.encode());
    let behind = tokio::task::block_in_place(|| lines(&cluster, &["--all", "--from", &from], 2))?;
    let [set, delete] = &behind[..] else {
        bail!("{behind:?}")
    };
    assert_eq!((&set["cause"], &set["key"]), (&"SET".into(), &"b".into()));
    assert_eq!(
        (&set["value_base64"], &set["removed"]),
        (&"/w==".into(), &false.into())
    );
    assert_eq!(
        (&delete["cause"], &delete["key"]),
        (&"DELETE".into(), &"a".into())
    );
    assert_eq!(
        (&delete["removed"], delete.get("value")),
        (&true.into(), None)
    );
    ensure!(delete["token"].is_string(), "where to go on: {delete}");

    let first = tokio::task::block_in_place(|| lines(&cluster, &["--all", "--first-state"], 2))?;
    assert_eq!(
        (&first[0]["begins"], first[0].get("cause")),
        (&true.into(), None)
    );
    assert_eq!(
        (&first[1]["cause"], &first[1]["key"]),
        (&"STORED".into(), &"b".into())
    );
    cluster.stop().await
}

/// Resumes now here, now there, while nodes are killed and leaders change.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_watch_delivers_each_revision_in_order() -> anyhow::Result<()> {
    use holdfast_tests::writes::Writes;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    const CYCLES: usize = 8;
    const SHARDS: u32 = 2;
    let mut random = crate::seeded();
    let mut cluster = crate::processes()
        .extra("storage: {log_keep_entries: 500}")
        .shards(SHARDS)
        .in_memory()
        .start()
        .await?;
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    let (_, began) = begun(&clients[0], Scope::All).await?;
    let writers = (0..2).map(|_| cluster.client_of_all()).collect();
    let writes = Writes::start(writers, "w/", 100, &cluster.clock);

    let (stop, stopped) = tokio::sync::watch::channel(None::<Token>);
    let mut own = StdRng::seed_from_u64(random.random());
    let recorder = tokio::spawn(async move {
        let mut record = Record::from(began, SHARDS);
        let (mut watches, mut compacted) = (0, 0);
        while !stopped
            .borrow()
            .as_ref()
            .is_some_and(|until| record.has_reached(until))
        {
            let client = &clients[own.random_range(0..clients.len())];
            let watch = client.watch_many(Scope::All).after(record.token.clone());
            let mut watch = watch.timeout(Duration::from_secs(1)).stream();
            watches += 1;
            for _ in 0..own.random_range(1..30) {
                match tokio::time::timeout(Duration::from_secs(1), watch.next()).await {
                    Ok(Some(Ok(watched))) => record.take(&watched)?,
                    Ok(Some(Err(error))) => {
                        // It was started a moment ago; others know more.
                        compacted += usize::from(error.reason() == reason::COMPACTED);
                        ensure!(error.reason() != reason::TOKEN_AHEAD, "{error}");
                        break;
                    }
                    Ok(None) | Err(_) => break,
                }
            }
        }
        println!("{watches} watches, {compacted} of them compacted");
        anyhow::Ok(record)
    });

    for cycle in 0..CYCLES {
        writes.more(random.random_range(50..300)).await?;
        let node = random.random_range(0..3);
        info!(cycle, node, "--- kill it, and start it again");
        cluster.kill(node)?;
        writes.more(random.random_range(50..300)).await?;
        cluster.start_node(node).await?;
        cluster.ready(node).await?;
        if cycle % 2 == 0 {
            // Refused where the voters are not level: then the next one.
            let _ = cluster
                .client_of_all()
                .cluster()
                .transfer_leader(None)
                .await;
        }
    }
    let written = writes.stop().await;
    stop.send_replace(Some(written.token.clone()));
    let record = tokio::time::timeout(2 * PATIENCE, recorder).await???;
    for key in &written.acknowledged {
        ensure!(
            record.keys.contains_key(key.as_bytes()),
            "{key} was never told"
        );
    }
    println!("{} writes", written.acknowledged.len());
    cluster.stop().await
}
