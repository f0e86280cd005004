//! Fuzzes the reader of write-ahead files.

use std::ops::Range;

use holdfast_proto::fuzz::first_line;

use super::{
    BLOCK_BYTES, HEADER_BYTES, SECTOR_BYTES, WalTail, checksum_of, matches_prefix, read_tail,
};

/// Reads a write-ahead file, and returns whether it is whole.
///
/// If the first line is a fault and a position (`cut N`, `zero N` or `flip N`), the file is written
/// from the other lines, one record each, and then damaged. Any other input is the file itself.
pub fn wal(input: &[u8]) -> bool {
    let (fault, records) = first_line(input);
    let fault = String::from_utf8_lossy(fault);
    let Some((fault, Ok(position))) = fault
        .split_once(' ')
        .map(|(fault, position)| (fault, position.parse::<usize>()))
    else {
        return matches!(read(input), WalTail::Whole);
    };
    let (intact, fragments) = write(records);
    let (mut file, position) = (intact.clone(), position.min(intact.len()));
    match (fault, file.get_mut(position)) {
        ("flip", Some(byte)) => *byte ^= 1 << (position % 8),
        ("zero", Some(_)) => file[position / SECTOR_BYTES * SECTOR_BYTES..].fill(0),
        _ => file.truncate(position),
    }

    let is_kept = |range: &Range<usize>| file.get(range.clone()) == intact.get(range.clone());
    let first_change = file
        .iter()
        .zip(&intact)
        .position(|(one, other)| one != other);
    let first_change = first_change.unwrap_or(file.len());
    let good = fragments.partition_point(|fragment| fragment.end <= first_change);
    let good_end = fragments[..good].last().map_or(0, |last| last.end);
    let next_start = fragments.get(good).map_or(good_end, |next| next.start);
    let tail = read(&file);
    let (WalTail::Torn { at } | WalTail::Damaged { at, .. }) = tail else {
        let is_blank = file[good_end..].iter().all(|byte| *byte == 0);
        assert!(is_blank, "damage at byte {first_change} passed");
        return true;
    };
    let at = at as usize;
    assert!(file != intact, "an intact file was refused at byte {at}");
    assert!([good_end, next_start].contains(&at), "byte {at} is wrong");
    if let WalTail::Damaged { what, .. } = tail {
        let is_crash = fault != "flip" && !has_checksum_collision(&file[at..]);
        assert!(!is_crash, "a torn write was taken for damage: {what}");
    } else {
        let loses_data = fragments[good..].iter().any(is_kept);
        assert!(!loses_data, "truncation would discard a good fragment");
    }
    false
}

/// Reads a file, and checks that it is whole once it is truncated where the reader says.
fn read(file: &[u8]) -> WalTail {
    let read = |bytes| read_tail(bytes).expect("a slice can be read");
    let tail = read(file);
    if let WalTail::Torn { at } | WalTail::Damaged { at, .. } = tail {
        assert!(matches!(read(&file[..at as usize]), WalTail::Whole));
    }
    tail
}

/// Writes each line as a record, as RocksDB does. Returns the file and its fragments.
fn write(lines: &[u8]) -> (Vec<u8>, Vec<Range<usize>>) {
    let (mut file, mut fragments) = (Vec::new(), Vec::new());
    for mut rest in lines.split(|byte| *byte == b'\n') {
        for index in 0.. {
            if BLOCK_BYTES - file.len() % BLOCK_BYTES < HEADER_BYTES {
                file.resize(file.len().next_multiple_of(BLOCK_BYTES), 0);
            }
            let start = file.len();
            let room = BLOCK_BYTES - start % BLOCK_BYTES - HEADER_BYTES;
            let payload;
            (payload, rest) = rest.split_at(rest.len().min(room));
            let kind = match (index, rest) {
                (0, []) => 1,
                (0, _) => 2,
                (_, []) => 4,
                _ => 3,
            };
            file.extend(checksum_of(kind, payload).to_le_bytes());
            file.extend((payload.len() as u16).to_le_bytes());
            file.push(kind);
            file.extend_from_slice(payload);
            fragments.push(start..file.len());
            if rest.is_empty() {
                break;
            }
        }
    }
    (file, fragments)
}

/// Returns whether what is left of a torn fragment happens to have the checksum of all of it. No
/// reader can tell that from a damaged length, and millions of runs make it likely.
fn has_checksum_collision(fragment: &[u8]) -> bool {
    let [c0, c1, c2, c3, _, _, kind, ref payload @ ..] = *fragment else {
        return false;
    };
    matches_prefix(kind, payload, u32::from_le_bytes([c0, c1, c2, c3]))
}

#[cfg(test)]
mod tests {
    #[test]
    fn wal_seeds() {
        holdfast_proto::fuzz::replay("wal", super::wal);
    }
}
