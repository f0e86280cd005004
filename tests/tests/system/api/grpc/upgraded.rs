//! Exchange on an upgraded connection, as a client without a library sees it.

use std::net::SocketAddr;

use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    v1::{self, exchange_call::Call, exchange_reply::Reply},
};
use holdfast_tests::cluster::PATIENCE;
use prost::Message as _;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::{behind, counting_origin, set, setup, start};
use crate::api::security::hash;

pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(super) async fn open(address: SocketAddr) -> Self {
        Self::open_with(address, "").await.unwrap()
    }

    /// Sends further header lines. Returns the response's head if that refuses the upgrade.
    pub(super) async fn open_with(address: SocketAddr, headers: &str) -> Result<Self, String> {
        let mut stream = BufReader::new(TcpStream::connect(address).await.unwrap());
        let request = format!(
            "GET /v1/exchange HTTP/1.1\r\nHost: cache.example\r\nConnection: upgrade\r\n\
             Upgrade: holdfast-exchange\r\n{headers}\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
        if head.starts_with("HTTP/1.1 101") {
            Ok(Self(stream))
        } else {
            Err(head)
        }
    }

    pub(super) async fn send(&mut self, calls: Vec<v1::ExchangeCall>) {
        let message = v1::ExchangeRequest { calls }.encode_to_vec();
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let frame = [&[0][..], &length, &message].concat();
        self.0.write_all(&frame).await.unwrap();
    }

    /// Returns the next message, or the trailers.
    pub(super) async fn receive(&mut self) -> Result<v1::ExchangeResponse, String> {
        let flag = timeout(PATIENCE, self.0.read_u8()).await.unwrap().unwrap();
        let mut frame = vec![0; self.0.read_u32().await.unwrap() as usize];
        self.0.read_exact(&mut frame).await.unwrap();
        match flag {
            0 => Ok(v1::ExchangeResponse::decode(&frame[..]).unwrap()),
            0x80 => Err(String::from_utf8(frame).unwrap()),
            other => panic!("a frame begins with {other}"),
        }
    }

    async fn call(&mut self, call: v1::ExchangeCall) -> Reply {
        self.send(vec![call]).await;
        let mut message = self.receive().await.unwrap();
        message.replies.remove(0).reply.unwrap()
    }
}

pub(super) fn call(call: Call) -> v1::ExchangeCall {
    v1::ExchangeCall {
        call: Some(call),
        ..Default::default()
    }
}

pub(super) fn get(key: &str) -> v1::ExchangeCall {
    call(Call::Get(v1::GetRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }))
}

pub(super) fn batch<K: ToString>(keys: impl IntoIterator<Item = K>) -> v1::ExchangeCall {
    call(Call::BatchGet(v1::BatchGetRequest {
        keys: keys.into_iter().map(|key| key.to_string().into()).collect(),
        ..Default::default()
    }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_connection_carries_calls_until_the_node_stops() {
    let (cluster, nodes) = start(setup(1)).await;
    let mut connection = Connection::open(nodes[0].0.client).await;
    connection.send(Vec::new()).await;
    assert_eq!(connection.receive().await.unwrap().version, 1);

    // The bytes of a frame are not taken for HTTP, whose requests the node rewrites.
    let value = "GET /?a b\"{} HTTP/1.1\r\n".repeat(20_000);
    let stored = connection.call(call(Call::Set(set("k", &value)))).await;
    assert!(matches!(stored, Reply::Set(_)), "{stored:?}");
    let Reply::Answer(answer) = connection.call(get("k")).await else {
        panic!("no answer");
    };
    assert!(answer.value.as_deref() == Some(value.as_bytes()));
    let Reply::BatchGet(found) = connection.call(batch(["k", "", "absent"])).await else {
        panic!("no batch");
    };
    let unary = v1::BatchGetRequest {
        keys: vec!["k".into(), "".into(), "absent".into()],
        ..Default::default()
    };
    let unary = nodes[0].client().batch_get(unary).await.unwrap();
    assert_eq!(found.results[1..], unary.into_inner().results[1..]);
    assert_eq!(nodes[0].requests("BatchGet", "", "OK").await, 2);

    // The client never closes its side.
    cluster.stop().await.unwrap();
    assert!(connection.receive().await.unwrap().closing);
    assert_eq!(connection.receive().await, Err("grpc-status: 0\r\n".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_connection_has_the_grants_and_limits_of_grpc() {
    let client = format!("{{token_sha256: ['{}'], read: ['own/*']}}", hash("secret"));
    let auth = format!("auth: {{clients: {{web: {client}}}}}");
    let (cluster, nodes) = start(setup(1).in_memory().extra(auth)).await;
    let address = nodes[0].0.client;
    for headers in ["", "Authorization: Bearer wrong\r\n"] {
        let refusal = Connection::open_with(address, headers).await.err().unwrap();
        assert!(refusal.starts_with("HTTP/1.1 401"), "{refusal}");
    }
    let open = async || {
        let opened = Connection::open_with(address, "Authorization: Bearer secret\r\n");
        opened.await.unwrap()
    };
    let mut connection = open().await;
    assert!(matches!(
        connection.call(get("own/1")).await,
        Reply::Answer(_)
    ));
    for refused in [get("other"), call(Call::Set(set("own/1", "v")))] {
        let reply = connection.call(refused).await;
        assert!(matches!(&reply, Reply::Error(error) if error.reason == "PERMISSION_DENIED"));
    }
    connection.send(vec![batch(0..1000); 9]).await;
    let trailers = connection.receive().await.unwrap_err();
    assert!(trailers.contains("INVALID_FIELD"), "{trailers}");

    let too_long = u32::try_from(CLIENT_MESSAGE_BYTES_MAX + 1).unwrap();
    for (frame, reason) in [
        ([&[0][..], &too_long.to_be_bytes()].concat(), "TOO_LARGE"),
        (vec![0, 0, 0, 0, 1, 0xff], "INVALID_FIELD"),
        (b"GET / HTTP/1.1".to_vec(), "INVALID_FIELD"),
    ] {
        let mut connection = open().await;
        connection.0.write_all(&frame).await.unwrap();
        let trailers = connection.receive().await.unwrap_err();
        assert!(trailers.contains(reason), "{trailers}");
    }
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_reply_is_declined_unless_repeating_it_would_fetch() {
    let origin = counting_origin().await;
    let (cluster, nodes) = start(behind(&origin, 1, ", read: network_first")).await;
    for key in ["a", "b"] {
        nodes[0].client().set(set(key, "1234")).await.unwrap();
    }
    let mut connection = Connection::open(nodes[0].0.client).await;
    let mut within = async |value_bytes_max, call| {
        let limited = v1::ExchangeCall {
            value_bytes_max,
            ..call
        };
        connection.call(limited).await
    };
    assert!(matches!(within(4, get("a")).await, Reply::Answer(_)));
    assert_eq!(within(3, get("a")).await, Reply::Large(4));
    assert_eq!(within(7, batch(["a", "b"])).await, Reply::Large(8));
    assert!(matches!(within(1, get("u/1")).await, Reply::Get(_)));
    cluster.stop().await.unwrap();
}
