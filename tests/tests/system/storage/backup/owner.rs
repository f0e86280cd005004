//! Offline commands that root runs leave the data directory to its owner.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink},
    path::Path,
};

use anyhow::ensure;

use super::{REFUSED, USAGE, output_text, save, succeeded};
use crate::{cli::configuration, processes};

const OWNER: u32 = 4321;

/// Checks the owner of everything below `directory`, and returns the number of entries.
fn owned_entries(directory: &Path) -> anyhow::Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let found = path.symlink_metadata()?;
        let ids = (found.uid(), found.gid());
        ensure!(ids == (OWNER, OWNER), "{}: {ids:?}", path.display());
        count += 1;
        if found.is_dir() {
            count += owned_entries(&path)?;
        }
    }
    Ok(count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn root_keeps_the_owner_of_the_data_directory() -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "this test needs root");
    let cluster = processes().nodes(1, 1).start().await?;
    cluster.client(0).set("kept", "yes").await?;
    let (saved, _) = save(&cluster, 0)?;
    let snapshot = fs::read(saved)?;
    cluster.stop().await?;

    // As with systemd's /var/lib/private, the owner cannot enter `private`.
    let top = tempfile::tempdir()?;
    let at = |name: &str| top.path().join(name);
    for name in ["empty", "parent", "private/data"] {
        fs::create_dir_all(at(name))?;
        chown(at(name), Some(OWNER), Some(OWNER))?;
    }
    fs::set_permissions(top.path(), Permissions::from_mode(0o755))?;
    fs::set_permissions(at("private"), Permissions::from_mode(0o700))?;
    symlink("private/data", at("link"))?;
    fs::write(at("private/snapshot"), &snapshot)?;
    let run = |directory: &str, arguments: &[&str]| {
        let arguments = [arguments, &["--data-dir", directory]].concat();
        configuration::holdfastd(top.path(), &arguments, &[]).output()
    };

    for (directory, owned) in [
        ("empty", "empty"),
        ("parent/new/data", "parent"),
        ("link/new", "link"),
        ("link", "link"),
    ] {
        let _ = fs::remove_dir_all(at("link/new"));
        succeeded(&run(directory, &["restore", "--from", "private/snapshot"])?)?;
        ensure!(owned_entries(&at(owned))? > 5, "{directory}");
        for (arguments, code) in [
            (&["recover"][..], USAGE),
            (&["recover", "--yes"][..], Some(0)),
            (&["rejoin"][..], REFUSED),
        ] {
            let output = run(directory, arguments)?;
            assert_eq!(output.status.code(), code, "{}", output_text(&output));
            ensure!(owned_entries(&at(owned))? > 5, "{directory}");
        }
    }

    // A restore that fails leaves its lock file behind.
    fs::remove_file(at("empty/lock"))?;
    let refused = run("empty", &["restore", "--from", "private/snapshot"])?;
    assert_eq!(refused.status.code(), REFUSED, "{}", output_text(&refused));
    assert_eq!(at("empty/lock").metadata()?.uid(), OWNER);

    // The owner could not create the target of this link.
    fs::remove_file(at("empty/lock"))?;
    symlink(at("private/target"), at("empty/lock"))?;
    let refused = run("empty", &["recover", "--yes"])?;
    assert_eq!(refused.status.code(), REFUSED, "{}", output_text(&refused));
    ensure!(!at("private/target").exists());
    Ok(())
}
