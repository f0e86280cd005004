//! HTTP/1.1 messages as text, so that the origin can also send what a library would not.

use std::{collections::BTreeMap, fmt, io};

use holdfast_raft::sim::TcpStream;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

/// A request or a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    first_line: String,
    /// By name, in lower case.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
}

impl Message {
    pub(crate) fn request(method: &str, target: &str) -> Self {
        Self::new(format!("{method} {target} HTTP/1.1")).with("host", "localhost")
    }

    pub(crate) fn response(status: u16) -> Self {
        Self::new(format!("HTTP/1.1 {status} Status"))
    }

    pub(crate) fn with(mut self, name: &str, value: impl fmt::Display) -> Self {
        self.headers.insert(name.into(), value.to_string());
        self
    }

    pub(crate) fn with_json(mut self, body: impl fmt::Display) -> Self {
        self.body = body.to_string();
        let length = self.body.len();
        self.with("content-type", "application/json")
            .with("content-length", length)
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    pub(crate) fn method(&self) -> &str {
        self.first_line.split(' ').next().unwrap_or_default()
    }

    pub(crate) fn target(&self) -> &str {
        self.first_line.split(' ').nth(1).unwrap_or_default()
    }

    pub(crate) fn status(&self) -> u16 {
        self.target().parse().unwrap_or(0)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let fields = self.headers.iter();
        let fields = fields.map(|(name, value)| format!("{name}: {value}\r\n"));
        let fields: String = fields.collect();
        format!("{}\r\n{fields}\r\n{}", self.first_line, self.body).into_bytes()
    }

    /// Reads a message without its body, which is all of a response to HEAD.
    pub(crate) async fn read_head(stream: &mut BufReader<TcpStream>) -> io::Result<Self> {
        let mut message = Self::new(read_line(stream).await?);
        while let Some((name, value)) = read_line(stream).await?.split_once(": ") {
            message = message.with(&name.to_ascii_lowercase(), value);
        }
        Ok(message)
    }

    pub(crate) async fn read(stream: &mut BufReader<TcpStream>) -> io::Result<Self> {
        let mut message = Self::read_head(stream).await?;
        if message.status() == 304 {
            return Ok(message);
        }
        if let Some(length) = message.header("content-length") {
            message.body = read_text(stream, length, 10).await?;
        } else if message.header("transfer-encoding").is_some() {
            loop {
                let length = read_line(stream).await?;
                message.body += &read_text(stream, &length, 16).await?;
                read_line(stream).await?;
                if length == "0" {
                    break;
                }
            }
        }
        Ok(message)
    }

    fn new(first_line: String) -> Self {
        Self {
            first_line,
            headers: BTreeMap::new(),
            body: String::new(),
        }
    }
}

/// Formats the message on one line, for the trace.
impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const OMITTED: [&str; 4] = ["host", "date", "content-length", "content-type"];
        write!(f, "{}", self.first_line)?;
        for (name, value) in &self.headers {
            if !OMITTED.contains(&name.as_str()) {
                write!(f, " [{name}: {value}]")?;
            }
        }
        write!(f, " {:.400}", self.body.trim_end())
    }
}

async fn read_line(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let line = line.strip_suffix("\r\n");
    Ok(line.ok_or(io::ErrorKind::UnexpectedEof)?.to_owned())
}

async fn read_text(
    stream: &mut BufReader<TcpStream>,
    length: &str,
    radix: u32,
) -> io::Result<String> {
    let mut bytes = vec![0; usize::from_str_radix(length, radix).map_err(io::Error::other)?];
    stream.read_exact(&mut bytes).await?;
    String::from_utf8(bytes).map_err(io::Error::other)
}
