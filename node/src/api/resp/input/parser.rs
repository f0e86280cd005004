//! An incremental parser for RESP commands: arrays of bulk strings, and inline commands.
//!
//! Nothing is allocated for a length that is only declared, and a command that exceeds a limit is
//! rejected from its first bytes.

use bytes::{Buf as _, Bytes, BytesMut};
use holdfast_proto::limits::CLIENT_MESSAGE_BYTES_MAX;
use holdfast_raft::txn::parse_integer;

use super::{ProtocolError, WORD_BYTES, inline};

/// The longest length header or inline command.
const LINE_BYTES_MAX: usize = 64 << 10;
const WORDS_MAX: i64 = 1 << 18;
/// Shorter words are copied, so that they do not pin the read buffer.
const COPIED_BYTES: usize = 16 << 10;

/// The state of a partly parsed command.
#[derive(Debug, Default)]
pub(super) struct Parser {
    words: Vec<Bytes>,
    /// Words still to come.
    left: usize,
    /// The length of the current word, once its header is parsed.
    length: Option<usize>,
    /// The size of the words so far.
    bytes: usize,
}

impl Parser {
    /// Returns the next complete command, if there is one. A command is never empty.
    pub(super) fn next(
        &mut self,
        buffer: &mut BytesMut,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        loop {
            if let Some(length) = self.length {
                if buffer.len() < length + 2 {
                    return Ok(None);
                }
                let word = if length <= COPIED_BYTES {
                    let word = Bytes::copy_from_slice(&buffer[..length]);
                    buffer.advance(length);
                    word
                } else {
                    let word = buffer.split_to(length).freeze();
                    // Otherwise an idle connection would keep the large allocation.
                    *buffer = BytesMut::from(&buffer[..]);
                    word
                };
                if !buffer.starts_with(b"\r\n") {
                    return Err(ProtocolError::new(
                        "bulk string is longer than its declared length",
                    ));
                }
                buffer.advance(2);
                self.words.push(word);
                (self.length, self.left) = (None, self.left - 1);
                if self.left == 0 {
                    self.bytes = 0;
                    return Ok(Some(std::mem::take(&mut self.words)));
                }
                continue;
            }
            let Some(line) = self.line(buffer)? else {
                return Ok(None);
            };
            if self.left > 0 {
                let Some(length) = line.strip_prefix(b"$") else {
                    let found = line.first().map_or(' ', |byte| char::from(*byte));
                    return Err(ProtocolError(format!("expected '$', got '{found}'")));
                };
                let length = parse_integer(length).and_then(|length| usize::try_from(length).ok());
                let length = length.ok_or_else(|| ProtocolError::new("invalid bulk length"))?;
                self.bytes += length;
                if self.bytes > CLIENT_MESSAGE_BYTES_MAX {
                    return Err(ProtocolError::new("invalid bulk length"));
                }
                self.length = Some(length);
                continue;
            }
            match line.strip_prefix(b"*") {
                Some(words) => match parse_integer(words) {
                    Some(words @ 1..=WORDS_MAX) => {
                        self.left = usize::try_from(words).unwrap_or_default()
                    }
                    Some(..=0) => {}
                    _ => return Err(ProtocolError::new("invalid multibulk length")),
                },
                None => {
                    let words = inline::split(&line)?;
                    if !words.is_empty() {
                        return Ok(Some(words));
                    }
                }
            }
        }
    }

    /// Returns whether the parser is between commands.
    pub(super) fn is_between(&self) -> bool {
        self.left == 0
    }

    /// Returns the memory that the incomplete command takes once its current word has arrived.
    pub(super) fn bytes_held(&self, buffer: &BytesMut) -> usize {
        self.bytes.max(buffer.len()) + self.words.len() * WORD_BYTES
    }

