//! Sends requests over each protocol and formats the responses as comparable text.

use std::net::SocketAddr;

use anyhow::{Context as _, bail, ensure};
use holdfast_proto::{
    reason,
    v1::{
        self, batch_get_result, cache_service_client::CacheServiceClient, delete_request,
        exchange_call::Call, exchange_reply::Reply,
    },
};
use holdfast_tests::{
    cluster::Cluster,
    web::{Web, header, json},
    wire::WireError,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming, transport::Channel};

use super::{NO_VALUE, Op, Outcome, PROXY, Request, describe};
use crate::api::resp::connection::{RespConnection, RespReply};

const TOUCH_SECONDS: i64 = 600;
const DONE: &str = "done";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Unary,
    Exchange,
    BatchGet,
    Rest,
    Resp,
    Proxy,
}

pub(super) enum RouteClient {
    Unary(GrpcClient),
    Exchange(Box<ExchangeStream>),
    BatchGet(GrpcClient),
    Rest(Web),
    Resp(RespConnection),
    Proxy(Web),
}

/// The generated stub and a token, which is empty for an anonymous caller.
pub(super) struct GrpcClient {
    channel: Channel,
    token: String,
}

pub(super) struct ExchangeStream {
    requests: mpsc::Sender<v1::ExchangeRequest>,
    responses: Streaming<v1::ExchangeResponse>,
    next_id: u64,
}

impl Route {
    pub(super) const ALL: [Self; 6] = [
        Self::Unary,
        Self::Exchange,
        Self::BatchGet,
        Self::Rest,
        Self::Resp,
        Self::Proxy,
    ];

    pub(super) async fn connect(
        self,
        cluster: &Cluster,
        node: usize,
        proxy: SocketAddr,
        token: &str,
    ) -> anyhow::Result<RouteClient> {
        let addresses = cluster.addresses(node);
        let grpc = || GrpcClient::new(cluster, node, token);
        let web = |address| match token {
            "" => Web::new(address),
            _ => Web::new(address).with("authorization", &format!("Bearer {token}")),
        };
        Ok(match self {
            Self::Unary => RouteClient::Unary(grpc()),
            Self::Exchange => RouteClient::Exchange(Box::new(ExchangeStream::open(&grpc()).await?)),
            Self::BatchGet => RouteClient::BatchGet(grpc()),
            Self::Rest => RouteClient::Rest(web(addresses.client)),
            Self::Proxy => RouteClient::Proxy(web(proxy)),
            Self::Resp => {
                let mut connection = RespConnection::open(addresses.resp).await?;
                if !token.is_empty() {
                    let reply = connection.call(&format!("AUTH {token}")).await?;
                    ensure!(reply == RespReply::Ok, "AUTH failed: {reply:?}");
                }
                RouteClient::Resp(connection)
            }
        })
    }

    /// Returns the rate-limit tokens that [`Self::connect`] consumes.
    pub(super) fn connection_charges(self) -> i64 {
        match self {
            // The stream and its warm-up call.
            Self::Exchange => 2,
            // AUTH.
            Self::Resp => 1,
            Self::Unary | Self::BatchGet | Self::Rest | Self::Proxy => 0,
        }
    }

    /// Formats the part of the request's outcome that this protocol can express.
    pub(super) fn expected_response(self, request: &Request) -> String {
        match (self, request.outcome) {
            (Self::Resp, Outcome::Read(_, value)) => value.to_owned(),
            (Self::Resp, Outcome::Failed(why, _)) => match why {
                reason::VERSION_CONFLICT => NO_VALUE,
                reason::PERMISSION_DENIED => "NOPERM",
                reason::UNAUTHENTICATED => "NOAUTH",
                _ => "ERR",
            }
            .to_owned(),
            (Self::Rest, Outcome::Existed(_)) if request.op == Op::Delete => DONE.to_owned(),
            (_, Outcome::Read(state, value)) => format!("{state} {value}"),
            (_, Outcome::Stored) => DONE.to_owned(),
            (_, Outcome::Existed(found)) => existed(found),
            (_, Outcome::Failed(why, _)) => why.to_owned(),
        }
    }
}

