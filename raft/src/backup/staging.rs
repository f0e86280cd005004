//! Moves newly built data from a staging directory into the data directory. After a crash at any
//! point, the node starts with the old data, with the new data or not at all, and the same command
//! can be run again.
//!
//! ```text
//! anew/{log,state}           built here; `identity` is written last
//! anew/replaced/             the old data moves here, `identity` first: no node starts without it
//! {log,state}                move into the data directory
//! identity                   moves into the data directory: the commit point
//! epoch-<n>/                 the old data, for the operator to inspect and remove
//! ```

use std::{fs, io, path::Path};

use holdfast_proto::peer::IdentityRecord;

use crate::{
    cluster::identity::{IDENTITY, STAGING_DIR, read_identity, write_identity},
    storage::permissions,
    transport::ACKNOWLEDGED,
};

const REPLACED: &str = "replaced";
/// The subdirectories whose contents belong to one cluster.
const PARTS: [&str; 2] = ["log", "state"];

/// Creates an empty staging directory, after rolling back any interrupted run.
pub(super) fn begin(data_dir: &Path) -> io::Result<()> {
    undo(data_dir)?;
    permissions::create_directory(&data_dir.join(STAGING_DIR))
}

/// Moves the staged data into place. Returns the name of the directory that holds the old data, if
/// there was any.
pub(super) fn commit(data_dir: &Path, identity: &IdentityRecord) -> io::Result<Option<String>> {
    let anew = data_dir.join(STAGING_DIR);
    let replaced = anew.join(REPLACED);
    write_identity(&anew, identity)?;
    permissions::create_directory(&replaced)?;
    sync(&anew)?;
    crate::runtime::failpoint!("staging.built");
    for name in [IDENTITY, ACKNOWLEDGED] {
        move_if_there(name, data_dir, &replaced)?;
    }
    for part in PARTS {
        move_if_there(part, data_dir, &replaced)?;
        move_if_there(part, &anew, data_dir)?;
    }
    move_if_there(IDENTITY, &anew, data_dir)?;
    crate::runtime::failpoint!("staging.committed");
    finish(data_dir)
}

/// Cleans up after the commit point: renames the old data and removes the staging directory.
/// Returns the old data's new name. The data directory must have an identity.
pub(crate) fn finish(data_dir: &Path) -> io::Result<Option<String>> {
    let anew = data_dir.join(STAGING_DIR);
    let kept = match replaced_identity(data_dir)? {
        Some(replaced) => {
            let epoch = replaced.cluster.map_or(0, |cluster| cluster.epoch);
            let kept = unused_name(data_dir, epoch);
            fs::rename(anew.join(REPLACED), data_dir.join(&kept))?;
            crate::runtime::failpoint!("staging.archived");
            sync(data_dir)?;
            Some(kept)
        }
        None => None,
    };
    remove(&anew)?;
    Ok(kept)
}

/// Returns the old identity that an unfinished run has moved away.
pub(super) fn replaced_identity(data_dir: &Path) -> io::Result<Option<IdentityRecord>> {
    read_identity(&data_dir.join(STAGING_DIR).join(REPLACED))
}

/// Returns a name for an epoch's data. The plain one is taken if an operator copied that data back.
fn unused_name(data_dir: &Path, epoch: u64) -> String {
    let (mut name, mut copy) = (format!("epoch-{epoch}"), 1_u64);
    while data_dir.join(&name).exists() {
        copy += 1;
        name = format!("epoch-{epoch}.{copy}");
    }
    name
}

/// Rolls back an uncommitted run: removes the staged data and moves the old data back.
pub(super) fn undo(data_dir: &Path) -> io::Result<()> {
    if data_dir.join(IDENTITY).exists() {
        return finish(data_dir).map(|_| ());
    }
    let replaced = data_dir.join(STAGING_DIR).join(REPLACED);
    if replaced.exists() {
        // Either there was no old data, or the parts moved so far are in `replaced`.
        let was_empty = !replaced.join(IDENTITY).exists();
        for part in PARTS {
            if was_empty || replaced.join(part).exists() {
                remove(&data_dir.join(part))?;
            }
        }
        crate::runtime::failpoint!("staging.rolling_back");
        // Without `replaced`, a part that a power loss brought back would pass for existing data.
        sync(data_dir)?;
        for name in PARTS.into_iter().chain([ACKNOWLEDGED, IDENTITY]) {
            move_if_there(name, &replaced, data_dir)?;
        }
    }
    remove(&data_dir.join(STAGING_DIR))
}

