//! The first attempt of a Get, over an open Exchange stream to the nearest node that holds its
//! shard. It sets up no retry state. If it is slow or fails, the general read path takes over the
//! same attempt.

use std::{sync::Arc, time::Duration};

use holdfast_proto::v1::{self, exchange_call::Call};
use tokio::time::Instant;

use crate::{
    Client, Error, Found,
    client::ClientInner,
    near::NearStore,
    transport::{
        call::InFlightRead,
        deadline::Deadline,
        exchange::{CallOutcome, CallReply, Dispatch, PendingReply},
        node::{Connected, Node},
    },
    types::answer,
};

/// A Get that was sent to the nearest node.
pub(crate) struct FirstAttempt {
    node: Arc<Node>,
    connected: Connected,
    asked: PendingReply,
    at: Instant,
    /// How long to wait for the reply before the general path takes over.
    wait: Duration,
}

impl FirstAttempt {
    /// Sends the Get. Returns `None`, without sending, if the general path is required.
    pub(crate) fn send(
        shared: &Arc<ClientInner>,
        key: &[u8],
        request: impl FnOnce() -> v1::GetRequest,
        near: Option<&Arc<NearStore>>,
        deadline: Deadline,
    ) -> Option<Self> {
        shared.members.follow(shared);
        let (node, connected) = shared.routes.nearest(key)?;
        // Only the general path creates a span for each attempt.
        if connected.wire.is_traced() {
            return None;
        }
        // The deadline has only just started, so the clock need not be read again.
        let (at, left) = (deadline.began(), deadline.total());
        let hedging = shared.retry_policy.hedging.as_ref();
        let wait = hedging.map_or(left, |hedging| hedging.delay());
        let wait = wait.min(left / 2);
        let sent = connected
            .wire
            .share(Call::Get(request()), near, left, Some(at + wait));
        let Dispatch::Batched(asked) = sent else {
            return None;
        };
        Some(Self {
            node,
            connected,
            asked,
            at,
            wait,
        })
    }

    /// Waits up to `wait` for the reply, which stays pending after a timeout.
    pub(crate) fn reply(&mut self) -> impl Future<Output = Option<CallOutcome>> {
        self.asked.unless_overdue()
    }

    /// Completes the Get and advances the session if the reply came from memory. Otherwise keeps
    /// the reply for [`Self::into_in_flight`].
    #[inline]
    pub(crate) fn finish(
        &mut self,
        reply: CallOutcome,
        client: &Client,
    ) -> Option<Result<Found, Error>> {
        let Ok(CallReply::Answer(answer, position)) = reply else {
            self.asked.put_back(reply);
            return None;
        };
        let retry_policy = &client.shared.retry_policy;
        let took = position.received_at.saturating_duration_since(self.at);
        self.node.answered(took);
        if let Some(hedging) = &retry_policy.hedging {
            hedging.took(took);
        }
        retry_policy.budget.earn();
        if let Some(token) = &position.decoded {
            client.see_message(token);
        }
        Some(answer::found(answer, &position, self.at))
    }

    /// Hands the attempt to the general path. It sends `request` again if the value is large.
    pub(crate) fn into_in_flight(
        self,
        request: v1::GetRequest,
        near: Option<Arc<NearStore>>,
        deadline: Deadline,
    ) -> InFlightRead<v1::GetResponse> {
        let Connected { wire, generation } = self.connected;
        let reply = async move {
            let response = self.asked.await?.into_response();
            wire.finish_get(response, request, near.as_ref(), deadline)
                .await
        };
        InFlightRead {
            node: self.node,
            generation,
            at: self.at,
            waited: self.at.elapsed().min(self.wait),
            reply: Box::pin(reply),
        }
    }
}
