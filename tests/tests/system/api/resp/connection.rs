//! A minimal RESP2 client. Unlike the Redis libraries, it sends only the commands that a test names,
//! and it does not read while it writes.

use std::{fmt::Write as _, net::SocketAddr};

use anyhow::{Context as _, bail, ensure};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

pub(crate) struct RespConnection(BufReader<TcpStream>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RespReply {
    Ok,
    /// A simple string other than `OK`.
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(String),
    Nil,
    Array(Vec<RespReply>),
}

impl RespConnection {
    pub(crate) async fn open(address: SocketAddr) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends one command and reads its reply.
    pub(crate) async fn call(&mut self, command: &str) -> anyhow::Result<RespReply> {
        self.send(&[command]).await?;
        self.read_reply().await
    }

    /// Like [`Self::call`], for arguments that contain spaces.
    pub(crate) async fn call_words(&mut self, words: &[&str]) -> anyhow::Result<RespReply> {
        let mut encoded = String::new();
        encode(words, &mut encoded)?;
        self.0.write_all(encoded.as_bytes()).await?;
        self.read_reply().await
    }

    /// Sends all commands, then reads all replies.
    pub(crate) async fn pipeline(
        &mut self,
        commands: &[impl AsRef<str>],
    ) -> anyhow::Result<Vec<RespReply>> {
        self.send(commands).await?;
        self.receive(commands.len()).await
    }

    /// Sends the commands in one write. Each command is split into arguments at spaces.
    pub(crate) async fn send(&mut self, commands: &[impl AsRef<str>]) -> anyhow::Result<()> {
        let mut encoded = String::new();
        for command in commands {
            let words: Vec<&str> = command.as_ref().split(' ').collect();
            encode(&words, &mut encoded)?;
        }
        Ok(self.0.write_all(encoded.as_bytes()).await?)
    }

    /// Like [`Self::pipeline`], with inline commands, as typed into a terminal.
    pub(crate) async fn pipeline_inline(
        &mut self,
        commands: &[String],
    ) -> anyhow::Result<Vec<RespReply>> {
        let lines = commands.join("\r\n") + "\r\n";
        self.0.write_all(lines.as_bytes()).await?;
        self.receive(commands.len()).await
    }

    /// Reads the next `count` replies.
    pub(crate) async fn receive(&mut self, count: usize) -> anyhow::Result<Vec<RespReply>> {
        let mut replies = Vec::with_capacity(count);
        for _ in 0..count {
            replies.push(self.read_reply().await?);
        }
        Ok(replies)
    }

    async fn read_reply(&mut self) -> anyhow::Result<RespReply> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        let parts = line.trim_end().split_at_checked(1);
        Ok(match parts.context("the server closed the connection")? {
            ("+", "OK") => RespReply::Ok,
            ("+", status) => RespReply::Status(status.to_owned()),
            ("-", message) => RespReply::Error(message.to_owned()),
            (":", number) => RespReply::Integer(number.parse()?),
            ("$" | "*", "-1") => RespReply::Nil,
            ("$", length) => {
                let length: usize = length.parse()?;
                let mut value = vec![0; length + 2];
                self.0.read_exact(&mut value).await?;
                ensure!(value.ends_with(b"\r\n"), "unterminated bulk string");
                value.truncate(length);
                RespReply::Bulk(String::from_utf8(value)?)
            }
            ("*", count) => RespReply::Array(Box::pin(self.receive(count.parse()?)).await?),
            _ => bail!("unexpected reply {line:?}"),
        })
    }
}

fn encode(words: &[&str], out: &mut String) -> std::fmt::Result {
    write!(out, "*{}\r\n", words.len())?;
    for word in words {
        write!(out, "${}\r\n{word}\r\n", word.len())?;
    }
    Ok(())
}
