//! `snapshot save DIR --keep N` rotates the snapshots in a directory.

use std::{fs, path::PathBuf};

use super::{USAGE, succeeded};
use crate::processes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_newest_snapshots_are_kept() -> anyhow::Result<()> {
    let cluster = processes().nodes(1, 1).start().await?;
    cluster.client(0).set("key", "value").await?;
    let directory = cluster.dir().join("backups");
    let (path, latest) = (directory.to_string_lossy(), directory.join("latest.snap"));
    let save = |keep: &str| cluster.holdfast(0, &["snapshot", "save", &path, "--keep", keep]);
    assert_eq!(save("2")?.status.code(), USAGE, "no such directory");
    fs::create_dir(&directory)?;
    assert_eq!(save("0")?.status.code(), USAGE);

    let foreign = directory.join("holdfast-before-upgrade.snap");
    let partial = directory.join("holdfast-incoming.snap.part");
    fs::write(&foreign, "not rotated")?;
    fs::write(&partial, "left by a killed command")?;
    let mut saved: Vec<PathBuf> = Vec::new();
    for _ in 0..3 {
        succeeded(&save("2")?)?;
        saved.push(directory.join(latest.read_link()?));
    }
    let exists: Vec<bool> = saved.iter().map(|file| file.exists()).collect();
    assert_eq!(exists, [false, true, true], "{saved:?}");
    assert!(foreign.exists() && !partial.exists());

    // A name from a wrong clock must not displace the new snapshot.
    fs::write(directory.join("holdfast-99991231T000000.000Z.snap"), "")?;
    succeeded(&save("1")?)?;
    succeeded(&cluster.holdfast(0, &["snapshot", "status", &latest.to_string_lossy()])?)?;
    assert_eq!(fs::read_dir(&directory)?.count(), 3);
    cluster.stop().await?;
    Ok(())
}
