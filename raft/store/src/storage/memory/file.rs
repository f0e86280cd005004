//! The memory engine's checkpoint: one file with all records and a checksum, so that both engines'
//! snapshots are transferred the same way.
//!
//! ```text
//! "holdfast memory state 1\n" · (family u8 · key bytes u32 · value bytes u32 · key · value)* · 255 · xxh3 of all before, u64
//! ```

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read, Write},
    path::Path,
};

use xxhash_rust::xxh3::Xxh3;

use super::Tables;
use crate::storage::{Family, durable, invalid_data, permissions};

const NAME: &str = "memory.state";
const OPENING: &[u8] = b"holdfast memory state 1\n";
const END: u8 = 255;
/// Far above any real record. Keeps a corrupt length from causing a huge allocation.
const FIELD_BYTES_MAX: u32 = 64 << 20;

/// Durably creates `dir`, which must not exist, with the checkpoint file in it.
pub(super) fn write(dir: &Path, tables: &Tables) -> io::Result<()> {
    permissions::create_directory(dir).map_err(|error| durable::named(error, "create", dir))?;
    let mut writer = HashingStream {
        inner: BufWriter::new(permissions::create_file(&dir.join(NAME))?),
        hash: Xxh3::new(),
    };
    writer.put(OPENING)?;
    for family in Family::ALL {
        for row in tables.families[family as usize].rows_from(b"") {
            let (key, value) = (row.key(), row.value());
            writer.put(&[family as u8])?;
            writer.put(&length_of(key)?)?;
            writer.put(&length_of(value)?)?;
            writer.put(key)?;
            writer.put(value)?;
        }
    }
    writer.put(&[END])?;
    let checksum = writer.hash.digest();
    writer.inner.write_all(&checksum.to_be_bytes())?;
    writer
        .inner
        .into_inner()
        .map_err(|failed| failed.into_error())?
        .sync_all()?;
    durable::sync_files(dir)
}

/// Reads what [`write()`] wrote; anything else is an error.
pub(super) fn read(dir: &Path) -> io::Result<Tables> {
    let mut tables = Tables::default();
    each_row(dir, |family, key, value| tables.put(family, key, value))?;
    Ok(tables)
}

/// Visits each family, key and value without keeping them. They are valid only if this succeeds.
pub(super) fn each_row(dir: &Path, mut each: impl FnMut(Family, &[u8], &[u8])) -> io::Result<()> {
    let path = dir.join(NAME);
    let file = File::open(&path).map_err(|error| durable::named(error, "open", &path))?;
    let mut reader = HashingStream {
        inner: BufReader::new(file),
        hash: Xxh3::new(),
    };
    if reader.take(OPENING.len())? != OPENING {
        return Err(damaged("it has an unsupported format"));
    }
    loop {
        let tag = reader.take(1)?[0];
        if tag == END {
            break;
        }
        let family = *Family::ALL
            .get(usize::from(tag))
            .ok_or_else(|| damaged("it names an unknown family"))?;
        let key_bytes = reader.take_length()?;
        let value_bytes = reader.take_length()?;
        let key = reader.take(key_bytes)?;
        let value = reader.take(value_bytes)?;
        each(family, &key, &value);
    }
    let expected = reader.hash.digest();
    let mut found = [0; 8];
    reader.inner.read_exact(&mut found)?;
    if u64::from_be_bytes(found) != expected {
        return Err(damaged("its checksum is wrong"));
    }
    Ok(())
}

/// A reader or writer that checksums the bytes passing through it.
struct HashingStream<S> {
    inner: S,
    hash: Xxh3,
}

impl<S: Write> HashingStream<S> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.inner.write_all(bytes)
    }
}

impl<S: Read> HashingStream<S> {
    fn take(&mut self, size_bytes: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; size_bytes];
        self.inner.read_exact(&mut bytes)?;
        self.hash.update(&bytes);
        Ok(bytes)
    }

    fn take_length(&mut self) -> io::Result<usize> {
        let bytes = self.take(4)?;
        let length = bytes
            .iter()
            .fold(0, |length, byte| length << 8 | u32::from(*byte));
        if length > FIELD_BYTES_MAX {
            return Err(damaged("a record in it is too long"));
        }
        Ok(length as usize)
    }
}

fn length_of(field: &[u8]) -> io::Result<[u8; 4]> {
    match u32::try_from(field.len()) {
        Ok(length) if length <= FIELD_BYTES_MAX => Ok(length.to_be_bytes()),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "a record of the state is over 64 MiB",
        )),
    }
}

fn damaged(reason: &str) -> io::Error {
    invalid_data(format!("the file {NAME} cannot be read: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::test_support::golden;

    fn written() -> (tempfile::TempDir, std::path::PathBuf) {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("copy");
        let mut tables = Tables::default();
        tables.put(Family::Entry, b"a", b"1");
        tables.put(Family::System, b"", b"");
        write(&dir, &tables).unwrap();
        (home, dir)
    }

    #[test]
    fn written_tables_read_back() {
        let (_home, dir) = written();
        let tables = read(&dir).unwrap();
        assert_eq!(tables.get(Family::Entry, b"a").unwrap(), &b"1"[..]);
        assert_eq!(tables.get(Family::System, b"").unwrap(), &b""[..]);
        assert_eq!((tables.rows, tables.size_bytes), (2, 2));
    }

    #[test]
    fn a_file_of_every_version_is_read() {
        let (_home, dir) = written();
        let path = dir.join(NAME);
        let kept = golden("state/memory.1", &std::fs::read(&path).unwrap());
        std::fs::write(&path, kept).unwrap();
        let tables = read(&dir).unwrap();
        assert_eq!(tables.get(Family::Entry, b"a").unwrap(), &b"1"[..]);
    }

    #[test]
    fn any_damage_is_an_error() {
        let (_home, dir) = written();
        let path = dir.join(NAME);
        let whole = std::fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut corrupt = whole.clone();
            corrupt[at] ^= 0x40;
            std::fs::write(&path, &corrupt).unwrap();
            assert!(
                read(&dir).is_err(),
                "a flipped bit in byte {at} went unseen"
            );
            std::fs::write(&path, &whole[..at]).unwrap();
            assert!(read(&dir).is_err(), "a file cut at {at} went unseen");
        }
    }
}
