//! Detects the machine's memory (respecting cgroups), disk size and descriptor limit, from which
//! default limits are derived.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// More than a node can use.
const DESCRIPTORS_ENOUGH: u64 = 1 << 20;
/// Assumed if neither the cgroup nor `/proc/meminfo` reports a size.
const MEMORY_BYTES_UNKNOWN: u64 = 2 << 30;

/// Returns the lowest limit of the cgroup and its ancestors, or the machine's total memory.
pub fn memory_bytes() -> u64 {
    let machine = fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|text| size_field(&text, "MemTotal:"));
    let cgroup = fs::read_to_string("/proc/self/cgroup")
        .ok()
        .and_then(|text| least_limit(&text, Path::new("/sys/fs/cgroup")));
    machine
        .into_iter()
        .chain(cgroup)
        .min()
        .unwrap_or(MEMORY_BYTES_UNKNOWN)
}

/// Returns the process's resident memory, or `None` if the system does not report it.
pub fn resident_bytes() -> Option<u64> {
    size_field(&fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

/// Returns the size of the file system that holds `path`, which must exist.
pub fn disk_bytes(path: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// Returns the type of the file system that holds `path`, if it is a network file system.
pub fn network_file_system(path: &Path) -> Option<&'static str> {
    let kind = rustix::fs::statfs(path).ok()?.f_type;
    network_file_system_of(u32::try_from(kind).ok()?)
}

/// Maps the magic numbers of statfs(2).
fn network_file_system_of(kind: u32) -> Option<&'static str> {
    Some(match kind {
        0x6969 => "NFS",
        0x517b | 0xff53_4d42 | 0xfe53_4d42 => "SMB",
        0x00c3_6400 => "CephFS",
        0x0102_1997 => "9P",
        0x5346_414f => "AFS",
        0x0bd0_0bd0 => "Lustre",
        0x6573_5546 => "FUSE",
        _ => return None,
    })
}

/// Returns the process's limit on open descriptors.
pub fn descriptors_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the number of open descriptors, or `None` if the system does not report it.
pub fn descriptors_open() -> Option<u64> {
    u64::try_from(fs::read_dir("/proc/self/fd").ok()?.count()).ok()
}

/// Raises the soft descriptor limit toward the hard limit. The usual soft limit of 1,024 exists for
/// programs that use `select`.
pub fn raise_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit
        .maximum
        .unwrap_or(DESCRIPTORS_ENOUGH)
        .min(DESCRIPTORS_ENOUGH);
    if limit.current.is_none_or(|current| current >= wanted) {
        return;
    }
    let raised = Rlimit {
        current: Some(wanted),
        maximum: limit.maximum,
    };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => tracing::info!(from = limit.current, to = wanted, "more descriptors"),
        Err(error) => tracing::warn!(%error, "the limit of descriptors could not be raised"),
    }
}

/// Returns the bytes in a line such as `MemTotal: 4039588 kB`.
fn size_field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace()
        .next()?
        .parse::<u64>()
        .ok()?
        .checked_mul(1024)
}

/// Lines are `0::/path` for cgroup 2, `n:memory:/path` for the memory controller of cgroup 1.
fn least_limit(own: &str, root: &Path) -> Option<u64> {
    own.lines().filter_map(|line| limit_of(line, root)).min()
}

fn limit_of(line: &str, root: &Path) -> Option<u64> {
    let mut fields = line.splitn(3, ':').skip(1);
    let (controllers, path) = (fields.next()?, fields.next()?.trim_start_matches('/'));
    let (root, files): (PathBuf, &[&str]) = match controllers {
        // Above `memory.high`, the kernel throttles the process until it barely runs.
        "" => (root.to_owned(), &["memory.max", "memory.high"]),
        named if named.split(',').any(|name| name == "memory") => {
            (root.join("memory"), &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    // In a container the path may be the host's and not exist; the mount's root then applies.
    let own = root.join(path);
    let levels = own.ancestors().take_while(|level| level.starts_with(&root));
    // `max` does not parse, and means no limit.
    levels
        .flat_map(|level| files.iter().map(move |file| level.join(file)))
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_file_systems_are_detected() {
        let kinds = [0x6969, 0xef53, 0x5846_5342, 0x0102_1994, 0xff53_4d42];
        let known = kinds.map(network_file_system_of);
        assert_eq!(known, [Some("NFS"), None, None, None, Some("SMB")]);
        assert_eq!(network_file_system(Path::new("/proc")), None);
    }

    #[test]
    fn smallest_cgroup_limit_applies() {
        let root = tempfile::tempdir().unwrap();
        let inner = root.path().join("pod/container");
        fs::create_dir_all(&inner).unwrap();
        fs::write(root.path().join("memory.max"), "max\n").unwrap();
        fs::write(root.path().join("pod/memory.max"), "1000\n").unwrap();
        fs::write(inner.join("memory.max"), "max\n").unwrap();
        assert_eq!(least_limit("0::/pod/container\n", root.path()), Some(1000));
        fs::write(inner.join("memory.max"), "500\n").unwrap();
        assert_eq!(least_limit("0::/pod/container\n", root.path()), Some(500));
        fs::write(root.path().join("pod/memory.high"), "400\n").unwrap();
        assert_eq!(least_limit("0::/pod/container\n", root.path()), Some(400));
        assert_eq!(least_limit("0::/not/mounted/here\n", root.path()), None);

        let version_1 = root.path().join("memory/docker");
        fs::create_dir_all(&version_1).unwrap();
        fs::write(version_1.join("memory.limit_in_bytes"), "700").unwrap();
        assert_eq!(
            least_limit("5:cpu,memory:/docker\n4:pids:/docker\n", root.path()),
            Some(700)
        );
    }

    #[test]
    fn the_machine_has_memory_and_disk() {
        assert_eq!(
            size_field("MemTotal:       4039588 kB\nMemFree: 1 kB\n", "MemTotal:"),
            Some(4_039_588 * 1024)
        );
        assert!(memory_bytes() > 0 && disk_bytes(Path::new("/")).unwrap() > 0);
    }
}
