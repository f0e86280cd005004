//! The usual Get: one node, connected, with a stream that small calls share. It does without all that only
//! failures need; what turns out otherwise goes on as any other read, from where it is.

use std::{sync::Arc, time::Duration};

use holdfast_proto::v1::{self, exchange_call::Call, exchange_reply::Reply};
use tokio::time::{Instant, Timeout};
use tonic::{Response, Status};

use crate::{
    client::Shared,
    error::Error,
    transport::{
        call::{Begun, Patience},
        deadline::Deadline,
        exchange::{Asked, Outcome, Replied, Sent},
        node::Node,
    },
    types::{answer, answer::Found},
};

/// A Get that was sent to the nearest node.
pub(crate) struct QuickGet {
    node: Arc<Node>,
    generation: u64,
    asked: Asked,
    at: Instant,
    /// As long as nearly all reads take.
    wait: Duration,
}

impl QuickGet {
    /// `None` if nothing was sent.
    pub(crate) fn send(
        shared: &Arc<Shared>,
        request: impl FnOnce() -> v1::GetRequest,
        deadline: Deadline,
    ) -> Option<Self> {
        shared.members.follow(shared);
        // Else what the node says of its replica counts.
        if shared.patience.lag_max.is_some() {
            return None;
        }
        let (node, connected) = shared.routes.nearest()?;
        // Each try has a span of its own then.
        if connected.wire.is_traced() {
            return None;
        }
        // It has only just begun.
        let (at, left) = (deadline.began(), deadline.total());
        let Sent::Shared(asked) = connected.wire.share(Call::Get(request()), left) else {
            return None;
        };
        let hedging = shared.patience.hedging.as_ref();
        let wait = hedging.map_or(left, |hedging| hedging.delay());
        Some(Self {
            node,
            generation: connected.generation,
            asked,
            at,
            wait: wait.min(left / 2),
        })
    }

    /// The reply, if it comes soon; else it is still to come.
    pub(crate) fn reply(&mut self) -> Timeout<&mut Asked> {
        tokio::time::timeout_at(self.at + self.wait, &mut self.asked)
    }

    /// `None` unless the reply is an answer from memory: any other is kept for [`Self::into_begun`].
    #[inline]
    pub(crate) fn finish(
        &mut self,
        reply: Outcome,
        patience: &Patience,
    ) -> Option<Result<Found, Error>> {
        let Ok(Replied::Answer(answer, position)) = reply else {
            self.asked.give_back(reply);
            return None;
        };
        let took = position.came_at.saturating_duration_since(self.at);
        self.node.answered(took);
        if let Some(hedging) = &patience.hedging {
            hedging.took(took);
        }
        patience.budget.earn();
        Some(answer::found(answer, &position))
    }

    pub(crate) fn into_begun(self) -> Begun<v1::GetResponse> {
        let reply = async move {
            let (metadata, reply, extensions) = self.asked.await?.into_response().into_parts();
            match reply {
                Reply::Get(reply) => Ok(Response::from_parts(metadata, *reply, extensions)),
                _ => Err(Status::internal("the reply does not match the request")),
            }
        };
        Begun {
            node: self.node,
            generation: self.generation,
            at: self.at,
            waited: self.wait,
            reply: Box::pin(reply),
        }
    }
}
