//! File operations that survive power loss. A file is durable only after both it and its parent
//! directory have been synced.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::Path,
};

use super::permissions;

/// Syncs a directory, which makes creations, renames and removals in it durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)
        .and_then(|opened| opened.sync_all())
        .map_err(|error| named(error, "sync", directory))
}

/// Syncs the parent of `path`, which is the working directory for a bare file name.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        None => Ok(()),
        Some(parent) if parent.as_os_str().is_empty() => sync_directory(Path::new(".")),
        Some(parent) => sync_directory(parent),
    }
}

/// Syncs every file in a flat directory, then the directory and its parent.
pub(super) fn sync_files(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        File::open(&path)
            .and_then(|file| file.sync_all())
            .map_err(|error| named(error, "sync", &path))?;
    }
    sync_directory(directory)?;
    sync_parent(directory)
}

/// Durably creates a directory and its missing parents. If it exists, its creator may not have
/// synced the parent, so this does, unless it lacks permission to open the parent.
pub fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return match sync_parent(directory) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        };
    }
    if let Some(parent) = directory
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    {
        create_directory(parent)?;
    }
    match permissions::create_directory(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(named(error, "create", directory))
        }
        _ => sync_parent(directory),
    }
}

/// Replaces a small file atomically: after a crash it holds either the old or the new bytes.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = permissions::create_file(&new).map_err(|error| named(error, "create", &new))?;
    file.write_all(bytes)
        .map_err(|error| named(error, "write", &new))?;
    holdfast_runtime::failpoint!("file.written");
    file.sync_all()
        .map_err(|error| named(error, "sync", &new))?;
    fs::rename(&new, path).map_err(|error| named(error, "replace", path))?;
    holdfast_runtime::failpoint!("file.renamed");
    sync_parent(path)
}

/// Like [`Path::try_exists`], with the path in the error.
pub(super) fn exists(path: &Path) -> io::Result<bool> {
    path.try_exists()
        .map_err(|error| named(error, "access", path))
}

/// Removes a directory recursively. A missing directory is not an error.
pub(super) fn remove_directory(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(named(error, "remove", directory))
        }
        _ => sync_parent(directory),
    }
}

/// Returns the space that the files under a directory take, ignoring any removed meanwhile. A file
/// counts with its allocated blocks, or with its length if the file system allocates lazily.
pub(super) fn size_bytes(directory: &Path) -> io::Result<u64> {
    let mut total = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(found) if found.is_dir() => total += size_bytes(&entry.path())?,
            Ok(found) => total += found.len().max(found.blocks() * 512),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(total)
}

/// Adds the operation and the path to an error, which the standard library omits.
pub fn named(error: io::Error, verb: &str, path: &Path) -> io::Error {
    io::Error::new(
        error.kind(),
        format!("cannot {verb} {}: {error}", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_parent_accepts_a_bare_name() {
        sync_parent(Path::new("holdfast-data")).unwrap();
    }

    #[test]
    fn create_directory_is_recursive_and_idempotent() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("a").join("b");
        create_directory(&directory).unwrap();
        create_directory(&directory).unwrap();
        assert!(directory.is_dir());
    }
}
