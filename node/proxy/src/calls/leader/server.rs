//! The end of the stream on the leader.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_proto::peer::{
    CallOriginRequest, CallOriginResponse, FetchRefused, ProxiedReply,
    call_origin_request::Request, call_origin_response::Response,
};
use holdfast_raft::Replica;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{KEEPALIVE_INTERVAL, session::Session};
use crate::calls::OriginCalls;

/// A node that is silent for this long loses its claim and its turn, because it may be frozen.
const HOLDER_SILENCE_MAX: Duration = Duration::from_secs(2);
/// Outlasts the time for which the other node reuses a stream.
const IDLE_MAX: Duration = Duration::from_secs(10);

pub type CallOriginStream = ReceiverStream<Result<CallOriginResponse, Status>>;

/// A stream of another node's requests.
struct CallerStream {
    calls: OriginCalls,
    session: Session,
    requests: Streaming<CallOriginRequest>,
    responses: mpsc::Sender<Result<CallOriginResponse, Status>>,
}

impl OriginCalls {
    /// Serves another node's requests in turn, until that node closes the stream or leaves it idle. A request
    /// that this release does not know ends the stream too, so its sender goes on by itself.
    pub fn serve(
        &self,
        replica: &Arc<Replica>,
        first: CallOriginRequest,
        requests: Streaming<CallOriginRequest>,
    ) -> CallOriginStream {
        let (responses, stream) = mpsc::channel(1);
        let closed = responses.clone();
        let from = first.header.map_or(0, |header| header.from);
        let mut caller = CallerStream {
            calls: self.clone(),
            session: Session::new(self, replica, from, None),
            requests,
            responses,
        };
        self.node().spawn("answer proxy", async move {
            let serve = async {
                let mut request = first.request;
                loop {
                    let held_for = caller.answer(request?).await?;
                    request = caller.next_request(held_for).await?.request;
                }
            };
            tokio::select! {
                biased;
                None::<()> = serve => {}
                () = closed.closed() => {}
            }
        });
        ReceiverStream::new(stream)
    }
}

impl CallerStream {
    /// Returns for how long the other node may then be silent, and keep what it holds.
    async fn answer(&mut self, request: Request) -> Option<Duration> {
        let mut held_for = HOLDER_SILENCE_MAX;
        match &request {
            Request::Progress(progress) if !progress.keeps_claim && !progress.keeps_turn => {
                self.session.note_progress(*progress);
                return Some(held_for);
            }
            // A request that passes through reports no progress.
            Request::Turn(url) => {
                let rules = self.calls.node().rules.load();
                held_for = rules.policy_set().proxy_of(url)?.response_timeout;
            }
            _ => {}
        }
        let reply = if self.session.leads() || matches!(request, Request::Progress(_)) {
            let awaits_call = AtomicBool::new(false);
            let on_wait = |awaits| awaits_call.store(awaits, Ordering::Relaxed);
            let mut answer = pin!(self.session.answer(request, &on_wait));
            loop {
                if let Ok(reply) = timeout(KEEPALIVE_INTERVAL, &mut answer).await {
                    break reply?;
                }
                let response = Some(Response::AwaitsCall(awaits_call.load(Ordering::Relaxed)));
                // A message that is still queued serves the same purpose.
                let _ = self.responses.try_send(Ok(CallOriginResponse { response }));
            }
        } else {
            self.session.release();
            ProxiedReply {
                fault: Some(FetchRefused {
                    not_leader: true,
                    ..FetchRefused::default()
                }),
                ..ProxiedReply::default()
            }
        };
        let response = Some(Response::Reply(reply));
        self.responses
            .send(Ok(CallOriginResponse { response }))
            .await
            .ok()?;
        Some(held_for)
    }

    async fn next_request(&mut self, held_for: Duration) -> Option<CallOriginRequest> {
        let mut next = pin!(self.requests.message());
        if !self.session.holds_nothing() {
            match timeout(held_for, &mut next).await {
                Ok(message) => return message.ok()?,
                Err(_) => self.session.release(),
            }
        }
        timeout(IDLE_MAX, next).await.ok()?.ok()?
    }
}
