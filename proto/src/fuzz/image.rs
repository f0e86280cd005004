//! Fuzzes the reader of snapshot images.

use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    image::{PART_BYTES, check, size_bytes},
    peer::ImageHeader,
};

/// The limit on generated file data. If a header declares more, the files are omitted.
const FILE_BYTES_MAX: u64 = PART_BYTES as u64 + 4096;

/// Reads the input as an image. A fuzzer cannot guess checksums, so the input is also the header
/// of a correct image, which must be read back and must not pass once it is damaged.
pub fn image(input: &[u8]) -> bool {
    let is_image = check(input).is_ok();
    let header = ImageHeader::decode(input).ok();
    let shards = header.iter().flat_map(|header| &header.shards);
    let files = shards.flat_map(|shard| &shard.files);
    let sizes: Vec<u64> = files.map(|file| file.size_bytes).collect();
    let has_files = sizes.iter().copied().fold(0, u64::saturating_add) <= FILE_BYTES_MAX;
    let mut image = write(input, if has_files { &sizes } else { &[] });

    let read = check(image.as_slice()).ok();
    assert_eq!(read.as_ref(), header.as_ref().filter(|_| has_files));
    let Some(header) = header else {
        return is_image;
    };
    let declared = size_bytes(&header);
    if !has_files {
        assert!(declared > FILE_BYTES_MAX);
        return false;
    }
    if header.encoded_len() == input.len() {
        assert_eq!(declared, image.len() as u64);
    }

    let hash = xxh3_64(input);
    let at = (hash % image.len() as u64) as usize;
    assert!(check(&image[..at]).is_err(), "a cut at byte {at} passed");
    image[at] ^= 1 << (hash >> 61);
    assert!(check(&image[..]).is_err(), "a flip in byte {at} passed");
    true
}

/// Writes an image without `ImageWriter`, which takes only well-formed headers.
fn write(header: &[u8], file_sizes: &[u64]) -> Vec<u8> {
    let with_checksum = |mut bytes: Vec<u8>| {
        bytes.extend(xxh3_64(&bytes).to_be_bytes());
        bytes
    };
    let length = (header.len() as u32).to_be_bytes();
    let mut image = with_checksum([&b"holdfast image 1\n"[..], &length, header].concat());
    for &size in file_sizes {
        for part in vec![size as u8; size as usize].chunks(PART_BYTES) {
            image.extend(with_checksum(part.to_vec()));
        }
    }
    with_checksum(image)
}
