//! Parses JSON request bodies in memory proportional to their size.
//!
//! A parsed JSON value can be a hundred times larger than its text, so a scan that allocates nothing
//! checks item counts and string lengths first. Syntax errors are left to the parser.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use holdfast_error::Error;
use holdfast_http::admitted::AdmittedRequest;
use holdfast_proto::{
    limits::{BATCH_KEYS_MAX, TXN_ITEMS_MAX},
    reason,
};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, value::RawValue};

/// Array elements and object members in one body. The largest valid request is a full batch.
pub(super) const ITEMS_MAX: usize = BATCH_KEYS_MAX + 24;
/// The same for a transaction, whose operations are objects with several members and tags.
pub(super) const TXN_JSON_ITEMS_MAX: usize = 32 * TXN_ITEMS_MAX;
/// Longest member name. Error messages quote names.
const NAME_BYTES_MAX: usize = 1024;
/// Longest string handed to the parser, which copies strings that contain escapes several times.
pub(super) const STRING_BYTES_MAX: usize = 64 << 10;
/// Characters in a body without a cache value. A full batch of the longest keys in base64 fits.
const TEXT_CHARS_MAX: usize = 2 << 20;
/// A longer string is unescaped in pieces of about this size.
const PIECE_BYTES: usize = 4 << 10;

/// Reads the body as a JSON object. An empty body is an empty object.
pub(super) async fn receive(request: &mut AdmittedRequest) -> Result<Map<String, Value>, Error> {
    request.operation.require_credentials()?;
    let body = request.body("body").await?;
    if body.is_empty() {
        return Ok(Map::new());
    }
    object(&body)
}

/// Parses an object that carries no cache value, and so no long string.
pub(super) fn object(body: &[u8]) -> Result<Map<String, Value>, Error> {
    check_limits(body, ITEMS_MAX, STRING_BYTES_MAX)?;
    if body.len() > TEXT_CHARS_MAX && unescaped_len(body) > TEXT_CHARS_MAX {
        let message = format!("exceeds the limit of {TEXT_CHARS_MAX} characters");
        return Err(Error::too_large("body", message));
    }
    parse_object(body)
}

/// Parses a transaction, whose strings may be cache values.
pub(super) fn transaction(body: &[u8]) -> Result<Map<String, Value>, Error> {
    check_limits(body, TXN_JSON_ITEMS_MAX, usize::MAX)?;
    parse_object(body)
}

/// Returns an object's members unparsed. Any other valid JSON has no members.
pub(super) fn raw_members(body: &[u8]) -> Result<BTreeMap<String, &RawValue>, Error> {
    check_limits(body, ITEMS_MAX, usize::MAX)?;
    let members = if body.trim_ascii_start().starts_with(b"{") {
        serde_json::from_slice(body)
    } else {
        serde_json::from_slice(body).map(|IgnoredAny| BTreeMap::new())
    };
    members.map_err(syntax_error)
}

/// Unescapes a valid JSON string, given with its quotes. Works in place if the buffer is not shared.
pub(super) fn unescape(quoted: Bytes) -> Result<Bytes, Error> {
    let mut buffer = BytesMut::from(quoted);
    let end = buffer.len().saturating_sub(1);
    let (mut read, mut written) = (1, 0);
    while read < end {
        let length = piece_len(&buffer[read..end]);
        let piece = [&b"\""[..], &buffer[read..read + length], b"\""].concat();
        let text: String = serde_json::from_slice(&piece).map_err(syntax_error)?;
        // Unescaping never lengthens text, so this overwrites only consumed input.
        buffer[written..written + text.len()].copy_from_slice(text.as_bytes());
        read += length;
        written += text.len();
    }
    buffer.truncate(written);
    Ok(buffer.freeze())
}

/// Finds a split point that is not inside a character, an escape or a surrogate pair.
fn piece_len(escaped: &[u8]) -> usize {
    let is_utf8_continuation = |byte: u8| byte & 0xc0 == 0x80;
    let mut end = 0;
    while end < escaped.len() && (end < PIECE_BYTES || is_utf8_continuation(escaped[end])) {
        end += escape_len(&escaped[end..]);
    }
    end.min(escaped.len())
}

/// Returns the length of the text with each escape counted as one character.
fn unescaped_len(text: &[u8]) -> usize {
    let (mut position, mut length) = (0, 0);
    while position < text.len() {
        position += escape_len(&text[position..]);
        length += 1;
    }
    length
}

/// Returns the length of the escape or surrogate pair that starts the text, or 1 if there is none.
fn escape_len(text: &[u8]) -> usize {
    match text {
        [b'\\', b'u', b'd' | b'D', digit, ..] if b"89abAB".contains(digit) => 12,
        [b'\\', b'u', ..] => 6,
        [b'\\', ..] => 2,
        _ => 1,
    }
}

