//! The admin API for recovering shards that have lost their quorum, in a cluster with placement.

use std::{
    fmt,
    fs::File,
    io::{self, BufReader},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use holdfast_proto::{
    image::{self, PART_BYTES, PartReader},
    peer::ImageHeader,
    v1,
};
use parking_lot::Mutex;

use super::placement::stub;
use crate::{Client, Error, transport::retry::CallKind, types::answer::non_empty};

/// The pause before a request waits again for a recovery that continues.
const REPEAT_PAUSE: Duration = Duration::from_millis(100);

/// Plans and carries out the recovery of shards. Created by
/// [`Cluster::recover_shards`](crate::Cluster::recover_shards).
///
/// ```no_run
/// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let recovery = client.cluster().recover_shards();
/// for shard in recovery.plan().await?.shards {
///     recovery.recover(&shard).await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "call `plan`, and then `recover` for each shard"]
pub struct RecoverShards<'a> {
    client: &'a Client,
    shards: Vec<u32>,
    snapshot: Option<SnapshotFile>,
    allows_empty: bool,
}

/// A verified file from [`Cluster::save_snapshot`](crate::Cluster::save_snapshot).
#[derive(Clone)]
pub struct SnapshotFile {
    header: Arc<ImageHeader>,
    parts: Arc<Mutex<PartReader<BufReader<File>>>>,
}

/// The shards that have no quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The shards that can be recovered.
    pub shards: Vec<ShardRecovery>,
    pub blocked: Vec<BlockedShard>,
    /// The members that did not respond. They may have better sources.
    pub silent: Vec<String>,
}

/// How one shard is to be recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardRecovery {
    pub shard: u32,
    pub source: ShardSource,
    /// The node that becomes the only voter, until moves add the others.
    pub founder: String,
    /// The source's log time, unless it is empty. Later writes may be lost.
    pub as_of: Option<SystemTime>,
    /// The acknowledged log entries that the source is known to lack. It may lack more.
    pub missing_entries: u64,
    planned: v1::ShardRecovery,
}

/// A shard that cannot be recovered now.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockedShard {
    pub shard: u32,
    /// A human-readable reason, with its remedy.
    pub obstacle: String,
}

/// The data from which a shard continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ShardSource {
    /// The furthest surviving replica.
    Replica,
    /// The data that a node set aside when it rejoined a recovered cluster.
    Epoch,
    /// The snapshot file.
    Image,
    Empty,
}

impl ShardSource {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Replica => "replica",
            Self::Epoch => "epoch",
            Self::Image => "image",
            Self::Empty => "empty",
        }
    }
}

impl SnapshotFile {
    /// Opens a regular file and verifies all of it. Blocks.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        // Checked first, because opening a pipe would wait for its writer.
        if !path.as_ref().metadata()?.is_file() {
            let why = "not a regular file; shards are read from it in any order";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let parts = PartReader::open(BufReader::new(File::open(path)?));
        let parts = parts.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Self {
            header: Arc::new(parts.header().clone()),
            parts: Arc::new(Mutex::new(parts)),
        })
    }

    fn describe(&self) -> v1::RecoveryImage {
        image::describe(&self.header)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the client does not depend on raft, and the read has no span"
    )]
    async fn read(&self, shard: usize, file: usize, part: u64) -> Result<Vec<u8>, Error> {
        let parts = self.parts.clone();
        let read = tokio::task::spawn_blocking(move || parts.lock().read(shard, file, part)).await;
        let read = read.map_err(|error| Error::bad_snapshot(&error))?;
        read.map_err(|error| Error::bad_snapshot(&error))
    }
}

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotFile")
            .field("cluster_id", &self.header.cluster_id)
            .finish_non_exhaustive()
    }
}

