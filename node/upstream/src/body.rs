//! Turns a complete body into a value: validates JSON and applies `pointer` and `select`.
//!
//! Other bodies are kept byte for byte, except for a JSON byte order mark. Selected fields keep
//! their exact text, so numbers are never rounded. Nothing recurses into values, so deep nesting
//! cannot overflow the stack.

use bytes::Bytes;
use holdfast_proto::v1::FailureClass;
use serde::de::IgnoredAny;

use super::{Pointer, Value};
use crate::fields::fields;

/// Returns the value to store. `select` names the top-level fields to keep; empty keeps all.
pub(super) fn value(
    body: Bytes,
    content_type: String,
    select: &[String],
) -> Result<Value, FailureClass> {
    let is_to_be_json = !select.is_empty() || is_json(&content_type);
    let body = if is_to_be_json { strip_bom(body) } else { body };
    if !select.is_empty() {
        return Ok(Value {
            body: selected(&body, select)?,
            content_type: "application/json".to_owned(),
        });
    }
    if is_json(&content_type) {
        serde_json::from_str::<IgnoredAny>(text(&body)?).map_err(|_| FailureClass::Malformed)?;
    }
    Ok(Value { body, content_type })
}

/// Returns the JSON value at `pointer`, or its fields in `select`. A string is returned unquoted,
/// as plain text.
pub(super) fn value_at(
    pointer: &Pointer,
    body: Bytes,
    select: &[String],
) -> Result<Value, FailureClass> {
    let body = strip_bom(body);
    let found = pointer.find(text(&body)?)?;
    if !select.is_empty() {
        return value(body.slice_ref(found.as_bytes()), String::new(), select);
    }
    if found.starts_with('"') {
        // A lone surrogate is valid JSON but not valid text.
        let text: String = serde_json::from_str(found).map_err(|_| FailureClass::Malformed)?;
        return Ok(Value {
            body: text.into(),
            content_type: "text/plain; charset=utf-8".to_owned(),
        });
    }
    Ok(Value {
        body: body.slice_ref(found.as_bytes()),
        content_type: "application/json".to_owned(),
    })
}

/// Returns whether `body` is the beginning of a JSON object or array that never ends.
pub(super) fn is_truncated_json(body: &[u8]) -> bool {
    matches!(body.trim_ascii_start().first(), Some(b'{' | b'['))
        && serde_json::from_slice::<IgnoredAny>(body).is_err_and(|error| {
            // A cut inside a number (`1.`, `-`) is reported as a syntax error instead.
            error.is_eof()
                || serde_json::from_slice::<IgnoredAny>(&[body, b"0"].concat())
                    .is_err_and(|error| error.is_eof())
        })
}

/// Strips a byte order mark. RFC 8259 §8.1 forbids it, but some servers send one, and it would
/// break the clients' parsers.
pub(super) fn strip_bom(body: Bytes) -> Bytes {
    if body.starts_with(b"\xef\xbb\xbf") {
        body.slice(3..)
    } else {
        body
    }
}

/// Returns whether the type is `application/json` or ends in `+json`, ignoring parameters.
pub(super) fn is_json(content_type: &str) -> bool {
    let essence = essence(content_type);
    essence == "application/json" || essence.ends_with("+json")
}

/// Returns a content type in lower case and without its parameters.
pub(super) fn essence(content_type: &str) -> String {
    let essence = content_type.split(';').next().unwrap_or_default();
    essence.trim().to_ascii_lowercase()
}

/// Validates UTF-8 up front, because skipping over JSON does not check its strings.
fn text(body: &[u8]) -> Result<&str, FailureClass> {
    std::str::from_utf8(body).map_err(|_| FailureClass::Malformed)
}

