//! Writes JSON that contains values in small chunks, as the client reads them.
//!
//! Escapes can make a value six times as long, and the response buffers cover only the value itself.

use std::{convert::Infallible, fmt::Write as _, sync::Arc};

use bytes::Bytes;
use futures::stream;
use holdfast_http::browser::plain;
use holdfast_request::{Operation, ResponseReservation};
use http::{
    Response, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE},
};
use http_body::Frame;
use http_body_util::StreamBody;
use serde_json::{Map, Value};
use tonic::body::Body;

use super::JSON;

/// A chunk ends once it has this size.
const CHUNK_BYTES: usize = 32 << 10;
/// Longer strings are escaped in parts of this size.
const PART_BYTES: usize = 8 << 10;
/// A response with less data is sent whole, with its length.
const WHOLE_BYTES_MAX: usize = 16 << 10;

/// A part of a JSON text.
pub(super) enum Piece {
    Literal(String),
    /// The content of a string, which is not escaped yet.
    Unescaped(String),
}

/// The text of a sequence of pieces.
pub(super) struct Chunks<I> {
    pieces: I,
    /// The string that is being escaped, and the offset of its next part.
    string: String,
    offset: usize,
    reservation: Option<Arc<ResponseReservation>>,
}

/// The values stay in memory until the last chunk, so all chunks share their reservation.
struct ReservedChunk {
    text: String,
    _reservation: Option<Arc<ResponseReservation>>,
}

/// Returns the pieces of `before`, an object with `fields`, and `after`.
pub(super) fn object(before: &str, fields: Map<String, Value>, after: &str) -> Vec<Piece> {
    let (mut pieces, mut text) = (Vec::new(), format!("{before}{{"));
    for (index, (name, value)) in fields.into_iter().enumerate() {
        let comma = if index == 0 { "" } else { "," };
        let _ = write!(text, "{comma}{}:", Value::String(name));
        match value {
            Value::String(string) if string.len() > PART_BYTES => {
                text.push('"');
                pieces.push(Piece::Literal(std::mem::take(&mut text)));
                pieces.push(Piece::Unescaped(string));
                text.push('"');
            }
            value => {
                let _ = write!(text, "{value}");
            }
        }
    }
    text.push('}');
    text.push_str(after);
    pieces.push(Piece::Literal(text));
    pieces
}

/// Responds with `pieces`, which hold about `bytes` of data.
pub(super) fn response(
    pieces: impl Iterator<Item = Piece> + Send + 'static,
    bytes: usize,
    operation: &Operation,
) -> Response<Body> {
    let mut response = if bytes <= WHOLE_BYTES_MAX {
        let chunks: Vec<Bytes> = Chunks::new(pieces).collect();
        let text: Vec<u8> = chunks.concat();
        plain(StatusCode::OK, text)
    } else {
        let chunks = Chunks::reserved(pieces, operation);
        let frames = stream::iter(chunks.map(data_frame));
        plain(StatusCode::OK, "").map(|_| Body::new(StreamBody::new(frames)))
    };
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Responds with an object. The response states its length, also for HEAD.
pub(super) fn object_response(fields: Map<String, Value>, operation: &Operation) -> Response<Body> {
    let pieces = object("", fields, "");
    let length: usize = pieces.iter().map(Piece::text_bytes).sum();
    let mut response = response(pieces.into_iter(), length, operation);
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    response
}

fn data_frame(chunk: Bytes) -> Result<Frame<Bytes>, Infallible> {
    Ok(Frame::data(chunk))
}

impl Piece {
    fn text_bytes(&self) -> usize {
        let escaped = |byte: u8| -> usize {
            match byte {
                b'"' | b'\\' | b'\x08' | b'\t' | b'\n' | b'\x0c' | b'\r' => 2,
                _ if byte < b' ' => 6,
                _ => 1,
            }
        };
        match self {
            Self::Literal(text) => text.len(),
            Self::Unescaped(string) => string.bytes().map(escaped).sum(),
        }
    }
}

impl<I> Chunks<I> {
    /// Takes over the buffer space that `operation` has reserved for the pieces.
    pub(super) fn reserved(pieces: I, operation: &Operation) -> Self {
        let permit = operation.call().permit();
        let mut chunks = Self::new(pieces);
        chunks.reservation = permit.map(|permit| Arc::new(permit.split_reservation(usize::MAX)));
        chunks
    }

    fn new(pieces: I) -> Self {
        Self {
            pieces,
            string: String::new(),
            offset: 0,
            reservation: None,
        }
    }
}

impl<I: Iterator<Item = Piece>> Iterator for Chunks<I> {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut text = String::new();
        while text.len() < CHUNK_BYTES {
            if self.offset < self.string.len() {
                let end = self.string.floor_char_boundary(self.offset + PART_BYTES);
                let quoted = Value::from(&self.string[self.offset..end]).to_string();
                text.push_str(&quoted[1..quoted.len() - 1]);
                self.offset = end;
                continue;
            }
            (self.string, self.offset) = (String::new(), 0);
            match self.pieces.next() {
                Some(Piece::Literal(literal)) => text.push_str(&literal),
                Some(Piece::Unescaped(string)) => self.string = string,
                None => break,
            }
        }
        if text.is_empty() {
            return None;
        }
        Some(Bytes::from_owner(ReservedChunk {
            text,
            _reservation: self.reservation.clone(),
        }))
    }
}

impl AsRef<[u8]> for ReservedChunk {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_counts_every_escape() {
        let string: String = ('\0'..='\u{2100}').collect();
        let expected = Value::from(string.as_str()).to_string().len() - 2;
        assert_eq!(Piece::Unescaped(string).text_bytes(), expected);
    }

    #[test]
    fn chunks_are_small_and_add_up_to_the_text() {
        let fields = Map::from_iter([
            ("key".to_owned(), Value::from("a\"b")),
            ("value".to_owned(), "\u{1}é\"€".repeat(50_000).into()),
            ("version".to_owned(), 7.into()),
        ]);
        let expected = format!("[{}]", Value::Object(fields.clone()));
        let chunks: Vec<Bytes> = Chunks::new(object("[", fields, "]").into_iter()).collect();
        let longest = chunks.iter().map(Bytes::len).max().unwrap();
        assert!(longest < CHUNK_BYTES + 6 * PART_BYTES, "{longest}");
        assert_eq!(String::from_utf8(chunks.concat()).unwrap(), expected);
    }
}
