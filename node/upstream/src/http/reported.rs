//! Detects errors that an API reports in the JSON body of a successful response.

use bytes::Bytes;

use super::{HttpSpec, Verb};
use crate::{body, fields};

/// Returns the cause of the failure if `body` reports an error. A body that is not JSON reports
/// none, whatever its content type.
pub(super) fn error(spec: &HttpSpec, body: &Bytes) -> Option<String> {
    let fail_if = spec.fail_if.as_deref();
    if fail_if.map_or(!matches!(spec.verb, Verb::Post(_)), |pointers| {
        pointers.is_empty()
    }) {
        return None;
    }
    let body = body::strip_bom(body.clone());
    let json = std::str::from_utf8(&body).ok()?;
    let Some(pointers) = fail_if else {
        let errors = fields::fields(json, &["errors".to_owned()])
            .ok()?
            .pop()??
            .get();
        let cause =
            "the response has a non-empty `errors` list; set `fail_if: []` to store such responses";
        return (errors.starts_with('[') && !is_empty(errors)).then(|| cause.to_owned());
    };
    let pointer = pointers
        .iter()
        .find(|pointer| pointer.find(json).is_ok_and(|found| !is_empty(found)))?;
    Some(format!(
        "the response reports an error at `{pointer}`, which `fail_if` lists"
    ))
}

/// Returns whether a valid JSON value is `null`, `false`, zero, `""`, `[]` or `{}`.
fn is_empty(json: &str) -> bool {
    match json.as_bytes() {
        [b'[' | b'{', inner @ .., _] => inner.trim_ascii().is_empty(),
        _ => matches!(json, "null" | "false" | "\"\"") || json.parse::<f64>() == Ok(0.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blank_values_are_empty() {
        for json in [
            "null", "false", "0", "-0.0", "0e3", "\"\"", "[]", "[\n]", "{ }",
        ] {
            assert!(is_empty(json), "{json}");
        }
        for json in [
            "true",
            "1",
            "-0.5",
            "\"0\"",
            "\" \"",
            "[null]",
            "[[]]",
            "{\"a\":0}",
        ] {
            assert!(!is_empty(json), "{json}");
        }
    }
}
