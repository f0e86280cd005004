//! Opens a file without letting a symbolic link lead out of its directory.
//!
//! Only Linux can enforce this at every step of the path, so other systems have no file upstreams.

#[cfg(target_os = "linux")]
pub(super) use self::linux::{check_support, open_directory, open_file};
#[cfg(not(target_os = "linux"))]
pub(super) use self::unsupported::{check_support, open_directory, open_file};

#[cfg(target_os = "linux")]
mod linux {
    use std::{os::fd::OwnedFd, path::Path};

    use rustix::{
        fs::{CWD, Mode, OFlags, ResolveFlags, open, openat2},
        io::{Errno, Result},
    };

    /// How often a path is resolved again after a concurrent rename.
    const TRIES: usize = 8;

    pub(crate) fn check_support() -> Result<()> {
        match openat2(CWD, ".", OFlags::PATH, Mode::empty(), ResolveFlags::BENEATH) {
            // Old kernels return the first, old sandboxes the second.
            Err(error @ (Errno::NOSYS | Errno::PERM)) => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) fn open_directory(path: &Path) -> Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        open(path, flags, Mode::empty())
    }

    /// Never blocks, even on a pipe without a writer.
    pub(crate) fn open_file(directory: &OwnedFd, path: &Path) -> Result<OwnedFd> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        (0..TRIES)
            .map(|_| openat2(directory, path, flags, Mode::empty(), resolve))
            .find(|opened| !matches!(opened, Err(Errno::AGAIN | Errno::INTR)))
            .unwrap_or(Err(Errno::AGAIN))
    }
}

#[cfg(not(target_os = "linux"))]
mod unsupported {
    use std::{os::fd::OwnedFd, path::Path};

    use rustix::io::{Errno, Result};

    pub(crate) fn check_support() -> Result<()> {
        Err(Errno::NOSYS)
    }

    pub(crate) fn open_directory(_: &Path) -> Result<OwnedFd> {
        Err(Errno::NOSYS)
    }

    pub(crate) fn open_file(_: &OwnedFd, _: &Path) -> Result<OwnedFd> {
        Err(Errno::NOSYS)
    }
}