impl RouteClient {
    /// Sends the requests, in one message or pipeline where the protocol has one.
    pub(super) async fn send(&mut self, requests: &[Request]) -> anyhow::Result<Vec<String>> {
        let mut responses = Vec::new();
        match self {
            Self::Unary(client) => {
                for request in requests {
                    responses.push(match Box::pin(client.unary(grpc_call(request))).await {
                        Ok(reply) => grpc_response(reply)?,
                        Err(status) => WireError::of(&status).reason,
                    });
                }
            }
            Self::Exchange(stream) => {
                for reply in stream
                    .call(requests.iter().map(grpc_call).collect())
                    .await?
                {
                    responses.push(grpc_response(reply)?);
                }
            }
            Self::BatchGet(client) => {
                let batch = client.request(v1::BatchGetRequest {
                    keys: requests
                        .iter()
                        .map(|request| request.key.clone().into())
                        .collect(),
                    ..Default::default()
                });
                for key in client.stub().batch_get(batch).await?.into_inner().results {
                    responses.push(match key.result.context("a key has no result")? {
                        batch_get_result::Result::Answer(answer) => read(&answer),
                        batch_get_result::Result::Error(error) => error.reason,
                    });
                }
            }
            Self::Rest(web) => {
                for request in requests {
                    responses.push(rest_call(web, request).await?);
                }
            }
            Self::Proxy(web) => {
                for request in requests {
                    responses.push(proxy_call(web, request).await?);
                }
            }
            Self::Resp(connection) => {
                let commands: Vec<String> = requests.iter().map(resp_command).collect();
                let replies = connection.pipeline(&commands).await?;
                responses.extend(replies.into_iter().map(resp_response));
            }
        }
        Ok(responses)
    }
}

impl GrpcClient {
    pub(super) fn new(cluster: &Cluster, node: usize, token: &str) -> Self {
        Self {
            channel: cluster.channel(node),
            token: token.to_owned(),
        }
    }

    pub(super) fn stub(&self) -> CacheServiceClient<Channel> {
        CacheServiceClient::new(self.channel.clone())
    }

    /// Adds the client's credentials to a message.
    pub(super) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if !self.token.is_empty() {
            let value = format!("Bearer {}", self.token).parse().unwrap();
            request.metadata_mut().insert("authorization", value);
        }
        request
    }

    async fn unary(&self, call: Call) -> Result<Reply, Status> {
        let mut stub = self.stub();
        Ok(match call {
            Call::Get(get) => Reply::Get(Box::new(stub.get(self.request(get)).await?.into_inner())),
            Call::Set(set) => Reply::Set(stub.set(self.request(set)).await?.into_inner()),
            Call::Delete(delete) => {
                Reply::Delete(stub.delete(self.request(delete)).await?.into_inner())
            }
            Call::Touch(touch) => Reply::Touch(stub.touch(self.request(touch)).await?.into_inner()),
            Call::Invalidate(_) | Call::BatchGet(_) | Call::Sync(_) => {
                unreachable!("the table has no such call")
            }
        })
    }
}

impl ExchangeStream {
    /// Opens a stream and makes one call, because the server identifies the client on the first call.
    async fn open(client: &GrpcClient) -> anyhow::Result<Self> {
        let (requests, receiver) = mpsc::channel(1);
        let request = client.request(ReceiverStream::new(receiver));
        let mut stream = Self {
            requests,
            responses: client.stub().exchange(request).await?.into_inner(),
            next_id: 1,
        };
        let warm_up = Call::Get(v1::GetRequest {
            key: "public/warm-up".into(),
            ..Default::default()
        });
        let replies = stream.call(vec![warm_up]).await?;
        ensure!(!matches!(replies[0], Reply::Error(_)), "{replies:?}");
        Ok(stream)
    }

    /// Sends the calls in one message and returns their replies in the same order.
    async fn call(&mut self, calls: Vec<Call>) -> anyhow::Result<Vec<Reply>> {
        let ids = self.next_id..self.next_id + calls.len() as u64;
        self.next_id = ids.end;
        let count = calls.len();
        let calls = ids.clone().zip(calls).map(|(id, call)| v1::ExchangeCall {
            id,
            call: Some(call),
            ..Default::default()
        });
        let calls = calls.collect();
        self.requests.send(v1::ExchangeRequest { calls }).await?;

        let mut replies = Vec::new();
        while replies.len() < count {
            let message = self
                .responses
                .message()
                .await?
                .context("the stream ended")?;
            for reply in message.replies {
                let body = match reply.reply.context("an empty reply")? {
                    // A bare answer shares the position of its message.
                    Reply::Answer(answer) => Reply::Get(Box::new(v1::GetResponse {
                        answer: Some(answer),
                        replica: message.replica.clone(),
                        token: message.token.clone(),
                        lease: None,
                    })),
                    body => body,
                };
                replies.push((reply.id, body));
            }
        }
        replies.sort_by_key(|(id, _)| *id);
        ensure!(replies.iter().map(|(id, _)| *id).eq(ids), "{replies:?}");
        Ok(replies.into_iter().map(|(_, reply)| reply).collect())
    }
}

