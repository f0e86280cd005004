//! Reads and writes the backup image that `holdfast snapshot save` creates and `holdfastd restore`
//! loads. An image contains every shard, and can be verified without a cluster.
//!
//! ```text
//! header   "holdfast image 1\n" · header length (u32) · `ImageHeader` · XXH3 (u64) of these
//! files    in header order, each in parts of 512 KiB: bytes · XXH3 (u64) of the part
//! trailer  XXH3 (u64) of everything above
//! ```
//! Integers are big-endian. The format is sequential, so an image can pass through a pipe. The
//! checksums detect flipped bits, truncation and reordered parts. The files' contents are opaque to
//! this module.

use std::io::{self, Read, Seek, SeekFrom, Write};

use bytes::Bytes;
use prost::Message as _;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::{
    peer::{ImageFile, ImageHeader, ImageShard},
    v1,
};

/// Ends with the format version.
const MAGIC: &[u8] = b"holdfast image 1\n";
/// Format 2 has the same layout. It keeps older versions from restoring keys that hash tags placed.
const HASH_TAGS_MAGIC: &[u8] = b"holdfast image 2\n";
/// So has format 3, which keeps older versions from restoring keys that the rule `redis` placed, or
/// a shard map.
const FORMAT_3_MAGIC: &[u8] = b"holdfast image 3\n";
/// The prefix that all format versions share.
const MAGIC_PREFIX: &[u8] = b"holdfast image ";
/// The number of file bytes between two checksums.
pub const PART_BYTES: usize = 512 << 10;
const LINEAGE_DIGITS: usize = 16;
const CHECKSUM_BYTES: usize = 8;
/// Bounds the allocation for a corrupt length. A header lists at most a few thousand files.
const HEADER_BYTES_MAX: usize = 16 << 20;

/// An error from reading or unpacking an image.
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

/// Encodes an image incrementally.
pub struct ImageWriter {
    hasher: Xxh3,
}

impl ImageWriter {
    /// Creates a writer, and returns it with the image's first bytes.
    pub fn begin(header: &ImageHeader) -> (Self, Bytes) {
        let mut writer = Self {
            hasher: Xxh3::new(),
        };
        let length = u32::try_from(header.encoded_len()).unwrap_or(u32::MAX);
        let magic = if header.redis_slots || header.is_placed {
            FORMAT_3_MAGIC
        } else if header.hash_tags {
            HASH_TAGS_MAGIC
        } else {
            MAGIC
        };
        let prefix = [magic, &length.to_be_bytes(), &header.encode_to_vec()].concat();
        let prefix = writer.part(prefix);
        (writer, prefix)
    }

    /// Encodes the next part of a file. `data` must have [`PART_BYTES`] bytes, unless it is the
    /// file's last part.
    pub fn part(&mut self, mut data: Vec<u8>) -> Bytes {
        let checksum = xxh3_64(&data);
        data.extend(checksum.to_be_bytes());
        self.hasher.update(&data);
        data.into()
    }

    /// Returns the trailer, which completes the image.
    pub fn end(self) -> Bytes {
        Bytes::copy_from_slice(&self.hasher.digest().to_be_bytes())
    }
}

/// Returns the size of an image with this header.
pub fn size_bytes(header: &ImageHeader) -> u64 {
    let header_bytes = MAGIC.len() + 4 + header.encoded_len() + CHECKSUM_BYTES;
    let files = header.shards.iter().flat_map(|shard| &shard.files);
    // Saturates, because the header of a stream is read before the data that would bound it.
    files
        .map(encoded_bytes)
        .fold((header_bytes + CHECKSUM_BYTES) as u64, u64::saturating_add)
}

/// Returns the total size of a shard's files.
pub fn shard_bytes(shard: &ImageShard) -> u64 {
    let sizes = shard.files.iter().map(|file| file.size_bytes);
    sizes.fold(0, u64::saturating_add)
}

/// Describes an image as a source for the recovery of shards.
#[doc(hidden)]
pub fn describe(header: &ImageHeader) -> v1::RecoveryImage {
    let shards = header.shards.iter().map(|shard| v1::RecoveryImageShard {
        log_time_ms: shard.log_time_ms,
        size_bytes: shard_bytes(shard),
    });
    v1::RecoveryImage {
        engine: header.engine.clone(),
        slot_rule: header.slot_rule().name().to_owned(),
        shards: shards.collect(),
    }
}

/// Returns the part of a cluster's ID that a restore or recovery passes on: its last 16 digits.
pub fn lineage(cluster_id: &str) -> &str {
    let start = cluster_id.len().saturating_sub(LINEAGE_DIGITS);
    cluster_id.get(start..).unwrap_or(cluster_id)
}

