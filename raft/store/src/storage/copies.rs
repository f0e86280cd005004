//! The copies of data that a data directory holds beside the live log and states. They yield their
//! space to the cache.
//!
//! ```text
//! snapshots/    in transit; removed by their users, and at each start
//! diverged/     states that a repair replaced, kept for diagnosis
//! epoch-<n>/    data that a recovery replaced, kept for the operator
//! ```
//! Copies share files with each other and with the states, through hard links.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::durable;

pub const SNAPSHOTS_DIR: &str = "snapshots";
pub const DIVERGED_DIR: &str = "diverged";
const EPOCH_PREFIX: &str = "epoch-";

/// The copies that are kept while there is room.
pub struct KeptCopies {
    pub diverged: Option<PathBuf>,
    /// Oldest first.
    pub epochs: Vec<PathBuf>,
}

impl KeptCopies {
    /// Lists the copies in `data_dir`. Symbolic links and mounted directories are not among them.
    pub fn find(data_dir: &Path) -> io::Result<Self> {
        let device = fs::metadata(data_dir)?.dev();
        let (mut diverged, mut epochs) = (None, BTreeMap::new());
        for entry in fs::read_dir(data_dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let is_own = || {
                let found = entry.metadata();
                found.is_ok_and(|found| found.is_dir() && found.dev() == device)
            };
            match name.to_str().and_then(epoch_of) {
                Some(epoch) if is_own() => drop(epochs.insert(epoch, entry.path())),
                None if name == DIVERGED_DIR && is_own() => diverged = Some(entry.path()),
                _ => {}
            }
        }
        let epochs = epochs.into_values().collect();
        Ok(Self { diverged, epochs })
    }

    /// Returns the diverged states and the oldest `epochs`, in the order in which they are deleted.
    pub fn first(&self, epochs: usize) -> Vec<PathBuf> {
        let epochs = self.epochs.iter().take(epochs);
        self.diverged.iter().chain(epochs).cloned().collect()
    }

    pub fn all(&self) -> Vec<PathBuf> {
        self.first(usize::MAX)
    }
}

/// A summary of the other members' reports on their copies of the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HolderCount {
    /// The number of other members with a complete copy.
    pub members: usize,
    /// Every durable member with a lower ID has a complete copy, so it is this node's turn to get one.
    pub is_next: bool,
}

/// The latest [`HolderCount`], which is taken on demand. It decides whether an epoch may be deleted.
#[derive(Default)]
pub struct OtherHolders {
    count: Mutex<Option<HolderCount>>,
    wanted: Notify,
}

impl OtherHolders {
    /// Returns the count if there is a recent one, and requests the next.
    pub fn request(&self) -> Option<HolderCount> {
        self.wanted.notify_one();
        *self.count.lock()
    }

    /// Waits for a [request](Self::request).
    pub async fn requested(&self) {
        self.wanted.notified().await;
    }

    pub fn set(&self, count: Option<HolderCount>) {
        *self.count.lock() = count;
    }
}

/// Returns the space that removing `dirs` would free: that of the files without a link elsewhere.
pub fn freed_by(dirs: &[PathBuf]) -> io::Result<u64> {
    let (mut pending, mut links, mut bytes) = (dirs.to_vec(), BTreeMap::new(), 0);
    while let Some(dir) = pending.pop() {
        let Some(entries) = unless_removed(fs::read_dir(dir))? else {
            continue;
        };
        for entry in entries {
            let entry = entry?;
            match unless_removed(entry.metadata())? {
                Some(found) if found.is_dir() => pending.push(entry.path()),
                Some(found) => {
                    let link_count: &mut u64 = links.entry(found.ino()).or_default();
                    *link_count += 1;
                    if *link_count == found.nlink() {
                        bytes += found.len();
                    }
                }
                None => {}
            }
        }
    }
    Ok(bytes)
}

/// Deletes a kept copy. It is moved first, so that a crash cannot leave a part of it in place.
pub fn delete(copy: &Path) -> io::Result<()> {
    let (Some(data_dir), Some(name)) = (copy.parent(), copy.file_name()) else {
        return Ok(());
    };
    let moved = data_dir.join(SNAPSHOTS_DIR).join(name);
    fs::rename(copy, &moved).map_err(|error| durable::named(error, "delete", copy))?;
    durable::sync_directory(data_dir)?;
    tracing::warn!(
        target: "holdfast_raft::storage::copies",
        "deleting {}, because the cache needs its disk space",
        copy.display()
    );
    durable::remove_directory(&moved)
}

/// Parses `epoch-<n>` and `epoch-<n>.<copy>`.
fn epoch_of(name: &str) -> Option<(u64, u64)> {
    let numbers = name.strip_prefix(EPOCH_PREFIX)?;
    let (epoch, copy) = numbers.split_once('.').unwrap_or((numbers, "1"));
    Some((epoch.parse().ok()?, copy.parse().ok()?))
}

fn unless_removed<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_dir(names: &[&str]) -> tempfile::TempDir {
        let home = tempfile::tempdir().unwrap();
        for name in names {
            fs::create_dir(home.path().join(name)).unwrap();
        }
        home
    }

    #[test]
    fn only_the_nodes_own_copies_are_listed() {
        let kept = ["diverged", "epoch-9", "epoch-9.2", "epoch-10"];
        let others = ["log", "copy", "epoch-9.saved", "epoch-"];
        let home = data_dir(&[kept, others].concat());
        std::os::unix::fs::symlink(home.path().join("copy"), home.path().join("epoch-3")).unwrap();
        let found = KeptCopies::find(home.path()).unwrap();
        assert_eq!(found.all(), kept.map(|name| home.path().join(name)));
    }

    #[test]
    fn shared_file_is_freed_only_with_its_last_link() {
        let home = data_dir(&["a", "b"]);
        let [a, b, gone] = ["a", "b", "gone"].map(|name| home.path().join(name));
        fs::write(a.join("own"), [0; 10]).unwrap();
        fs::write(a.join("shared"), [0; 500]).unwrap();
        fs::hard_link(a.join("shared"), b.join("shared")).unwrap();
        assert_eq!(freed_by(&[a.clone(), gone]).unwrap(), 10);
        assert_eq!(freed_by(&[a, b]).unwrap(), 510);
    }
}
