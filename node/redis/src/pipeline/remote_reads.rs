//! Runs the reads between a batch's writes whose keys other nodes hold, in two round trips however many they are.
//!
//! The first asks for the sizes of the values, so that the batch reads no more than it may hold, and for the
//! holders' revisions. The reads then run at once, each in a session of its own that requires those revisions.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_cache::TxnOp;

use super::{Pipeline, writes::Step};
use crate::{commands::Command, input::SMALL_BYTES, reply::Reply, session::Session};

/// Fewer reads take no more round trips one after another.
const READS_MIN: usize = 3;

/// The result of a read, and the session in which it ran.
pub(super) struct RemoteRead {
    /// The read's index in the batch.
    pub(super) position: usize,
    /// See [`Command::answer_read`].
    pub(super) answer: (Reply, usize),
    pub(super) session: Session,
}

impl Pipeline {
    /// Runs the reads, and ends the batch before one whose values would not fit. `uses_log` says
    /// whether the batch's reads can run again in the log.
    pub(super) async fn read_remotely(
        &mut self,
        steps: &mut Vec<Step>,
        uses_log: bool,
    ) -> VecDeque<RemoteRead> {
        let resp = self.resp.clone();
        let is_remote = |(_, step): &(usize, &Step)| {
            // Only a Get shows exactly how new it is, so any other read would often have to be repeated.
            let can_be_ordered = |read| uses_log || matches!(read, &Command::Read(_));
            step.read.as_ref().is_some_and(can_be_ordered)
                && step.keys().any(|key| resp.cache.router().is_remote(key))
        };
        let remote = || steps.iter().enumerate().filter(is_remote);
        if self.was_cut_short || remote().count() < READS_MIN || !self.session.is_authenticated() {
            return VecDeque::new();
        }
        let (mut keys, mut readers) = (Vec::<Bytes>::new(), Vec::new());
        for (position, step) in remote() {
            for op in &step.plan.ops {
                if let TxnOp::Get {
                    key, with_value, ..
                } = op
                {
                    keys.push(key.clone());
                    readers.push((position, *with_value));
                }
            }
        }
        self.set_early_deadline();
        let loader = resp.cache.loader();
        let stored = loader.stored_sizes(&keys, &self.session.deadline).await;
        let mut bytes = 0;
        for ((position, with_value), size) in readers.into_iter().zip(stored.sizes) {
            bytes += if with_value { size.unwrap_or(0) } else { 0 };
            if size.is_none() || bytes > SMALL_BYTES {
                self.cut(steps, position);
                break;
            }
        }
        self.set_early_deadline();
        let held = &AtomicUsize::new(0);
        let mut reads = Vec::new();
        for (position, step) in steps.iter().enumerate().filter(is_remote) {
            let Some(read) = &step.read else { continue };
            let mut session = self.session.fork(&stored.token);
            reads.push(async move {
                let answer = read.answer_read(&mut session).await;
                session.release_buffers();
                // No budget covers the replies, and values may have grown since they were measured.
                let before = held.fetch_add(answer.0.size(), Ordering::Relaxed);
                (before <= SMALL_BYTES).then_some(RemoteRead {
                    position,
                    answer,
                    session,
                })
            });
        }
        join_all(reads).await.into_iter().flatten().collect()
    }
}
