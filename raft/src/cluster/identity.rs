//! The `identity` file in the data directory: the node's name, its random incarnation and its cluster.
//!
//! Each change is written to a new file, synced, and renamed over the old one; then the directory
//! is synced. A lock file keeps a second process out.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwap;
use holdfast_proto::{
    SlotRule, codec,
    peer::{ClusterRecord, Formation, IdentityRecord, Retired, Superseded},
};
use parking_lot::Mutex;

use super::lineage::{directory, source};
use crate::{
    state::record,
    storage::{
        DAMAGE_REMEDY,
        durable::{named, replace_file},
        permissions,
    },
};

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("data directory {}: {error}", dir.display())]
    Io { dir: PathBuf, error: io::Error },
    #[error("the data directory {} belongs to node `{found}`, but this node is named `{wanted}`", dir.display())]
    OtherName {
        dir: PathBuf,
        found: String,
        wanted: String,
    },
    #[error("the data directory {} is in use by another process", dir.display())]
    InUse { dir: PathBuf },
    #[error(
        "the data directory {} has data in `{found}` but no `identity` file, so its owner is unknown. Put the file back if you have it. {DAMAGE_REMEDY}",
        dir.display()
    )]
    NoIdentity { dir: PathBuf, found: &'static str },
    #[error(
        "`holdfastd restore` or `holdfastd recover` was interrupted in the data directory {}; run it again",
        dir.display()
    )]
    Unfinished { dir: PathBuf },
}

/// The node's identity, stored on disk or, with the memory engine, only in memory.
pub(crate) struct IdentityFile {
    dir: Option<PathBuf>,
    record: ArcSwap<IdentityRecord>,
    /// Serialises writers, which wait for the disk. Readers do not take it.
    changing: Mutex<()>,
    /// Held until the node has closed.
    lock: Mutex<Option<DirectoryLock>>,
}

pub(crate) const IDENTITY: &str = "identity";
pub(crate) const LOCK: &str = "lock";
/// The format byte of an identity in a cluster with hash tags. Older versions would ignore the field
/// and look for keys in the wrong shards, but they stop at an unknown format.
const HASH_TAGS_FORMAT: u8 = 2;
/// The same for a cluster with the slot rule `redis`.
const REDIS_SLOTS_FORMAT: u8 = 3;
/// The directory in which a restore or recovery builds the new data.
pub(crate) const STAGING_DIR: &str = "anew";

impl IdentityFile {
    /// Reads the identity, or creates one with a random incarnation on first start. `dir` is `None`
    /// if nothing is persisted.
    pub(crate) fn open(dir: Option<&Path>, name: &str) -> Result<Self, IdentityError> {
        let fresh = || IdentityRecord {
            name: name.into(),
            incarnation: random_id(),
            ..Default::default()
        };
        let Some(dir) = dir else {
            return Ok(Self {
                dir: None,
                record: ArcSwap::from_pointee(fresh()),
                changing: Mutex::default(),
                lock: Mutex::default(),
            });
        };
        let failed = |error| IdentityError::Io {
            dir: dir.into(),
            error,
        };
        permissions::create_directories(dir).map_err(failed)?;
        let lock = lock(dir)?;
        let record = match read_identity(dir).map_err(failed)? {
            Some(record) if record.name == name => record,
            Some(record) => {
                return Err(IdentityError::OtherName {
                    dir: dir.into(),
                    found: record.name,
                    wanted: name.into(),
                });
            }
            None => {
                if dir.join(STAGING_DIR).exists() {
                    return Err(IdentityError::Unfinished { dir: dir.into() });
                }
                if let Some(found) = data_without_identity(dir).map_err(failed)? {
                    let dir = dir.into();
                    return Err(IdentityError::NoIdentity { dir, found });
                }
                let record = fresh();
                write_identity(dir, &record).map_err(failed)?;
                record
            }
        };
        // A node must also start on a full disk.
        if let Err(error) = directory::mark(&lock.0, &dir.join(LOCK)) {
            tracing::warn!(%error, "cannot mark the data directory as this node's own");
        }
        Ok(Self {
            dir: Some(dir.into()),
            record: ArcSwap::from_pointee(record),
            changing: Mutex::default(),
            lock: Mutex::new(Some(lock)),
        })
    }

    pub(crate) fn record(&self) -> IdentityRecord {
        IdentityRecord::clone(&self.record.load())
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.record.load().incarnation
    }

    /// Releases the directory lock, so that this or another process can open it again.
    pub(crate) fn release(&self) {
        self.lock.lock().take();
    }

    /// Durably accepts a formation. Repeating the call is fine; any other formation is refused.
    pub(crate) fn accept(&self, formation: &Formation) -> io::Result<bool> {
        let _changing = self.changing.lock();
        let mut record = self.record();
        match &record.accepted {
            Some(accepted) => return Ok(accepted == formation),
            None if record.cluster.is_some() => return Ok(false),
            None => {}
        }
        record.accepted = Some(formation.clone());
        self.store(record)?;
        Ok(true)
    }

