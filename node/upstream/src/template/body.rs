//! Templates for request bodies.
//!
//! In JSON, forms and XML, a substituted value is escaped so that it cannot change the structure.
//!
//! ```text
//! {key} {1} ${secret:name}   escaped for the content type
//! {{key} {{1}                a literal placeholder; all other braces are literal too
//! ```

use bytes::Bytes;
use percent_encoding::percent_encode;
use serde::de::IgnoredAny;

use super::{ENCODED, Part, Refused, TemplateError, TemplateKind, captures_max, placeholder};
use crate::{body::essence, secret::Secrets};

/// A request body with placeholders, each with its escaping. Empty by default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BodyTemplate(Vec<(Part, Escape)>);

/// How a substituted value is escaped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Escape {
    Nothing,
    JsonString,
    /// Outside a JSON string, only a number may be substituted.
    JsonNumber,
    Form,
    Xml,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Json,
    Form,
    Xml,
    Other,
}

impl BodyTemplate {
    /// Parses `text`. The request's `content_type` selects the escaping.
    pub fn parse(text: &str, content_type: &str) -> Result<Self, TemplateError> {
        let format = Format::of(content_type);
        let mut is_in_string = false;
        let mut escaped = Vec::new();
        for part in parts(text)? {
            let escape = match (&part, format) {
                (Part::Literal(text), _) => {
                    is_in_string = ends_in_string(text, is_in_string);
                    Escape::Nothing
                }
                (_, Format::Json) if is_in_string => Escape::JsonString,
                (Part::Secret(_), Format::Json) => {
                    return Err(TemplateError::Unquoted(part.written()));
                }
                (_, Format::Json) => Escape::JsonNumber,
                (_, Format::Form) => Escape::Form,
                (_, Format::Xml) => Escape::Xml,
                (_, Format::Other) => Escape::Nothing,
            };
            escaped.push((part, escape));
        }
        let template = Self(escaped);
        if format == Format::Json && !template.makes_json() {
            return Err(TemplateError::NotJson);
        }
        Ok(template)
    }

    /// Returns the highest capture number used, or 0.
    pub fn captures_max(&self) -> usize {
        captures_max(self.0.iter().map(|(part, _)| part))
    }

    /// Returns the names of the secrets used.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|(part, _)| part.secret())
    }

    pub fn fill(
        &self,
        key: &[u8],
        captures: &[&[u8]],
        secrets: &Secrets,
    ) -> Result<Bytes, Refused> {
        let mut body = Vec::new();
        for (part, escape) in &self.0 {
            escape.write(part.exact_bytes(key, captures, secrets)?, &mut body)?;
        }
        Ok(body.into())
    }

    /// Checks that the template yields JSON. The probe `-0` is invalid after a backslash or next to
    /// a digit, where a substituted value would change its meaning.
    fn makes_json(&self) -> bool {
        let text = self.0.iter().map(|(part, _)| match part {
            Part::Literal(text) => text,
            _ => "-0",
        });
        let text: String = text.collect();
        serde_json::from_str::<IgnoredAny>(&text).is_ok()
    }
}

impl Format {
    fn of(content_type: &str) -> Self {
        match essence(content_type).as_str() {
            "application/x-www-form-urlencoded" => Self::Form,
            "application/json" => Self::Json,
            "application/xml" | "text/xml" => Self::Xml,
            // `text/json`, `application/problem+json` and similar types.
            essence if essence.contains("json") => Self::Json,
            essence if essence.ends_with("+xml") => Self::Xml,
            _ => Self::Other,
        }
    }
}

