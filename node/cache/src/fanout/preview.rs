//! Preview: counts the entries that an Invalidate, a Delete or a policy would match. It scans records
//! in chunks, does not count as a read, and changes nothing.

use std::io;

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{Key, timeline::Phase, v1};
use holdfast_raft::{Deadline, Replica, ScanContent, Scanned, View};

use crate::target::{PreviewTarget, Target};

/// The maximum number of example keys in a response.
pub(crate) const EXAMPLES_MAX: usize = 10;
/// Records per storage read.
const SCAN_ROWS: usize = 4_096;

impl PreviewTarget {
    fn has(&self, key: &Key, view: &View) -> bool {
        match self {
            Self::Target(target) => target.has(key, view.tags()),
            Self::Match(glob) => glob.matches(key),
        }
    }

    /// Returns the prefix that all matching keys share.
    fn prefix(&self) -> Bytes {
        match self {
            Self::Target(target) => target.prefix(),
            Self::Match(_) => Bytes::new(),
        }
    }

    /// Reads the next chunk of candidates, starting at `from`. A single key is looked up instead,
    /// because it may be the prefix of many others.
    async fn chunk(&self, replica: &Replica, from: Bytes) -> io::Result<Scanned> {
        let Self::Target(Target::Key(key)) = self else {
            let prefix = self.prefix();
            return replica
                .scan(prefix, from, SCAN_ROWS, ScanContent::Records)
                .await;
        };
        let found = replica.peek(key).await?;
        Ok(Scanned {
            entries: found.map(|view| (key.clone(), view)).into_iter().collect(),
            next: None,
        })
    }
}

/// Adds a matching entry to the response.
fn count(totals: &mut v1::PreviewResponse, key: &Key, view: &View, phase: Phase) {
    totals.entries += 1;
    totals.fresh += u64::from(phase == Phase::Fresh);
    totals.size_bytes += view.size_bytes();
    if totals.examples.len() < EXAMPLES_MAX {
        totals.examples.push(key.as_bytes().clone());
    }
}

/// Counts the matching entries of one shard.
pub(super) async fn count_matches(
    replica: &Replica,
    request: &v1::PreviewRequest,
    deadline: &Deadline,
) -> Result<v1::PreviewResponse, Error> {
    let target = PreviewTarget::try_from(request.target.clone())?;
    let mut totals = v1::PreviewResponse::default();
    let now = replica.now();
    let mut from = Some(target.prefix());
    while let Some(next) = from {
        if deadline.has_passed() {
            return Err(Error::deadline());
        }
        let chunk = target.chunk(replica, next).await;
        let chunk = chunk.map_err(|error| Error::disk(&error))?;
        for (key, view) in &chunk.entries {
            let phase = view.phase(now);
            if phase != Phase::Expired && target.has(key, view) {
                count(&mut totals, key, view, phase);
            }
        }
        from = chunk.next;
    }
    Ok(totals)
}
