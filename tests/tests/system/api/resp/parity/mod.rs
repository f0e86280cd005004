//! Sends the same random commands to a follower and to `redis-server`, and compares the replies.
//! `HOLDFAST_SEED` repeats a run, and `HOLDFAST_SEQUENCES` sets its length.

mod commands;

use std::net::SocketAddr;

use anyhow::{Context as _, bail, ensure};
use holdfast_tests::servers::Redis;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

use self::commands::{Command, Comparison, Generator};
use crate::{from_environment, in_process, seed};

/// A reply in either protocol version: its type byte, and its text or elements.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Reply {
    Scalar(char, String),
    Aggregate(char, Vec<Reply>),
}

/// Two connections to one server, so that one can disturb the other's WATCH.
struct Server([BufReader<TcpStream>; 2]);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn random_commands_get_the_replies_of_redis() -> anyhow::Result<()> {
    let mut generator = Generator::new(seed());
    let sequences = from_environment("HOLDFAST_SEQUENCES").unwrap_or(300);
    let cluster = in_process().in_memory().resp().start().await?;
    let redis = Redis::start().await?;
    let mut ours = Server::connect(cluster.addresses(cluster.follower().await?).resp).await?;
    let mut theirs = Server::connect(redis.address()).await?;

    let (mut compared, mut errors, mut committed, mut aborted) = (0, 0, 0, 0);
    for _ in 0..sequences {
        let mut history = String::new();
        for (connection, pipeline) in generator.sequence() {
            let actual = ours.run(connection, &pipeline).await?;
            let expected = theirs.run(connection, &pipeline).await?;
            for ((command, actual), expected) in pipeline.iter().zip(actual).zip(expected) {
                history += &format!("{connection}: {:?}\n", command.words);
                ensure!(
                    agree(&command.comparison, &actual, &expected),
                    "{history}Holdfast: {actual:?}\nRedis:    {expected:?}"
                );
                compared += 1;
                match expected {
                    Reply::Scalar('-', _) => errors += 1,
                    Reply::Aggregate(..) if command.words == ["EXEC"] => committed += 1,
                    _ if command.words == ["EXEC"] => aborted += 1,
                    _ => {}
                }
            }
        }
    }
    println!("{compared} replies: {errors} errors, {committed} commits, {aborted} failed watches");
    ensure!(errors > 0 && errors < compared / 4 && committed >= sequences && aborted > 0);
    cluster.stop().await
}

fn agree(comparison: &Comparison, actual: &Reply, expected: &Reply) -> bool {
    use Reply::{Aggregate, Scalar};
    match (comparison, actual, expected) {
        (Comparison::Within(tolerance), Scalar(':', actual), Scalar(':', expected)) => {
            match (actual.parse::<u64>(), expected.parse::<u64>()) {
                (Ok(actual), Ok(expected)) => actual.abs_diff(expected) <= *tolerance,
                _ => actual == expected,
            }
        }
        (Comparison::Unordered, Aggregate('*', actual), Aggregate('*', expected)) => {
            let (mut actual, mut expected) = (actual.clone(), expected.clone());
            actual.sort();
            expected.sort();
            actual == expected
        }
        (Comparison::Each(comparisons), Aggregate('*', actual), Aggregate('*', expected)) => {
            let mut pairs = comparisons.iter().zip(actual.iter().zip(expected));
            [actual.len(), expected.len()] == [comparisons.len(); 2]
                && pairs.all(|(comparison, (actual, expected))| agree(comparison, actual, expected))
        }
        (Comparison::Kind, Aggregate(actual, _), Aggregate(expected, _)) => actual == expected,
        _ => actual == expected,
    }
}

impl Server {
    async fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        let open = async || -> anyhow::Result<_> {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(BufReader::new(stream))
        };
        Ok(Self([open().await?, open().await?]))
    }

    async fn run(&mut self, connection: usize, pipeline: &[Command]) -> anyhow::Result<Vec<Reply>> {
        let stream = &mut self.0[connection];
        let mut encoded = String::new();
        for command in pipeline {
            encoded += &format!("*{}\r\n", command.words.len());
            for word in &command.words {
                encoded += &format!("${}\r\n{word}\r\n", word.len());
            }
        }
        stream.write_all(encoded.as_bytes()).await?;
        read_replies(stream, pipeline.len()).await
    }
}

async fn read_replies(
    stream: &mut BufReader<TcpStream>,
    count: usize,
) -> anyhow::Result<Vec<Reply>> {
    let mut replies = Vec::with_capacity(count);
    for _ in 0..count {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let mut characters = line.trim_end_matches(['\r', '\n']).chars();
        let kind = characters.next().context("the connection was closed")?;
        let text = characters.as_str();
        replies.push(match (kind, text.parse::<usize>()) {
            ('$' | '=', Ok(length)) => {
                let mut value = vec![0; length + 2];
                stream.read_exact(&mut value).await?;
                // Quotes keep the text `-1` apart from a null.
                Reply::Scalar(kind, format!("'{}'", value.escape_ascii()))
            }
            ('*' | '~' | '%', Ok(length)) => {
                let length = if kind == '%' { 2 * length } else { length };
                Reply::Aggregate(kind, Box::pin(read_replies(stream, length)).await?)
            }
            ('+' | '-' | ':' | '_' | ',' | '#' | '$' | '*', _) => Reply::Scalar(kind, text.into()),
            _ => bail!("unexpected reply {line:?}"),
        });
    }
    Ok(replies)
}
