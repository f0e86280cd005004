//! Adds `Tracking` and `keep_ms` to the messages of a stream whose client keeps results.

use std::task::{Context, Poll};

use bytes::Bytes;
use holdfast_cache::tracking::Subscriber;
use holdfast_proto::v1;

use super::read_terms::{ReadKeys, answers};

pub(super) struct StreamTracking {
    /// `None` once the stream is closing.
    subscriber: Option<Subscriber>,
    /// The tracked reads of the next message, in order, each with the index of its reply.
    reads: Vec<(usize, ReadKeys)>,
}

impl StreamTracking {
    pub(super) fn new(subscriber: Subscriber) -> Self {
        Self {
            subscriber: Some(subscriber),
            reads: Vec::new(),
        }
    }

    pub(super) fn add_read(&mut self, reply_index: usize, keys: ReadKeys) {
        self.reads.push((reply_index, keys));
    }

    pub(super) fn count_reads(&self, keys: Vec<Bytes>) {
        if let Some(subscriber) = &self.subscriber {
            subscriber.count_reads(keys);
        }
    }

    pub(super) fn poll_invalidations(&self, context: &Context<'_>) -> Poll<()> {
        match &self.subscriber {
            Some(subscriber) => subscriber.poll_invalidations(context),
            None => Poll::Pending,
        }
    }

    /// Tracks the reads of a message that is about to be sent.
    pub(super) fn complete(&mut self, message: &mut v1::ExchangeResponse, is_closing: bool) {
        let reads = std::mem::take(&mut self.reads);
        self.subscriber.take_if(|_| is_closing);
        let Some(subscriber) = &self.subscriber else {
            message.tracking = Some(v1::Tracking {
                invalidate_all: true,
                ..Default::default()
            });
            return;
        };
        let mut reads = reads.iter().peekable();
        let replies = message.replies.iter_mut().enumerate();
        let tracked = replies.filter_map(|(index, reply)| {
            let (_, keys) = reads.next_if(|(of, _)| *of == index)?;
            let v1::ExchangeReply { reply, keep_ms, .. } = reply;
            *keep_ms = vec![0; keys.len()];
            let results = keys.iter().zip(answers(reply.as_ref()?)).zip(keep_ms);
            Some(results.filter_map(|((key, answer), keep_ms)| Some((&key[..], answer?, keep_ms))))
        });
        message.tracking = Some(subscriber.track_results(tracked.flatten()));
    }
}
