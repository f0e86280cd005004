//! Preview: what an Invalidate, a Delete or a policy would be for. Reads the records of all entries
//! that may be, part by part, counts as no read and changes nothing.

use std::{io, sync::Arc};

use bytes::Bytes;
use holdfast_proto::{Key, timeline::Phase, v1};
use holdfast_raft::{Replica, ScanContent, Scanned, View};

use super::{
    Cache,
    read::options::{ConsistencyParams, ReadOptions},
};
use crate::{
    cache::target::{Previewed, Target},
    error::Error,
    request::Call,
};

/// Entries named as examples.
const EXAMPLES: usize = 10;
/// Records of one read.
const ROWS: usize = 4_096;

impl Previewed {
    fn has(&self, key: &Key, view: &View) -> bool {
        match self {
            Self::Target(target) => target.has(key, view.tags()),
            Self::Match(glob) => glob.matches(key),
        }
    }

    /// What all its keys begin with.
    fn prefix(&self) -> Bytes {
        match self {
            Self::Target(target) => target.prefix(),
            Self::Match(_) => Bytes::new(),
        }
    }

    /// Entries that may be of what it is for, from `from` on. One key is looked up: many may begin
    /// with it.
    async fn part(&self, replica: &Replica, from: Bytes) -> io::Result<Scanned> {
        let Self::Target(Target::Key(key)) = self else {
            let prefix = self.prefix();
            return replica.scan(prefix, from, ROWS, ScanContent::Records).await;
        };
        let found = replica.peek(key).await?;
        Ok(Scanned {
            entries: found.map(|view| (key.clone(), view)).into_iter().collect(),
            next: None,
        })
    }
}

/// What was counted so far.
#[derive(Default)]
struct Count {
    entries: u64,
    fresh: u64,
    size_bytes: u64,
    examples: Vec<Bytes>,
}

impl Count {
    fn add(&mut self, key: &Key, view: &View, phase: Phase) {
        self.entries += 1;
        self.fresh += u64::from(phase == Phase::Fresh);
        self.size_bytes += view.size_bytes();
        if self.examples.len() < EXAMPLES {
            self.examples.push(key.as_bytes().clone());
        }
    }
}

impl Cache {
    pub async fn preview(
        &self,
        request: v1::PreviewRequest,
        call: &Call,
    ) -> Result<v1::PreviewResponse, Error> {
        let previewed = Previewed::try_from(request.target)?;
        let controls = ReadOptions::parse(ConsistencyParams {
            consistency: request.consistency,
            token: request.token,
            max_staleness: request.max_staleness,
            on_behind: request.on_behind,
        })?;
        let peers = self.peers()?;
        let replicas = self.all_replicas()?;
        let mut count = Count::default();
        let mut standings = Vec::with_capacity(replicas.len());
        let mut stale = false;
        for replica in &replicas {
            stale |= !self.seen_here(replica, &controls, &call.deadline).await?;
            standings.push(replica.standing());
            let now = replica.now();
            let mut from = Some(previewed.prefix());
            while let Some(next) = from {
                if call.deadline.has_passed() {
                    return Err(Error::deadline());
                }
                let part = previewed.part(replica, next).await;
                let part = part.map_err(|error| Error::disk(&error))?;
                for (key, view) in &part.entries {
                    let phase = view.phase(now);
                    if phase != Phase::Expired && previewed.has(key, view) {
                        count.add(key, view, phase);
                    }
                }
                from = part.next;
            }
        }
        let positions: Vec<_> = replicas.iter().map(Arc::as_ref).zip(standings).collect();
        let (replica, token) = self.position(&peers, &positions);
        Ok(v1::PreviewResponse {
            entries: count.entries,
            fresh: count.fresh,
            size_bytes: count.size_bytes,
            examples: count.examples,
            replica: Some(v1::Replica { stale, ..replica }),
            token: token.encode(),
        })
    }
}