impl<'a> RecoverShards<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self {
            client,
            shards: Vec::new(),
            snapshot: None,
            allows_empty: false,
        }
    }

    /// Plans only these shards, and fails if one has a quorum. By default, plans all that have none.
    pub fn shards(mut self, shards: impl IntoIterator<Item = u32>) -> Self {
        self.shards.extend(shards);
        self
    }

    /// Offers a snapshot as a source. It must have the cluster's shard count and slot rule.
    pub fn snapshot(mut self, snapshot: SnapshotFile) -> Self {
        self.snapshot = Some(snapshot);
        self
    }

    /// Lets a shard without any source start empty.
    pub fn allow_empty(mut self, allows_empty: bool) -> Self {
        self.allows_empty = allows_empty;
        self
    }

    /// Finds each shard's best source, without changing anything.
    pub async fn plan(&self) -> Result<RecoveryPlan, Error> {
        let request = v1::PlanRecoveryRequest {
            shards: self.shards.clone(),
            image: self.snapshot.as_ref().map(SnapshotFile::describe),
            allows_empty: self.allows_empty,
        };
        let send = |wire, request| async move { stub(wire).plan_recovery(request).await };
        let response = self.client.admin(CallKind::Read, request, send).await?;
        let mut plan = RecoveryPlan {
            shards: Vec::new(),
            blocked: Vec::new(),
            silent: response.silent,
        };
        for planned in response.shards {
            let shard = planned.shard;
            match non_empty(planned.obstacle.clone()) {
                Some(obstacle) => plan.blocked.push(BlockedShard { shard, obstacle }),
                None => plan.shards.push(recovery_of(planned)?),
            }
        }
        Ok(plan)
    }

    /// Recovers one shard of the plan. **Writes that its source lacks are lost.**
    ///
    /// The client's timeout applies to each request, and this call waits until the founder leads the
    /// shard. After an error or a cancellation, make a new plan: it resumes a recovery that has begun.
    pub async fn recover(&self, shard: &ShardRecovery) -> Result<(), Error> {
        let upload_id = rand::random();
        if shard.source == ShardSource::Image {
            self.upload(shard, upload_id).await?;
        }
        let request = v1::RecoverShardRequest {
            recovery: Some(shard.planned.clone()),
            image: self.snapshot.as_ref().map(SnapshotFile::describe),
            upload_id,
        };
        let send = |wire, request| async move { stub(wire).recover_shard(request).await };
        loop {
            let sent = self
                .client
                .admin(CallKind::IdempotentWrite, request.clone(), send);
            match sent.await {
                // A cluster that still responds is still working on it.
                Err(Error::Deadline { .. }) => _ = self.client.cluster().status().await?,
                result => return result.map(drop),
            }
            tokio::time::sleep(REPEAT_PAUSE).await;
        }
    }

    async fn upload(&self, recovery: &ShardRecovery, upload_id: u64) -> Result<(), Error> {
        let (number, snapshot) = (recovery.shard as usize, self.snapshot.as_ref());
        let found = snapshot.and_then(|it| Some((it, it.header.shards.get(number)?)));
        let (snapshot, shard) =
            found.ok_or_else(|| Error::bad_snapshot(&"the plan is for another snapshot"))?;
        let send = |wire, request| async move { stub(wire).upload_shard(request).await };
        for (index, file) in shard.files.iter().enumerate() {
            for part in 0..file.size_bytes.div_ceil(PART_BYTES as u64).max(1) {
                let request = v1::UploadShardRequest {
                    shard: recovery.shard,
                    founder: recovery.planned.founder.clone(),
                    upload_id,
                    size_bytes: image::shard_bytes(shard),
                    file: file.name.clone(),
                    offset: part * PART_BYTES as u64,
                    data: snapshot.read(number, index, part).await?.into(),
                };
                self.client.admin(CallKind::Read, request, send).await?;
            }
        }
        Ok(())
    }
}

fn recovery_of(planned: v1::ShardRecovery) -> Result<ShardRecovery, Error> {
    let source = match planned.source() {
        v1::ShardSource::Replica => ShardSource::Replica,
        v1::ShardSource::Epoch => ShardSource::Epoch,
        v1::ShardSource::Image => ShardSource::Image,
        v1::ShardSource::Empty => ShardSource::Empty,
        v1::ShardSource::Unspecified => {
            return Err(Error::malformed("a shard has an unknown source", false));
        }
    };
    let as_of = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(planned.log_time_ms));
    Ok(ShardRecovery {
        shard: planned.shard,
        source,
        founder: planned.founder.clone(),
        as_of: as_of.filter(|_| planned.log_time_ms > 0),
        missing_entries: planned.missing_entries,
        planned,
    })
}
