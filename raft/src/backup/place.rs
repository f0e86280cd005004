//! How what was built beside takes its place in a data directory, so that a crash at any moment
//! leaves a node that starts as it was, or as it is to be, or none, and the same command can be run
//! again.
//!
//! ```text
//! anew/{log,state}           built here; `identity` comes last
//! anew/replaced/             what was there goes here, the identity first: without it nothing starts
//! {log,state}                move in
//! identity                   moves in: from here on it is done
//! epoch-<n>/                 what was replaced, for its owner to look at and to remove
//! ```
//! Must never know what is in these files but the epoch.

use std::{fs, io, path::Path};

use holdfast_proto::peer::IdentityRecord;

use crate::{
    cluster::identity::{IDENTITY, UNFINISHED},
    state::record,
    storage::{durable::replace_file, permissions as private},
    transport::ACKNOWLEDGED,
};

const REPLACED: &str = "replaced";
/// Of a node's data, what belongs to one cluster.
const PARTS: [&str; 2] = ["log", "state"];

/// An empty directory to build in. What an earlier run left is undone.
pub(super) fn begin(data_dir: &Path) -> io::Result<()> {
    undo(data_dir)?;
    private::create_directory(&data_dir.join(UNFINISHED))
}

/// What was built takes its place. Answers the name of the directory that has what was there, if
/// anything was.
pub(super) fn take(data_dir: &Path, identity: &IdentityRecord) -> io::Result<Option<String>> {
    let (anew, replaced) = (
        data_dir.join(UNFINISHED),
        data_dir.join(UNFINISHED).join(REPLACED),
    );
    replace_file(&anew.join(IDENTITY), &record::encode(identity))?;
    private::create_directory(&replaced)?;
    sync(&anew)?;
    for name in [IDENTITY, ACKNOWLEDGED] {
        move_if_there(name, data_dir, &replaced)?;
    }
    for part in PARTS {
        move_if_there(part, data_dir, &replaced)?;
        move_if_there(part, &anew, data_dir)?;
    }
    move_if_there(IDENTITY, &anew, data_dir)?;
    finish(data_dir)
}

/// Of a directory with an identity: what is left of building goes, and what was replaced gets its
/// name, which is answered.
pub(crate) fn finish(data_dir: &Path) -> io::Result<Option<String>> {
    let anew = data_dir.join(UNFINISHED);
    let kept = match fs::read(anew.join(REPLACED).join(IDENTITY)) {
        Ok(bytes) => {
            let replaced: IdentityRecord = record::decode("identity", &bytes.into())?;
            let epoch = replaced.cluster.map_or(0, |cluster| cluster.epoch);
            let kept = format!("epoch-{epoch}");
            fs::rename(anew.join(REPLACED), data_dir.join(&kept))?;
            sync(data_dir)?;
            Some(kept)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };
    remove(&anew)?;
    Ok(kept)
}

/// What was begun and not done goes, and what it had begun to replace is back.
pub(super) fn undo(data_dir: &Path) -> io::Result<()> {
    if data_dir.join(IDENTITY).exists() {
        return finish(data_dir).map(|_| ());
    }
    let replaced = data_dir.join(UNFINISHED).join(REPLACED);
    if replaced.exists() {
        // Nothing was there before, or it is in `replaced` as far as it was moved.
        let was_empty = !replaced.join(IDENTITY).exists();
        for part in PARTS {
            if was_empty || replaced.join(part).exists() {
                remove(&data_dir.join(part))?;
            }
        }
        for name in PARTS.into_iter().chain([ACKNOWLEDGED, IDENTITY]) {
            move_if_there(name, &replaced, data_dir)?;
        }
    }
    remove(&data_dir.join(UNFINISHED))
}

fn move_if_there(name: &str, from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from.join(name), to.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => sync(to).and_then(|()| sync(from)),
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
            match path.is_dir() {
                true => files.extend(
                    self::files(&path)
                        .into_iter()
                        .map(|(inner, bytes)| (format!("{name}/{inner}"), bytes)),
                ),
                false => _ = files.insert(name, fs::read(path).unwrap()),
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
            data_dir.join(UNFINISHED),
            data_dir.join(UNFINISHED).join(REPLACED),
        );
        replace_file(&anew.join(IDENTITY), &record::encode(&identity(2))).unwrap();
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
            fs::create_dir_all(state.path().join(UNFINISHED).join(REPLACED)).unwrap();
            states.push(state);
        }
        states
    }

    #[test]
    fn what_was_built_takes_the_place_and_what_was_there_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 1);
        replace_file(&dir.path().join(IDENTITY), &record::encode(&identity(1))).unwrap();
        begin(dir.path()).unwrap();
        write(&dir.path().join(UNFINISHED), 2);
        let kept = take(dir.path(), &identity(2)).unwrap();
        assert_eq!(kept.as_deref(), Some("epoch-1"));
        let found = files(dir.path());
        assert_eq!(found["log/file"], b"2");
        assert_eq!(found["state/file"], b"2");
        assert_eq!(found["identity"], record::encode(&identity(2)));
        assert_eq!(found["epoch-1/state/file"], b"1");
        assert_eq!(found.len(), 6, "{found:?}");
    }

    #[test]
    fn a_replacement_that_was_cut_off_anywhere_is_undone_and_until_then_nothing_starts() {
        for was_there in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            if was_there {
                write(dir.path(), 1);
                replace_file(&dir.path().join(IDENTITY), &record::encode(&identity(1))).unwrap();
                fs::write(dir.path().join(ACKNOWLEDGED), "1").unwrap();
            }
            let before = files(dir.path());
            begin(dir.path()).unwrap();
            write(&dir.path().join(UNFINISHED), 2);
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
