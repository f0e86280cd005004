//! The file `log/SYNCED`, a separate record of each shard's last synced position. A log that opens
//! with less has lost acknowledged writes, which stays recorded until the shard recovers.
//!
//! ```text
//! slot 0 at 0, slot 1 at 64 KiB, written alternately; the newest intact one is used
//! slot   checksum u64 · format u8 · serial u64 · shards u32 · shard…      integers little-endian
//! shard  number u32 · sequence u64 · last index u64 · lost u64 · vote's length u8 · vote, 64 bytes
//! ```
//! `sequence` is RocksDB's sequence number for the shard's last synced change. It increases even
//! across truncations and purges, so one comparison at startup detects a loss. The file is written
//! after each log sync and before the acknowledgement, but synced only periodically
//! ([`SyncedFile::handle`]): a kill loses nothing, and a power loss leaves an older, still valid
//! record. It is never ahead of the log, so it never reports a false loss. A lost vote is restored
//! from here, because a node that forgot its vote could vote twice in a term.
//!
//! A power loss can tear every unsynced slot that spans sectors. Such slots therefore alternate only
//! after a sync, so that one is always intact.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use holdfast_proto::ShardId;
use xxhash_rust::xxh3::xxh3_64;

use crate::storage::{DAMAGE_REMEDY, LostWrites, durable, invalid_data};

pub(super) const FILE: &str = "SYNCED";
const FORMAT: u8 = 1;
const SLOT_BYTES: u64 = 64 << 10;
/// The disk's atomic write unit.
const SECTOR_BYTES: usize = 512;
const HEAD_BYTES: usize = 21;
const SHARD_BYTES: usize = 93;
const VOTE_BYTES_MAX: usize = 64;
/// Encodes an absent index.
const NONE: u64 = u64::MAX;

pub(super) struct SyncedFile {
    file: File,
    path: PathBuf,
    /// Its parity selects the slot.
    serial: u64,
    /// The last serial that is known to be durable.
    durable_serial: u64,
    shards: BTreeMap<ShardId, SyncedMark>,
}

/// The changes to one shard that a sync made durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SyncedChange {
    pub(super) last_index: Option<u64>,
    /// The vote's record, if it changed.
    pub(super) vote: Option<Bytes>,
}

/// One shard's record in the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct SyncedMark {
    sequence: u64,
    last_index: Option<u64>,
    vote: Bytes,
    /// The last index that was acknowledged when a loss was found.
    lost: Option<u64>,
}

impl SyncedFile {
    pub(super) fn exists(directory: &Path) -> io::Result<bool> {
        durable::exists(&directory.join(FILE))
    }

    /// Creates the file atomically, recording that `shards` are durable up to `sequence`.
    pub(super) fn create(
        directory: &Path,
        sequence: u64,
        shards: impl IntoIterator<Item = (ShardId, SyncedChange)>,
    ) -> io::Result<()> {
        let mut marks = BTreeMap::new();
        advance_marks(&mut marks, sequence, shards)?;
        // Both slots are allocated now, so that later writes need no free space.
        let mut slots = encode(0, &marks);
        slots.resize(2 * SLOT_BYTES as usize, 0);
        durable::replace_file(&directory.join(FILE), &slots)
    }

    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        let path = directory.join(FILE);
        let file = File::options().read(true).write(true).open(&path);
        let file = file.map_err(|error| durable::named(error, "open", &path))?;
        let (serial, shards) = newest(&file)
            .map_err(|error| durable::named(error, "read", &path))?
            .ok_or_else(|| {
                let message = format!(
                    "{} is damaged, so acknowledged writes cannot be verified. {DAMAGE_REMEDY}",
                    path.display()
                );
                invalid_data(message)
            })?;
        let mut opened = Self {
            file,
            path,
            serial,
            durable_serial: 0,
            shards,
        };
        // A killed process leaves its last slot unsynced.
        opened.sync()?;
        Ok(opened)
    }

    /// Compares the file with the log's last `sequence`, and durably records any loss before new
    /// writes can hide it. Returns the votes of the affected shards, which the caller must rewrite.
    pub(super) fn compare(&mut self, sequence: u64) -> io::Result<Vec<(ShardId, Bytes)>> {
        let mut votes = Vec::new();
        for (shard, mark) in &mut self.shards {
            if mark.sequence > sequence {
                mark.lost = mark.lost.max(Some(mark.last_index.unwrap_or(0)));
                votes.push((*shard, mark.vote.clone()));
            }
        }
        if !votes.is_empty() {
            self.write()?;
            self.sync()?;
        }
        votes.retain(|(_, vote)| !vote.is_empty());
        Ok(votes)
    }

    /// Records that these shards' changes up to `sequence` are durable.
    pub(super) fn advance(
        &mut self,
        sequence: u64,
        changed: impl IntoIterator<Item = (ShardId, SyncedChange)>,
    ) -> io::Result<()> {
        advance_marks(&mut self.shards, sequence, changed)?;
        self.write()
    }

    /// Returns the sequence number of the last recorded sync.
    pub(super) fn sequence(&self) -> u64 {
        let sequences = self.shards.values().map(|mark| mark.sequence);
        sequences.max().unwrap_or(0)
    }

    pub(super) fn lost(&self, shard: ShardId) -> Option<LostWrites> {
        let acknowledged = self.shards.get(&shard)?.lost?;
        Some(LostWrites { acknowledged })
    }

    /// Durably clears a shard's loss, once the writes are recovered or no longer matter.
    pub(super) fn clear_lost(&mut self, shard: ShardId) -> io::Result<()> {
        match self.shards.get_mut(&shard) {
            Some(mark) if mark.lost.is_some() => mark.lost = None,
            _ => return Ok(()),
        }
        self.write()?;
        self.sync()
    }

    /// Returns a handle for syncing the file without blocking the writer, and the serial to pass to
    /// [`SyncedFile::mark_durable`] afterwards.
    pub(super) fn handle(&self) -> io::Result<(File, u64)> {
        Ok((self.file.try_clone()?, self.serial))
    }

    pub(super) fn mark_durable(&mut self, serial: u64) {
        self.durable_serial = serial;
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file
            .sync_data()
            .map_err(|error| durable::named(error, "sync", &self.path))?;
        self.mark_durable(self.serial);
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        let can_tear = HEAD_BYTES + self.shards.len() * SHARD_BYTES > SECTOR_BYTES;
        let keeps_slot = can_tear && self.durable_serial != self.serial;
        self.serial += if keeps_slot { 2 } else { 1 };
        let slot = encode(self.serial, &self.shards);
        self.file
            .write_all_at(&slot, (self.serial % 2) * SLOT_BYTES)
            .map_err(|error| durable::named(error, "write", &self.path))
    }
}

