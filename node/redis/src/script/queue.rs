//! Queues the jobs that share a key, and runs each queue in a task of its own.
//!
//! The task belongs to no connection, so it outlives a client that disconnects. It ends when its
//! queue is empty, which the jobs' deadlines bound.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use holdfast_cache::WritePause;
use holdfast_error::Error;
use holdfast_proto::{Token, reason};
use holdfast_raft::task;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    batch,
    job::{Job, timed_out},
};
use crate::Resp;

const WAITING_MAX: usize = 4096;
const BATCH_JOBS_MAX: usize = 256;
/// After this many conflicts, a job pauses the plain writes to its keys.
const CONFLICTS_BEFORE_PAUSE: usize = 2;

/// By the hash of a key: its queue, and the number of places that refer to it.
#[derive(Default)]
pub(super) struct Queues(Mutex<HashMap<u64, (Arc<Queue>, usize)>>);

/// Directs later jobs on the same keys to a job's queue, until it is dropped.
pub(super) struct QueueRegistration<'a> {
    queues: &'a Queues,
    hashes: Vec<u64>,
}

#[derive(Default)]
struct Queue(Mutex<QueueState>);

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    has_task: bool,
}

/// Adds a job to the queue of one of its keys, or to a new one.
pub(super) fn submit(resp: &Arc<Resp>, job: Job) -> Result<QueueRegistration<'_>, Error> {
    let (queue, place) = resp.scripts.queues.join(&job.keys);
    let mut state = queue.0.lock();
    if state.jobs.len() >= WAITING_MAX {
        let message = format!("{WAITING_MAX} scripts already wait for this key; retry later");
        return Err(Error::new(reason::OVERLOADED, message).not_applied());
    }
    state.jobs.push_back(job);
    if !std::mem::replace(&mut state.has_task, true) {
        task::spawn(drain(resp.clone(), queue.clone()));
    }
    Ok(place)
}

async fn drain(resp: Arc<Resp>, queue: Arc<Queue>) {
    // The newest state that a batch has met. A run on anything older would conflict.
    let mut token = Token::default();
    // It outlasts a batch, because the writes that are already in flight cause another conflict.
    let mut pause: Option<WritePause> = None;
    while let Some(mut jobs) = queue.start_batch() {
        let is_starving = jobs[0].conflicts >= CONFLICTS_BEFORE_PAUSE;
        pause = pause.filter(|pause| is_starving && !pause.has_expired());
        let mut ready = jobs[0].wait_for_replicas(&resp.cache).await;
        if ready.is_ok() {
            ready = jobs[0].wait_for_buffers().await;
        }
        if let Err(error) = ready {
            jobs.remove(0).fail(error);
            queue.put_back(jobs);
            continue;
        }
        let _slot = resp.scripts.batches.acquire().await;
        let keys = distinct_keys(&jobs);
        let turn = Box::pin(resp.cache.turns().take(&keys, &jobs[0].deadline)).await;
        if let Some(turn) = turn.as_ref().filter(|turn| !turn.token.is_empty()) {
            token.merge(&turn.token);
        }
        if is_starving && pause.is_none() {
            pause = resp.cache.pauses().pause(&keys);
        }
        queue.fill(&mut jobs);
        for job in &jobs {
            token.merge(&job.token);
        }
        let unfinished = Box::pin(batch::run(&resp, jobs, &mut token)).await;
        queue.put_back(unfinished);
    }
}

/// Returns the jobs' keys, those that most jobs share first, because a turn covers only so many.
fn distinct_keys(jobs: &[Job]) -> Vec<Bytes> {
    let mut uses: HashMap<&Bytes, (usize, usize)> = HashMap::new();
    for (position, key) in jobs.iter().flat_map(|job| &job.keys).enumerate() {
        uses.entry(key).or_insert((0, position)).0 += 1;
    }
    let mut keys: Vec<_> = uses.into_iter().collect();
    keys.sort_unstable_by_key(|&(_, (count, first))| (std::cmp::Reverse(count), first));
    keys.into_iter().map(|(key, _)| key.clone()).collect()
}

impl Queues {
    fn join(&self, keys: &[Bytes]) -> (Arc<Queue>, QueueRegistration<'_>) {
        let hashes: Vec<u64> = keys.iter().map(|key| xxh3_64(key)).collect();
        let mut by_key = self.0.lock();
        let existing = hashes.iter().find_map(|hash| by_key.get(hash));
        let queue = existing.map_or_else(Arc::default, |(queue, _)| queue.clone());
        for hash in &hashes {
            by_key.entry(*hash).or_insert_with(|| (queue.clone(), 0)).1 += 1;
        }
        let queues = self;
        (queue, QueueRegistration { queues, hashes })
    }
}

impl Drop for QueueRegistration<'_> {
    fn drop(&mut self) {
        let mut by_key = self.queues.0.lock();
        for hash in &self.hashes {
            if let Some((_, places)) = by_key.get_mut(hash) {
                *places -= 1;
                if *places == 0 {
                    by_key.remove(hash);
                }
            }
        }
    }
}

impl Queue {
    /// Takes the oldest job, and those that can commit with it. If there is none, the task must end.
    fn start_batch(&self) -> Option<Vec<Job>> {
        let mut state = self.0.lock();
        while let Some(job) = state.jobs.pop_front() {
            if job.is_live() {
                let mut jobs = vec![job];
                state.fill(&mut jobs);
                return Some(jobs);
            }
            job.fail(timed_out());
        }
        state.has_task = false;
        None
    }

    /// Adds the jobs that have arrived since the batch started.
    fn fill(&self, batch: &mut Vec<Job>) {
        self.0.lock().fill(batch);
    }

    /// Returns jobs to their places in arrival order, so that a busy client cannot keep the front.
    fn put_back(&self, jobs: Vec<Job>) {
        let waiting = &mut self.0.lock().jobs;
        for mut job in jobs.into_iter().rev() {
            // A job ahead of it may wait for this space.
            job.buffers = None;
            let is_older = |other: &&Job| other.deadline.is_before(&job.deadline);
            let place = waiting.iter().take_while(is_older).count();
            waiting.insert(place, job);
        }
    }
}

impl QueueState {
    /// Moves waiting jobs to a batch. A batch has one client, because the logs and the client's limits
    /// attribute its commit to one.
    fn fill(&mut self, batch: &mut Vec<Job>) {
        for job in std::mem::take(&mut self.jobs) {
            let fits = batch.first().is_some_and(|head| {
                !head.runs_alone
                    && !job.runs_alone
                    && head.admission.client_name() == job.admission.client_name()
            });
            if fits && batch.len() < BATCH_JOBS_MAX {
                batch.push(job);
            } else {
                self.jobs.push_back(job);
            }
        }
    }
}
