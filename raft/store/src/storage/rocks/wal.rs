//! Checks the log's write-ahead files before RocksDB replays them, to distinguish a torn write from
//! corruption. RocksDB treats anything unreadable in the last 32 KiB as torn, and silently drops
//! it.
//!
//! ```text
//! file      blocks of 32 KiB, each padded with zeros where no header fits
//! fragment  checksum u32 LE (CRC-32C of type and payload, masked) · length u16 LE · type u8 · payload; never spans blocks
//! ```
//! The bytes after the last good fragment decide. A crash leaves nothing, zeros, or a fragment cut
//! off by the end of the file or by a zeroed sector. The file is then truncated to its last good
//! fragment, because RocksDB treats some of these as corruption. Anything else is corruption,
//! including a fragment that looks cut off but whose checksum matches a shorter payload: its length
//! is corrupt. `synced.rs` detects whether the discarded data had been acknowledged.
//!
//! Pages of an unsynced write reach the disk in any order, so a power loss can leave anything after
//! the last sync. Damage there, in the last file that was written to, is cut off as well.

#[cfg(any(test, fuzzing))]
#[allow(unreachable_pub, reason = "exported only to the fuzz target")]
pub mod fuzz;

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use crc32c::{crc32c, crc32c_append};

use crate::storage::{DAMAGE_REMEDY, durable, invalid_data};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// The disk's atomic write unit. Unwritten data reads as zeros from a sector boundary on.
const SECTOR_BYTES: usize = 512;

/// RocksDB's fragment types: full, first, middle, last; compression type; timestamp sizes;
/// information on the previous WAL.
const TYPES: [u8; 7] = [1, 2, 3, 4, 9, 10, 130];

/// Truncates torn write-ahead files to their last good fragment, and fails with `InvalidData` if one
/// is damaged. `synced_is_intact` tells whether every synced record precedes the damage.
pub(super) fn truncate_torn(
    directory: &Path,
    synced_is_intact: impl Fn() -> bool,
) -> io::Result<()> {
    let files = written_files(directory)?;
    for path in &files {
        let tail = File::open(path).and_then(read_tail);
        let whole_bytes = match tail.map_err(|error| durable::named(error, "read", path))? {
            WalTail::Whole => continue,
            WalTail::Torn { at } => at,
            WalTail::Damaged { at, .. } if Some(path) == files.last() && synced_is_intact() => at,
            WalTail::Damaged { at, what } => {
                let message = format!(
                    "{} is damaged at byte {at}: {what}. Acknowledged writes may be lost. {DAMAGE_REMEDY}",
                    path.display(),
                );
                return Err(invalid_data(message));
            }
        };
        tracing::warn!(target: "holdfast_raft::storage::rocks::wal", file = %path.display(), whole_bytes, "discarding a write at the end of the log that was torn by a crash");
        let file = File::options().write(true).open(path);
        file.and_then(|file| file.set_len(whole_bytes).and_then(|()| file.sync_all()))
            .map_err(|error| durable::named(error, "cut", path))?;
        holdfast_runtime::failpoint!("log.tail_truncated");
    }
    Ok(())
}

/// Lists the write-ahead files that are not empty, oldest first.
fn written_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for file in fs::read_dir(directory).map_err(|error| durable::named(error, "list", directory))? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "log")
            && path.metadata()?.len() > 0
        {
            files.push(path);
        }
    }
    // File numbers are padded to six digits and can outgrow them.
    files.sort_by_key(|path| (path.as_os_str().len(), path.clone()));
    Ok(files)
}

/// The state of a file after its last good fragment, which ends at byte `at`.
enum WalTail {
    Whole,
    Torn { at: u64 },
    Damaged { at: u64, what: &'static str },
}

fn read_tail(mut file: impl Read) -> io::Result<WalTail> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let (mut offset, mut tail, mut end) = (0u64, WalTail::Whole, None);
    loop {
        block.clear();
        let mut part = Read::by_ref(&mut file).take(BLOCK_BYTES as u64);
        if part.read_to_end(&mut block)? == 0 {
            return Ok(tail);
        }
        if let Some(at) = end {
            if let Err(WalDamage { what, .. }) = zeros_from(&block, 0) {
                return Ok(WalTail::Damaged { at, what });
            }
            continue;
        }
        match check_block(&block) {
            Ok(BlockEnd::Whole) => offset += block.len() as u64,
            Ok(BlockEnd::CutOff { at }) => {
                let at = offset + at as u64;
                (tail, end) = (WalTail::Torn { at }, Some(at));
            }
            Err(WalDamage { at, what }) => {
                let at = offset + at as u64;
                return Ok(WalTail::Damaged { at, what });
            }
        }
    }
}

