//! A model of a file system that tracks what is durable, and so what a power loss can leave.
//!
//! It promises little more than POSIX does. Syncing a file makes its data durable, but not its
//! name; syncing a directory makes its names durable. Sector writes and renames are atomic, and the
//! changes to one directory reach the disk in order.
//!
//! One assumption is RocksDB's: a `MANIFEST` grows on disk only as its data is written. RocksDB
//! accepts one that is cut short, but does not open with a hole in its unsynced end.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rand::RngExt as _;

use super::{
    rng,
    trace::{Event, is_modelled},
};

const SECTOR_BYTES: usize = 512;
const ROOT: Inode = 0;

/// The effect of a crash on unsynced changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    /// The process is killed. The changes stay visible, and a later power loss can discard them.
    Nothing,
    Everything,
    /// Directory changes survive, and file data does not.
    Data,
    /// Only the second half of each file's last write is lost.
    Torn,
    /// Each directory and each sector keeps a random prefix of its changes.
    Scattered,
}

impl Loss {
    pub(super) const ALL: [Self; 5] = [
        Self::Everything,
        Self::Scattered,
        Self::Data,
        Self::Torn,
        Self::Nothing,
    ];
}

/// The files of a directory tree with their contents. A directory has `None`.
pub(super) type Tree = BTreeMap<PathBuf, Option<Vec<u8>>>;

type Inode = usize;
/// A directory and a name in it.
type Name = (Inode, OsString);

#[derive(Clone, Default)]
pub(super) struct Disk {
    /// An inode that is not here is a directory.
    files: HashMap<Inode, FileData>,
    names: BTreeMap<Name, Inode>,
    durable_names: BTreeMap<Name, Inode>,
    unsynced_names: Vec<NameChange>,
    /// The number of events so far, which dates changes and numbers inodes.
    clock: usize,
}

#[derive(Clone, Default)]
struct FileData {
    durable: Vec<u8>,
    /// Each change with its time.
    unsynced: Vec<(usize, DataChange)>,
    len: usize,
    is_manifest: bool,
}

#[derive(Clone)]
enum DataChange {
    Write(usize, Bytes),
    Resize(usize),
}

#[derive(Clone)]
struct NameChange {
    time: usize,
    removed: Option<Name>,
    added: Option<(Name, Inode)>,
}

impl Disk {
    /// Creates a disk on which `tree` is durable.
    pub(super) fn with(tree: Tree) -> Self {
        let mut disk = Self::default();
        for (path, contents) in tree {
            disk.clock += 1;
            disk.names.insert(disk.name(&path), disk.clock);
            if let Some(contents) = contents {
                let file = disk.files.entry(disk.clock).or_default();
                (file.len, file.durable) = (contents.len(), contents);
            }
        }
        disk.durable_names = disk.names.clone();
        disk
    }

    pub(super) fn apply(&mut self, event: &Event) {
        self.clock += 1;
        match event {
            Event::CreateDirectory(path) => self.change_names(None, Some((path, self.clock))),
            Event::CreateFile { path, truncate } => {
                if self.inode(path).is_none() {
                    let file = self.files.entry(self.clock).or_default();
                    file.is_manifest = path.to_string_lossy().contains("MANIFEST-");
                    self.change_names(None, Some((path, self.clock)));
                } else if *truncate {
                    self.change_data(path, |_| DataChange::Resize(0));
                }
            }
            Event::Write { path, offset, data } => self.change_data(path, |len| {
                DataChange::Write(offset.unwrap_or(len), data.clone())
            }),
            Event::Resize(path, len) => self.change_data(path, |_| DataChange::Resize(*len)),
            Event::Link(from, to) => self.change_names(None, Some((to, self.existing(from)))),
            Event::Rename(from, to) => {
                self.change_names(Some(from), Some((to, self.existing(from))));
            }
            Event::Remove(path) => self.change_names(Some(path), None),
            Event::Sync { path, concurrent } => self.sync(path, self.clock - concurrent),
            Event::Mark(_) => {}
        }
    }

