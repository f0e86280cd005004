//! An incremental parser for RESP commands: arrays of bulk strings, and inline commands.
//!
//! At most 1 KiB is allocated for a length that is only declared, and a command that exceeds a limit
//! is rejected from its first bytes.

use bytes::{Buf as _, Bytes, BytesMut};
use holdfast_proto::limits::CLIENT_MESSAGE_BYTES_MAX;
use holdfast_raft::txn::parse_integer;

use super::{ProtocolError, WORD_BYTES, inline};

/// The longest length header or inline command.
const LINE_BYTES_MAX: usize = 64 << 10;
const WORDS_MAX: i64 = 1 << 18;
/// Shorter words are copied, so that they do not pin the read buffer.
const COPIED_BYTES: usize = 16 << 10;
/// The words of one command up to this length share an allocation.
const SHORT_WORD_BYTES: usize = 128;
/// The room that is allocated in advance: for this many words, of this length each.
const EXPECTED_WORDS_MAX: usize = 16;
const EXPECTED_WORD_BYTES: usize = 32;

/// The state of a partly parsed command.
#[derive(Debug, Default)]
pub(super) struct Parser {
    words: Vec<Bytes>,
    /// Room for the next short words. It ends with the command, so a word pins no other command.
    short_words: BytesMut,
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
                    let word = self.copy_word(&buffer[..length]);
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
                    (self.bytes, self.short_words) = (0, BytesMut::new());
                    return Ok(Some(std::mem::take(&mut self.words)));
                }
                continue;
            }
            let Some(end) = self.line_end(buffer)? else {
                return Ok(None);
            };
            let line = &buffer[..end];
            let inline = self.parse_line(line.strip_suffix(b"\r").unwrap_or(line));
            buffer.advance(end + 1);
            if let Some(words) = inline? {
                return Ok(Some(words));
            }
        }
    }

    /// Returns whether the parser is between commands.
    pub(super) fn is_between(&self) -> bool {
        self.left == 0
    }

    /// Returns the memory that the incomplete command takes now.
    pub(super) fn bytes_received(&self, buffer: &BytesMut) -> usize {
        self.bytes - self.length.unwrap_or(0) + buffer.len() + self.words.len() * WORD_BYTES
    }

    /// Returns the memory that it takes once its current word has arrived.
    pub(super) fn bytes_declared(&self, buffer: &BytesMut) -> usize {
        self.bytes_received(buffer) + self.length.unwrap_or(0).saturating_sub(buffer.len())
    }

    /// Returns the position of the first newline, or `None` if the line is incomplete.
    fn line_end(&self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let looked_at = &buffer[..buffer.len().min(LINE_BYTES_MAX)];
        let end = looked_at.iter().position(|byte| *byte == b'\n');
        match buffer.first() {
            _ if end.is_some() || buffer.len() < LINE_BYTES_MAX => Ok(end),
            _ if self.left > 0 => Err(ProtocolError::new("too big bulk count string")),
            Some(b'*') => Err(ProtocolError::new("too big mbulk count string")),
            _ => Err(ProtocolError::new("too big inline request")),
        }
    }

    /// Parses a length header, or returns the words of an inline command.
    fn parse_line(&mut self, line: &[u8]) -> Result<Option<Vec<Bytes>>, ProtocolError> {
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
            return Ok(None);
        }
        let Some(words) = line.strip_prefix(b"*") else {
            let words = inline::split(line)?;
            return Ok((!words.is_empty()).then_some(words));
        };
        match parse_integer(words) {
            Some(words @ 1..=WORDS_MAX) => {
                self.left = usize::try_from(words).unwrap_or_default();
                self.words = Vec::with_capacity(self.left.min(EXPECTED_WORDS_MAX));
            }
            Some(..=0) => {}
            _ => return Err(ProtocolError::new("invalid multibulk length")),
        }
        Ok(None)
    }

    fn copy_word(&mut self, word: &[u8]) -> Bytes {
        if word.len() > SHORT_WORD_BYTES {
            return Bytes::copy_from_slice(word);
        }
        if self.short_words.capacity() < word.len() {
            let expected = self.left.min(EXPECTED_WORDS_MAX) * EXPECTED_WORD_BYTES;
            self.short_words = BytesMut::with_capacity(expected.max(word.len()));
        }
        self.short_words.extend_from_slice(word);
        self.short_words.split().freeze()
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
    fn words_of_every_length_keep_their_bytes() {
        let word = |length: usize| vec![length as u8; length];
        let words: Vec<Vec<u8>> = (0..2 * SHORT_WORD_BYTES).map(word).collect();
        let mut command = format!("*{}\r\n", words.len()).into_bytes();
        for word in &words {
            command.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            command.extend_from_slice(word);
            command.extend_from_slice(b"\r\n");
        }
        let commands = all(&command.repeat(2)).unwrap();
        assert_eq!(commands.len(), 2);
        for parsed in commands {
            assert_eq!(parsed, words);
        }
    }

    #[test]
    fn invalid_lengths_are_rejected_early() {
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
