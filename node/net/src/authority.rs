//! Accepts the `:authority` that gRPC's C core sends for an address list, such as `a:7400,b:7400`.
//!
//! `h2` resets a stream whose authority is not a valid URI authority, and has no option against it.
//! This scanner therefore turns such a list into `a:7400@xxxxxx` before `h2` sees it. The length stays
//! the same, so both sides' HPACK tables remain in step.
//!
//! C core writes the name and the value as plain literals, and repeats them whenever its table has
//! evicted them. The scanner follows the boundaries of fields, and changes only such a value, if it has
//! a comma. A connection whose first header block has no list is not scanned any further.

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const NAME: &[u8] = b":authority";
const FRAME_HEAD_BYTES: usize = 9;
const PRIORITY_BYTES: usize = 5;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// In the first byte of a string's length, the Huffman flag. In an integer's later bytes, that more follow.
const HIGH_BIT: u8 = 0x80;
const LOW_BITS: u8 = 0x7f;
/// `h2` ends the connection at a longer integer.
const SHIFT_MAX: u32 = 21;

pub(crate) struct Scanner {
    frame: FrameState,
    field: FieldState,
    has_list: bool,
}

/// The position in the connection's frames. A `usize` counts the bytes that were read.
#[derive(Clone, Copy)]
enum FrameState {
    Preface(usize),
    Head([u8; FRAME_HEAD_BYTES], usize),
    Payload(Frame, usize),
    Off,
}

#[derive(Clone, Copy)]
struct Frame {
    length: usize,
    kind: u8,
    flags: u8,
    padding: usize,
}

/// The position in a header field (RFC 7541 §5 and §6).
#[derive(Clone, Copy)]
enum FieldState {
    Start,
    LongIndex {
        has_value: bool,
    },
    Length(Literal),
    LongLength {
        literal: Literal,
        length: usize,
        shift: u32,
    },
    Text {
        literal: Literal,
        left: usize,
    },
}

/// The role of an HPACK string literal, judging by its bytes so far.
#[derive(Clone, Copy)]
enum Literal {
    AuthorityName,
    OtherName,
    Authority,
    /// An authority after its first comma.
    List,
    OtherValue,
}

impl Scanner {
    pub(crate) fn new() -> Self {
        Self {
            frame: FrameState::Preface(0),
            field: FieldState::Start,
            has_list: false,
        }
    }

    /// Returns all bytes so far while they may still become the HTTP/2 preface, and otherwise none.
    pub(crate) fn partial_preface(&self) -> &'static [u8] {
        match self.frame {
            FrameState::Preface(read) => &PREFACE[..read],
            _ => &[],
        }
    }

    /// Scans the connection's next bytes, which may start and end anywhere.
    pub(crate) fn scan(&mut self, bytes: &mut [u8]) {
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
                        self.in_payload(Frame::new(head), 0)
                    }
                }
                FrameState::Payload(mut frame, read) => {
                    taken = (frame.length - read).min(bytes.len() - at);
                    if frame.has_fields() {
                        for (offset, byte) in (read..).zip(&mut bytes[at..at + taken]) {
                            self.scan_payload_byte(&mut frame, offset, byte);
                        }
                    }
                    self.in_payload(frame, read + taken)
                }
            };
            at += taken;
        }
    }

    /// Returns the state after `read` bytes of a frame's payload.
    fn in_payload(&mut self, frame: Frame, read: usize) -> FrameState {
        if read < frame.length {
            return FrameState::Payload(frame, read);
        }
        if frame.has_fields() && frame.flags & END_HEADERS != 0 {
            self.field = FieldState::Start;
            if !self.has_list {
                return FrameState::Off;
            }
        }
        FrameState::NEXT
    }

    /// Scans the byte at `offset` in the payload of a frame that has fields.
    fn scan_payload_byte(&mut self, frame: &mut Frame, offset: usize, byte: &mut u8) {
        let has = |flag| usize::from(frame.kind == HEADERS && frame.flags & flag != 0);
        let fields_start = has(PADDED) + has(PRIORITY) * PRIORITY_BYTES;
        if offset < has(PADDED) {
            frame.padding = usize::from(*byte);
        } else if offset >= fields_start && offset + frame.padding < frame.length {
            self.scan_field_byte(byte);
        }
    }

    fn scan_field_byte(&mut self, byte: &mut u8) {
        let (is_high, low) = (*byte & HIGH_BIT != 0, usize::from(*byte & LOW_BITS));
        self.field = match self.field {
            FieldState::Start => FieldState::after_first_byte(*byte),
            FieldState::LongIndex { .. } if is_high => self.field,
            FieldState::LongIndex { has_value } => FieldState::after_index(has_value),
            FieldState::Length(literal) => {
                let literal = match literal {
                    Literal::AuthorityName if usize::from(*byte) != NAME.len() => {
                        Literal::OtherName
                    }
                    Literal::Authority if is_high => Literal::OtherValue,
                    _ => literal,
                };
                if *byte & LOW_BITS == LOW_BITS {
                    FieldState::LongLength {
                        literal,
                        length: low,
                        shift: 0,
                    }
                } else {
                    FieldState::in_text(literal, low)
                }
            }
            FieldState::LongLength { shift, .. } if shift > SHIFT_MAX => FieldState::Start,
            FieldState::LongLength {
                literal,
                length,
                shift,
            } => {
                let length = length + (low << shift);
                if is_high {
                    FieldState::LongLength {
                        literal,
                        length,
                        shift: shift + 7,
                    }
                } else {
                    FieldState::in_text(literal, length)
                }
            }
            FieldState::Text { mut literal, left } => {
                match literal {
                    Literal::AuthorityName if *byte != NAME[NAME.len() - left] => {
                        literal = Literal::OtherName;
                    }
                    // The first address becomes user information, which must be followed by a host.
                    Literal::Authority if *byte == b',' && left > 1 => {
                        self.has_list = true;
                        literal = Literal::List;
                        *byte = b'@';
                    }
                    Literal::List => *byte = b'x',
                    _ => {}
                }
                FieldState::in_text(literal, left - 1)
            }
        };
    }
}

