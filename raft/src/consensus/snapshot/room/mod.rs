//! Finds disk space for incoming snapshots. If one does not fit beside the state that it replaces, the
//! node gives up as little as makes it fit, in this order:
//!
//! 1. the copies of diverged states;
//! 2. the shard's own state, which the snapshot supersedes;
//! 3. the data of earlier epochs, but only while another member holds the cluster's data. If just one
//!    does, only the waiting member with the lowest ID goes ahead, so that the rest keep their epochs.
//!
//! It gives up nothing if the snapshot would still not fit, or while another one takes up space.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::peer::SnapshotHeader;
use parking_lot::Mutex;

use super::SnapshotError;
use crate::{
    runtime::task,
    state::{InstallMode, State},
    storage::{
        Stores,
        copies::{self, HolderCount, KeptCopies},
        space::{DATABASE_BYTES, DiskSpace},
    },
};

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The wait for space must end well before the sender takes the transfer for stalled.
const ATTEMPTS: u32 = 100;
/// An epoch is deleted only after this many attempts without space, because a file system may free the
/// blocks of deleted files late.
const ATTEMPTS_PER_EPOCH: u32 = 30;
/// With fewer other members that hold the data, an epoch may be all that survives the loss of one.
const HOLDERS_MIN: usize = 2;

/// The space for a node's incoming snapshots.
pub(super) struct SnapshotRoom {
    stores: Stores,
    space: Arc<DiskSpace>,
    reserved_bytes: Arc<AtomicU64>,
    deciding: Mutex<()>,
}

/// The space of one snapshot, which is reserved until this is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) bytes: u64,
    total: Arc<AtomicU64>,
}

/// What the header announces.
#[derive(Clone, Copy)]
struct Incoming {
    bytes: u64,
    index: u64,
    mode: InstallMode,
}

enum Attempt {
    Reserved(Reservation),
    /// Space is about to be freed. The error applies if that takes too long.
    Pending(SnapshotError),
}

impl SnapshotRoom {
    pub(super) fn new(stores: Stores, space: Arc<DiskSpace>) -> Arc<Self> {
        Arc::new(Self {
            stores,
            space,
            reserved_bytes: Arc::default(),
            deciding: Mutex::default(),
        })
    }

    /// Returns true if the snapshot fits without giving up anything.
    pub(super) async fn fits(&self, header: &SnapshotHeader) -> io::Result<bool> {
        let space = self.space.clone();
        let room = task::blocking_io(move || space.room_bytes()).await?;
        Ok(size_bytes(header) <= room)
    }

    /// Reserves space for the snapshot that is to replace `state`, and may discard that state.
    pub(super) async fn reserve(
        self: &Arc<Self>,
        state: &Arc<State>,
        header: &SnapshotHeader,
    ) -> Result<Reservation, SnapshotError> {
        let incoming = Incoming {
            bytes: size_bytes(header),
            index: header.last_log_id.map_or(0, |last| last.index),
            mode: if header.repair {
                InstallMode::Repair
            } else {
                InstallMode::Newer
            },
        };
        let (mut attempts, mut shortages) = (0, 0);
        loop {
            attempts += 1;
            let (room, state) = (self.clone(), state.clone());
            let has_waited = shortages == ATTEMPTS_PER_EPOCH;
            let attempt = task::blocking(move || room.try_reserve(&state, incoming, has_waited));
            match attempt.await.map_err(io::Error::other)?? {
                Attempt::Reserved(reservation) => return Ok(reservation),
                Attempt::Pending(error) if attempts == ATTEMPTS => return Err(error),
                Attempt::Pending(SnapshotError::NoRoom { .. }) if !has_waited => shortages += 1,
                Attempt::Pending(_) => shortages = 0,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn try_reserve(
        &self,
        state: &State,
        incoming: Incoming,
        has_waited: bool,
    ) -> Result<Attempt, SnapshotError> {
        let _alone = self.deciding.lock();
        let bytes = incoming.bytes;
        let others = self.reserved_bytes.load(Ordering::Acquire);
        let room = self.space.room_bytes()?;
        if bytes > room.saturating_sub(others) {
            if others > 0 {
                return Ok(Attempt::Pending(SnapshotError::TooMany));
            }
            if let Some(data_dir) = self.space.directory() {
                self.free_space(data_dir, state, incoming, room, has_waited)?;
                return Ok(Attempt::Pending(SnapshotError::NoRoom { bytes, room }));
            }
            // The memory engine's quota may be exceeded, but not by a second copy.
            state.discard(incoming.index, incoming.mode)?;
        }
        self.reserved_bytes.fetch_add(bytes, Ordering::AcqRel);
        let total = self.reserved_bytes.clone();
        Ok(Attempt::Reserved(Reservation { bytes, total }))
    }

    /// Gives up the least that makes the snapshot fit. Fails, and changes nothing, if nothing does.
    /// Leaves it to a later attempt if that takes an epoch, and it is too early to decide.
    fn free_space(
        &self,
        data_dir: &Path,
        state: &State,
        incoming: Incoming,
        room: u64,
        has_waited: bool,
    ) -> Result<(), SnapshotError> {
        let (bytes, index, mode) = (incoming.bytes, incoming.index, incoming.mode);
        let may_discard = state.may_discard(index, mode);
        let kept = KeptCopies::find(data_dir)?;
        let mut most = room;
        for epochs in 0..=kept.epochs.len() {
            let dirs = kept.first(epochs);
            let keeping_state = room.saturating_add(copies::freed_by(&dirs)?);
            most = keeping_state;
            if most < bytes && may_discard {
                most = most.max(room.saturating_add(self.freed_with(state, dirs.clone())?));
            }
            if most >= bytes {
                if let Some(epoch) = dirs.last().filter(|_| epochs > 0) {
                    let holders = self.space.other_holders.request();
                    let Some(holders) = holders.filter(|_| has_waited) else {
                        return Ok(());
                    };
                    if !may_delete_epoch(holders) {
                        return Err(SnapshotError::LastCopy(epoch.clone()));
                    }
                }
                dirs.iter().try_for_each(|dir| copies::delete(dir))?;
                if keeping_state < bytes {
                    state.discard(index, mode)?;
                }
                return Ok(());
            }
        }
        Err(SnapshotError::NoRoom { bytes, room: most })
    }

    /// Returns the space that discarding `state` and removing `dirs` would free.
    fn freed_with(&self, state: &State, mut dirs: Vec<PathBuf>) -> io::Result<u64> {
        let Some(state_dir) = self.stores.state_dir(state.shard()) else {
            return Ok(copies::freed_by(&dirs)? + state.disk_bytes()?);
        };
        dirs.push(state_dir);
        Ok(copies::freed_by(&dirs)?.saturating_sub(DATABASE_BYTES))
    }
}

/// Returns true if this node may delete an epoch before it has the cluster's data. A sole holder gets a
/// second one only if some member does so, even when no other is left to keep an epoch.
fn may_delete_epoch(holders: HolderCount) -> bool {
    holders.members >= HOLDERS_MIN || (holders.members > 0 && holders.is_next)
}

fn size_bytes(header: &SnapshotHeader) -> u64 {
    let sizes = header.files.iter().map(|file| file.size_bytes);
    sizes.fold(0, u64::saturating_add)
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests;
