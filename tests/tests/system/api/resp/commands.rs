//! The replies of the string and key commands, alone and inside MULTI.

use anyhow::ensure;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    connection::{RespConnection, RespReply},
    node,
};

/// Commands and the replies of Redis 7.0. The sequence leaves no key behind.
const TRANSCRIPT: &[(&str, &str)] = &[
    ("SET a hello", "OK"),
    ("OBJECT ENCODING a", "embstr"),
    ("GETRANGE a 1 -2", "ell"),
    ("SUBSTR a 9 20", ""),
    ("SETRANGE a 4 ish", "7"),
    ("SETRANGE a -1 x", "ERR offset is out of range"),
    ("APPEND a !", "8"),
    ("STRLEN a", "8"),
    ("INCR a", "ERR value is not an integer or out of range"),
    ("INCRBYFLOAT a 1", "ERR value is not a valid float"),
    ("GETSET a 007", "hellish!"),
    ("INCR a", "ERR value is not an integer or out of range"),
    ("SET a 9223372036854775807 XX GET", "007"),
    ("INCR a", "ERR increment or decrement would overflow"),
    ("INCRBY n +1", "ERR value is not an integer or out of range"),
    (
        "DECRBY n -9223372036854775808",
        "ERR decrement would overflow",
    ),
    ("INCRBYFLOAT n 1.5e2", "150"),
    ("INCRBYFLOAT n 0.25", "150.25"),
    ("MSETNX n 1 m 1", "0"),
    ("MSETNX x ohmytext y mynewtext", "1"),
    ("LCS x y", "mytext"),
    (
        "LCS x y IDX MINMATCHLEN 4",
        "[matches [[[4 7] [5 8]]] len 6]",
    ),
    ("EXPIREAT x 4102444800 XX", "0"),
    ("EXPIREAT x 4102444800 GT", "0"),
    ("EXPIREAT x 4102444800 NX", "1"),
    ("EXPIREAT x 4102444900 LT", "0"),
    ("EXPIREAT x 4102444900 XX GT", "1"),
    ("EXPIRE x 1 SOON", "ERR Unsupported option SOON"),
    (
        "EXPIRE x 9223372036854775807",
        "ERR invalid expire time in 'expire' command",
    ),
    ("COPY x y", "0"),
    ("COPY x y REPLACE", "1"),
    (
        "COPY x x",
        "ERR source and destination objects are the same",
    ),
    ("RENAMENX y n", "0"),
    ("RENAME y z", "OK"),
    ("RENAME y z", "ERR no such key"),
    ("RENAME z z", "OK"),
    ("PEXPIRETIME z", "4102444900000"),
    ("GETEX z EX 0", "ERR invalid expire time in 'getex' command"),
    ("GETEX y EX 0", "nil"),
    ("GETEX z PERSIST", "ohmytext"),
    ("TTL z", "-1"),
    ("MOVE z 1", "1"),
    ("SELECT 1", "OK"),
    ("MGET x z", "[nil ohmytext]"),
    ("GETDEL z", "ohmytext"),
    ("SELECT 0", "OK"),
    (
        "MSET a 1 b",
        "ERR wrong number of arguments for 'mset' command",
    ),
    ("TOUCH a a z", "2"),
    ("UNLINK a n x z", "3"),
];

/// Renders a reply as [`TRANSCRIPT`] does.
pub(super) fn render(reply: &RespReply) -> String {
    match reply {
        RespReply::Ok => "OK".to_owned(),
        RespReply::Nil => "nil".to_owned(),
        RespReply::Integer(number) => number.to_string(),
        RespReply::Status(text) | RespReply::Error(text) | RespReply::Bulk(text) => text.clone(),
        RespReply::Array(replies) => {
            let replies: Vec<String> = replies.iter().map(render).collect();
            format!("[{}]", replies.join(" "))
        }
    }
}

/// Sends each command and checks its reply. An expectation that ends in `*` is a prefix.
pub(super) async fn expect(
    connection: &mut RespConnection,
    transcript: &[(&str, &str)],
) -> anyhow::Result<()> {
    for (command, expected) in transcript {
        let reply = render(&connection.call(command).await?);
        let is_expected = match expected.strip_suffix('*') {
            Some(prefix) => reply.starts_with(prefix),
            None => reply == *expected,
        };
        ensure!(
            is_expected,
            "`{command}` returned `{reply}`, not `{expected}`"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_reply_alike_alone_and_in_multi() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
    expect(&mut connection, TRANSCRIPT).await?;

    expect(&mut connection, &[("MULTI", "OK")]).await?;
    for &(command, _) in TRANSCRIPT {
        expect(&mut connection, &[(command, "QUEUED")]).await?;
    }
    let replies: Vec<&str> = TRANSCRIPT.iter().map(|(_, reply)| *reply).collect();
    let replies = format!("[{}]", replies.join(" "));
    expect(&mut connection, &[("EXEC", replies.as_str())]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_key_reads_as_missing() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
    expect(&mut connection, &[("SET a 1", "OK")]).await?;
    for key in [String::new(), "k".repeat(1025)] {
        for (command, expected) in [
            (format!("GET {key}"), "nil"),
            (format!("TTL {key}"), "-2"),
            (format!("MGET {key} a"), "[nil 1]"),
            (format!("DEL {key}"), "0"),
            (format!("INCR {key}"), "ERR *"),
            (format!("RENAME a {key}"), "ERR *"),
        ] {
            expect(&mut connection, &[(command.as_str(), expected)]).await?;
        }
    }
    expect(&mut connection, &[("GET a", "1")]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inline_commands_decode_quotes() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut stream = TcpStream::connect(cluster.addresses(0).resp).await?;
    let commands = "SET 'a key' \"x\\ty\\x21\"\r\nGET \"a key\"\nQUIT\r\n";
    stream.write_all(commands.as_bytes()).await?;
    let mut replies = String::new();
    stream.read_to_string(&mut replies).await?;
    assert_eq!(replies, "+OK\r\n$4\r\nx\ty!\r\n+OK\r\n");
    cluster.stop().await
}

/// phpredis hides an error that begins with `ERR`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_data_types_are_refused_with_their_own_code() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
    for name in ["SMEMBERS", "ZADD", "RPUSH", "PUBLISH", "XADD"] {
        let alone = format!("{name} k 1 1");
        let in_script = format!("EVAL redis.call('{name}','k',1,1) 0");
        for command in [alone, in_script] {
            expect(&mut connection, &[(command.as_str(), "UNSUPPORTED *")]).await?;
        }
    }
    expect(
        &mut connection,
        &[("FUNCTION LIST", "ERR unknown command*")],
    )
    .await?;
    cluster.stop().await
}