/// Builds an object with only the selected fields, in the order of `select`.
fn selected(body: &[u8], select: &[String]) -> Result<Bytes, FailureClass> {
    let values = fields(text(body)?, select)?;
    let mut object = String::from("{");
    for (name, value) in select.iter().zip(values) {
        if object.len() > 1 {
            object.push(',');
        }
        object.push_str(&serde_json::Value::from(name.as_str()).to_string());
        object.push(':');
        object.push_str(value.ok_or(FailureClass::MissingField)?.get());
    }
    object.push('}');
    Ok(object.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(body: &str, names: &[&str]) -> Result<String, FailureClass> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let fetched = value(
            Bytes::copy_from_slice(body.as_bytes()),
            "text/html".to_owned(),
            &names,
        )?;
        assert_eq!(fetched.content_type, "application/json");
        Ok(String::from_utf8(fetched.body.to_vec()).unwrap())
    }

    fn whole(body: &[u8], content_type: &str) -> Result<Value, FailureClass> {
        value(Bytes::copy_from_slice(body), content_type.to_owned(), &[])
    }

    #[test]
    fn selected_fields_keep_their_exact_text_in_the_order_asked_for() {
        let body = r#" {"b": 1.10000000000000000000001e+400 , "x":[1], "a\u0062": {"k" : "\u00e9" }, "a": null, "b ": 2} "#;
        assert_eq!(
            select(body, &["ab", "b", "a"]).unwrap(),
            r#"{"ab":{"k" : "\u00e9" },"b":1.10000000000000000000001e+400,"a":null}"#
        );
        assert_eq!(select(r#"{"a\"b":1}"#, &["a\"b"]).unwrap(), r#"{"a\"b":1}"#);
        assert_eq!(select(r#"{"a":1,"a":2}"#, &["a"]).unwrap(), r#"{"a":2}"#);
    }

    #[test]
    fn a_pointer_leads_to_the_value_and_a_text_goes_without_quotes() {
        const BODY: &str = "\u{feff}{\"data\": [{\"name\": \"a \\\"b\\\"\\u00e9\", \"id\": 1.0, \"no\": null, \"half\": \"\\ud800\"}]}";
        let at = |pointer: &str, select: &[String]| {
            let found = value_at(&pointer.parse().unwrap(), BODY.into(), select)?;
            let body = String::from_utf8(found.body.to_vec()).unwrap();
            Ok::<_, FailureClass>((body, found.content_type))
        };
        for (pointer, body, content_type) in [
            ("/data/0/name", "a \"b\"é", "text/plain; charset=utf-8"),
            ("/data/0/id", "1.0", "application/json"),
            ("/data/0/no", "null", "application/json"),
        ] {
            let found = (body.to_owned(), content_type.to_owned());
            assert_eq!(at(pointer, &[]), Ok(found), "{pointer}");
        }
        let selected = at("/data/0", &["id".to_owned()]).unwrap();
        assert_eq!(selected.0, "{\"id\":1.0}");
        for (pointer, select, class) in [
            ("/data/1", None, FailureClass::MissingField),
            ("/data/0/half", None, FailureClass::Malformed),
            ("/data/0", Some("gone"), FailureClass::MissingField),
            ("/data", Some("id"), FailureClass::Malformed),
        ] {
            let select: Vec<String> = select.into_iter().map(str::to_owned).collect();
            assert_eq!(at(pointer, &select), Err(class), "{pointer}");
        }
    }

    #[test]
    fn a_missing_field_fails() {
        assert_eq!(
            select(r#"{"a":1,"in":{"b":2}}"#, &["a", "b"]),
            Err(FailureClass::MissingField)
        );
        assert_eq!(select("{}", &["a"]), Err(FailureClass::MissingField));
    }

    #[test]
    fn select_requires_a_complete_json_object() {
        for body in [
            "",
            "[]",
            "1",
            "null",
            r#""a""#,
            r#"{"a":1"#,
            r#"{"a":1}x"#,
            r#"{"a":1}{"a":2}"#,
            r#"{"a":tru}"#,
            r#"{"a":1,"b":}"#,
        ] {
            assert_eq!(select(body, &["a"]), Err(FailureClass::Malformed), "{body}");
        }
    }

    #[test]
    fn json_content_type_requires_valid_json() {
        for content_type in [
            "application/json",
            "Application/JSON; charset=utf-8",
            "application/problem+json",
            "image/x+JSON ;a=b",
        ] {
            assert!(whole(b" [1, {}] ", content_type).is_ok(), "{content_type}");
            for body in [
                &b""[..],
                b"{",
                b"{}}",
                b"<html>",
                b"\"\xff\"",
                b"NaN",
                b"[1,]",
            ] {
                assert_eq!(
                    whole(body, content_type),
                    Err(FailureClass::Malformed),
                    "{content_type} {body:?}"
                );
            }
        }
    }

    #[test]
    fn a_byte_order_mark_before_json_is_left_out_and_elsewhere_kept() {
        let marked = b"\xef\xbb\xbf{\"a\": 1}";
        assert_eq!(
            whole(marked, "application/json").unwrap().body,
            "{\"a\": 1}"
        );
        assert_eq!(select("\u{feff}{\"a\": 1}", &["a"]).unwrap(), "{\"a\":1}");
        assert_eq!(whole(marked, "text/plain").unwrap().body, &marked[..]);
        assert!(whole(b"\xef\xbb\xbf", "application/json").is_err());
    }

    #[test]
    fn any_other_body_is_opaque() {
        for content_type in [
            "",
            "text/plain",
            "application/jsonl",
            "text/json",
            "application/octet-stream; a=application/json",
        ] {
            for body in [&b""[..], b"{", b"\xff\0"] {
                assert_eq!(
                    whole(body, content_type).unwrap().body,
                    body,
                    "{content_type}"
                );
            }
        }
    }

    #[test]
    fn deep_json_overflows_no_stack() {
        let deep = format!("{}{}", "[".repeat(1_000_000), "]".repeat(1_000_000));
        assert!(whole(deep.as_bytes(), "application/json").is_ok());
        assert!(select(&format!(r#"{{"b":{deep},"a":{deep}}}"#), &["a"]).is_ok());
        assert_eq!(
            whole("[".repeat(1_000_000).as_bytes(), "application/json"),
            Err(FailureClass::Malformed)
        );
        assert_eq!(
            select(&r#"{"a":"#.repeat(100_000), &["a"]),
            Err(FailureClass::Malformed)
        );
    }
}