fn advance_marks(
    marks: &mut BTreeMap<ShardId, SyncedMark>,
    sequence: u64,
    changed: impl IntoIterator<Item = (ShardId, SyncedChange)>,
) -> io::Result<()> {
    for (shard, SyncedChange { last_index, vote }) in changed {
        let mark = marks.entry(shard).or_default();
        mark.sequence = sequence;
        mark.last_index = last_index;
        if let Some(vote) = vote {
            if vote.len() > VOTE_BYTES_MAX {
                return Err(io::Error::other("the vote record exceeds its size limit"));
            }
            mark.vote = vote;
        }
    }
    Ok(())
}

fn encode(serial: u64, shards: &BTreeMap<ShardId, SyncedMark>) -> Vec<u8> {
    let mut slot = vec![0; 8];
    slot.push(FORMAT);
    slot.extend(serial.to_le_bytes());
    slot.extend(
        u32::try_from(shards.len())
            .unwrap_or(u32::MAX)
            .to_le_bytes(),
    );
    for (shard, mark) in shards {
        slot.extend(shard.to_le_bytes());
        slot.extend(mark.sequence.to_le_bytes());
        slot.extend(mark.last_index.unwrap_or(NONE).to_le_bytes());
        slot.extend(mark.lost.unwrap_or(NONE).to_le_bytes());
        let vote = &mark.vote;
        slot.push(u8::try_from(vote.len()).unwrap_or(0));
        slot.extend(vote);
        slot.resize(slot.len() + VOTE_BYTES_MAX - vote.len(), 0);
    }
    let checksum = xxh3_64(&slot[8..]).to_le_bytes();
    slot[..8].copy_from_slice(&checksum);
    slot
}

type Slot = (u64, BTreeMap<ShardId, SyncedMark>);

/// Returns the newest intact slot, if any.
fn newest(file: &File) -> io::Result<Option<Slot>> {
    let mut slots = Vec::new();
    for number in 0..2 {
        let mut slot = vec![0; SLOT_BYTES as usize];
        match file.read_exact_at(&mut slot, number * SLOT_BYTES) {
            Ok(()) => slots.extend(decode(&slot)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) => return Err(error),
        }
    }
    Ok(slots.into_iter().max_by_key(|(serial, _)| *serial))
}

