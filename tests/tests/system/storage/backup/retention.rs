//! `snapshot save DIR --keep N` rotates the snapshots in a directory.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
};

use holdfast_tests::cluster::Cluster;

use super::{USAGE, holdfastd, output_text, restore, succeeded};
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
    fs::copy(
        &latest,
        directory.join("holdfast-99991231T000000.000Z.snap"),
    )?;
    succeeded(&save("1")?)?;
    succeeded(&cluster.holdfast(0, &["snapshot", "status", &latest.to_string_lossy()])?)?;
    assert_eq!(fs::read_dir(&directory)?.count(), 3);
    cluster.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_cluster_cannot_displace_snapshots() -> anyhow::Result<()> {
    let backups = tempfile::tempdir()?;
    let (directory, latest) = (backups.path(), backups.path().join("latest.snap"));
    let lost = processes().nodes(1, 1).start().await?;
    for _ in 0..2 {
        succeeded(&save_to(&lost, directory)?)?;
    }
    lost.stop().await?;
    let (before, newest) = (files(directory)?, directory.join(latest.read_link()?));

    let empty = processes().nodes(1, 1).start().await?;
    let refused = save_to(&empty, directory)?;
    assert_eq!(refused.status.code(), Some(6), "{}", output_text(&refused));
    assert!(output_text(&refused).contains("restore that backup"));
    assert_eq!(files(directory)?, before);
    assert_eq!(directory.join(latest.read_link()?), newest);

    // Damage to the newest snapshot does not free the link.
    fs::write(&newest, "damaged")?;
    assert_eq!(save_to(&empty, directory)?.status.code(), Some(6));

    fs::remove_file(&latest)?;
    for _ in 0..3 {
        let printed = succeeded(&save_to(&empty, directory)?)?;
        assert!(printed.contains("belongs to another cluster"), "{printed}");
    }
    assert!(before.iter().all(|file| file.exists()));
    assert_eq!(files(directory)?.len(), before.len() + 2);
    empty.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn successors_continue_the_rotation() -> anyhow::Result<()> {
    let backups = tempfile::tempdir()?;
    let (directory, latest) = (backups.path(), backups.path().join("latest.snap"));
    let original = processes().nodes(1, 1).start().await?;
    succeeded(&save_to(&original, directory)?)?;
    let backup = original.dir().join("backup.snap");
    fs::copy(&latest, &backup)?;
    let replaces_all = |cluster: &Cluster| {
        let before = files(directory)?;
        for _ in 0..2 {
            succeeded(&save_to(cluster, directory)?)?;
        }
        assert!(before.iter().all(|file| *file == latest || !file.exists()));
        assert_eq!(files(directory)?.len(), 3);
        anyhow::Ok(())
    };

    // The second restore goes back to a backup from before the first.
    for _ in 0..2 {
        let mut restored = processes().nodes(1, 1).configure()?;
        succeeded(&restore(&restored, 0, &backup)?)?;
        restored.start_node(0).await?;
        restored.ready(0).await?;
        replaces_all(&restored)?;

        restored.stop_node(0).await?;
        succeeded(&holdfastd(&restored, 0, &["recover", "--yes"])?)?;
        restored.start_node(0).await?;
        restored.ready(0).await?;
        replaces_all(&restored)?;
        restored.stop().await?;
    }
    let superseded = save_to(&original, directory)?;
    assert_eq!(superseded.status.code(), Some(6));
    original.stop().await
}

fn save_to(cluster: &Cluster, directory: &Path) -> anyhow::Result<Output> {
    let directory = directory.to_string_lossy();
    cluster.holdfast(0, &["snapshot", "save", &directory, "--keep", "2"])
}

fn files(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| anyhow::Ok(entry?.path()));
    let mut paths: Vec<_> = paths.collect::<Result<_, _>>()?;
    paths.sort();
    Ok(paths)
}
