//! Accepts the `:authority` that gRPC's C core sends for an address list, such as `a:7400,b:7400`.
//!
//! `h2` resets a stream whose authority is not a valid URI authority, and has no option against it.
//! This scanner therefore turns such a list into `a:7400@xxxxxx` before `h2` sees it. The length stays
//! the same, so both sides' HPACK tables remain in step.
//!
//! C core writes the name and the value as plain literals, and repeats them whenever its table has
//! evicted them. A connection whose first header block has no list is not scanned any further.

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The name as an HPACK string. Its length is a line feed, which no header value may contain.
const NAME: &[u8] = b"\x0a:authority";
const FRAME_HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;
/// In the first byte of a string's length, the Huffman flag. In the others, that more follow.
const HIGH_BIT: u8 = 0x80;
const LOW_BITS: u8 = 0x7f;
/// A length of three more bytes already exceeds any header limit.
const SHIFT_MAX: u32 = 14;

pub(super) struct Scanner {
    frame: FrameState,
    field: FieldState,
    has_list: bool,
}

/// The position in the connection's frames. A `usize` counts the bytes that were read.
#[derive(Clone, Copy)]
enum FrameState {
    Preface(usize),
    Head([u8; FRAME_HEAD_BYTES], usize),
    Payload { left: usize, kind: u8, flags: u8 },
    Off,
}

/// The position in an `:authority` field (RFC 7541 §5.2).
#[derive(Clone, Copy)]
enum FieldState {
    /// This many bytes of `NAME` have matched.
    Name(usize),
    Length,
    LongLength {
        length: usize,
        shift: u32,
    },
    Value {
        left: usize,
        is_list: bool,
    },
}

impl Scanner {
    pub(super) fn new() -> Self {
        Self {
            frame: FrameState::Preface(0),
            field: FieldState::Name(0),
            has_list: false,
        }
    }

    /// Scans the connection's next bytes, which may start and end anywhere.
    pub(super) fn scan(&mut self, bytes: &mut [u8]) {
        let mut at = 0;
        while at < bytes.len() {
            let mut taken = 1;
            self.frame = match self.frame {
                FrameState::Off => return,
                FrameState::Preface(read) if PREFACE[read] != bytes[at] => FrameState::Off,
                FrameState::Preface(read) if read + 1 < PREFACE.len() => {
                    FrameState::Preface(read + 1)
                }
                FrameState::Preface(_) => FrameState::NEXT,
                FrameState::Head(mut head, read) => {
                    head[read] = bytes[at];
                    if read + 1 < FRAME_HEAD_BYTES {
                        FrameState::Head(head, read + 1)
                    } else {
                        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                        self.in_payload(length as usize, head[3], head[4])
                    }
                }
                FrameState::Payload { left, kind, flags } => {
                    taken = left.min(bytes.len() - at);
                    if matches!(kind, HEADERS | CONTINUATION) {
                        for byte in &mut bytes[at..at + taken] {
                            self.scan_header_byte(byte);
                        }
                    }
                    self.in_payload(left - taken, kind, flags)
                }
            };
            at += taken;
        }
    }

    /// Returns the state when `left` bytes of a frame's payload remain.
    fn in_payload(&mut self, left: usize, kind: u8, flags: u8) -> FrameState {
        if left > 0 {
            return FrameState::Payload { left, kind, flags };
        }
        if matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS != 0 {
            self.field = FieldState::Name(0);
            if !self.has_list {
                return FrameState::Off;
            }
        }
        FrameState::NEXT
    }

    fn scan_header_byte(&mut self, byte: &mut u8) {
        let (is_high, low) = (*byte & HIGH_BIT != 0, usize::from(*byte & LOW_BITS));
        self.field = match self.field {
            FieldState::Name(read) if NAME[read] != *byte => {
                FieldState::Name(usize::from(NAME[0] == *byte))
            }
            FieldState::Name(read) if read + 1 < NAME.len() => FieldState::Name(read + 1),
            FieldState::Name(_) => FieldState::Length,
            FieldState::Length if is_high => FieldState::Name(0),
            FieldState::Length if *byte == LOW_BITS => FieldState::LongLength {
                length: low,
                shift: 0,
            },
            FieldState::Length => FieldState::value(low, false),
            FieldState::LongLength { shift, .. } if shift > SHIFT_MAX => FieldState::Name(0),
            FieldState::LongLength { length, shift } if is_high => FieldState::LongLength {
                length: length + (low << shift),
                shift: shift + 7,
            },
            FieldState::LongLength { length, shift } => {
                FieldState::value(length + (low << shift), false)
            }
            FieldState::Value { left, is_list } => {
                // The first address becomes user information, which must be followed by a host.
                let begins_list = !is_list && *byte == b',' && left > 1;
                if begins_list {
                    self.has_list = true;
                    *byte = b'@';
                } else if is_list {
                    *byte = b'x';
                }
                FieldState::value(left - 1, is_list || begins_list)
            }
        };
    }
}

impl FrameState {
    const NEXT: Self = Self::Head([0; FRAME_HEAD_BYTES], 0);
}

impl FieldState {
    fn value(left: usize, is_list: bool) -> Self {
        if left == 0 {
            Self::Name(0)
        } else {
            Self::Value { left, is_list }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::uri::Authority;

    use super::*;

    const DATA: u8 = 0;
    const SETTINGS: u8 = 4;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1][..], payload].concat()
    }

    fn field(authority: &str) -> Vec<u8> {
        let length = match u8::try_from(authority.len()).unwrap() {
            short @ ..127 => vec![short],
            long => vec![127, long - 127],
        };
        [&[0x40_u8][..], NAME, &length[..], authority.as_bytes()].concat()
    }

    /// Two requests, of which the second splits its headers, around a value that resembles them.
    fn connection(authority: &str) -> Vec<u8> {
        let block = field(authority);
        let (first, rest) = block.split_at(block.len() - 2);
        [
            PREFACE.to_vec(),
            frame(SETTINGS, 0, &[]),
            frame(HEADERS, END_HEADERS, &block),
            frame(DATA, 0, &field("a:1,b:2")),
            frame(HEADERS, 0, first),
            frame(CONTINUATION, END_HEADERS, rest),
        ]
        .concat()
    }

    fn scanned(mut bytes: Vec<u8>, chunk: usize) -> Vec<u8> {
        let mut scanner = Scanner::new();
        for part in bytes.chunks_mut(chunk) {
            scanner.scan(part);
        }
        bytes
    }

    #[test]
    fn address_lists_become_valid_authorities() {
        let long = ["10.0.0.1:7400"; 12].join(",");
        for list in ["a:1,b:2,c:3", "[::1]:7400,[::2]:7400", long.as_str()] {
            let (first, rest) = list.split_once(',').unwrap();
            let valid = format!("{first}@{}", "x".repeat(rest.len()));
            assert!(list.parse::<Authority>().is_err(), "{list}");
            assert!(valid.parse::<Authority>().is_ok(), "{valid}");
            for chunk in [1, 7, 4096] {
                assert_eq!(scanned(connection(list), chunk), connection(&valid));
            }
        }
    }

    #[test]
    fn other_connections_are_unchanged() {
        let http1 = [b"PUT / HTTP/1.1\r\n\r\n".to_vec(), connection("a:1,b:2")].concat();
        for bytes in [connection("node:7400"), connection("node:7400,"), http1] {
            assert_eq!(scanned(bytes.clone(), 5), bytes);
        }
    }
}
