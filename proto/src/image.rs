//! The file that `holdfast snapshot save` makes and `holdfastd restore` takes: an image of every
//! shard. Both ends of the format, so that whoever has a file can check it without a cluster.
//!
//! ```text
//! begin    "holdfast image 1\n" · header's length u32 · `ImageHeader` · XXH3 u64 of all that    integers big-endian
//! files    in the header's order, each in parts of 512 KiB: bytes · XXH3 u64 of them
//! end      XXH3 u64 of everything before it
//! ```
//! Written and read from one end to the other, so that it goes through any pipe. Promises that no
//! damage passes: a bit, a cut, a part in the wrong place. Must never know what is in the files.

use std::io::{self, Read, Write};

use bytes::Bytes;
use prost::Message as _;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::peer::{ImageFile, ImageHeader, ImageShard};

/// The last word is the format's number.
const MAGIC: &[u8] = b"holdfast image 1\n";
/// Format 2 has the same layout. It keeps older versions from restoring keys that hash tags placed.
const HASH_TAGS_MAGIC: &[u8] = b"holdfast image 2\n";
/// What all formats begin with.
const MAGIC_OF_ALL: &[u8] = b"holdfast image ";
/// Of a file's bytes between two checksums.
pub const PART_BYTES: usize = 512 << 10;
const CHECKSUM_BYTES: usize = 8;
/// A header names a few thousand files at most: a damaged length must not ask for all memory.
const HEADER_BYTES_MAX: usize = 16 << 20;

/// Why an image is not usable.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("not a Holdfast snapshot")]
    NoImage,
    #[error("this version cannot read the snapshot's format; use a newer release")]
    UnknownFormat,
    #[error("the snapshot is damaged: checksum mismatch before byte {at}")]
    Damaged { at: u64 },
    #[error("the snapshot is truncated: it ends at byte {at}")]
    CutOff { at: u64 },
    #[error("the snapshot is damaged: unexpected data after its end at byte {at}")]
    TooLong { at: u64 },
    #[error("cannot read the snapshot: {0}")]
    Unreadable(io::Error),
    #[error("cannot write the snapshot's contents: {0}")]
    Unwritable(io::Error),
}

/// Makes the bytes of an image, part by part.
pub struct ImageWriter {
    all: Xxh3,
}

impl ImageWriter {
    /// And what the image begins with.
    pub fn begin(header: &ImageHeader) -> (Self, Bytes) {
        let mut writer = Self { all: Xxh3::new() };
        let length = u32::try_from(header.encoded_len()).unwrap_or(u32::MAX);
        let magic = if header.hash_tags {
            HASH_TAGS_MAGIC
        } else {
            MAGIC
        };
        let begun = [magic, &length.to_be_bytes(), &header.encode_to_vec()].concat();
        let begun = writer.part(begun);
        (writer, begun)
    }

    /// The next bytes of a file: [`PART_BYTES`] of them, or all that are left of it.
    pub fn part(&mut self, mut data: Vec<u8>) -> Bytes {
        let checksum = xxh3_64(&data);
        data.extend(checksum.to_be_bytes());
        self.all.update(&data);
        data.into()
    }

    pub fn end(self) -> Bytes {
        Bytes::copy_from_slice(&self.all.digest().to_be_bytes())
    }
}

/// How many bytes an image with this header has.
pub fn size_bytes(header: &ImageHeader) -> u64 {
    let begin = MAGIC.len() + 4 + header.encoded_len() + CHECKSUM_BYTES;
    let files = header.shards.iter().flat_map(|shard| &shard.files);
    // Saturates, because the header of a stream is read before the data that would bound it.
    files
        .flat_map(|file| {
            let parts = file.size_bytes.div_ceil(PART_BYTES as u64);
            [file.size_bytes, parts * CHECKSUM_BYTES as u64]
        })
        .fold((begin + CHECKSUM_BYTES) as u64, u64::saturating_add)
}

/// An image whose header was read and is whole.
pub struct ImageReader<R> {
    input: Checked<R>,
    header: ImageHeader,
}

