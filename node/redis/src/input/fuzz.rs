//! Fuzzes the RESP parser, and the argument parsers of the string and key commands.

use bytes::{Bytes, BytesMut};
use holdfast_proto::{database::Database, peer::TxnOpResult};

use super::{ProtocolError, parser::Parser};
use crate::{
    plan::Plan,
    reply::{Protocol, Reply},
    table,
};

/// The most reads that an input is split into. The parser rescans an incomplete line after each.
const READS_MAX: usize = 128;
/// The commands of one input that are planned.
const PLANS_MAX: usize = 8;

/// Parses the bytes of a connection, and returns whether they have no protocol error.
pub fn resp(input: &[u8]) -> bool {
    super::in_place::check_against_parser(input);
    let whole = parse(input, 1);
    assert_eq!(parse(input, READS_MAX), whole, "reads changed the result");

    let (commands, error) = whole;
    let mut encoded = BytesMut::new();
    for words in &commands {
        let words = words.iter().cloned().map(Reply::Bulk);
        Reply::Array(words.collect()).write(Protocol::Two, &mut encoded);
    }
    let (again, error_again) = parse(&encoded, 1);
    assert_eq!((&again, error_again), (&commands, None));

    for words in commands.iter().take(PLANS_MAX) {
        let mut output = BytesMut::new();
        let reply = reply(words);
        reply.write(Protocol::Three, &mut output);
        if reply.is_error() {
            let line = &output[..output.len() - 2];
            let is_one_line = !line.contains(&b'\r') && !line.contains(&b'\n');
            assert!(is_one_line, "an error would be read as several replies");
        }
    }
    error.is_none()
}

/// Returns the commands of the input, which arrives in up to `reads` pieces, and the error after them.
fn parse(input: &[u8], reads: usize) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
    let (mut parser, mut buffer) = (Parser::default(), BytesMut::new());
    let mut commands = Vec::new();
    for read in input.chunks(input.len().div_ceil(reads).max(1)) {
        buffer.extend_from_slice(read);
        loop {
            match parser.next(&mut buffer) {
                Ok(Some(words)) => commands.push(words),
                Ok(None) => break,
                Err(error) => return (commands, Some(error)),
            }
        }
        assert!(parser.bytes_received(&buffer) <= parser.bytes_declared(&buffer));
    }
    (commands, None)
}

/// Plans a command, and formats its reply as if each key held a short string.
fn reply(words: &[Bytes]) -> Reply {
    let plan = table::check(words).and_then(|_| Plan::of(Database::DEFAULT, words).transpose());
    let plan = match plan {
        Ok(Some(plan)) => plan,
        Ok(None) => return Reply::OK,
        Err(error) => return error,
    };
    let values = ["a cached value", "the value"].into_iter().cycle();
    let results = values.take(plan.ops.len()).map(|value| TxnOpResult {
        existed: true,
        value: Some(value.into()),
        ..TxnOpResult::default()
    });
    plan.reply.format(&results.collect::<Vec<_>>(), 0)
}
