//! Accepts `"`, `<` and `>` in the query of an HTTP/1 request, as in `?filter=age>5`.
//!
//! curl and Go send them as they are, and most servers accept that. hyper refuses them and has no option
//! against it, so this scanner percent-encodes them first.
//!
//! It never changes a body. It follows `Content-Length`, and after any other framing it leaves the rest of
//! the connection alone.

use std::io::BufRead as _;

/// The start of a line that is kept. It holds any usual `Content-Length`.
const KEPT_BYTES: usize = 40;

#[derive(Default)]
pub(crate) struct Scanner {
    state: State,
    line_start: Vec<u8>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    BeforeQuery,
    Query,
    Headers {
        body_bytes: usize,
    },
    Body {
        left: usize,
    },
    Off,
}

impl Scanner {
    /// Scans the connection's next bytes, which may start and end anywhere. Returns them if they change.
    pub(crate) fn encode(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut encoded = Vec::new();
        let mut copied = 0;
        let mut at = 0;
        while at < bytes.len() && self.state != State::Off {
            if let State::Body { left } = self.state {
                let taken = left.min(bytes.len() - at);
                self.state = State::in_body(left - taken);
                at += taken;
                continue;
            }
            let end = at + (&bytes[at..]).skip_until(b'\n').ok()?;
            let part = &bytes[at..end];
            if matches!(self.state, State::BeforeQuery | State::Query) {
                for (position, byte) in (at..).zip(part) {
                    if *byte == b'?' {
                        self.state = State::Query;
                    } else if self.state == State::Query && matches!(byte, b'"' | b'<' | b'>') {
                        encoded.extend_from_slice(&bytes[copied..position]);
                        encoded.extend_from_slice(format!("%{byte:X}").as_bytes());
                        copied = position + 1;
                    }
                }
            }
            let room = KEPT_BYTES - self.line_start.len();
            self.line_start
                .extend_from_slice(&part[..part.len().min(room)]);
            if part.ends_with(b"\n") {
                self.state = self.state.after_line(&self.line_start);
                self.line_start.clear();
            }
            at = end;
        }
        (copied > 0).then(|| [&encoded, &bytes[copied..]].concat())
    }
}

impl State {
    fn in_body(left: usize) -> Self {
        if left == 0 {
            Self::BeforeQuery
        } else {
            Self::Body { left }
        }
    }

    fn after_line(self, line: &[u8]) -> Self {
        let after = |prefix: &str| {
            let (start, rest) = line.split_at_checked(prefix.len())?;
            start
                .eq_ignore_ascii_case(prefix.as_bytes())
                .then_some(rest)
        };
        let is_empty = matches!(line, b"\r\n" | b"\n");
        match self {
            Self::Headers { body_bytes } if is_empty => Self::in_body(body_bytes),
            Self::Headers { .. } if after("transfer-encoding:").is_some() => Self::Off,
            Self::Headers { .. } => after("content-length:").map_or(self, |value| {
                whole_length(value).map_or(Self::Off, |body_bytes| Self::Headers { body_bytes })
            }),
            _ if is_empty => self,
            _ if line.starts_with(b"PRI * HTTP/2") => Self::Off,
            _ => Self::Headers { body_bytes: 0 },
        }
    }
}

/// Parses the value of a header line, unless the line was cut.
fn whole_length(value: &[u8]) -> Option<usize> {
    str::from_utf8(value.strip_suffix(b"\n")?.trim_ascii())
        .ok()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that `sent` becomes `expected`, however it is split.
    fn check(sent: &str, expected: &str) {
        for size in 1..=sent.len() {
            let mut scanner = Scanner::default();
            let parts = sent.as_bytes().chunks(size);
            let read = parts.flat_map(|part| scanner.encode(part).unwrap_or_else(|| part.to_vec()));
            assert_eq!(String::from_utf8(read.collect()).unwrap(), expected);
        }
    }

    #[test]
    fn only_queries_are_encoded() {
        let body = "\r\n\r\nGET /?<> HTTP/1.1\r\n\r\n";
        let requests = |query: &str| {
            let length = body.len();
            format!("PUT /\"?{query} HTTP/1.1\r\nA: ?<\r\nContent-LENGTH: {length}\r\n\r\n{body}\r\nGET /?{query} HTTP/1.1\n\n").repeat(2)
        };
        check(&requests("a>\"b\"<"), &requests("a%3E%22b%22%3C"));
    }

    #[test]
    fn other_framing_ends_the_encoding() {
        for head in [
            "PRI * HTTP/2.0".to_owned(),
            "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked".to_owned(),
            "PUT / HTTP/1.1\r\nContent-Length: 30, 30".to_owned(),
            format!("PUT / HTTP/1.1\r\nContent-Length: {:040}", 30),
        ] {
            let sent = format!("{head}\r\n\r\nGET /?< HTTP/1.1\r\n\r\n");
            check(&sent, &sent);
        }
    }
}
