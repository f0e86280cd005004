//! Splits an inline command into words, with Redis's quotes and escapes.

use bytes::Bytes;

use super::ProtocolError;

const WORDS_MAX: usize = 4_096;

pub(super) fn split(mut line: &[u8]) -> Result<Vec<Bytes>, ProtocolError> {
    let mut words = Vec::new();
    while let Some(start) = line.iter().position(|byte| !is_space(*byte)) {
        if words.len() == WORDS_MAX {
            return Err(ProtocolError::new("too many arguments in inline request"));
        }
        let (word, rest) = take_word(&line[start..])
            .ok_or_else(|| ProtocolError::new("unbalanced quotes in request"))?;
        words.push(word.into());
        line = rest;
    }
    Ok(words)
}

/// Returns the first word and the text after it. A quote may open anywhere in a word, but must close
/// at its end.
fn take_word(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let end = text.iter().position(|byte| b" \t\r\"'".contains(byte));
    let (bare, rest) = text.split_at(end.unwrap_or(text.len()));
    let mut word = bare.to_vec();
    let (quote, mut rest) = match rest {
        [quote @ (b'"' | b'\''), rest @ ..] => (*quote, rest),
        _ => return Some((word, rest)),
    };
    loop {
        let (byte, length) = match *rest {
            [] => return None,
            [byte, ..] if byte == quote => break,
            [b'\\', b'\'', ..] => (b'\'', 2),
            [b'\\', escaped, ..] if quote == b'"' => unescape(escaped, &rest[2..]),
            [byte, ..] => (byte, 1),
        };
        word.push(byte);
        rest = &rest[length..];
    }
    let rest = &rest[1..];
    let is_at_end = rest.first().is_none_or(|next| is_space(*next));
    is_at_end.then_some((word, rest))
}

/// Returns the byte that a backslash and `escaped` stand for, and the length of the sequence.
fn unescape(escaped: u8, after: &[u8]) -> (u8, usize) {
    let digit = |index: usize| char::from(*after.get(index)?).to_digit(16);
    match (escaped, digit(0), digit(1)) {
        (b'x', Some(high), Some(low)) => ((high * 16 + low) as u8, 4),
        (b'n', ..) => (b'\n', 2),
        (b'r', ..) => (b'\r', 2),
        (b't', ..) => (b'\t', 2),
        (b'b', ..) => (0x08, 2),
        (b'a', ..) => (0x07, 2),
        _ => (escaped, 2),
    }
}

/// Matches C's `isspace`, which includes the vertical tab.
fn is_space(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == 0x0b
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_group_words_and_decode_escapes() {
        let words = split(br#" SET "a b" 'c\'\n' x"\x41\n\xZ\"" "" \t "#).unwrap();
        let expected: [&[u8]; 6] = [b"SET", b"a b", b"c'\\n", b"xA\nxZ\"", b"", b"\\t"];
        assert_eq!(words, expected);
    }

    #[test]
    fn quote_must_close_at_the_end_of_its_word() {
        for line in [r#"GET "a"#, "GET 'a", r#"GET "a"b"#, r#"GET "a\""#] {
            let error = ProtocolError::new("unbalanced quotes in request");
            assert_eq!(split(line.as_bytes()), Err(error), "{line}");
        }
    }
}
