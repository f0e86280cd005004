//! An image becomes the data of a new cluster's first node.

use std::{
    cell::Cell,
    fs::File,
    io::{self, BufReader, Read, Seek as _},
    path::{Path, PathBuf},
};

use holdfast_proto::{
    image::{self, ImageReader},
    peer::{ImageHeader, Member},
};

use super::{FoundError, Founded, MEMORY_BYTES, Progress, found::found, place};
use crate::{
    clock::Clock,
    identity::{UNFINISHED, lock},
    peer::snapshot::{engine_family, is_plain_name},
    private,
    state::State,
    store::{Budget, Engine, Stores, space},
};

const UNPACKED: &str = "unpacked";
/// Whose files outlive a process.
const ENGINE: &str = "rocksdb";
/// What an empty data directory may have.
const NOTHING: [&str; 2] = ["lock", "lost+found"];

/// Makes `data_dir`, which is empty or not there, the data of node `name`: the first one of a new
/// cluster, which has what is in the image. The image is read twice, the first time before anything
/// is written.
pub fn restore(
    image: &Path,
    data_dir: &Path,
    name: &str,
    clock: &Clock,
    progress: impl Progress,
) -> Result<Founded, FoundError> {
    let mut file = open(image)?;
    let size_bytes = file
        .metadata()
        .map_err(image::ImageError::Unreadable)?
        .len();
    let read = Cell::new(0);
    let told = |more: u64| {
        read.set(read.get() + more);
        progress(read.get(), 2 * size_bytes);
    };
    let header = image::check(BufReader::new(ProgressReader(&file, &told)))?;
    check_header(&header)?;
    file.rewind().map_err(image::ImageError::Unreadable)?;

    let failed = |error| FoundError::Io {
        dir: data_dir.to_owned(),
        error,
    };
    private::create_directories(data_dir).map_err(failed)?;
    let _lock = lock(data_dir)?;
    place::undo(data_dir).map_err(failed)?;
    refuse_data(data_dir)?;
    refuse_too_large(data_dir, &header)?;
    place::begin(data_dir).map_err(failed)?;
    let built = build(
        BufReader::new(ProgressReader(&file, &told)),
        data_dir,
        name,
        clock,
    );
    if built.is_err() {
        place::undo(data_dir).map_err(failed)?;
    }
    built
}

/// What the files in it are read with, and what they are called.
fn check_header(header: &ImageHeader) -> Result<(), FoundError> {
    if engine_family(&header.engine) != ENGINE {
        return Err(FoundError::Refused(format!(
            "the snapshot was written by the engine `{}`: only one of `{ENGINE}` can be restored",
            header.engine
        )));
    }
    let mut files = header.shards.iter().flat_map(|shard| &shard.files);
    match files.all(|file| is_plain_name(&file.name)) && !header.shards.is_empty() {
        true => Ok(()),
        false => Err(FoundError::Refused(
            "the snapshot has no shards, or a file in it has no plain name".into(),
        )),
    }
}

fn open(image: &Path) -> Result<File, FoundError> {
    let unreadable = |error| {
        let message = format!("the snapshot {}: {error}", image.display());
        FoundError::Refused(message)
    };
    let file = File::open(image).map_err(unreadable)?;
    match file.metadata().map_err(unreadable)?.is_file() {
        true => Ok(file),
        false => Err(FoundError::Refused(format!(
            "{} is no file: a snapshot is read twice, so that a damaged one changes nothing",
            image.display()
        ))),
    }
}

fn refuse_data(data_dir: &Path) -> Result<(), FoundError> {
    let failed = |error| FoundError::Io {
        dir: data_dir.to_owned(),
        error,
    };
    for entry in std::fs::read_dir(data_dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if !NOTHING.iter().any(|nothing| name == *nothing) {
            return Err(FoundError::Refused(format!(
                "the data directory {} has `{}` in it: a snapshot is restored into an empty one",
                data_dir.display(),
                name.to_string_lossy()
            )));
        }
    }
    Ok(())
}

fn refuse_too_large(data_dir: &Path, header: &ImageHeader) -> Result<(), FoundError> {
    let (bytes, free) = (image::size_bytes(header), space::free_bytes(data_dir));
    match free {
        Ok(free) if free < bytes => Err(FoundError::Refused(format!(
            "the snapshot takes {bytes} bytes, and the disk of {} has {free} left",
            data_dir.display()
        ))),
        _ => Ok(()),
    }
}

fn build(
    image: impl Read,
    data_dir: &Path,
    name: &str,
    clock: &Clock,
) -> Result<Founded, FoundError> {
    let anew = data_dir.join(UNFINISHED);
    let unpacked = |shard: usize| anew.join(format!("{UNPACKED}-{shard}"));
    let reader = ImageReader::open(image)?;
    for shard in 0..reader.header().shards.len() {
        private::create_directory(&unpacked(shard)).map_err(image::ImageError::Unwritable)?;
    }
    let header = reader.unpack(|shard, file| {
        private::create_file(&unpacked(shard).join(&file.name)).map(Synced)
    })?;
    let founded = || -> io::Result<Founded> {
        let stores = Stores::open(Engine::Rocksdb, &anew, Budget::default())?;
        let mut states = Vec::new();
        for shard in 0..header.shards.len() {
            let number = u32::try_from(shard).map_err(io::Error::other)?;
            drop(stores.install_state(number, &unpacked(shard))?);
            states.push(State::unloaded(&stores, number, MEMORY_BYTES)?);
        }
        let node = Member {
            name: name.to_owned(),
            ..Default::default()
        };
        let (identity, founded) = found(&stores, states, header.epoch, node, clock)?;
        drop(stores);
        place::take(data_dir, &identity)?;
        Ok(founded)
    };
    founded().map_err(|error| FoundError::Io {
        dir: PathBuf::from(data_dir),
        error,
    })
}

/// Says how many bytes were read.
struct ProgressReader<'f, F>(&'f File, &'f F);

impl<F: Fn(u64)> Read for ProgressReader<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buffer)?;
        (self.1)(read as u64);
        Ok(read)
    }
}

/// On disk once it is flushed.
struct Synced(File);

impl io::Write for Synced {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.sync_all()
    }
}