fn grpc_call(request: &Request) -> Call {
    let key = request.key.clone().into();
    match request.op {
        Op::Get => Call::Get(v1::GetRequest {
            key,
            ..Default::default()
        }),
        Op::Set | Op::SetIfAbsent | Op::SetOversize => Call::Set(v1::SetRequest {
            key,
            value: request.op.value().into(),
            if_absent: request.op == Op::SetIfAbsent,
            ..Default::default()
        }),
        Op::Delete => Call::Delete(v1::DeleteRequest {
            target: Some(delete_request::Target::Key(key)),
            request_id: None,
        }),
        Op::Touch => Call::Touch(v1::TouchRequest {
            key,
            ttl: Some(prost_types::Duration {
                seconds: TOUCH_SECONDS,
                nanos: 0,
            }),
            ..Default::default()
        }),
    }
}

fn grpc_response(reply: Reply) -> anyhow::Result<String> {
    Ok(match reply {
        Reply::Get(get) => {
            ensure!(
                get.replica.is_some() && !get.token.is_empty(),
                "a Get has no position: {get:?}"
            );
            read(&get.answer.context("a Get has no answer")?)
        }
        Reply::Set(_) => DONE.to_owned(),
        Reply::Delete(delete) => existed(delete.existed),
        Reply::Touch(touch) => existed(touch.existed),
        Reply::Error(error) => error.reason,
        reply => bail!("unexpected reply {reply:?}"),
    })
}

async fn rest_call(web: &Web, request: &Request) -> anyhow::Result<String> {
    let Request { op, key, .. } = request;
    let path = format!("/v1/kv/{key}");
    let response = match op {
        Op::Get => web.get(&path).await?,
        Op::Set | Op::SetOversize => web.put(&path, op.value()).await?,
        Op::SetIfAbsent => {
            let web = web.clone().with("if-none-match", "*");
            web.put(&path, op.value()).await?
        }
        Op::Delete => web.delete(&path).await?,
        Op::Touch => {
            let body = format!(r#"{{"key": "{key}", "ttl": "{TOUCH_SECONDS}s"}}"#);
            web.post("/v1/touch", body).await?
        }
    };
    let state = header(&response, "holdfast-state");
    Ok(match (op, response.status().as_u16()) {
        (Op::Get, 200) => format!("{state} {}", describe(Some(response.body()))),
        (Op::Get, 404) => format!("{state} {NO_VALUE}"),
        (Op::Touch, 200) => existed(json(&response)?["existed"] == true),
        (_, 204) => DONE.to_owned(),
        _ => problem_reason(&json(&response)?)?,
    })
}

async fn proxy_call(web: &Web, request: &Request) -> anyhow::Result<String> {
    let response = web.get(&request.key.replacen(PROXY, "/", 1)).await?;
    match header(&response, "cache-status").split_once("; detail=") {
        Some((_, state)) => Ok(format!("{state} {}", describe(Some(response.body())))),
        None => problem_reason(&json(&response)?),
    }
}

fn problem_reason(problem: &serde_json::Value) -> anyhow::Result<String> {
    let why = problem["reason"].as_str().map(str::to_owned);
    why.with_context(|| format!("no reason in {problem}"))
}

fn resp_command(request: &Request) -> String {
    let Request { op, key, .. } = request;
    match op {
        Op::Get => format!("GET {key}"),
        Op::Set | Op::SetOversize => format!("SET {key} {}", op.value()),
        Op::SetIfAbsent => format!("SET {key} {} NX", op.value()),
        Op::Delete => format!("DEL {key}"),
        Op::Touch => format!("EXPIRE {key} {TOUCH_SECONDS}"),
    }
}

fn resp_response(reply: RespReply) -> String {
    match reply {
        RespReply::Ok => DONE.to_owned(),
        RespReply::Error(message) => message.split(' ').next().unwrap_or_default().to_owned(),
        RespReply::Integer(count @ (0 | 1)) => existed(count == 1),
        RespReply::Bulk(value) => describe(Some(value.as_bytes())),
        RespReply::Nil => NO_VALUE.to_owned(),
        reply => format!("{reply:?}"),
    }
}

fn read(answer: &v1::Answer) -> String {
    let state = answer.state().as_str_name().trim_start_matches("STATE_");
    format!("{state} {}", describe(answer.value.as_deref()))
}

fn existed(existed: bool) -> String {
    format!("existed: {existed}")
}
