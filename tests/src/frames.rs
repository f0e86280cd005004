//! A frame-level HTTP/2 client (RFC 9113) for misbehaviour that libraries do not allow: partial
//! requests, endless headers and unread responses. Implements only the HPACK that a request needs.

use std::{io, net::SocketAddr};

use holdfast_proto::v1;
use prost::Message as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// An HTTP/2 frame type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Data,
    Headers,
    Reset,
    Settings,
    GoAway,
    Continuation,
    Other(u8),
}

/// A raw HTTP/2 connection.
#[derive(Debug)]
pub struct Frames {
    stream: TcpStream,
    next: u32,
}

impl Kind {
    const KNOWN: [(u8, Self); 6] = [
        (0, Self::Data),
        (1, Self::Headers),
        (3, Self::Reset),
        (4, Self::Settings),
        (7, Self::GoAway),
        (9, Self::Continuation),
    ];

    fn number(self) -> u8 {
        let known = Self::KNOWN.iter().find(|(_, kind)| *kind == self);
        match (self, known) {
            (Self::Other(number), _) => number,
            (_, known) => known.expect("all others are known").0,
        }
    }

    fn of(number: u8) -> Self {
        let known = Self::KNOWN.iter().find(|(known, _)| *known == number);
        known.map_or(Self::Other(number), |(_, kind)| *kind)
    }
}

impl Frames {
    /// Connects and sends the preface. `window` is the per-stream receive window in bytes.
    pub async fn connect(address: SocketAddr, window: u32) -> io::Result<Self> {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(PREFACE).await?;
        let mut frames = Self { stream, next: 1 };
        let settings = [&INITIAL_WINDOW_SIZE[..], &window.to_be_bytes()].concat();
        frames.send(Kind::Settings, 0, 0, &settings).await?;
        Ok(frames)
    }

    /// Sends a Get, omitting the message's last byte unless `whole` is set.
    pub async fn get(&mut self, key: &str, timeout: &str, whole: bool) -> io::Result<()> {
        let request = v1::GetRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        let message = request.encode_to_vec();
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
        let mut body = [&[0][..], &length.to_be_bytes(), &message].concat();
        let end = match whole {
            true => END_STREAM,
            false => {
                body.pop();
                0
            }
        };
        let stream = self.begin(&[("grpc-timeout", timeout)], true).await?;
        self.send(Kind::Data, end, stream, &body).await
    }

    /// Starts a Get with extra headers and returns its stream ID. `all` ends the header block.
    pub async fn begin(&mut self, headers: &[(&str, &str)], all: bool) -> io::Result<u32> {
        let stream = self.next;
        self.next += 2;
        // `:method: POST` and `:scheme: http` stand in HPACK's table.
        let mut block = vec![0x83, 0x86];
        let path = "/holdfast.v1.CacheService/Get";
        let own = [
            (":path", path),
            (":authority", "node"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        for (name, value) in own.iter().chain(headers) {
            header(&mut block, name, value);
        }
        let flags = if all { END_HEADERS } else { 0 };
        self.send(Kind::Headers, flags, stream, &block).await?;
        Ok(stream)
    }

    /// Adds a header to an unfinished header block.
    pub async fn go_on(&mut self, stream: u32, name: &str, value: &str) -> io::Result<()> {
        let mut block = Vec::new();
        header(&mut block, name, value);
        self.send(Kind::Continuation, 0, stream, &block).await
    }

    async fn send(&mut self, kind: Kind, flags: u8, stream: u32, payload: &[u8]) -> io::Result<()> {
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let mut frame = length.to_be_bytes()[1..].to_vec();
        frame.extend([kind.number(), flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        self.stream.write_all(&frame).await
    }

    /// The next frame and its stream ID, or `None` once the peer has closed the connection.
    pub async fn next(&mut self) -> Option<(Kind, u32)> {
        let mut head = [0; 9];
        self.stream.read_exact(&mut head).await.ok()?;
        let [a, b, c, kind, _, stream @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.stream.read_exact(&mut payload).await.ok()?;
        Some((Kind::of(kind), u32::from_be_bytes(stream)))
    }

    /// Collects frames until the peer closes the connection.
    pub async fn until_ended(&mut self) -> Vec<Kind> {
        let mut seen = Vec::new();
        while let Some((kind, _)) = self.next().await {
            seen.push(kind);
        }
        seen
    }
}

/// A literal that is not added to HPACK's table (RFC 7541 §6.2.2).
fn header(block: &mut Vec<u8>, name: &str, value: &str) {
    block.push(0);
    for text in [name, value] {
        // Of a length below 127 one byte, then 7 bits at a time (§5.1).
        match text.len() {
            short @ ..127 => block.push(short as u8),
            long => {
                block.push(127);
                let mut rest = long - 127;
                while rest >= 128 {
                    block.push((rest % 128) as u8 | 128);
                    rest /= 128;
                }
                block.push(rest as u8);
            }
        }
        block.extend(text.as_bytes());
    }
}
