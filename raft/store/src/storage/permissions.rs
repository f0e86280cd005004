//! Creates files and directories that only the node's user can access, because a mounted volume or
//! a manually created parent directory is often world-readable.
//!
//! The umask can narrow these modes but never widen them.

use std::{
    fs::{DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::Path,
};

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Like `std::fs::create_dir`.
pub fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(DIRECTORY_MODE).create(path)
}

/// Like `std::fs::create_dir_all`. Existing directories keep their mode.
pub fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(path)
}

/// Opens or creates a file for writing, keeping its contents.
pub fn open_file(path: &Path) -> io::Result<File> {
    options().truncate(false).open(path)
}

/// Opens or creates a file for writing, truncating it.
pub fn create_file(path: &Path) -> io::Result<File> {
    options().truncate(true).open(path)
}

fn options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.create(true).write(true).mode(FILE_MODE);
    options
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn new_files_are_private_to_their_owner() {
        let home = tempfile::tempdir().unwrap();
        std::fs::set_permissions(home.path(), PermissionsExt::from_mode(0o777)).unwrap();
        let paths = ["a", "b", "b/c", "d", "e"].map(|name| home.path().join(name));
        create_directory(&paths[0]).unwrap();
        create_directories(&paths[2]).unwrap();
        create_file(&paths[3]).unwrap();
        open_file(&paths[4]).unwrap();
        for path in paths {
            let mode = path.metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
        }
    }
}