/// How the valid part of a block ends. Only zeros may follow `CutOff`.
#[derive(Debug, PartialEq, Eq)]
enum BlockEnd {
    Whole,
    CutOff { at: usize },
}

#[derive(Debug, PartialEq, Eq)]
struct WalDamage {
    at: usize,
    what: &'static str,
}

fn check_block(block: &[u8]) -> Result<BlockEnd, WalDamage> {
    let mut at = 0;
    loop {
        let rest = &block[at..];
        let Some((header, payload)) = rest.split_first_chunk::<HEADER_BYTES>() else {
            return match block.len() {
                // No header fits, so the rest of the block is zero padding.
                BLOCK_BYTES => zeros_from(block, at).map(|()| BlockEnd::Whole),
                _ if rest.is_empty() => Ok(BlockEnd::Whole),
                _ => Ok(BlockEnd::CutOff { at }),
            };
        };
        match check_fragment(at, header, payload) {
            Fragment::Good { length } => at += HEADER_BYTES + length,
            Fragment::CutOff => return Ok(BlockEnd::CutOff { at }),
            Fragment::Damaged(what) => return Err(WalDamage { at, what }),
        }
    }
}

enum Fragment {
    Good { length: usize },
    CutOff,
    Damaged(&'static str),
}

/// Checks the fragment at offset `at`. `payload` is the rest of the block after the header.
fn check_fragment(at: usize, header: &[u8; HEADER_BYTES], payload: &[u8]) -> Fragment {
    let begin = at + HEADER_BYTES;
    let [c0, c1, c2, c3, l0, l1, kind] = *header;
    let (checksum, length) = (
        u32::from_le_bytes([c0, c1, c2, c3]),
        usize::from(u16::from_le_bytes([l0, l1])),
    );
    let written = payload.len() - payload.iter().rev().take_while(|byte| **byte == 0).count();
    // Even a tail of only zeros must go: RocksDB refuses one that follows the first part of a record.
    if kind == 0 && written == 0 {
        return Fragment::CutOff;
    }
    if !TYPES.contains(&kind) {
        return Fragment::Damaged("unknown record type");
    }
    if begin + length > BLOCK_BYTES {
        return Fragment::Damaged("a record is longer than its block");
    }
    if let Some(whole) = payload.get(..length) {
        if checksum_of(kind, whole) == checksum {
            return Fragment::Good { length };
        }
        let last_sector = (begin + length).saturating_sub(1) / SECTOR_BYTES * SECTOR_BYTES;
        if begin + written > last_sector {
            return Fragment::Damaged("a record's checksum does not match");
        }
    }
    if matches_prefix(kind, payload, checksum) {
        return Fragment::Damaged("a record's length is invalid");
    }
    Fragment::CutOff
}

fn checksum_of(kind: u8, payload: &[u8]) -> u32 {
    masked(crc32c_append(crc32c(&[kind]), payload))
}

/// Returns whether `checksum` matches any prefix of the payload, including the empty one.
fn matches_prefix(kind: u8, payload: &[u8], checksum: u32) -> bool {
    let mut crc = crc32c(&[kind]);
    masked(crc) == checksum
        || payload.iter().any(|&byte| {
            crc = crc32c_append(crc, &[byte]);
            masked(crc) == checksum
        })
}

/// Masks a CRC as RocksDB does before storing it: a CRC over data that embeds CRCs is weak.
fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xA282_EAD8)
}

