//! The end of the stream on the leader.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use holdfast_proto::{
    Key,
    peer::{
        CallOriginRequest, CallOriginResponse, FetchRefused, PendingFill, ProxiedRead,
        ProxiedReply, call_origin_request::Request, call_origin_response::Response,
    },
    timeline::Millis,
};
use holdfast_raft::Replica;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{FREE_BYTES, KEEPALIVE_INTERVAL};
use crate::{
    refresh,
    refresh::proxy::{
        Disposition, EntryRef, Fault, OriginCalls, ProxyRead, Relayed, Reply, plan::KeyRules,
    },
    telemetry::trace,
    upstream::http::reverse::{BodyStream, ProxyRequest, StoredResponse},
};

/// The largest chunk of a body in one message.
const CHUNK_BYTES_MAX: usize = 128 << 10;
/// Leaves a node that lags the time to ask for a held response.
const IDLE_MAX: Duration = Duration::from_secs(10);

pub(crate) type CallOriginStream = ReceiverStream<Result<CallOriginResponse, Status>>;

/// A stream of another node's requests.
struct CallerStream {
    calls: OriginCalls,
    replica: Arc<Replica>,
    requests: Streaming<CallOriginRequest>,
    responses: mpsc::Sender<Result<CallOriginResponse, Status>>,
    /// The stored response to the last read and its age, which the other node may ask for.
    held: Option<(StoredResponse, Millis)>,
}