fn decode(slot: &[u8]) -> Option<Slot> {
    let count = usize::try_from(u32::from_le_bytes(*slot[17..].first_chunk()?)).ok()?;
    let length = count.checked_mul(SHARD_BYTES)?.checked_add(HEAD_BYTES)?;
    let whole = slot.get(..length)?;
    let checksum = u64::from_le_bytes(*whole.first_chunk()?);
    if whole[8] != FORMAT || checksum != xxh3_64(&whole[8..]) {
        return None;
    }
    let index = |number: u64| (number != NONE).then_some(number);
    let number = |at: &[u8]| Some(u64::from_le_bytes(*at.first_chunk()?));
    let (shards, _) = whole[HEAD_BYTES..].as_chunks::<SHARD_BYTES>();
    let shards = shards.iter().map(|shard| {
        let vote = shard[29..].get(..usize::from(shard[28]))?;
        let mark = SyncedMark {
            sequence: number(&shard[4..])?,
            last_index: index(number(&shard[12..])?),
            vote: Bytes::copy_from_slice(vote),
            lost: index(number(&shard[20..])?),
        };
        Some((u32::from_le_bytes(*shard.first_chunk()?), mark))
    });
    Some((number(&whole[9..])?, shards.collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::test_support::golden;

    fn created(home: &Path) -> SyncedFile {
        SyncedFile::create(home, 0, []).unwrap();
        reopened(home)
    }

    fn reopened(home: &Path) -> SyncedFile {
        SyncedFile::open(home).unwrap()
    }

    fn at(last_index: u64) -> SyncedChange {
        SyncedChange {
            last_index: Some(last_index),
            vote: None,
        }
    }

    #[test]
    fn lost_writes_are_reported_until_cleared() {
        let home = tempfile::tempdir().unwrap();
        let mut synced = created(home.path());
        let vote = Bytes::from_static(b"a vote");
        let voted = SyncedChange {
            vote: Some(vote.clone()),
            ..at(6)
        };
        synced.advance(10, [(0, at(4)), (1, voted)]).unwrap();
        synced.advance(12, [(1, at(7))]).unwrap();

        let mut synced = reopened(home.path());
        assert_eq!(synced.compare(12).unwrap(), []);
        assert_eq!(
            (synced.lost(0), synced.lost(1)),
            (None, None),
            "all is there"
        );
        let mut synced = reopened(home.path());
        assert_eq!(synced.compare(11).unwrap(), [(1, vote)]);
        assert_eq!(synced.lost(0), None, "the other shard lost nothing");
        assert_eq!(synced.lost(1), Some(LostWrites { acknowledged: 7 }));

        synced.advance(20, [(1, at(3))]).unwrap();
        let mut synced = reopened(home.path());
        assert_eq!(synced.compare(20).unwrap(), []);
        assert_eq!(
            synced.lost(1),
            Some(LostWrites { acknowledged: 7 }),
            "writes do not hide it"
        );
        synced.clear_lost(1).unwrap();
        assert_eq!(reopened(home.path()).lost(1), None);
    }

    #[test]
    fn a_mark_of_every_version_is_read() {
        let mark = SyncedMark {
            sequence: 12,
            last_index: Some(7),
            vote: Bytes::from_static(b"a vote"),
            lost: Some(9),
        };
        let shards = BTreeMap::from([(0, SyncedMark::default()), (1, mark)]);
        let kept = golden("log/synced.1", &encode(3, &shards));
        assert_eq!(decode(&kept), Some((3, shards)));
    }

    #[test]
    fn large_slot_stays_intact_until_the_other_is_synced() {
        let home = tempfile::tempdir().unwrap();
        let mut synced = created(home.path());
        for sequence in 1..=5 {
            let changes = (0..8).map(|shard| (shard, at(sequence)));
            synced.advance(sequence, changes).unwrap();
            if sequence == 2 {
                synced.sync().unwrap();
            }
        }
        assert_eq!(reopened(home.path()).sequence(), 5);

        let newest = (synced.serial % 2) * SLOT_BYTES;
        synced.file.write_all_at(&[0xFF; 30], newest).unwrap();
        assert_eq!(reopened(home.path()).sequence(), 2);
    }

    #[test]
    fn a_torn_slot_leaves_the_one_before() {
        let home = tempfile::tempdir().unwrap();
        let mut synced = created(home.path());
        synced.advance(10, [(0, at(1))]).unwrap();
        synced.advance(11, [(0, at(2))]).unwrap();
        let newest = (synced.serial % 2) * SLOT_BYTES;
        synced.file.write_all_at(&[0xFF; 30], newest).unwrap();

        let mut synced = reopened(home.path());
        synced.compare(9).unwrap();
        assert_eq!(synced.lost(0), Some(LostWrites { acknowledged: 1 }));

        synced.file.write_all_at(&[0xFF; 30], 0).unwrap();
        synced.file.write_all_at(&[0xFF; 30], SLOT_BYTES).unwrap();
        let error = SyncedFile::open(home.path()).map(|_| ()).unwrap_err();
        assert!(error.to_string().contains("damaged"), "{error}");
    }
}