    pub(crate) fn set_cluster(&self, cluster: ClusterRecord) -> io::Result<()> {
        let _changing = self.changing.lock();
        let mut record = self.record();
        if record.cluster.replace(cluster).is_none() {
            // A rejoining node joins no cluster but the successor.
            record.superseded = None;
        }
        self.store(record)
    }

    /// Durably edits the record. Returns whether it changed.
    pub(crate) fn edit(&self, edit: impl FnOnce(&mut IdentityRecord)) -> io::Result<bool> {
        let _changing = self.changing.lock();
        let mut record = self.record();
        edit(&mut record);
        if record == self.record() {
            return Ok(false);
        }
        self.store(record).map(|()| true)
    }

    /// Durably records the cluster's successor and, for a member, why it is out of service.
    pub(crate) fn supersede(
        &self,
        superseded: Superseded,
        retired: Option<Retired>,
    ) -> io::Result<()> {
        let _changing = self.changing.lock();
        let mut record = self.record();
        if retired.is_none() && record.cluster.is_some() {
            // The node has joined a cluster meanwhile. The next announcement fences it if necessary.
            return Ok(());
        }
        record.superseded = Some(superseded);
        record.retired = retired;
        self.store(record)
    }

    /// Durably marks this node as out of service for good. The first reason is kept.
    pub(crate) fn retire(&self, retired: Retired) -> io::Result<()> {
        let _changing = self.changing.lock();
        let mut record = self.record();
        if record.retired.is_some() {
            return Ok(());
        }
        record.retired = Some(retired);
        self.store(record)
    }

    /// Returns the data directory, or `None` if nothing is persisted.
    pub(crate) fn dir(&self) -> Option<&Path> {
        self.dir.as_deref()
    }

    fn store(&self, record: IdentityRecord) -> io::Result<()> {
        if let Some(dir) = &self.dir {
            write_identity(dir, &record)?;
        }
        self.record.store(Arc::new(record));
        Ok(())
    }
}

/// Returns the name of the node that owns a data directory, if its identity file can be read.
pub fn stored_node_name(dir: &Path) -> Option<String> {
    // Root may call this on a directory that the node's user controls, so follow no link.
    let metadata = dir.join(IDENTITY).symlink_metadata().ok()?;
    if !metadata.is_file() {
        return None;
    }
    Some(read_identity(dir).ok()??.name)
}

/// Reads the directory's identity file, if there is one.
pub(crate) fn read_identity(dir: &Path) -> io::Result<Option<IdentityRecord>> {
    let path = dir.join(IDENTITY);
    let failed = |error| named(error, "read", &path);
    match std::fs::read(&path) {
        Ok(mut bytes) => {
            if let Some(format @ &mut (HASH_TAGS_FORMAT | REDIS_SLOTS_FORMAT)) = bytes.first_mut() {
                *format = record::FORMAT;
            }
            let mut identity: IdentityRecord =
                record::decode("identity", &bytes.into()).map_err(|error| failed(error.into()))?;
            let mut all = std::mem::take(&mut identity.pending_predecessors);
            if let Some(cluster) = &mut identity.cluster {
                all.append(&mut cluster.predecessors);
                cluster.predecessors = all;
            }
            Ok(Some(identity))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(error)),
    }
}