impl OriginCalls {
    /// Serves another node's requests in turn, until that node closes the stream or leaves it idle.
    pub(crate) fn serve(
        &self,
        replica: Arc<Replica>,
        first: CallOriginRequest,
        requests: Streaming<CallOriginRequest>,
    ) -> CallOriginStream {
        let (responses, stream) = mpsc::channel(1);
        let closed = responses.clone();
        let mut caller = CallerStream {
            calls: self.clone(),
            replica,
            requests,
            responses,
            held: None,
        };
        self.node().spawn("answer proxy", async move {
            let serve = async {
                let mut request = first.request;
                loop {
                    caller.answer(request?).await?;
                    let next = tokio::time::timeout(IDLE_MAX, caller.requests.message());
                    request = next.await.ok()?.ok()??.request;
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

    /// Waits until this node serves no request of another node. That node would send the request again.
    pub(crate) async fn drained(&self) {
        self.state().served.closed().await;
    }

    /// Replaces a pending fill whose value would need credit: by its commit, or by its response, which can stream.
    async fn without_large_fill(&self, reply: Reply, read: &ProxyRead) -> Reply {
        let committed = async |fill: &refresh::PendingFill| {
            let replica = self.node().replica_of(&read.key)?;
            self.flush_key(&read.key).await;
            let changed = replica.peek(&read.key).await.ok()??.changed();
            (changed > fill.view.changed()).then_some(EntryRef::Logged(changed))
        };
        match reply {
            Reply::Stored {
                entry: EntryRef::Pending(fill),
                is_fetched,
            } if fill.view.value_len() > FREE_BYTES => {
                if !is_fetched && let Some(entry) = committed(&fill).await {
                    return Reply::Stored { entry, is_fetched };
                }
                let respond = |relayed| Reply::Response {
                    relayed,
                    revision: None,
                };
                Relayed::of_fill(&fill, read).map_or(Reply::Unavailable, respond)
            }
            Reply::Failed {
                fault,
                relayed,
                entry: Some(EntryRef::Pending(fill)),
            } if fill.view.value_len() > FREE_BYTES => Reply::Failed {
                fault,
                relayed,
                entry: committed(&fill).await,
            },
            reply => reply,
        }
    }

    /// Checks a read that another node has sent. That node may have other settings, and may share what
    /// this one takes for a credential.
    fn accept_read(&self, key: &Key, request: &ProxyRequest, replica: &Replica) -> bool {
        let rules = self.node().rules.load();
        let shard = self.node().replicas.route(key).map(|route| route.shard());
        shard == Some(replica.shard())
            && KeyRules::of(&rules, key)
                .is_some_and(|rules| rules.proxy.may_fill(rules.http, key, request))
    }
}

impl CallerStream {
    /// Returns `None` if the stream takes no further request.
    async fn answer(&mut self, request: Request) -> Option<()> {
        let _served = self.calls.state().served.subscribe();
        let held = self.held.take();
        match request {
            Request::Credit(_) => {
                let (response, age_ms) = held?;
                let relayed = Relayed {
                    age_ms,
                    ..Relayed::whole(response, Disposition::Stored)
                };
                self.send_reply(ProxiedReply::default(), Some(relayed))
                    .await
            }
            _ if self.replica.leads().is_none() => {
                let refusal = FetchRefused {
                    not_leader: true,
                    ..FetchRefused::default()
                };
                self.refuse(refusal).await
            }
            Request::Read(read) => {
                let trace = trace::of_question(&read.traceparent);
                trace.within(self.serve_read(read)).await
            }
            Request::Turn(url) => self.serve_turn(Key::new(url).ok()).await,
        }
    }

    async fn serve_read(&mut self, read: ProxiedRead) -> Option<()> {
        let key = Key::new(read.key.clone()).ok();
        let accepted = key.zip(ProxyRequest::decode(&read.request));
        let accepted =
            accepted.filter(|(key, request)| self.calls.accept_read(key, request, &self.replica));
        let Some((key, request)) = accepted else {
            return self.refuse_unknown().await;
        };
        let read = ProxyRead {
            key,
            request,
            max_age: read.max_age_ms.map(Duration::from_millis),
            is_outdated: read.is_outdated,
            is_alone: read.is_alone,
            has_stored: read.has_stored,
            fallback: read.fallback(),
            id: read.id,
            wait_max: read.wait_max_ms.map(Duration::from_millis),
        };
        let mut reply = ProxiedReply::default();
        let answer = async {
            let answered = self.calls.read_here(&read, &self.replica).await;
            self.calls.without_large_fill(answered, &read).await
        };
        let (relayed, entry, is_fetched) = match self.keep_alive(answer).await {
            Reply::Unavailable => return self.refuse_unknown().await,
            Reply::Stored { entry, is_fetched } => (None, Some(entry), is_fetched),
            Reply::Filled { revision, .. } => (None, Some(EntryRef::Logged(revision)), true),
            Reply::Response { relayed, revision } => {
                (Some(relayed), revision.map(EntryRef::Logged), true)
            }
            Reply::OtherVariant(selection) => {
                reply.selection = Some(selection.into());
                (None, None, false)
            }
            Reply::Failed {
                fault,
                relayed,
                entry,
            } => {
                reply.fault = Some(fault.into());
                (relayed, entry, false)
            }
        };
        let view = match entry {
            Some(EntryRef::Pending(fill)) => Some(fill.view.clone()),
            Some(EntryRef::Logged(revision)) => {
                reply.revision = revision;
                None
            }
            None => relayed.as_ref().and_then(|relayed| relayed.pending.clone()),
        };
        reply.pending = view.map(|view| PendingFill {
            record: Some(view.record()),
            value: view.value(),
            is_fetched,
        });
        match relayed {
            Some(relayed) if relayed.disposition == Disposition::Stored => {
                reply.set_disposition(Disposition::Stored);
                reply.has_chunks = relayed.response.body.len() > FREE_BYTES;
                self.held = Some((relayed.response, relayed.age_ms));
                self.send_reply(reply, None).await
            }
            relayed => self.send_reply(reply, relayed).await,
        }
    }

    async fn send_reply(
        &mut self,
        mut reply: ProxiedReply,
        relayed: Option<Relayed>,
    ) -> Option<()> {
        let body = relayed.and_then(|relayed| describe(relayed, &mut reply));
        self.send(Some(Response::Reply(reply))).await?;
        match body {
            Some(body) => self.send_body(body).await,
            None => Some(()),
        }
    }

    /// Holds a turn until the other node closes the stream.
    async fn serve_turn(&mut self, url: Option<Key>) -> Option<()> {
        let rules = self.calls.node().rules.load_full();
        let Some(rules) = url.as_ref().and_then(|url| KeyRules::of(&rules, url)) else {
            return self.refuse_unknown().await;
        };
        let mut turn = match self.keep_alive(self.calls.turn(&rules, None)).await {
            Ok(turn) => turn,
            Err(fault) => return self.refuse(fault.into()).await,
        };
        if !turn.begin_call().await {
            return self.refuse(Fault::OVERLOADED.into()).await;
        }
        self.send(Some(Response::Reply(ProxiedReply::default())))
            .await?;
        // The other node may freeze while it has the turn.
        let _ = tokio::time::timeout(rules.proxy.response_timeout, self.requests.message()).await;
        None
    }

    async fn send_body(&mut self, mut body: BodyStream) -> Option<()> {
        let mut credit = FREE_BYTES;
        while let Some(chunk) = body.next().await {
            let Ok(mut chunk) = chunk else {
                // A node that stops cuts its own calls short, and the other node can then resume the body.
                if !self.calls.node().tasks.stopping().is_cancelled() {
                    self.send(Some(Response::End(false))).await;
                }
                return None;
            };
            while !chunk.is_empty() {
                while credit == 0 {
                    let Request::Credit(more) = self.requests.message().await.ok()??.request?
                    else {
                        return None;
                    };
                    credit = usize::try_from(more).ok()?;
                }
                let part = chunk.split_to(chunk.len().min(credit).min(CHUNK_BYTES_MAX));
                credit -= part.len();
                self.send(Some(Response::Chunk(part))).await?;
            }
        }
        self.send(Some(Response::End(true))).await
    }

    async fn keep_alive<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut work).await {
                Ok(done) => return done,
                // A message that is still queued serves the same purpose.
                Err(_) => _ = self.responses.try_send(Ok(CallOriginResponse::default())),
            }
        }
    }

    async fn refuse_unknown(&self) -> Option<()> {
        self.refuse(FetchRefused {
            no_policy: true,
            ..FetchRefused::default()
        })
        .await
    }

    async fn refuse(&self, fault: FetchRefused) -> Option<()> {
        let reply = ProxiedReply {
            fault: Some(fault),
            ..ProxiedReply::default()
        };
        self.send(Some(Response::Reply(reply))).await
    }

    async fn send(&self, response: Option<Response>) -> Option<()> {
        self.responses
            .send(Ok(CallOriginResponse { response }))
            .await
            .ok()
    }
}

/// Puts a response into its reply. Returns its body if that does not fit.
fn describe(relayed: Relayed, reply: &mut ProxiedReply) -> Option<BodyStream> {
    let Relayed {
        mut response,
        mut stream,
        ..
    } = relayed;
    if response.body.len() > FREE_BYTES {
        let body = std::mem::take(&mut response.body);
        response
            .headers
            .insert(http::header::CONTENT_LENGTH, body.len().into());
        stream = Some(stream::iter([Ok(body)]).boxed());
    }
    reply.response = response.encode();
    reply.has_chunks = stream.is_some();
    reply.is_complete = relayed.is_complete;
    reply.age_ms = relayed.age_ms;
    reply.set_disposition(relayed.disposition);
    stream
}
