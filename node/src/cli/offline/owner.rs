//! Makes a command that root runs continue as the owner of the node's data. Whatever it creates then
//! belongs to the node, however it ends, and a link in the directory leads nowhere that the node
//! could not go itself.

use std::{
    env,
    fs::Metadata,
    io,
    os::unix::fs::MetadataExt as _,
    path::{self, Path, PathBuf},
};

/// Switches from root to the owner of `data_dir`, or of its nearest existing parent, and returns a
/// path by which that user reaches it. Does nothing for other users.
///
/// Only this thread and those that it starts later are affected, so call it before any exist.
pub(super) fn switch_to_owner(data_dir: &Path) -> io::Result<PathBuf> {
    if !rustix::process::geteuid().is_root() {
        return Ok(data_dir.to_owned());
    }
    let absolute = path::absolute(data_dir)?;
    let Some(existing) = absolute.ancestors().find(|path| path.is_dir()) else {
        return Ok(absolute);
    };
    // A node may run in a volume that belongs to someone else, so its own file counts first.
    let owner = match absolute.join("identity").symlink_metadata() {
        Ok(identity) if identity.is_file() => identity,
        _ => existing.metadata()?,
    };
    if owner.uid() == 0 {
        return Ok(data_dir.to_owned());
    }
    // The owner may not be allowed to enter a parent, such as systemd's /var/lib/private.
    env::set_current_dir(existing)?;
    if let Err(error) = switch_to(&owner) {
        // Root in a container may lack the capability, or a mapping for the user.
        eprintln!(
            "warning: cannot switch to user {}, the owner of {}, so new files will belong to root: {error}",
            owner.uid(),
            existing.display()
        );
    }
    Ok(match absolute.strip_prefix(existing) {
        Ok(missing) if !existing.is_dir() => Path::new(".").join(missing),
        _ => absolute,
    })
}

#[cfg(target_os = "linux")]
fn switch_to(owner: &Metadata) -> io::Result<()> {
    use rustix::{
        process::{Gid, Uid},
        thread::{set_thread_gid, set_thread_groups, set_thread_uid},
    };

    set_thread_groups(&[])?;
    set_thread_gid(Gid::from_raw(owner.gid()))?;
    Ok(set_thread_uid(Uid::from_raw(owner.uid()))?)
}

#[cfg(not(target_os = "linux"))]
fn switch_to(_: &Metadata) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