fn zeros_from(block: &[u8], at: usize) -> Result<(), WalDamage> {
    if block[at..].iter().all(|byte| *byte == 0) {
        return Ok(());
    }
    let what = "unexpected data after the last record";
    Err(WalDamage { at, what })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fragment(kind: u8, payload: &[u8]) -> Vec<u8> {
        let length = u16::try_from(payload.len()).expect("fits");
        let checksum = checksum_of(kind, payload).to_le_bytes();
        [&checksum[..], &length.to_le_bytes(), &[kind], payload].concat()
    }

    /// Two fragments, and where the second begins.
    fn two() -> (Vec<u8>, usize) {
        let first = fragment(1, b"the first");
        let at = first.len();
        ([first, fragment(1, &[7; 300])].concat(), at)
    }

    #[test]
    fn checksum_is_masked_crc32c() {
        // Unmasked, these are 0xE306_9283, 0x8A91_36AA and 0x62A8_AB43.
        assert_eq!(checksum_of(b'1', b"23456789"), 0xC78A_B0E5);
        assert_eq!(checksum_of(0, &[0; 31]), 0x0FD7_FFFA);
        assert_eq!(checksum_of(0xFF, &[0xFF; 31]), 0xF909_B029);
    }

    #[test]
    fn a_block_that_was_written_whole_is_good() {
        let (good, _) = two();
        assert_eq!(check_block(&good), Ok(BlockEnd::Whole));
        let full = fragment(2, &vec![9; BLOCK_BYTES - HEADER_BYTES]);
        assert_eq!(check_block(&full), Ok(BlockEnd::Whole));
        let trailer = [
            fragment(1, &vec![9; BLOCK_BYTES - HEADER_BYTES - 3]),
            vec![0; 3],
        ]
        .concat();
        assert_eq!(check_block(&trailer), Ok(BlockEnd::Whole));
    }

    #[test]
    fn truncation_at_any_offset_is_torn() {
        let (good, at) = two();
        for end in at + 1..good.len() {
            let cut = &good[..end];
            assert_eq!(
                check_block(cut),
                Ok(BlockEnd::CutOff { at }),
                "cut at {end}"
            );
        }
        let zeros = [&good[..], &[0; 1000]].concat();
        assert_eq!(check_block(&zeros), Ok(BlockEnd::CutOff { at: good.len() }));
    }

    #[test]
    fn sectors_that_were_not_written_are_torn_and_zeros_of_the_record_are_not() {
        let (mut good, _) = two();
        let at = good.len();
        let ends_in_zeros = [vec![7; 3000], vec![0; 100]].concat();
        good.extend(fragment(1, &ends_in_zeros));
        assert_eq!(check_block(&good), Ok(BlockEnd::Whole));
        for sector in 1..=good.len() / SECTOR_BYTES {
            let mut torn = good.clone();
            torn[sector * SECTOR_BYTES..].fill(0);
            assert_eq!(
                check_block(&torn),
                Ok(BlockEnd::CutOff { at }),
                "sector {sector}"
            );
        }
        good[at + 100] ^= 1;
        assert!(check_block(&good).is_err());
    }

    #[test]
    fn one_flipped_bit_anywhere_is_damage() {
        let (good, _) = two();
        for bit in 0..good.len() * 8 {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(check_block(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn something_after_the_end_is_damage() {
        let (good, _) = two();
        let late = [&good[..], &[0; 1000], b"x"].concat();
        assert!(check_block(&late).is_err());
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("000001.log");
        fs::write(&path, [&good[..], &[0; 2 * BLOCK_BYTES], b"x"].concat()).unwrap();
        let error = truncate_torn(home.path(), || false).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().contains("damaged at byte"), "{error}");
    }

    #[test]
    fn record_whose_second_block_is_unwritten_does_not_prevent_opening() {
        let home = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.set_wal_recovery_mode(rocksdb::DBRecoveryMode::TolerateCorruptedTailRecords);
        let db = rocksdb::DB::open(&options, home.path()).unwrap();
        db.put("synced", "value").unwrap();
        db.put("torn", vec![7; BLOCK_BYTES]).unwrap();
        drop(db);
        let path = written_files(home.path()).unwrap().remove(0);
        let mut bytes = fs::read(&path).unwrap();
        bytes[BLOCK_BYTES..].fill(0);
        fs::write(&path, bytes).unwrap();

        truncate_torn(home.path(), || false).unwrap();
        let db = rocksdb::DB::open(&options, home.path()).unwrap();
        assert_eq!(db.get("synced").unwrap().unwrap(), b"value");
        assert_eq!(db.get("torn").unwrap(), None);
    }

    #[test]
    fn torn_file_truncates_to_last_whole_record() {
        let (good, at) = two();
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("000001.log");
        fs::write(&path, &good[..at + 50]).unwrap();
        truncate_torn(home.path(), || false).unwrap();
        assert_eq!(fs::read(&path).unwrap(), &good[..at]);
    }
}
