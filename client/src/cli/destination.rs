//! Writes a command's output to a path that the user named. Pipes, devices and symbolic links are
//! written through, never replaced.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, ErrorKind},
    os::{
        fd::AsFd as _,
        unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
};

/// Linux follows at most this many links in one path.
const LINKS_MAX: usize = 40;

/// An open output file. New files are readable by their owner only.
pub(super) struct Destination {
    file: File,
    staged: Option<StagedFile>,
}

struct StagedFile {
    path: PathBuf,
    target: PathBuf,
}

/// Returns whether `path` is `-` or another name for stdout, which must then carry no summary.
pub(super) fn is_stdout(path: &Path) -> bool {
    let is_alias = || -> io::Result<bool> {
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?).metadata()?;
        let named = fs::metadata(path)?;
        Ok((named.dev(), named.ino()) == (stdout.dev(), stdout.ino()))
    };
    path == Path::new("-") || is_alias().unwrap_or(false)
}

impl Destination {
    /// Opens `path` so that a regular file keeps its contents until [`finish`](Self::finish).
    pub(super) fn atomic(path: &Path) -> io::Result<Self> {
        let Some(target) = replaceable(path)? else {
            return Self::in_place(path);
        };
        let path = target.with_added_extension("part");
        let file = create_staged(&path)
            .map_err(|why| io::Error::new(why.kind(), format!("{}: {why}", path.display())))?;
        let staged = Some(StagedFile { path, target });
        Ok(Self { file, staged })
    }

    /// Opens `path` as a shell's `>` does.
    pub(super) fn in_place(path: &Path) -> io::Result<Self> {
        let file = private().create(true).truncate(true).open(path)?;
        Ok(Self { file, staged: None })
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Returns the temporary file, if the output can be read back before it takes effect.
    pub(super) fn staged_path(&self) -> Option<&Path> {
        self.staged.as_ref().map(|staged| staged.path.as_path())
    }

    /// Changes the final name of a staged file to another one in the same directory.
    pub(super) fn rename(&mut self, target: &Path) -> io::Result<()> {
        let Some(staged) = &mut self.staged else {
            return Err(io::Error::other("it is not a regular file"));
        };
        staged.target = target.to_owned();
        Ok(())
    }

    /// Makes the output durable under its final name.
    pub(super) fn finish(mut self) -> io::Result<()> {
        sync(&self.file)?;
        let Some(staged) = &self.staged else {
            return Ok(());
        };
        fs::rename(&staged.path, &staged.target)?;
        let directory = File::open(parent(&staged.target));
        self.staged = None;
        match directory {
            // A drop directory can be written but not opened.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            directory => sync(&directory?),
        }
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        if let Some(staged) = &self.staged {
            let _ = fs::remove_file(&staged.path);
        }
    }
}

/// Follows links to the regular or missing file that a rename may replace, if there is one.
fn replaceable(path: &Path) -> io::Result<Option<PathBuf>> {
    match fs::metadata(path) {
        Ok(metadata) if !metadata.is_file() => return Ok(None),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut path = path.to_owned();
    for _ in 0..=LINKS_MAX {
        let directory = parent(&path).canonicalize()?;
        // The holder of an open descriptor would not see a file that is renamed into place.
        if directory.starts_with("/proc") || directory == Path::new("/dev/fd") {
            return Ok(None);
        }
        if !path.is_symlink() {
            return Ok(Some(path));
        }
        path = directory.join(path.read_link()?);
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// Creates the temporary file, after removing one that a killed command left behind.
fn create_staged(path: &Path) -> io::Result<File> {
    if path.symlink_metadata().is_ok_and(|found| found.is_file()) {
        lock(&private().open(path)?)?;
        fs::remove_file(path)?;
    }
    let file = private().create_new(true).open(path)?;
    lock(&file)?;
    Ok(file)
}

fn lock(file: &File) -> io::Result<()> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(io::Error::other("another command is writing it")),
        // Some network file systems have no locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(()),
    }
}

fn sync(file: &File) -> io::Result<()> {
    let Err(error) = file.sync_all() else {
        return Ok(());
    };
    // Pipes, character devices and the directories of some file systems cannot be synced.
    let is_unsupported = [ErrorKind::InvalidInput, ErrorKind::Unsupported].contains(&error.kind());
    if is_unsupported && !file.metadata()?.is_file() {
        return Ok(());
    }
    Err(error)
}

fn parent(path: &Path) -> &Path {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    options
}