impl FrameState {
    const NEXT: Self = Self::Head([0; FRAME_HEAD_BYTES], 0);
}

impl Frame {
    fn new(head: [u8; FRAME_HEAD_BYTES]) -> Self {
        Self {
            length: u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize,
            kind: head[3],
            flags: head[4],
            padding: 0,
        }
    }

    fn has_fields(self) -> bool {
        matches!(self.kind, HEADERS | CONTINUATION)
    }
}

impl FieldState {
    fn after_first_byte(byte: u8) -> Self {
        let (index_bits, has_value) = match byte {
            // An indexed field.
            0x80.. => (0x7f, false),
            // A literal that is added to the table.
            0x40.. => (0x3f, true),
            // A new size for the table.
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };
        match byte & index_bits {
            0 if has_value => Self::Length(Literal::AuthorityName),
            index if index == index_bits => Self::LongIndex { has_value },
            _ => Self::after_index(has_value),
        }
    }

    fn after_index(has_value: bool) -> Self {
        if has_value {
            Self::Length(Literal::OtherValue)
        } else {
            Self::Start
        }
    }

    /// Returns the state when `left` bytes of a string remain.
    fn in_text(literal: Literal, left: usize) -> Self {
        match literal {
            _ if left > 0 => Self::Text { literal, left },
            Literal::AuthorityName => Self::Length(Literal::Authority),
            Literal::OtherName => Self::Length(Literal::OtherValue),
            Literal::Authority | Literal::List | Literal::OtherValue => Self::Start,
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
        [&[0x40_u8, 10][..], NAME, &length[..], authority.as_bytes()].concat()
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
    fn name_in_another_value_starts_no_list() {
        let block = b"\x40\x06signed\x0a:authority\x40\x06accept\x04a, b";
        let bytes = [PREFACE, &frame(HEADERS, END_HEADERS, block)].concat();
        assert_eq!(scanned(bytes.clone(), 5), bytes);
    }

    #[test]
    fn padding_is_not_part_of_a_list() {
        let padded = |authority| {
            let block = field(authority);
            let (first, rest) = block.split_at(block.len() - 2);
            let first = frame(HEADERS, PADDED, &[&[4], first, &[0; 4]].concat());
            [PREFACE, &first, &frame(CONTINUATION, END_HEADERS, rest)].concat()
        };
        assert_eq!(scanned(padded("a:1,b:2"), 5), padded("a:1@xxx"));
    }

    #[test]
    fn other_connections_are_unchanged() {
        let http1 = [b"PUT / HTTP/1.1\r\n\r\n".to_vec(), connection("a:1,b:2")].concat();
        for bytes in [connection("node:7400"), connection("node:7400,"), http1] {
            assert_eq!(scanned(bytes.clone(), 5), bytes);
        }
    }
}