impl Escape {
    fn write(self, bytes: &[u8], body: &mut Vec<u8>) -> Result<(), Refused> {
        let text = || std::str::from_utf8(bytes).map_err(|_| Refused::NotUtf8);
        match self {
            Self::Nothing => body.extend_from_slice(bytes),
            Self::Form => body.extend(percent_encode(bytes, ENCODED).flat_map(str::bytes)),
            Self::JsonString => {
                let quoted = serde_json::Value::from(text()?).to_string();
                body.extend_from_slice(&quoted.as_bytes()[1..quoted.len() - 1]);
            }
            Self::JsonNumber => {
                let begins = bytes
                    .first()
                    .is_some_and(|b| *b == b'-' || b.is_ascii_digit());
                if !begins || serde_json::from_slice::<IgnoredAny>(bytes).is_err() {
                    return Err(Refused::NotANumber);
                }
                body.extend_from_slice(bytes);
            }
            Self::Xml => {
                for character in text()?.chars() {
                    match character {
                        '&' => body.extend_from_slice(b"&amp;"),
                        '<' => body.extend_from_slice(b"&lt;"),
                        '>' => body.extend_from_slice(b"&gt;"),
                        '"' => body.extend_from_slice(b"&quot;"),
                        '\'' => body.extend_from_slice(b"&#39;"),
                        // XML forbids most control characters (XML 1.0 §2.2).
                        character if character.is_control() => return Err(Refused::Control),
                        character => {
                            body.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns whether a JSON string is still open at the end of `text`.
fn ends_in_string(text: &str, mut is_in_string: bool) -> bool {
    let mut is_escaped = false;
    for byte in text.bytes() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_in_string => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            _ => {}
        }
    }
    is_in_string
}

fn parts(text: &str) -> Result<Vec<Part>, TemplateError> {
    let (mut parts, mut literal, mut rest) = (Vec::new(), String::new(), text);
    while let Some(at) = rest.find('{') {
        literal.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        let has_dollar = literal.ends_with('$');
        if let Some(word) = rest
            .strip_prefix('{')
            .and_then(|rest| word(rest, has_dollar))
        {
            literal.push('{');
            literal.push_str(word);
            rest = &rest[1 + word.len()..];
            continue;
        }
        let Some(word) = word(rest, has_dollar) else {
            literal.push('{');
            continue;
        };
        let dollar = if has_dollar { "$" } else { "" };
        let part = placeholder(word, has_dollar, TemplateKind::Text)
            .ok_or_else(|| TemplateError::Unknown(format!("{dollar}{{{word}}}")))?;
        literal.truncate(literal.len() - dollar.len());
        parts.push(Part::Literal(std::mem::take(&mut literal)));
        parts.push(part);
        rest = &rest[word.len() + 1..];
    }
    literal.push_str(rest);
    parts.push(Part::Literal(literal));
    Ok(parts)
}

/// Returns the text before the next `}` if it looks like a placeholder.
fn word(rest: &str, has_dollar: bool) -> Option<&str> {
    let word = rest.split_once('}')?.0;
    let name = word.split(':').next().unwrap_or_default();
    let is_number = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit());
    (name == "key" || is_number || has_dollar && name == "secret").then_some(word)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::secret::Secret;

    const JSON: &str = "application/json; charset=utf-8";
    const FORM: &str = "application/x-www-form-urlencoded";

    fn fill(template: &str, content_type: &str, capture: &[u8]) -> Result<String, Refused> {
        let mut secrets = Secrets::default();
        secrets.insert("token", Secret::new("t\"0&k"));
        let template = BodyTemplate::parse(template, content_type).unwrap();
        let body = template.fill(b"a/b", &[capture], &secrets)?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    #[test]
    fn a_value_is_escaped_as_the_content_type_asks() {
        let json = r#"{"a":{"k":"{key}","c":"<{1}>"},"n":[{1}]}"#;
        let filled = fill(json, JSON, b"-1.50e3").unwrap();
        assert_eq!(filled, r#"{"a":{"k":"a/b","c":"<-1.50e3>"},"n":[-1.50e3]}"#);
        let json = r#"{"t": "${secret:token}", "c": "{1}"}"#;
        let filled = fill(json, "application/vnd.api+json", "é\"\\\n".as_bytes());
        assert_eq!(filled.unwrap(), r#"{"t": "t\"0&k", "c": "é\"\\\n"}"#);
        let filled = fill("t=${secret:token}&c={1}", FORM, b"a b&c=\xff+").unwrap();
        assert_eq!(filled, "t=t%220%26k&c=a%20b%26c%3D%FF%2B");
        let xml = "<a b='{1}'>{1}</a>";
        let filled = fill(xml, "application/soap+xml", "</a>é&'\"".as_bytes()).unwrap();
        let escaped = "&lt;/a&gt;é&amp;&#39;&quot;";
        assert_eq!(filled, format!("<a b='{escaped}'>{escaped}</a>"));
        assert_eq!(
            fill("{1}, {key}", "text/plain", b"\"\n").unwrap(),
            "\"\n, a/b"
        );
    }

    #[test]
    fn non_placeholder_braces_are_literal() {
        let query = "{user(id: $id) {name plan}} {{key} {{1}} ${{secret:x} $x {a{b}} }{";
        let filled = "{user(id: $id) {name plan}} {key} {1}} ${secret:x} $x {a{b}} }{";
        assert_eq!(fill(query, "", b"x").unwrap(), filled);
        assert_eq!(fill("", "", b"").unwrap(), "");
        for unknown in [
            "{0}",
            "{1:path}",
            "{key:json}",
            "${1}",
            "${key}",
            "${secret:}",
        ] {
            let error = BodyTemplate::parse(unknown, "").unwrap_err();
            assert_eq!(error, TemplateError::Unknown(unknown.to_owned()));
        }
    }

    #[test]
    fn invalid_json_template_is_rejected() {
        for template in [
            "",
            "{\"a\": \"{1}\"",
            "{\"a\": {1}2}",
            "{\"a\": 2{1}}",
            "{\"a\": \"\\{1}\"}",
            "{\"a\": \"\\u00{1}\"}",
            "{{1}: 1}",
            "{\"a\": \"b\nc\"}",
        ] {
            let parsed = BodyTemplate::parse(template, JSON);
            assert_eq!(parsed, Err(TemplateError::NotJson), "{template}");
        }
        let unquoted = BodyTemplate::parse("[${secret:pin}]", JSON);
        let expected = TemplateError::Unquoted("${secret:pin}".to_owned());
        assert_eq!(unquoted, Err(expected));
    }

    #[test]
    fn unrepresentable_capture_is_rejected() {
        for capture in [
            "", "x", "1,2", "\"1\"", "01", "+1", "1 2", "null", "[1]", "-",
        ] {
            let filled = fill("[{1}]", JSON, capture.as_bytes());
            assert_eq!(filled, Err(Refused::NotANumber), "{capture}");
        }
        assert_eq!(fill("[\"{1}\"]", JSON, b"\xff"), Err(Refused::NotUtf8));
        assert_eq!(fill("<a>{1}</a>", "text/xml", b"\0"), Err(Refused::Control));
        let template = BodyTemplate::parse("{2}${secret:none}", "").unwrap();
        assert_eq!(template.captures_max(), 2);
        assert_eq!(template.secrets().collect::<Vec<_>>(), ["none"]);
        let filled = template.fill(b"k", &[b"1", b"2"], &Secrets::default());
        assert_eq!(filled, Err(Refused::NoSuchSecret));
    }

    proptest! {
        #[test]
        fn a_capture_never_leaves_its_json_string(capture in "\\PC*|[\\x00-\\x7f]{0,8}") {
            let filled = fill(r#"{"id": "{1}", "is_admin": false}"#, JSON, capture.as_bytes()).unwrap();
            let parsed: Value = serde_json::from_str(&filled).unwrap();
            prop_assert_eq!(parsed, json!({"id": capture, "is_admin": false}));
        }

        #[test]
        fn a_capture_never_leaves_its_field_of_a_form(capture in prop::collection::vec(any::<u8>(), 0..12)) {
            let filled = fill("id={1}&is_admin=0", FORM, &capture).unwrap();
            let fields: Vec<_> = filled.split('&').collect();
            prop_assert_eq!((fields.len(), fields[1]), (2, "is_admin=0"));
            let decoded: Vec<u8> = percent_encoding::percent_decode_str(&fields[0][3..]).collect();
            prop_assert_eq!(decoded, capture);
        }

        #[test]
        fn any_text_is_a_body_or_an_error(text in "[a-z{}$:\"\\\\1-9 ]{0,40}") {
            for content_type in [JSON, FORM, ""] {
                _ = BodyTemplate::parse(&text, content_type);
            }
        }
    }
}
