//! Parses the output of `strace` into the file operations below one directory, in the order in
//! which they completed.

use std::{
    collections::HashMap,
    ffi::OsString,
    io::BufRead,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
};

use bytes::Bytes;

/// Follows threads, names the file behind each descriptor, and prints all strings in full as hex.
/// `?` marks the calls that some architectures lack.
pub(super) const STRACE_OPTIONS: [&str; 8] = [
    "-f",
    "-qq",
    "-y",
    "-xx",
    "-s16777216",
    "--seccomp-bpf",
    "--signal=none",
    "--trace=openat,write,pwrite64,ftruncate,fsync,fdatasync,mkdirat,linkat,unlinkat,renameat2,\
     ?open,?mkdir,?link,?unlink,?rmdir,?rename,?renameat",
];

/// A successful system call. Paths are relative to the traced directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    CreateDirectory(PathBuf),
    /// Creates a file unless it exists.
    CreateFile {
        path: PathBuf,
        truncate: bool,
    },
    /// Appends if there is no offset.
    Write {
        path: PathBuf,
        offset: Option<usize>,
        data: Bytes,
    },
    Resize(PathBuf, usize),
    Link(PathBuf, PathBuf),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
    /// Does not cover the last `concurrent` events, which completed after the sync had begun.
    Sync {
        path: PathBuf,
        concurrent: usize,
    },
    /// A failpoint or an acknowledgement, written to the journal.
    Mark(String),
}

/// Returns false for RocksDB's debug log and the ballast, which are large and hold no data.
pub(super) fn is_modelled(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name != "ballast" && name != "LOG" && !name.starts_with("LOG.old")
}

pub(super) fn parse(trace: impl BufRead, root: &Path, journal: &Path) -> Vec<Event> {
    let mut events = Vec::new();
    let mut unfinished = HashMap::new();
    for line in trace.lines() {
        let line = line.expect("the trace is text");
        let (thread, call) = line.split_once(' ').expect("a thread ID");
        let call = call.trim_start();
        if let Some(head) = call.strip_suffix(" <unfinished ...>") {
            unfinished.insert(thread.to_owned(), (head.to_owned(), events.len()));
        } else if let Some((_, tail)) = call.split_once(" resumed>") {
            let (head, began) = unfinished.remove(thread).expect("the call has begun");
            events.extend(event(&(head + tail), events.len() - began, root, journal));
        } else {
            events.extend(event(call, 0, root, journal));
        }
    }
    events
}

/// Returns `None` if the call failed or changed nothing that is modelled.
fn event(call: &str, concurrent: usize, root: &Path, journal: &Path) -> Option<Event> {
    let (call, result) = call.rsplit_once(" = ")?;
    let result: usize = result.split('<').next()?.parse().ok()?;
    let (name, arguments) = call.trim_end().strip_suffix(')')?.split_once('(')?;
    let arguments: Vec<&str> = arguments.split(", ").collect();
    let inside = |path: PathBuf| {
        let path = path.strip_prefix(root).ok()?;
        is_modelled(path).then(|| path.to_owned())
    };
    let named = |position| inside(named_path(&arguments, position)?);
    let has_flag = |flag| arguments.iter().any(|argument| argument.contains(flag));
    let data = || unhex(arguments[1].trim_matches('"'))[..result].to_vec();
    let file = descriptor_path(arguments[0]);
    Some(match name {
        "write" if file.as_deref() == Some(journal) => {
            Event::Mark(String::from_utf8(data()).expect("a mark is text"))
        }
        "write" | "pwrite64" => Event::Write {
            path: inside(file?)?,
            offset: arguments.get(3).map(|at| at.parse().expect("an offset")),
            data: data().into(),
        },
        "open" | "openat" if has_flag("O_CREAT") => Event::CreateFile {
            path: named(0)?,
            truncate: has_flag("O_TRUNC"),
        },
        "ftruncate" => Event::Resize(inside(file?)?, arguments[1].parse().expect("a length")),
        "fsync" | "fdatasync" => Event::Sync {
            path: inside(file?)?,
            concurrent,
        },
        "mkdir" | "mkdirat" => Event::CreateDirectory(named(0)?),
        "link" | "linkat" => Event::Link(named(0)?, named(1)?),
        "rename" | "renameat" | "renameat2" => Event::Rename(named(0)?, named(1)?),
        "unlink" | "unlinkat" | "rmdir" => Event::Remove(named(0)?),
        _ => return None,
    })
}

/// Returns the path of a descriptor, which is printed as `3<path>`, unless the file was removed.
fn descriptor_path(argument: &str) -> Option<PathBuf> {
    let (_, path) = argument.strip_suffix('>')?.split_once('<')?;
    Some(OsString::from_vec(unhex(path)).into())
}

/// Returns the string argument at `position`, resolved against a descriptor that precedes it.
fn named_path(arguments: &[&str], position: usize) -> Option<PathBuf> {
    let mut strings = (0..arguments.len()).filter(|&at| arguments[at].starts_with('"'));
    let at = strings.nth(position)?;
    let directory = arguments[..at].last().and_then(|it| descriptor_path(it));
    let name = OsString::from_vec(unhex(arguments[at].trim_matches('"')));
    Some(directory.unwrap_or_default().join(name))
}

fn unhex(text: &str) -> Vec<u8> {
    let bytes = text.split("\\x").skip(1);
    let parse = |digits: &str| u8::from_str_radix(&digits[..2], 16).expect("two hex digits");
    bytes.map(parse).collect()
}

#[test]
fn interleaved_calls_are_ordered_by_completion() {
    let trace = r#"7  fdatasync(3<\x2f\x64\x2f\x61> <unfinished ...>
8  write(3<\x2f\x64\x2f\x61>, "\x68\x69", 2) = 1
8  write(4<\x2f\x64\x2f\x62>(deleted), "\x68", 1) = 1
8  mkdir("\x2f\x64\x2f\x63", 0700) = -1 EEXIST (File exists)
8  unlinkat(5<\x2f\x64>, "\x63", 0) = 0
7  <... fdatasync resumed>)    = 0
7  write(6<\x2f\x6a>, "\x6d", 1) = 1"#;
    let expected = [
        Event::Write {
            path: "a".into(),
            offset: None,
            data: "h".into(),
        },
        Event::Remove("c".into()),
        Event::Sync {
            path: "a".into(),
            concurrent: 2,
        },
        Event::Mark("m".into()),
    ];
    let events = parse(trace.as_bytes(), Path::new("/d"), Path::new("/j"));
    assert_eq!(events, expected);
}
