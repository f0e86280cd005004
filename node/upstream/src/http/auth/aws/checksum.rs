//! Computes the checksums that S3 clients send with an upload.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512, digest};

/// Returns the value of `x-amz-checksum-<algorithm>`, or `None` if the algorithm is unknown.
pub(super) fn of(algorithm: &str, content: &[u8]) -> Option<String> {
    Some(match algorithm {
        "crc32" => {
            let mut crc = flate2::Crc::new();
            crc.update(content);
            STANDARD.encode(crc.sum().to_be_bytes())
        }
        "crc32c" => STANDARD.encode(&crc(0x82f6_3b78, 32, content).to_be_bytes()[4..]),
        "crc64nvme" => STANDARD.encode(crc(0x9a6c_9329_ac4b_c9b5, 64, content).to_be_bytes()),
        "sha1" => STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, content)),
        "sha256" => STANDARD.encode(digest(&SHA256, content)),
        "sha512" => STANDARD.encode(digest(&SHA512, content)),
        _ => return None,
    })
}

pub(super) fn sha256_hex(content: &[u8]) -> String {
    let hash = digest(&SHA256, content);
    hash.as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Computes a reflected CRC whose initial value and final mask are all ones.
fn crc(polynomial: u64, bits: u32, content: &[u8]) -> u64 {
    let table: [u64; 256] = std::array::from_fn(|byte| {
        (0..8).fold(byte as u64, |crc, _| (crc >> 1) ^ (polynomial * (crc & 1)))
    });
    let ones = u64::MAX >> (64 - bits);
    let step = |crc: u64, byte: &u8| (crc >> 8) ^ table[usize::from(crc as u8 ^ byte)];
    content.iter().fold(ones, step) ^ ones
}