impl<R: Read> ImageReader<R> {
    pub fn open(input: R) -> Result<Self, ImageError> {
        let mut input = Checked {
            input,
            all: Xxh3::new(),
            at: 0,
        };
        let magic = match input.take(MAGIC.len()) {
            Err(ImageError::CutOff { .. }) => return Err(ImageError::NoImage),
            magic => magic?,
        };
        if magic != MAGIC && magic != HASH_TAGS_MAGIC {
            return Err(match magic.starts_with(MAGIC_OF_ALL) {
                true => ImageError::UnknownFormat,
                false => ImageError::NoImage,
            });
        }
        let length = input.take(4)?;
        let bytes = length
            .iter()
            .fold(0, |sum, &byte| sum << 8 | usize::from(byte));
        if bytes > HEADER_BYTES_MAX {
            return Err(ImageError::Damaged { at: input.at });
        }
        let encoded = input.take(bytes)?;
        input.check(xxh3_64(&[&magic[..], &length, &encoded].concat()))?;
        let header = ImageHeader::decode(encoded.as_slice());
        Ok(Self {
            header: header.map_err(|_| ImageError::Damaged { at: input.at })?,
            input,
        })
    }

    pub fn header(&self) -> &ImageHeader {
        &self.header
    }

    /// Reads the image to its end: every file goes into what `place` has for it. Only after it
    /// returned without an error is any of them known to be what was saved.
    pub fn unpack<W: Write>(
        mut self,
        mut place: impl FnMut(usize, &ImageFile) -> io::Result<W>,
    ) -> Result<ImageHeader, ImageError> {
        for (shard, ImageShard { files, .. }) in self.header.shards.iter().enumerate() {
            for file in files {
                let mut out = place(shard, file).map_err(ImageError::Unwritable)?;
                let mut left = file.size_bytes;
                while left > 0 {
                    let size = left.min(PART_BYTES as u64);
                    // It is at most PART_BYTES.
                    let part = self.input.take(size as usize)?;
                    self.input.check(xxh3_64(&part))?;
                    out.write_all(&part).map_err(ImageError::Unwritable)?;
                    left -= size;
                }
                out.flush().map_err(ImageError::Unwritable)?;
            }
        }
        let all = self.input.all.digest();
        self.input.check(all)?;
        self.input.ends()?;
        Ok(self.header)
    }
}

/// Reads an image to its end, and answers what is in it.
pub fn check(input: impl Read) -> Result<ImageHeader, ImageError> {
    ImageReader::open(input)?.unpack(|_, _| Ok(io::sink()))
}

/// Everything that passes counts for the checksum at the end.
struct Checked<R> {
    input: R,
    all: Xxh3,
    at: u64,
}

impl<R: Read> Checked<R> {
    fn take(&mut self, bytes: usize) -> Result<Vec<u8>, ImageError> {
        let mut taken = Vec::with_capacity(bytes);
        let read = (&mut self.input).take(bytes as u64).read_to_end(&mut taken);
        self.at += read.map_err(ImageError::Unreadable)? as u64;
        if taken.len() < bytes {
            return Err(ImageError::CutOff { at: self.at });
        }
        self.all.update(&taken);
        Ok(taken)
    }

    /// Whether a checksum comes next, and this one.
    fn check(&mut self, expected: u64) -> Result<(), ImageError> {
        match self.take(CHECKSUM_BYTES)? == expected.to_be_bytes() {
            true => Ok(()),
            false => Err(ImageError::Damaged { at: self.at }),
        }
    }