    /// Returns the most memory that it can take. The lengths of later words are not known yet.
    pub(super) fn bytes_at_most(&self, buffer: &BytesMut) -> usize {
        match self.left {
            0 | 1 => self.bytes_held(buffer),
            left => CLIENT_MESSAGE_BYTES_MAX + (self.words.len() + left) * WORD_BYTES,
        }
    }

    /// Takes one line without its terminator, or returns `None` if the line is incomplete.
    fn line(&self, buffer: &mut BytesMut) -> Result<Option<Bytes>, ProtocolError> {
        let looked_at = &buffer[..buffer.len().min(LINE_BYTES_MAX)];
        let Some(end) = looked_at.iter().position(|byte| *byte == b'\n') else {
            return match buffer.first() {
                _ if buffer.len() < LINE_BYTES_MAX => Ok(None),
                _ if self.left > 0 => Err(ProtocolError::new("too big bulk count string")),
                Some(b'*') => Err(ProtocolError::new("too big mbulk count string")),
                _ => Err(ProtocolError::new("too big inline request")),
            };
        };
        let line = &buffer[..end];
        let line = Bytes::copy_from_slice(line.strip_suffix(b"\r").unwrap_or(line));
        buffer.advance(end + 1);
        Ok(Some(line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(bytes: &[u8]) -> Result<Vec<Vec<Bytes>>, ProtocolError> {
        let (mut parser, mut buffer) = (Parser::default(), BytesMut::new());
        let mut commands = Vec::new();
        // Byte by byte: a command is the same however it comes.
        for byte in bytes {
            buffer.extend_from_slice(&[*byte]);
            while let Some(command) = parser.next(&mut buffer)? {
                commands.push(command);
            }
        }
        Ok(commands)
    }

    #[test]
    fn a_command_is_an_array_of_strings_or_a_line_of_words() {
        let commands =
            all(b"*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\n\r\nPING  x\r\n*0\r\n*1\r\n$0\r\n\r\n")
                .unwrap();
        let expected: [&[&[u8]]; 3] = [&[b"GET", b"a\r\nb"], &[b"PING", b"x"], &[b""]];
        assert_eq!(commands, expected);
    }

    #[test]
    fn what_announces_too_much_is_refused_by_its_first_bytes() {
        for (bytes, why) in [
            (&b"*2147483648\r\n"[..], "invalid multibulk length"),
            (b"*x\r\n", "invalid multibulk length"),
            (b"*1\r\n$2147483648\r\n", "invalid bulk length"),
            (b"*1\r\n$-1\r\n", "invalid bulk length"),
            (b"*1\r\n+x\r\n", "expected '$', got '+'"),
            (b"*+1\r\n", "invalid multibulk length"),
            (b"*1\r\n$01\r\n", "invalid bulk length"),
            (
                b"*1\r\n$1\r\nxyz",
                "bulk string is longer than its declared length",
            ),
        ] {
            assert_eq!(all(bytes), Err(ProtocolError::new(why)));
        }
        let half = CLIENT_MESSAGE_BYTES_MAX / 2 + 1;
        let first = format!("*2\r\n${half}\r\n");
        let both = [
            first.as_bytes(),
            &vec![b'x'; half],
            format!("\r\n${half}\r\n").as_bytes(),
        ]
        .concat();
        let (mut parser, mut buffer) = (Parser::default(), BytesMut::from(&both[..]));
        assert_eq!(
            parser.next(&mut buffer),
            Err(ProtocolError::new("invalid bulk length"))
        );
        let mut inline = BytesMut::from(format!("DEL{}\r\n", " k".repeat(5_000)).as_str());
        assert_eq!(
            Parser::default().next(&mut inline),
            Err(ProtocolError::new("too many arguments in inline request"))
        );
        let mut endless = BytesMut::from(&vec![b'x'; LINE_BYTES_MAX][..]);
        assert_eq!(
            Parser::default().next(&mut endless),
            Err(ProtocolError::new("too big inline request"))
        );
    }
}
