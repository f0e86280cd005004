//! JSON pointers (RFC 6901).
//!
//! The value found keeps its exact text. Each step parses the raw text found by the previous one,
//! so deep nesting cannot overflow the stack.

use std::{fmt, str::FromStr};

use holdfast_proto::v1::FailureClass;
use serde::{
    Deserializer,
    de::{IgnoredAny, SeqAccess, Visitor},
};
use serde_json::value::RawValue;

use crate::fields;

/// Bounds the cost of a lookup, since each step may scan its whole subtree.
const STEPS_MAX: usize = 64;

/// A parsed JSON pointer: its unescaped names and indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pointer(Vec<String>);

/// Why a JSON pointer cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPointer {
    #[error("a JSON pointer must start with `/`, as in `/data/0/name`")]
    NoSlash,
    #[error("invalid escape in a JSON pointer: write `~0` for `~` and `~1` for `/`")]
    Escape,
    #[error("a JSON pointer can have at most {STEPS_MAX} segments")]
    TooLong,
}

impl FromStr for Pointer {
    type Err = InvalidPointer;

    fn from_str(text: &str) -> Result<Self, InvalidPointer> {
        let mut steps = text.split('/');
        if steps.next() != Some("") {
            return Err(InvalidPointer::NoSlash);
        }
        let steps: Vec<String> = steps.map(unescaped).collect::<Result<_, _>>()?;
        if steps.len() > STEPS_MAX {
            return Err(InvalidPointer::TooLong);
        }
        Ok(Self(steps))
    }
}

impl fmt::Display for Pointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for step in &self.0 {
            write!(f, "/{}", step.replace('~', "~0").replace('/', "~1"))?;
        }
        Ok(())
    }
}

impl Pointer {
    /// Returns the raw text of the value that the pointer refers to.
    pub(super) fn find<'j>(&self, json: &'j str) -> Result<&'j str, FailureClass> {
        let whole: &RawValue = serde_json::from_str(json).map_err(|_| FailureClass::Malformed)?;
        self.0.iter().try_fold(whole.get(), |found, step| {
            let next = match found.as_bytes().first() {
                Some(b'{') => fields::fields(found, std::slice::from_ref(step))?.pop(),
                Some(b'[') => Some(item(found, step)?),
                _ => None,
            };
            let next = next.flatten().ok_or(FailureClass::MissingField)?;
            Ok(next.get())
        })
    }
}

fn unescaped(step: &str) -> Result<String, InvalidPointer> {
    let mut pieces = step.split('~');
    let mut name = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (character, rest) = match piece.as_bytes().first() {
            Some(b'0') => ('~', &piece[1..]),
            Some(b'1') => ('/', &piece[1..]),
            _ => return Err(InvalidPointer::Escape),
        };
        name.push(character);
        name.push_str(rest);
    }
    Ok(name)
}

/// Returns an array element, or `None` if there is none, as for `-` (one past the end).
fn item<'j>(array: &'j str, index: &str) -> Result<Option<&'j RawValue>, FailureClass> {
    let is_index = index == "0" || !index.starts_with(['0', '+']);
    let Some(index) = index.parse().ok().filter(|_| is_index) else {
        return Ok(None);
    };
    let mut json = serde_json::Deserializer::from_str(array);
    json.deserialize_seq(Item(index))
        .map_err(|_| FailureClass::Malformed)
}

/// Finds the raw value at an index.
struct Item(usize);

impl<'de> Visitor<'de> for Item {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        for _ in 0..self.0 {
            if items.next_element::<IgnoredAny>()?.is_none() {
                return Ok(None);
            }
        }
        let found = items.next_element()?;
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RFC 6901 §5, but for what is no value of its own there.
    const EXAMPLE: &str = r#"{"foo": ["bar", "baz"], "": 0, "a/b": 1, "c%d": 2, "e^f": 3, "g|h": 4, "i\\j": 5, "k\"l": 6, " ": 7, "m~n": 8}"#;

    fn find(pointer: &str, json: &str) -> Result<String, FailureClass> {
        let pointer: Pointer = pointer.parse().unwrap();
        pointer.find(json).map(str::to_owned)
    }

    #[test]
    fn the_examples_of_the_rfc_are_found() {
        for (pointer, found) in [
            ("", EXAMPLE),
            ("/foo", r#"["bar", "baz"]"#),
            ("/foo/0", "\"bar\""),
            ("/", "0"),
            ("/a~1b", "1"),
            ("/c%d", "2"),
            ("/e^f", "3"),
            ("/g|h", "4"),
            ("/i\\j", "5"),
            ("/k\"l", "6"),
            ("/ ", "7"),
            ("/m~0n", "8"),
        ] {
            assert_eq!(find(pointer, EXAMPLE).as_deref(), Ok(found), "{pointer}");
        }
        assert_eq!(find("/~01", r#"{"~1": 1, "/": 2}"#).unwrap(), "1");
    }

    #[test]
    fn missing_fields_differ_from_malformed_json() {
        for pointer in [
            "/none",
            "/foo/2",
            "/foo/-",
            "/foo/00",
            "/foo/+1",
            "/foo/-1",
            "/foo/x",
            "/foo/",
            "/foo/99999999999999999999",
            "/foo/0/0",
            "/a~1b/x",
        ] {
            let missing = find(pointer, EXAMPLE);
            assert_eq!(missing, Err(FailureClass::MissingField), "{pointer}");
        }
        for json in ["", "{", r#"{"a": [1, 2}"#, r#"{"a": 1} x"#, r#"{"a": 1}{}"#] {
            let malformed = find("/a", json);
            assert_eq!(malformed, Err(FailureClass::Malformed), "{json}");
        }
    }

    #[test]
    fn selected_value_keeps_its_exact_text() {
        let json =
            r#" {"a": [0, {"b" : 1.10000000000000000000001e+400 } , 2], "a": [3, { "b":4.0 }]} "#;
        assert_eq!(find("/a/1", json).unwrap(), r#"{ "b":4.0 }"#);
        assert_eq!(find("/a/1/b", json).unwrap(), "4.0", "the last of a name");
    }

    #[test]
    fn deep_json_overflows_no_stack() {
        let deep = format!("{}1{}", "[".repeat(500_000), "]".repeat(500_000));
        let json = format!(r#"{{"a": [{deep}, {deep}, 7]}}"#);
        assert_eq!(find("/a/2", &json).unwrap(), "7");
        let steps = "/0".repeat(STEPS_MAX);
        assert_eq!(
            find(&steps, &deep).unwrap().len(),
            deep.len() - 2 * STEPS_MAX
        );
    }

    #[test]
    fn invalid_pointer_is_rejected() {
        let parse = |text: &str| text.parse::<Pointer>();
        for text in ["a", "a/b", "#/a", "$.a", " /a"] {
            assert_eq!(parse(text), Err(InvalidPointer::NoSlash), "{text}");
        }
        for text in ["/~", "/a~", "/~2", "/a~b/c", "/~~0"] {
            assert_eq!(parse(text), Err(InvalidPointer::Escape), "{text}");
        }
        let long = "/a".repeat(STEPS_MAX + 1);
        assert_eq!(parse(&long), Err(InvalidPointer::TooLong));
    }
}