    fn ends(mut self) -> Result<(), ImageError> {
        match self.take(1) {
            Err(ImageError::CutOff { .. }) => Ok(()),
            Ok(_) => Err(ImageError::TooLong { at: self.at - 1 }),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::LogId;

    fn header(sizes: &[&[u64]]) -> ImageHeader {
        let shards = sizes.iter().zip(1..).map(|(sizes, revision)| ImageShard {
            revision,
            files: sizes
                .iter()
                .enumerate()
                .map(|(n, &size_bytes)| ImageFile {
                    name: format!("{n}.sst"),
                    size_bytes,
                })
                .collect(),
            ..Default::default()
        });
        ImageHeader {
            cluster_id: "c".into(),
            epoch: 3,
            shards: shards.collect(),
            ..Default::default()
        }
    }

    fn file(shard: usize, size_bytes: u64) -> Vec<u8> {
        let size = usize::try_from(size_bytes).unwrap();
        (0..size).map(|at| (at / 7 + shard) as u8).collect()
    }

    fn image(header: &ImageHeader) -> Vec<u8> {
        let (mut writer, begun) = ImageWriter::begin(header);
        let mut image = begun.to_vec();
        for (number, shard) in header.shards.iter().enumerate() {
            for size in shard.files.iter().map(|file| file.size_bytes) {
                for part in file(number, size).chunks(PART_BYTES) {
                    image.extend(writer.part(part.into()));
                }
            }
        }
        image.extend(writer.end());
        image
    }

    #[test]
    fn what_was_saved_is_read_and_its_size_is_known_before() {
        let header = header(&[&[0, 5], &[PART_BYTES as u64, PART_BYTES as u64 + 1]]);
        let image = image(&header);
        assert_eq!(image.len() as u64, size_bytes(&header));
        assert_eq!(check(image.as_slice()).unwrap(), header);

        let home = tempfile::tempdir().unwrap();
        let path = |shard: usize, name: &str| home.path().join(format!("{shard}-{name}"));
        let reader = ImageReader::open(image.as_slice()).unwrap();
        let unpacked = reader.unpack(|shard, file| std::fs::File::create(path(shard, &file.name)));
        for (number, shard) in unpacked.unwrap().shards.iter().enumerate() {
            for ImageFile { name, size_bytes } in &shard.files {
                let found = std::fs::read(path(number, name)).unwrap();
                assert!(found == file(number, *size_bytes), "{number} {name}");
            }
        }
    }

    #[test]
    fn any_damage_is_found() {
        let whole = image(&header(&[&[40], &[0, 3]]));
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut bent = whole.clone();
                bent[at] ^= 1 << bit;
                assert!(check(bent.as_slice()).is_err(), "bit {bit} of byte {at}");
            }
            assert!(check(&whole[..at]).is_err(), "cut at {at}");
        }
        let more = [&whole[..], b"x"].concat();
        assert!(matches!(
            check(more.as_slice()),
            Err(ImageError::TooLong { at }) if at == whole.len() as u64
        ));
    }

    #[test]
    fn parts_that_changed_places_are_found() {
        let part = PART_BYTES + CHECKSUM_BYTES;
        let header = header(&[&[2 * PART_BYTES as u64]]);
        let whole = image(&header);
        let first = whole.len() - CHECKSUM_BYTES - 2 * part;
        let mut turned = whole.clone();
        turned[first..first + part].copy_from_slice(&whole[first + part..first + 2 * part]);
        turned[first + part..first + 2 * part].copy_from_slice(&whole[first..first + part]);
        assert!(turned != whole);
        assert!(matches!(
            check(turned.as_slice()),
            Err(ImageError::Damaged { at }) if at == whole.len() as u64
        ));
    }

    #[test]
    fn what_is_no_image_and_what_is_of_another_format_are_told_apart() {
        for other in [&b""[..], b"holdfast", b"PK\x03\x04 and much more of it"] {
            assert!(matches!(check(other), Err(ImageError::NoImage)));
        }
        let later = b"holdfast image 3\n and what it may be";
        assert!(matches!(check(&later[..]), Err(ImageError::UnknownFormat)));
    }

    /// Files that exist must be read for ever.
    #[test]
    fn an_image_of_every_version_is_read() {
        let header = ImageHeader {
            cluster_id: "0123456789abcdef0123456789abcdef".into(),
            epoch: 3,
            saved_at_ms: 1_800_000_000_000,
            version: "0.1.0".into(),
            engine: "rocksdb 11.8.1".into(),
            shards: vec![ImageShard {
                revision: 5,
                last_applied: Some(LogId { term: 3, index: 7 }),
                log_time_ms: 1_800_000_000_001,
                files: vec![ImageFile {
                    name: "000007.sst".into(),
                    size_bytes: 3,
                }],
            }],
            may_be_behind: true,
            hash_tags: false,
        };
        let kept = crate::test_support::golden("client/image.1", &image(&header));
        assert_eq!(check(kept.as_slice()).unwrap(), header);

        let header = ImageHeader {
            hash_tags: true,
            ..header
        };
        let kept = crate::test_support::golden("client/image.2", &image(&header));
        assert!(kept.starts_with(b"holdfast image 2\n"));
        assert_eq!(check(kept.as_slice()).unwrap(), header);
    }
}
