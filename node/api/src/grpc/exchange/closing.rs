//! Decides when the client is asked to end its stream, and when the node stops waiting for that.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use holdfast_net::Caller;
use holdfast_raft::task;
use tokio::time::{Interval, Sleep};
use tokio_util::sync::CancellationToken;

/// A stream without calls for this long is asked to end, so that its connection can become idle.
const IDLE: Duration = Duration::from_secs(30);
/// How long calls may still be on their way after that request.
const LAST_CALL_WAIT: Duration = Duration::from_secs(1);

pub(in crate::grpc) struct Closing {
    /// Resolves when the node stops or the connection is to be closed.
    requested: BoxFuture<'static, ()>,
    idle_checks: Interval,
    /// A call arrived since the last check.
    is_busy: bool,
    is_announced: bool,
    /// The stream has its connection to itself. Its client may read that only during a call, and answers no pings.
    is_upgraded: bool,
    last_call_wait: Option<Pin<Box<Sleep>>>,
}

impl Closing {
    pub(in crate::grpc) fn new(
        stopping: CancellationToken,
        caller: Option<Caller>,
        is_upgraded: bool,
    ) -> Self {
        let requested = async move {
            let leaves = async {
                match &caller {
                    Some(caller) => caller.asked_to_leave().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stopping.cancelled() => {}
                () = leaves => {}
            }
        };
        Self {
            requested: requested.boxed(),
            idle_checks: task::every(IDLE),
            is_busy: true,
            is_announced: false,
            is_upgraded,
            last_call_wait: None,
        }
    }

    /// Adds a reason to close the stream.
    pub(super) fn close_on(&mut self, reason: Option<CancellationToken>) {
        if let Some(reason) = reason {
            let earlier = std::mem::replace(&mut self.requested, async {}.boxed());
            let either = reason.run_until_cancelled_owned(earlier);
            self.requested = either.map(drop).boxed();
        }
    }

    pub(super) fn note_call(&mut self) {
        self.is_busy = true;
        self.last_call_wait = None;
    }

    pub(super) fn is_announced(&self) -> bool {
        self.is_announced
    }

    /// Returns true once, when the client should be told.
    pub(super) fn poll(&mut self, context: &mut Context<'_>, is_idle: bool) -> bool {
        if self.is_announced {
            return false;
        }
        self.is_announced = self.requested.poll_unpin(context).is_ready();
        while !self.is_announced && self.idle_checks.poll_tick(context).is_ready() {
            self.is_announced = is_idle && !std::mem::take(&mut self.is_busy);
        }
        self.is_announced
    }

    /// Is ready once an idle stream should end without its client.
    pub(super) fn poll_abandoned(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if !self.is_announced || !self.is_upgraded {
            return Poll::Pending;
        }
        let start = || Box::pin(tokio::time::sleep(LAST_CALL_WAIT));
        self.last_call_wait
            .get_or_insert_with(start)
            .poll_unpin(context)
    }
}