    pub(super) fn crash(&mut self, loss: Loss) {
        let mut rng = rng();
        match loss {
            Loss::Nothing => return,
            Loss::Everything => {}
            Loss::Data | Loss::Torn => self.persist_names(|_| true),
            Loss::Scattered => self.persist_names(|_| rng.random_bool(0.25)),
        }
        self.unsynced_names.clear();
        self.names = self.durable_names.clone();
        for file in self.files.values_mut() {
            file.crash(loss);
        }
    }

    /// Returns what a process would see, whether or not it is durable.
    pub(super) fn tree(&self) -> Tree {
        let (mut tree, mut directories) = (Tree::new(), vec![(ROOT, PathBuf::new())]);
        while let Some((directory, path)) = directories.pop() {
            let names = (directory, OsString::new())..(directory + 1, OsString::new());
            for ((_, name), inode) in self.names.range(names) {
                let contents = self.files.get(inode).map(FileData::contents);
                if contents.is_none() {
                    directories.push((*inode, path.join(name)));
                }
                tree.insert(path.join(name), contents);
            }
        }
        tree
    }

    /// Creates the directory `root` with this disk's files.
    pub(super) fn write_to(&self, root: &Path) -> io::Result<()> {
        fs::create_dir(root)?;
        for (path, contents) in self.tree() {
            match contents {
                Some(contents) => fs::write(root.join(path), contents)?,
                None => fs::create_dir(root.join(path))?,
            }
        }
        Ok(())
    }

    fn inode(&self, path: &Path) -> Option<Inode> {
        path.iter().try_fold(ROOT, |directory, name| {
            self.names.get(&(directory, name.to_owned())).copied()
        })
    }

    fn existing(&self, path: &Path) -> Inode {
        self.inode(path)
            .unwrap_or_else(|| panic!("the model lacks {}", path.display()))
    }

    fn name(&self, path: &Path) -> Name {
        let directory = self.existing(path.parent().expect("a parent"));
        (directory, path.file_name().expect("a name").to_owned())
    }

    fn change_names(&mut self, removed: Option<&PathBuf>, added: Option<(&PathBuf, Inode)>) {
        let change = NameChange {
            time: self.clock,
            removed: removed.map(|path| self.name(path)),
            added: added.map(|(path, inode)| (self.name(path), inode)),
        };
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    /// `change` receives the file's length. Another thread may have removed the file during the call.
    fn change_data(&mut self, path: &Path, change: impl FnOnce(usize) -> DataChange) {
        let Some(file) = self.inode(path).and_then(|it| self.files.get_mut(&it)) else {
            return;
        };
        let change = change(file.len);
        file.len = match &change {
            DataChange::Write(offset, data) => file.len.max(offset + data.len()),
            DataChange::Resize(len) => *len,
        };
        file.unsynced.push((self.clock, change));
    }

    fn sync(&mut self, path: &Path, began: usize) {
        let Some(inode) = self.inode(path) else {
            return;
        };
        if let Some(file) = self.files.get_mut(&inode) {
            let covered = file.unsynced.partition_point(|(time, _)| *time < began);
            for (_, change) in file.unsynced.drain(..covered) {
                change.apply(&mut file.durable);
            }
        } else {
            self.persist_names(|change| {
                change.time < began && change.directories().any(|it| it == inode)
            });
        }
    }

    /// Makes the chosen changes durable, with all earlier changes to the same directories.
    fn persist_names(&mut self, mut is_chosen: impl FnMut(&NameChange) -> bool) {
        let (mut directories, mut durable) = (BTreeSet::new(), Vec::new());
        for change in std::mem::take(&mut self.unsynced_names).into_iter().rev() {
            if is_chosen(&change) || change.directories().any(|it| directories.contains(&it)) {
                directories.extend(change.directories());
                durable.push(change);
            } else {
                self.unsynced_names.push(change);
            }
        }
        self.unsynced_names.reverse();
        for change in durable.iter().rev() {
            change.apply(&mut self.durable_names);
        }
    }
}

impl FileData {
    fn contents(&self) -> Vec<u8> {
        let mut contents = self.durable.clone();
        for (_, change) in &self.unsynced {
            change.apply(&mut contents);
        }
        contents
    }

