//! Fuzzes templates. Whatever the key, a filled template has the structure that a plain key gives it.

use std::path::Component;

use holdfast_proto::{fuzz::first_line, limits::KEY_BYTES_MAX};
use holdfast_upstream::{
    secret::{Secret, Secrets},
    template::{BodyTemplate, PathTemplate, ProxyUrl, TextTemplate, UrlTemplate},
};
use http::HeaderValue;
use url::Url;

/// Bounds the output, which can be the product of the template's length and the key's.
const TEMPLATE_BYTES_MAX: usize = 2048;

/// The values of a template's placeholders.
struct Values<'a> {
    key: &'a [u8],
    captures: Vec<&'a [u8]>,
    secrets: Secrets,
}

/// Fills the first line, as each kind of template, with the rest as the key and the secret `s`. The
/// captures are the parts of the key between `|`. Returns whether a URL, a path or a JSON body
/// could be built.
pub fn template(input: &[u8]) -> bool {
    let (text, key) = first_line(input);
    let text = String::from_utf8_lossy(&text[..text.len().min(TEMPLATE_BYTES_MAX)]);
    let key = &key[..key.len().min(KEY_BYTES_MAX)];
    let values = Values::new(key, key.split(|byte| *byte == b'|').collect());
    let plain = Values::new(b"7", vec![&b"7"[..]; values.captures.len()]);

    ProxyUrl::parse(&text).ok();
    if let Ok(template) = TextTemplate::parse(&text)
        && let Ok(filled) = template.fill(key, &values.captures, &values.secrets)
    {
        assert!(HeaderValue::from_bytes(filled.as_bytes()).is_ok());
    }
    let body = |content_type, structure: fn(&[u8]) -> Vec<u8>| {
        let template = BodyTemplate::parse(&text, content_type).ok()?;
        let fill = |values: &Values<'_>| {
            let filled = template.fill(values.key, &values.captures, &values.secrets);
            filled.map(|body| structure(&body))
        };
        assert_eq!(Ok(fill(&values).ok()?), fill(&plain));
        Some(())
    };
    body("application/x-www-form-urlencoded", |body| {
        only(b"&=", body)
    });
    body("application/xml", |body| only(b"<>\"'", body));
    let json = body("application/json", json_structure);
    [json, url(&text, &values, &plain), path(&text, &values)].contains(&Some(()))
}

impl<'a> Values<'a> {
    fn new(key: &'a [u8], captures: Vec<&'a [u8]>) -> Self {
        let mut secrets = Secrets::default();
        secrets.insert("s", Secret::new(String::from_utf8_lossy(key)));
        Self {
            key,
            captures,
            secrets,
        }
    }
}

fn url(text: &str, values: &Values<'_>, plain: &Values<'_>) -> Option<()> {
    let template = UrlTemplate::parse(text).ok()?;
    let fill = |values: &Values<'_>| {
        template.fill_with(values.key, &values.captures, Some(&values.secrets))
    };
    let (url, plain) = (fill(values).ok()?, fill(plain).expect("a plain key fits"));
    assert_eq!(url.origin(), plain.origin());
    assert_eq!((url.username(), url.fragment()), ("", None));
    let query = |url: &Url| url.query().map(|query| only(b"&=", query.as_bytes()));
    assert_eq!(query(&url), query(&plain));
    let depth = |url: &Url| url.path().matches('/').count();
    let may_deepen = text.contains(":path}");
    assert!(depth(&url) == depth(&plain) || may_deepen && depth(&url) > depth(&plain));
    Some(())
}

fn path(text: &str, values: &Values<'_>) -> Option<()> {
    let template = PathTemplate::parse(text).ok()?;
    let path = template.fill(values.key, &values.captures).ok()?;
    let is_name = |component| matches!(component, Component::Normal(_));
    assert!(path.file_name().is_some() && path.components().all(is_name));
    Some(())
}

/// Returns the punctuation outside strings, and the quotes.
fn json_structure(json: &[u8]) -> Vec<u8> {
    let (mut structure, mut is_in_string) = (Vec::new(), false);
    let mut bytes = json.iter();
    while let Some(&byte) = bytes.next() {
        is_in_string ^= byte == b'"';
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => structure.push(byte),
            _ if is_in_string => assert!(byte >= b' ', "a string has a control character"),
            _ => structure.extend(only(b"{}[]:,", &[byte])),
        }
    }
    structure
}

fn only(wanted: &[u8], text: &[u8]) -> Vec<u8> {
    let found = text.iter().filter(|byte| wanted.contains(byte));
    found.copied().collect()
}

#[cfg(test)]
mod tests {
    use holdfast_proto::fuzz::replay;

    #[test]
    fn seeds() {
        replay("template", super::template);
    }
}
