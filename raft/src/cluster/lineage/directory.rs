//! Tells the data directory in which a node ran from a copy of it.
//!
//! A starting node writes its lock file's inode number and creation time into that file. A copy has
//! the same contents, but is another file. The device is left out, because a reboot can renumber it.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
    time::UNIX_EPOCH,
};

/// Marks `lock`, which was just opened at `path`, as the file that the node runs with.
pub(crate) fn mark(lock: &File, path: &Path) -> io::Result<()> {
    match fingerprint(path) {
        Some(own) if stored(path) != Some(own) => lock.write_all_at(&own.to_le_bytes(), 0),
        _ => Ok(()),
    }
}

/// Returns true if the lock file at `path` was marked as another file. Earlier releases mark none.
pub(crate) fn is_copy(path: &Path) -> bool {
    fingerprint(path).is_some_and(|own| stored(path).is_some_and(|marked| marked != own))
}

/// Returns `None` for anything but a regular file, so that no link is followed.
fn fingerprint(path: &Path) -> Option<u128> {
    let file = path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    let created = file.created().unwrap_or(UNIX_EPOCH);
    let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
    Some((created.as_nanos() << 64) | u128::from(file.ino()))
}

/// The mark is not synced, so a power loss can leave it empty or zeroed.
fn stored(path: &Path) -> Option<u128> {
    let bytes: [u8; 16] = fs::read(path).ok()?.try_into().ok()?;
    Some(u128::from_le_bytes(bytes)).filter(|&mark| mark != 0)
}
