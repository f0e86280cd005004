//! A directory of snapshots that are named by their time, of which only the newest are kept.
//!
//! A cluster deletes only its own snapshots and those of its predecessors, and takes `latest.snap` over only from
//! them. One that has formed again without its data therefore cannot displace the backups of that data.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    num::NonZeroUsize,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use holdfast_proto::{
    image::{self, ImageReader},
    peer::ImageHeader,
};

use super::{
    failure::{Failure, print_stderr},
    output::safe,
};

/// The form of a snapshot's name, where `0` stands for any digit. Such names sort by time.
const NAME_PATTERN: &str = "holdfast-00000000T000000.000Z.snap";
const LATEST: &str = "latest.snap";

pub(super) struct SnapshotDirectory {
    path: PathBuf,
    keep: NonZeroUsize,
}

impl SnapshotDirectory {
    pub(super) fn open(path: PathBuf, keep: NonZeroUsize) -> Result<Self, Failure> {
        if !path.is_dir() {
            let message = format!(
                "--keep needs an existing directory, and `{}` is not one",
                path.display()
            );
            return Err(Failure::usage("file", message));
        }
        Ok(Self { path, keep })
    }

    /// Returns the path to stage a snapshot under. It is fixed, so that the next run removes what a
    /// killed one left.
    pub(super) fn incoming(&self) -> PathBuf {
        self.path.join("holdfast-incoming.snap")
    }

    /// Returns the path of a snapshot that was saved at an RFC 3339 time with milliseconds.
    pub(super) fn path_for(&self, saved_at: &str) -> PathBuf {
        let time = saved_at.replace(['-', ':'], "");
        self.path.join(format!("holdfast-{time}.snap"))
    }

    /// Refuses a snapshot that would take `latest.snap` from another cluster.
    pub(super) fn check_owner(&self, new: &ImageHeader) -> Result<(), Failure> {
        let latest = self.path.join(LATEST);
        if !latest.is_symlink() {
            return Ok(());
        }
        // If the link's target is lost or damaged, the newest other snapshot stands in for it.
        let snapshots = self
            .snapshots()
            .map_err(|why| Failure::file(&self.path, why))?;
        let mut candidates = [&latest].into_iter().chain(snapshots.iter().rev());
        match candidates.find_map(|path| header(path).ok()) {
            Some(old) if !image::succeeds(new, &old) => Err(Failure::Refused(format!(
                "nothing was saved: `{}` is a backup of cluster {}, and this is cluster {}, which was not restored from it. \
                 If this cluster has lost its data, restore that backup. Otherwise save to another directory, \
                 or remove the link {LATEST} to start anew beside the old snapshots",
                latest.display(),
                old.cluster_id,
                new.cluster_id
            ))),
            _ => Ok(()),
        }
    }

    /// Links `latest.snap` to `saved`, and deletes the oldest snapshots of its cluster and that one's predecessors.
    /// `saved` always stays, even if a wrong clock makes it look old.
    pub(super) fn rotate(&self, saved: &Path, new: &ImageHeader) -> io::Result<()> {
        let report = |action: &str, path: &Path| {
            print_stderr(&safe(&format!("{action} {}", path.display())))
        };
        report("saved", saved);
        if let Err(error) = self.link_latest(saved) {
            // Some network file systems have no symbolic links.
            print_stderr(&format!("warning: {LATEST} was not updated: {error}"));
        }
        let mut others = Vec::new();
        for path in self.snapshots()?.into_iter().filter(|path| path != saved) {
            let why = match header(&path) {
                Ok(old) if image::succeeds(new, &old) => {
                    others.push(path);
                    continue;
                }
                Ok(old) => format!("it belongs to another cluster, {}", old.cluster_id),
                Err(error) => error.to_string(),
            };
            let path = path.display();
            print_stderr(&safe(&format!(
                "warning: {path} stays until you delete it: {why}"
            )));
        }
        let (old, kept) = others.split_at(others.len().saturating_sub(self.keep.get() - 1));
        for path in old {
            fs::remove_file(path)?;
            report("deleted", path);
        }
        kept.iter().for_each(|path| report("kept", path));
        Ok(())
    }

    /// Returns the regular files with a snapshot's name, oldest first.
    fn snapshots(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let is_snapshot = entry.file_name().to_str().is_some_and(is_snapshot_name);
            if is_snapshot && entry.file_type()?.is_file() {
                paths.push(entry.path());
            }
        }
        paths.sort_unstable();
        Ok(paths)
    }

    fn link_latest(&self, saved: &Path) -> io::Result<()> {
        let latest = self.path.join(LATEST);
        if latest.exists() && !latest.is_symlink() {
            return Err(io::Error::other("it is not a symbolic link"));
        }
        let staged = latest.with_added_extension("link");
        match fs::remove_file(&staged) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        symlink(saved.file_name().unwrap_or_default(), &staged)?;
        fs::rename(staged, latest)
    }
}

fn header(path: &Path) -> io::Result<ImageHeader> {
    let reader = ImageReader::open(File::open(path)?).map_err(io::Error::other)?;
    Ok(reader.header().clone())
}

fn is_snapshot_name(name: &str) -> bool {
    let fits = |(byte, wanted): (u8, u8)| byte == wanted || wanted == b'0' && byte.is_ascii_digit();
    name.len() == NAME_PATTERN.len() && name.bytes().zip(NAME_PATTERN.bytes()).all(fits)
}