fn parse_object(body: &[u8]) -> Result<Map<String, Value>, Error> {
    serde_json::from_slice(body)
        .map_err(|error| Error::field("body", format_args!("expected a JSON object: {error}")))
}

fn check_limits(body: &[u8], items_max: usize, string_bytes_max: usize) -> Result<(), Error> {
    let (mut items, mut depth) = (0, 0_usize);
    // The top-level member being scanned, which errors name.
    let mut field: &[u8] = b"body";
    let mut last_string: &[u8] = b"";
    let mut previous = 0;
    let mut rest = body;
    while let [byte, tail @ ..] = rest {
        rest = tail;
        match byte {
            b'"' => (last_string, rest) = split_string(rest),
            b':' if depth == 1 => field = last_string,
            b'[' | b'{' => (items, depth) = (items + 1, depth + 1),
            b']' | b'}' => depth = depth.saturating_sub(1),
            b',' => items += 1,
            b':' => {}
            _ => continue,
        }
        let is_name = *byte == b':' || (*byte == b'"' && depth == 1 && previous != b':');
        if is_name && last_string.len() > NAME_BYTES_MAX {
            let message = format!("a field name is longer than {NAME_BYTES_MAX} bytes");
            return Err(Error::field("body", message));
        }
        previous = *byte;
        let problem = if items > items_max {
            format!("too many items; send at most {BATCH_KEYS_MAX} in one request")
        } else if last_string.len() > string_bytes_max {
            format!("a string is longer than {string_bytes_max} bytes")
        } else {
            continue;
        };
        let field = String::from_utf8_lossy(field);
        let error = Error::new(reason::INVALID_FIELD, format!("{field}: {problem}"));
        return Err(error.with(reason::FIELD, field));
    }
    Ok(())
}

/// Splits the input at the closing quote of the string that it starts in.
fn split_string(input: &[u8]) -> (&[u8], &[u8]) {
    let mut end = 0;
    while end < input.len() {
        match input[end] {
            b'"' => return (&input[..end], &input[end + 1..]),
            b'\\' => end += 2,
            _ => end += 1,
        }
    }
    (input, &[])
}

fn syntax_error(error: serde_json::Error) -> Error {
    Error::field("body", format_args!("invalid JSON: {error}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn punctuation_inside_strings_is_not_counted() {
        let batch = json!({"keys": vec!["\",[{:,\\"; BATCH_KEYS_MAX], "consistency": "local"});
        let parsed = object(batch.to_string().as_bytes()).unwrap();
        assert_eq!(Value::Object(parsed), batch);
    }

    #[test]
    fn largest_batch_fits_even_when_fully_escaped() {
        let batch = json!({"keys": vec!["\u{1}".repeat(1024); BATCH_KEYS_MAX]});
        assert!(Value::Object(object(batch.to_string().as_bytes()).unwrap()) == batch);
    }

    #[test]
    fn transaction_may_hold_long_values_and_many_operations() {
        let set = |value: &str| json!({"set": {"key": "k", "value": value, "tags": ["a", "b"]}});
        let mut ops = vec![set("v"); TXN_ITEMS_MAX - 1];
        ops.push(set(&"v".repeat(STRING_BYTES_MAX + 1)));
        let body = json!({"then": ops});
        assert!(Value::Object(transaction(body.to_string().as_bytes()).unwrap()) == body);

        let body = json!({"then": vec![json!({}); TXN_JSON_ITEMS_MAX]});
        let error = transaction(body.to_string().as_bytes()).unwrap_err();
        assert_eq!(error.metadata(reason::FIELD), Some("then"));
    }

    #[test]
    fn limit_errors_name_the_top_level_field() {
        let name = "n".repeat(NAME_BYTES_MAX + 1);
        for (body, field) in [
            (
                json!({"a": [], "keys": vec![json!({"k": 1}); ITEMS_MAX]}),
                "keys",
            ),
            (json!({"tag": "t".repeat(STRING_BYTES_MAX + 1)}), "tag"),
            (json!({name: 1}), "body"),
        ] {
            let error = object(body.to_string().as_bytes()).unwrap_err();
            assert_eq!(error.metadata(reason::FIELD), Some(field));
        }
    }

    #[test]
    fn long_strings_unescape_the_same_at_every_split_point() {
        for tail in [
            r#"\ud7a3\n\ud83d\ude00\\ud83d\"😀\uDBFF\uDC00é"#,
            r"\ud83d alone",
        ] {
            for before_split in 0..=tail.len() {
                let text = format!("\"{}{tail}\"", "x".repeat(PIECE_BYTES - before_split));
                let expected = serde_json::from_str::<String>(&text).ok().map(Bytes::from);
                let actual = unescape(text.into()).ok();
                assert!(actual == expected, "{tail} split at {before_split}");
            }
        }
    }
}