/// Returns whether `image` is of the same cluster as `other`, or of a later one with the same lineage.
pub fn succeeds(image: &ImageHeader, other: &ImageHeader) -> bool {
    image.cluster_id == other.cluster_id
        || lineage(&image.cluster_id) == lineage(&other.cluster_id) && image.epoch > other.epoch
}

/// Returns the size of a file with its checksums.
fn encoded_bytes(file: &ImageFile) -> u64 {
    let parts = file.size_bytes.div_ceil(PART_BYTES as u64);
    file.size_bytes
        .saturating_add(parts * CHECKSUM_BYTES as u64)
}

/// A reader for an image whose header has been read and verified.
pub struct ImageReader<R> {
    input: HashingReader<R>,
    header: ImageHeader,
}

impl<R: Read> ImageReader<R> {
    pub fn open(input: R) -> Result<Self, ImageError> {
        let mut input = HashingReader {
            input,
            hasher: Xxh3::new(),
            at: 0,
        };
        let magic = match input.take(MAGIC.len()) {
            Err(ImageError::CutOff { .. }) => return Err(ImageError::NoImage),
            magic => magic?,
        };
        if ![MAGIC, HASH_TAGS_MAGIC, FORMAT_3_MAGIC].contains(&magic.as_slice()) {
            return Err(if magic.starts_with(MAGIC_PREFIX) {
                ImageError::UnknownFormat
            } else {
                ImageError::NoImage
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

    /// Reads the rest of the image, and writes each file to the writer that `create` returns for
    /// its shard and description. The files are verified only once this returns `Ok`.
    pub fn unpack<W: Write>(
        mut self,
        mut create: impl FnMut(usize, &ImageFile) -> io::Result<W>,
    ) -> Result<ImageHeader, ImageError> {
        for (shard, ImageShard { files, .. }) in self.header.shards.iter().enumerate() {
            for file in files {
                let mut out = create(shard, file).map_err(ImageError::Unwritable)?;
                let mut left = file.size_bytes;
                while left > 0 {
                    let size = left.min(PART_BYTES as u64);
                    // The cast is lossless, because `size` is at most `PART_BYTES`.
                    let part = self.input.take(size as usize)?;
                    self.input.check(xxh3_64(&part))?;
                    out.write_all(&part).map_err(ImageError::Unwritable)?;
                    left -= size;
                }
                out.flush().map_err(ImageError::Unwritable)?;
            }
        }
        let checksum = self.input.hasher.digest();
        self.input.check(checksum)?;
        self.input.expect_end()?;
        Ok(self.header)
    }
}

/// Reads the parts of a verified image in any order.
pub struct PartReader<R> {
    input: HashingReader<R>,
    header: ImageHeader,
    /// The offset of each file, by shard.
    starts: Vec<Vec<u64>>,
}

impl<R: Read + Seek> PartReader<R> {
    /// Verifies the whole image.
    pub fn open(mut input: R) -> Result<Self, ImageError> {
        let reader = ImageReader::open(&mut input)?;
        let mut at = reader.input.at;
        let header = reader.unpack(|_, _| Ok(io::sink()))?;
        let mut starts = Vec::new();
        for shard in &header.shards {
            let start = |file| {
                let end = at + encoded_bytes(file);
                std::mem::replace(&mut at, end)
            };
            starts.push(shard.files.iter().map(start).collect());
        }
        let hasher = Xxh3::new();
        Ok(Self {
            input: HashingReader { input, hasher, at },
            header,
            starts,
        })
    }

    pub fn header(&self) -> &ImageHeader {
        &self.header
    }

    /// Reads a part of a shard's file. An empty file has one empty part.
    ///
    /// # Panics
    /// If the header lists no such file.
    pub fn read(&mut self, shard: usize, file: usize, part: u64) -> Result<Vec<u8>, ImageError> {
        let size_bytes = self.header.shards[shard].files[file].size_bytes;
        let left = size_bytes.saturating_sub(part.saturating_mul(PART_BYTES as u64));
        if left == 0 {
            return Ok(Vec::new());
        }
        let at = self.starts[shard][file] + part * (PART_BYTES + CHECKSUM_BYTES) as u64;
        let sought = self.input.input.seek(SeekFrom::Start(at));
        self.input.at = sought.map_err(ImageError::Unreadable)?;
        let data = self.input.take(left.min(PART_BYTES as u64) as usize)?;
        self.input.check(xxh3_64(&data))?;
        Ok(data)
    }
}

/// Verifies a whole image and returns its header.
pub fn check(input: impl Read) -> Result<ImageHeader, ImageError> {
    ImageReader::open(input)?.unpack(|_, _| Ok(io::sink()))
}

/// Tracks the read offset, and hashes all bytes read for the trailer's checksum.
struct HashingReader<R> {
    input: R,
    hasher: Xxh3,
    at: u64,
}

impl<R: Read> HashingReader<R> {
    fn take(&mut self, bytes: usize) -> Result<Vec<u8>, ImageError> {
        let mut buffer = Vec::with_capacity(bytes);
        let read = (&mut self.input)
            .take(bytes as u64)
            .read_to_end(&mut buffer);
        self.at += read.map_err(ImageError::Unreadable)? as u64;
        if buffer.len() < bytes {
            return Err(ImageError::CutOff { at: self.at });
        }
        self.hasher.update(&buffer);
        Ok(buffer)
    }

    /// Reads a checksum, and fails unless it equals `expected`.
    fn check(&mut self, expected: u64) -> Result<(), ImageError> {
        if self.take(CHECKSUM_BYTES)? == expected.to_be_bytes() {
            Ok(())
        } else {
            Err(ImageError::Damaged { at: self.at })
        }
    }

    fn expect_end(mut self) -> Result<(), ImageError> {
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
        let (mut writer, prefix) = ImageWriter::begin(header);
        let mut image = prefix.to_vec();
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
    fn parts_are_read_in_any_order() {
        let header = header(&[&[3, 0], &[PART_BYTES as u64 + 5, 2]]);
        let (mut writer, begun) = ImageWriter::begin(&header);
        let parts = [vec![1; 3], vec![2; PART_BYTES], vec![3; 5], vec![4; 2]];
        let mut image = begun.to_vec();
        for part in &parts {
            image.extend(writer.part(part.clone()));
        }
        image.extend(writer.end());
        let mut reader = PartReader::open(io::Cursor::new(&image)).unwrap();
        assert_eq!(reader.read(1, 1, 0).unwrap(), parts[3]);
        assert_eq!(reader.read(1, 0, 1).unwrap(), parts[2]);
        assert_eq!(reader.read(0, 0, 0).unwrap(), parts[0]);
        assert!(reader.read(0, 1, 0).unwrap().is_empty());
        assert!(PartReader::open(io::Cursor::new(&image[..image.len() - 1])).is_err());
    }

    #[test]
    fn image_round_trips_with_predicted_size() {
        let header = header(&[&[0, 5], &[PART_BYTES as u64, PART_BYTES as u64 + 1]]);
        let image = image(&header);
        assert_eq!(image.len() as u64, size_bytes(&header));
        assert_eq!(check(image.as_slice()).unwrap(), header);

        let dir = tempfile::tempdir().unwrap();
        let path = |shard: usize, name: &str| dir.path().join(format!("{shard}-{name}"));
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
    fn corruption_is_detected() {
        let whole = image(&header(&[&[40], &[0, 3]]));
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut corrupt = whole.clone();
                corrupt[at] ^= 1 << bit;
                assert!(check(corrupt.as_slice()).is_err(), "bit {bit} of byte {at}");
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
    fn swapped_parts_are_detected() {
        let part = PART_BYTES + CHECKSUM_BYTES;
        let header = header(&[&[2 * PART_BYTES as u64]]);
        let whole = image(&header);
        let first = whole.len() - CHECKSUM_BYTES - 2 * part;
        let mut swapped = whole.clone();
        swapped[first..first + part].copy_from_slice(&whole[first + part..first + 2 * part]);
        swapped[first + part..first + 2 * part].copy_from_slice(&whole[first..first + part]);
        assert!(swapped != whole);
        assert!(matches!(
            check(swapped.as_slice()),
            Err(ImageError::Damaged { at }) if at == whole.len() as u64
        ));
    }

    #[test]
    fn unknown_format_differs_from_non_image() {
        for other in [&b""[..], b"holdfast", b"PK\x03\x04 and much more of it"] {
            assert!(matches!(check(other), Err(ImageError::NoImage)));
        }
        let later = b"holdfast image 4\n and its contents";
        assert!(matches!(check(&later[..]), Err(ImageError::UnknownFormat)));
    }

    /// Existing backups must stay readable.
    #[test]
    fn reads_images_of_every_version() {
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
                ..Default::default()
            }],
            may_be_behind: true,
            hash_tags: false,
            redis_slots: false,
            is_placed: false,
        };
        let stored = crate::test_support::golden("client/image.1", &image(&header));
        assert_eq!(check(stored.as_slice()).unwrap(), header);

        let header = ImageHeader {
            hash_tags: true,
            ..header
        };
        let stored = crate::test_support::golden("client/image.2", &image(&header));
        assert!(stored.starts_with(b"holdfast image 2\n"));
        assert_eq!(check(stored.as_slice()).unwrap(), header);

        let header = ImageHeader {
            redis_slots: true,
            ..header
        };
        let stored = crate::test_support::golden("client/image.3", &image(&header));
        assert!(stored.starts_with(b"holdfast image 3\n"));
        assert_eq!(check(stored.as_slice()).unwrap(), header);
    }
}