    fn crash(&mut self, loss: Loss) {
        match loss {
            Loss::Everything | Loss::Data => self.unsynced.clear(),
            Loss::Nothing => {}
            Loss::Torn => {
                if let Some((_, DataChange::Write(_, data))) = self.unsynced.last_mut() {
                    data.truncate(data.len() / 2);
                }
            }
            Loss::Scattered if self.is_manifest => {
                let len = rng().random_range(self.durable.len().min(self.len)..=self.len);
                self.unsynced.push((0, DataChange::Resize(len)));
            }
            Loss::Scattered => self.scatter(),
        }
        self.durable = self.contents();
        self.unsynced.clear();
        self.len = self.durable.len();
    }

    /// Leaves each sector at a random version. An appended sector that was not written holds zeros.
    fn scatter(&mut self) {
        let mut rng = rng();
        let kept = rng.random_range(0..=self.unsynced.len());
        self.unsynced.truncate(kept);
        let mut contents = self.durable.clone();
        let mut scattered = self.contents();
        let sectors = scattered.chunks_mut(SECTOR_BYTES).enumerate();
        let mut sectors: Vec<_> = sectors
            .map(|(number, sector)| (rng.random_range(0..=kept), number * SECTOR_BYTES, sector))
            .collect();
        for (version, (_, change)) in self.unsynced.drain(..).enumerate() {
            for (_, offset, sector) in sectors.iter_mut().filter(|it| it.0 == version) {
                for (at, byte) in sector.iter_mut().enumerate() {
                    *byte = contents.get(*offset + at).copied().unwrap_or(0);
                }
            }
            change.apply(&mut contents);
        }
        self.durable = scattered;
    }
}

impl DataChange {
    fn apply(&self, contents: &mut Vec<u8>) {
        match self {
            Self::Write(offset, data) => {
                let end = offset + data.len();
                contents.resize(contents.len().max(end), 0);
                contents[*offset..end].copy_from_slice(data);
            }
            Self::Resize(len) => contents.resize(*len, 0),
        }
    }
}

impl NameChange {
    fn directories(&self) -> impl Iterator<Item = Inode> {
        let added = self.added.iter().map(|(name, _)| name);
        self.removed.iter().chain(added).map(|name| name.0)
    }

    fn apply(&self, names: &mut BTreeMap<Name, Inode>) {
        if let Some(name) = &self.removed {
            names.remove(name);
        }
        names.extend(self.added.clone());
    }
}

/// Reads a real directory.
pub(super) fn read_tree(root: &Path) -> io::Result<Tree> {
    let (mut tree, mut directories) = (Tree::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                directories.push(path.clone());
                tree.insert(path, None);
            } else if is_modelled(&path) {
                tree.insert(path, Some(fs::read(entry.path())?));
            }
        }
    }
    Ok(tree)
}

#[test]
fn data_and_names_need_their_own_syncs() {
    let write = |data: &'static str| Event::Write {
        path: "file".into(),
        offset: None,
        data: data.into(),
    };
    let sync = |path: &str, concurrent| Event::Sync {
        path: path.into(),
        concurrent,
    };
    let after = |disk: &Disk, loss| {
        let mut disk = disk.clone();
        disk.crash(loss);
        let contents = disk.tree().remove(Path::new("file")).flatten();
        contents.map(|contents| String::from_utf8(contents).unwrap())
    };
    let mut disk = Disk::default();
    let create = Event::CreateFile {
        path: "file".into(),
        truncate: true,
    };
    for event in [create, write("ab"), write("cd"), sync("file", 1)] {
        disk.apply(&event);
    }
    assert_eq!(after(&disk, Loss::Everything), None);
    assert_eq!(after(&disk, Loss::Data).unwrap(), "ab");
    assert_eq!(after(&disk, Loss::Torn).unwrap(), "abc");
    assert_eq!(after(&disk, Loss::Nothing).unwrap(), "abcd");
    disk.apply(&sync("", 0));
    disk.apply(&Event::Rename("file".into(), "other".into()));
    assert_eq!(after(&disk, Loss::Everything).unwrap(), "ab");
    assert_eq!(after(&disk, Loss::Data), None);
}
