//! The stored form of a Redis hash: an entry with [`CONTENT_TYPE`], whose value is each field's name
//! and value as netstrings, such as `4:user,3:Ada,`. Fields are in the order of their creation.
//!
//! Only the content type makes an entry a hash, so no string can be mistaken for one.

use std::{collections::HashSet, iter};

/// The content type of every hash, and of no other entry.
pub const CONTENT_TYPE: &str = "application/vnd.holdfast.hash";

/// The name and the value of a field.
pub type Field<'a> = (&'a [u8], &'a [u8]);

/// Encodes fields in the given order.
pub fn encode<'a>(fields: impl IntoIterator<Item = Field<'a>>) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (name, value) in fields {
        push_netstring(&mut encoded, name);
        push_netstring(&mut encoded, value);
    }
    encoded
}

/// Returns the fields, up to the first malformed one.
pub fn fields(mut encoded: &[u8]) -> impl Iterator<Item = Field<'_>> {
    iter::from_fn(move || take_field(&mut encoded))
}

/// Returns the value of one field.
pub fn get<'a>(encoded: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let found = fields(encoded).find(|(other, _)| *other == name);
    found.map(|(_, value)| value)
}

/// Returns whether `encoded` consists of one or more fields with distinct names.
pub fn is_valid(mut encoded: &[u8]) -> bool {
    let mut names = HashSet::new();
    while let Some((name, _)) = take_field(&mut encoded) {
        if !names.insert(name) {
            return false;
        }
    }
    encoded.is_empty() && !names.is_empty()
}

fn push_netstring(encoded: &mut Vec<u8>, bytes: &[u8]) {
    let (start, mut length) = (encoded.len(), bytes.len());
    loop {
        encoded.push(b'0' + (length % 10) as u8);
        length /= 10;
        if length == 0 {
            break;
        }
    }
    encoded[start..].reverse();
    encoded.push(b':');
    encoded.extend_from_slice(bytes);
    encoded.push(b',');
}

/// Removes the first field. Leaves `encoded` as it is unless that field is well formed.
fn take_field<'a>(encoded: &mut &'a [u8]) -> Option<Field<'a>> {
    let whole: &'a [u8] = encoded;
    let (name, rest) = split_netstring(whole)?;
    let (value, rest) = split_netstring(rest)?;
    *encoded = rest;
    Some((name, value))
}

/// Returns the content of the first netstring, and the bytes after it.
fn split_netstring(encoded: &[u8]) -> Option<(&[u8], &[u8])> {
    let (digits, rest) = encoded.split_at(encoded.iter().position(|byte| !byte.is_ascii_digit())?);
    if matches!(digits, [] | [b'0', _, ..]) {
        return None;
    }
    let length = digits.iter().try_fold(0_usize, |length, digit| {
        length
            .checked_mul(10)?
            .checked_add(usize::from(digit - b'0'))
    })?;
    let (content, rest) = rest.strip_prefix(b":")?.split_at_checked(length)?;
    Some((content, rest.strip_prefix(b",")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_round_trip() {
        let written: [Field<'_>; 3] = [(b"user", b"Ada Lovelace"), (b"", b""), (b"1:,", b"\xff\0")];
        let encoded = encode(written);
        assert_eq!(encoded, b"4:user,12:Ada Lovelace,0:,0:,3:1:,,2:\xff\0,");
        assert!(is_valid(&encoded));
        assert_eq!(fields(&encoded).collect::<Vec<_>>(), written);
        assert_eq!(get(&encoded, b"1:,"), Some(&b"\xff\0"[..]));
        assert_eq!(get(&encoded, b"Ada Lovelace"), None);
    }

    #[test]
    fn malformed_values_are_invalid() {
        for text in [
            "",
            "1:a,",
            "1:a,1:b",
            "1:a,2:b,",
            "01:a,1:b,",
            ":,:,",
            "1:a,1:b,x",
            "1:a,1:b,1:a,1:c,",
            "1:a,99999999999999999999999:b,",
        ] {
            assert!(!is_valid(text.as_bytes()), "{text}");
        }
    }
}