fn move_if_there(name: &str, from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from.join(name), to.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => {
            crate::runtime::failpoint!("staging.moved");
            sync(to).and_then(|()| sync(from))
        }
    }
}

fn sync(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use holdfast_proto::peer::ClusterRecord;

    use super::*;

    fn identity(epoch: u64) -> IdentityRecord {
        let cluster = ClusterRecord {
            epoch,
            ..Default::default()
        };
        IdentityRecord {
            cluster: Some(cluster),
            ..Default::default()
        }
    }

    fn write(dir: &Path, epoch: u64) {
        for part in PARTS {
            fs::create_dir(dir.join(part)).unwrap();
            fs::write(dir.join(part).join("file"), epoch.to_string()).unwrap();
        }
    }

    /// Every file with what is in it.
    fn files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(dir).unwrap() {
            let (path, name) = {
                let entry = entry.unwrap();
                (entry.path(), entry.file_name().into_string().unwrap())
            };
            if path.is_dir() {
                files.extend(
                    self::files(&path)
                        .into_iter()
                        .map(|(inner, bytes)| (format!("{name}/{inner}"), bytes)),
                );
            } else {
                files.insert(name, fs::read(path).unwrap());
            }
        }
        files
    }

    fn copy(from: &Path) -> tempfile::TempDir {
        let to = tempfile::tempdir().unwrap();
        for (name, bytes) in files(from) {
            let path = to.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        to
    }

    /// `take`, cut off before each of its renames.
    fn cut_off(data_dir: &Path) -> Vec<tempfile::TempDir> {
        let (anew, replaced) = (
            data_dir.join(STAGING_DIR),
            data_dir.join(STAGING_DIR).join(REPLACED),
        );
        write_identity(&anew, &identity(2)).unwrap();
        let mut states = vec![copy(data_dir)];
        fs::create_dir(&replaced).unwrap();
        let moves = [
            (IDENTITY, data_dir, &*replaced),
            (ACKNOWLEDGED, data_dir, &replaced),
            ("log", data_dir, &replaced),
            ("log", &anew, data_dir),
            ("state", data_dir, &replaced),
            ("state", &anew, data_dir),
        ];
        for (name, from, to) in moves {
            move_if_there(name, from, to).unwrap();
            let state = copy(data_dir);
            fs::create_dir_all(state.path().join(STAGING_DIR).join(REPLACED)).unwrap();
            states.push(state);
        }
        states
    }

    #[test]
    fn commit_installs_staged_data_and_keeps_old() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 1);
        write_identity(dir.path(), &identity(1)).unwrap();
        begin(dir.path()).unwrap();
        write(&dir.path().join(STAGING_DIR), 2);
        let kept = commit(dir.path(), &identity(2)).unwrap();
        assert_eq!(kept.as_deref(), Some("epoch-1"));
        let found = files(dir.path());
        assert_eq!(found["log/file"], b"2");
        assert_eq!(found["state/file"], b"2");
        assert_eq!(
            found["identity"],
            crate::state::record::encode(&identity(2))
        );
        assert_eq!(found["epoch-1/state/file"], b"1");
        assert_eq!(found.len(), 6, "{found:?}");
    }

    #[test]
    fn interrupted_replacement_blocks_startup_until_undone() {
        for was_there in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            if was_there {
                write(dir.path(), 1);
                write_identity(dir.path(), &identity(1)).unwrap();
                fs::write(dir.path().join(ACKNOWLEDGED), "1").unwrap();
            }
            let before = files(dir.path());
            begin(dir.path()).unwrap();
            write(&dir.path().join(STAGING_DIR), 2);
            for (step, state) in cut_off(dir.path()).into_iter().enumerate() {
                let starts =
                    crate::cluster::identity::IdentityFile::open(Some(state.path()), "").is_ok();
                assert_eq!(starts, was_there && step == 0, "{step}");
                begin(state.path()).unwrap();
                let mut after = files(state.path());
                after.remove("lock");
                assert!(after == before, "{was_there} {step}: {after:?}");
            }
        }
    }
}
