//! LINEARIZABLE Gets of one stream: those that come together wait for one round together, and are
//! answered with one look at memory.
//!
//! ```text
//! Gets ─► gathered ─► a round that begins now ─► memory ─► message
//!                          └─ not in time ─┴─ not by memory alone ─► each by itself
//! ```
//! Promises that a Get joins no round that began before it came, and that none is lost.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use holdfast_proto::v1::{self, exchange_call::Call, exchange_reply::Reply};

use super::{Gathered, MESSAGE_BYTES, at_once::AtOnceGets, reply_bytes};
use crate::{
    cache::Cache,
    request::{ClientSession, Operations},
};

/// Where a round takes longer, what each Get is told is its own matter.
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Rounds {
    gathered: Vec<Get>,
    under_way: FuturesUnordered<BoxFuture<'static, Round>>,
    /// Over, and not answered whole.
    over: Option<Round>,
    /// To be asked by themselves.
    alone: Vec<v1::ExchangeCall>,
    /// In any of these.
    gets: usize,
}

struct Round {
    began: Duration,
    gets: std::vec::IntoIter<Get>,
    /// Memory has every write that was acknowledged before they came.
    shows_everything: bool,
}

pub(super) type Get = Gathered<v1::GetRequest>;

impl Rounds {
    pub(super) fn gather(&mut self, get: Get) {
        self.gets += 1;
        self.gathered.push(get);
    }

    /// Gets that are not answered yet.
    pub(super) fn len(&self) -> usize {
        self.gets
    }

    pub(super) fn has_gathered(&self) -> bool {
        !self.gathered.is_empty()
    }

    /// One that is to be asked as any other call.
    pub(super) fn next_alone(&mut self) -> Option<v1::ExchangeCall> {
        let call = self.alone.pop()?;
        self.gets -= 1;
        Some(call)
    }

    /// The next message with answers, if there are any yet.
    pub(super) fn poll(
        &mut self,
        (cache, operations): (&Arc<Cache>, &Operations),
        asker: &ClientSession,
        context: &mut Context<'_>,
    ) -> Option<v1::ExchangeResponse> {
        if self.has_gathered() {
            let gets = std::mem::take(&mut self.gathered);
            let began = operations.clock().monotonic();
            let round = round(cache.clone(), operations, began, gets);
            self.under_way.push(round);
        }
        loop {
            let round = match self.over.take() {
                Some(round) => round,
                None => match self.under_way.poll_next_unpin(context) {
                    Poll::Ready(Some(round)) => round,
                    Poll::Ready(None) | Poll::Pending => return None,
                },
            };
            let answers = self.answer(round, cache, operations, asker);
            if answers.is_some() {
                return answers;
            }
        }
    }

    /// As much of it as a message takes.
    fn answer(
        &mut self,
        mut round: Round,
        cache: &Cache,
        operations: &Operations,
        asker: &ClientSession,
    ) -> Option<v1::ExchangeResponse> {
        let mut at_once = AtOnceGets::new(cache, operations, Some(round.began));
        let waited = operations.clock().monotonic().saturating_sub(round.began);
        let (mut message, mut bytes) = (v1::ExchangeResponse::default(), 0);
        while bytes < MESSAGE_BYTES
            && let Some(get) = round.gets.next()
        {
            let answer = match round.shows_everything {
                true => at_once.answer(&get.request, asker),
                false => None,
            };
            let Some(answer) = answer else {
                self.alone.push(get.alone(waited, Call::Get));
                continue;
            };
            self.gets -= 1;
            let reply = v1::ExchangeReply {
                id: get.id,
                reply: Some(Reply::Answer(answer)),
                leader: String::new(),
            };
            bytes += reply_bytes(&reply);
            message.replies.push(reply);
        }
        if !round.gets.as_slice().is_empty() {
            self.over = Some(round);
        }
        if let Some((replica, token)) = at_once.position() {
            (message.replica, message.token) = (Some(replica), token);
        }
        (!message.replies.is_empty()).then_some(message)
    }
}

fn round(
    cache: Arc<Cache>,
    operations: &Operations,
    began: Duration,
    gets: Vec<Get>,
) -> BoxFuture<'static, Round> {
    let times = gets.iter().filter_map(|get| Get::time(get.timeout_ms));
    let shortest = times.min().unwrap_or(PATIENCE * 2);
    let patience = operations.clock().deadline(PATIENCE.min(shortest / 2));
    async move {
        let keys = gets.iter().map(|get| &get.request.key);
        let shows_everything = cache.shows_everything(keys, &patience).await;
        Round {
            began,
            gets: gets.into_iter(),
            shows_everything,
        }
    }
    .boxed()
}