/// Returns the name of a non-empty data subdirectory. Only a node with an identity may have one.
fn data_without_identity(dir: &Path) -> io::Result<Option<&'static str>> {
    for name in ["log", "state"] {
        match std::fs::read_dir(dir.join(name)) {
            Ok(mut files) => {
                if files.next().is_some() {
                    return Ok(Some(name));
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(named(error, "list", &dir.join(name))),
        }
    }
    Ok(None)
}

/// Returns a random ID. It is never 0, which means none.
pub(crate) fn random_id() -> u64 {
    rand::random_range(1..u64::MAX)
}

/// Returns a random cluster ID of 32 hexadecimal digits.
pub(crate) fn random_cluster_id() -> String {
    let (high, low) = (rand::random::<u64>(), rand::random::<u64>());
    format!("{high:016x}{low:016x}")
}

/// Returns a random ID for a cluster that is created from the data of cluster `old`. It has the same lineage.
pub(crate) fn successor_cluster_id(old: &str) -> String {
    let lineage = holdfast_proto::image::lineage(old);
    format!("{:016x}{lineage}", rand::random::<u64>())
}

/// An exclusive lock on a data directory, released on drop.
pub(crate) struct DirectoryLock(File);

pub(crate) fn lock(dir: &Path) -> Result<DirectoryLock, IdentityError> {
    let path = dir.join(LOCK);
    let failed = |error| IdentityError::Io {
        dir: dir.into(),
        error: named(error, "lock", &path),
    };
    let file = permissions::open_file(&path).map_err(failed)?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(DirectoryLock(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(IdentityError::InUse { dir: dir.into() }),
        Err(error) => Err(failed(error.into())),
    }
}

/// Returns whether a node holds the directory's lock. Creates nothing.
pub(crate) fn is_locked(dir: &Path) -> bool {
    dir.join(LOCK).exists() && matches!(lock(dir), Err(IdentityError::InUse { .. }))
}

impl Drop for DirectoryLock {
    /// Closing is not enough: a child process that is being spawned briefly shares the descriptor.
    fn drop(&mut self) {
        let _ = rustix::fs::flock(&self.0, rustix::fs::FlockOperation::Unlock);
    }
}

/// Durably replaces the identity file in `dir`.
pub(crate) fn write_identity(dir: &Path, record: &IdentityRecord) -> io::Result<()> {
    let of_cluster = record.cluster.as_ref().map(ClusterRecord::slot_rule);
    let rule = of_cluster.or_else(|| record.accepted.as_ref().map(Formation::slot_rule));
    let format = match rule {
        Some(SlotRule::Redis) => REDIS_SLOTS_FORMAT,
        Some(SlotRule::HashTags) => HASH_TAGS_FORMAT,
        _ => record::FORMAT,
    };
    let mut stored = record.clone();
    if let Some(cluster) = &mut stored.cluster {
        let pending = source::split(&cluster.predecessors).0.len();
        stored.pending_predecessors = cluster.predecessors.drain(..pending).collect();
    }
    replace_file(&dir.join(IDENTITY), &codec::encoded(&[format], &stored))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{Predecessor, RecoverySource};

    use super::*;

    #[test]
    fn a_member_is_never_superseded_without_being_fenced() {
        let identity = IdentityFile::open(None, "a").unwrap();
        identity.set_cluster(ClusterRecord::default()).unwrap();
        identity.supersede(Superseded::default(), None).unwrap();
        assert!(identity.record().superseded.is_none());
        let retired = Some(Retired::default());
        identity.supersede(Superseded::default(), retired).unwrap();
        assert!(identity.record().superseded.is_some());
    }

    #[test]
    fn identity_persists_and_accepts_one_formation() {
        let dir = tempfile::tempdir().unwrap();
        let first = Formation {
            cluster_id: "first".into(),
            ..Default::default()
        };
        let incarnation = {
            let file = IdentityFile::open(Some(dir.path()), "a").unwrap();
            assert!(matches!(
                IdentityFile::open(Some(dir.path()), "a"),
                Err(IdentityError::InUse { .. })
            ));
            assert!(file.accept(&first).unwrap());
            file.incarnation()
        };
        let file = IdentityFile::open(Some(dir.path()), "a").unwrap();
        assert_eq!(file.incarnation(), incarnation);
        assert!(file.accept(&first).unwrap(), "the same one again");
        assert!(
            !file
                .accept(&Formation {
                    cluster_id: "second".into(),
                    ..Default::default()
                })
                .unwrap()
        );
        file.retire(Retired {
            reason: "removed".into(),
            ..Default::default()
        })
        .unwrap();
        drop(file);
        let file = IdentityFile::open(Some(dir.path()), "a").unwrap();
        assert_eq!(file.record().retired.unwrap().reason, "removed");
        drop(file);
        assert!(matches!(
            IdentityFile::open(Some(dir.path()), "b"),
            Err(IdentityError::OtherName { .. })
        ));
    }

    #[test]
    fn data_without_an_identity_is_rejected() {
        for name in ["log", "state"] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join(name)).unwrap();
            drop(IdentityFile::open(Some(dir.path()), "a").expect("an empty directory is no data"));
            std::fs::remove_file(dir.path().join(IDENTITY)).unwrap();
            std::fs::write(dir.path().join(name).join("x"), "data").unwrap();
            match IdentityFile::open(Some(dir.path()), "a").map(|_| ()) {
                Err(IdentityError::NoIdentity { found, .. }) => assert_eq!(found, name),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn older_versions_see_no_pending_predecessor() {
        let dir = tempfile::tempdir().unwrap();
        let pending = Predecessor {
            source: Some(RecoverySource::default()),
            ..Default::default()
        };
        let identity = IdentityRecord {
            cluster: Some(ClusterRecord {
                predecessors: vec![pending, Predecessor::default()],
                ..Default::default()
            }),
            ..Default::default()
        };
        write_identity(dir.path(), &identity).unwrap();
        assert_eq!(read_identity(dir.path()).unwrap(), Some(identity));
        let bytes = std::fs::read(dir.path().join(IDENTITY)).unwrap();
        let stored: IdentityRecord = record::decode("identity", &bytes.into()).unwrap();
        assert_eq!(
            stored.cluster.unwrap().predecessors,
            [Predecessor::default()]
        );
    }
}
