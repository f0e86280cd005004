//! Query parameters, sent as text that the server converts to the type it needs.
//!
//! `Debug` hides their values, because `tokio-postgres` logs the parameters it binds.

use std::{error::Error, fmt};

use bytes::BytesMut;
use tokio_postgres::types::{Format, IsNull, ToSql, Type, to_sql_checked};

/// A parameter in text format.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct TextParam(String);

impl TextParam {
    /// Returns `None` if the bytes are not UTF-8 or contain NUL.
    pub(super) fn new(bytes: Vec<u8>) -> Option<Self> {
        let text = String::from_utf8(bytes).ok()?;
        (!text.contains('\0')).then_some(Self(text))
    }

    /// Encodes the parameters as one array literal, escaping each.
    pub(super) fn array<'t>(texts: impl Iterator<Item = &'t Self>) -> Self {
        let mut array = String::from("{");
        for (place, Self(text)) in texts.enumerate() {
            array.push_str(if place == 0 { "\"" } else { ",\"" });
            for c in text.chars() {
                if matches!(c, '"' | '\\') {
                    array.push('\\');
                }
                array.push(c);
            }
            array.push('"');
        }
        array.push('}');
        Self(array)
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

impl ToSql for TextParam {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.extend_from_slice(self.0.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}

impl fmt::Debug for TextParam {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_elements_are_escaped() {
        let texts = ["7", "", "a,b", "\"}", r"\", "NULL"].map(|text| TextParam(text.to_owned()));
        let array = TextParam::array(texts.iter());
        assert_eq!(array.as_str(), r#"{"7","","a,b","\"}","\\","NULL"}"#);
    }

    #[test]
    fn parameters_reject_binary_and_hide_their_text() {
        assert!(TextParam::new(vec![b'a', 0]).is_none() && TextParam::new(vec![0xff]).is_none());
        let shown = format!("{:?}", TextParam::new(b"ann@example.com".to_vec()));
        assert!(!shown.contains("ann"), "{shown}");
    }
}
