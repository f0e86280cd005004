//! Splits a libpq connection URL into named parameters.
//!
//! A general URL parser does not fit: libpq allows several hosts, and socket paths as hosts.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

/// Why a connection URL cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    #[error("expected a URL such as postgres://USER@HOST:5432/DATABASE")]
    Scheme,
    #[error("the URL is malformed; write special characters such as @ and / as %40 and %2F")]
    Syntax,
    #[error("the URL has no host; expected postgres://USER@HOST:5432/DATABASE")]
    NoHost,
    #[error("unknown or unsupported option `{0}`; remove it from the URL")]
    Unsupported(String),
    #[error("invalid `{name}`: expected {expected}")]
    Value {
        name: &'static str,
        expected: String,
    },
    #[error("cannot load the file in `{name}`: {reason}")]
    File { name: &'static str, reason: String },
}

/// Decoded connection parameters by their libpq names. Each is removed when it is used.
#[derive(Default)]
pub(crate) struct Parameters(BTreeMap<String, String>);

impl UrlError {
    pub(crate) fn value(name: &'static str, expected: impl Into<String>) -> Self {
        let expected = expected.into();
        Self::Value { name, expected }
    }
}

impl Parameters {
    /// Parses `url`. Query parameters override the other parts, as in libpq.
    pub(crate) fn parse(url: &str) -> Result<Self, UrlError> {
        let Some(("postgres" | "postgresql", rest)) = url.split_once("://") else {
            return Err(UrlError::Scheme);
        };
        let (credentials, rest) = match rest.split_once('@') {
            // After both a `/` and a `?`, the `@` belongs to a query parameter.
            Some((before, after)) if !(before.contains('/') && before.contains('?')) => {
                (before, after)
            }
            _ => ("", rest),
        };
        let (user, password) = split(credentials, ':');
        let (rest, query) = split(rest, '?');
        let (authority, database) = split(rest, '/');
        // The remainder of a password would be taken for a host, and shown in errors.
        if authority.contains('@') {
            return Err(UrlError::Syntax);
        }
        let addresses = authority.split(',').map(host_and_port);
        let (hosts, ports): (Vec<_>, Vec<_>) = addresses.collect::<Result<_, _>>()?;

        let mut parameters = Self::default();
        parameters.set("user", user)?;
        parameters.set("password", password)?;
        parameters.set("host", &hosts.join(","))?;
        parameters.set("port", &ports.join(","))?;
        parameters.set("dbname", database)?;
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            match pair.split_once('=') {
                // The JDBC spelling, which libpq accepts.
                Some(("ssl", "true")) => parameters.set("sslmode", "require")?,
                Some((name, value)) if !name.contains('@') => parameters.set(name, value)?,
                _ => return Err(UrlError::Syntax),
            }
        }
        Ok(parameters)
    }

    pub(crate) fn set_default(&mut self, name: &str, value: String) {
        self.0.entry(name.to_owned()).or_insert(value);
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Takes a comma-separated list.
    pub(crate) fn take_list(&mut self, name: &str) -> Vec<String> {
        let list = self.take(name);
        list.iter()
            .flat_map(|list| list.split(','))
            .map(str::to_owned)
            .collect()
    }

    /// Takes an integer. Negative values count as zero.
    pub(crate) fn take_number(&mut self, name: &'static str) -> Result<Option<u32>, UrlError> {
        let number = self.take(name).map(|text| text.trim().parse::<i32>());
        let number = number
            .transpose()
            .map_err(|_| UrlError::value(name, "an integer"))?;
        Ok(number.map(|number| number.max(0).unsigned_abs()))
    }

    pub(crate) fn take_choice<T: Copy>(
        &mut self,
        name: &'static str,
        choices: &[(&str, T)],
    ) -> Result<Option<T>, UrlError> {
        let Some(text) = self.take(name) else {
            return Ok(None);
        };
        let chosen = choices.iter().find(|(word, _)| *word == text);
        chosen.map(|&(_, value)| Some(value)).ok_or_else(|| {
            let words: Vec<&str> = choices.iter().map(|&(word, _)| word).collect();
            UrlError::value(name, format!("one of {}", words.join(", ")))
        })
    }

    /// Fails if a parameter was not used: ignoring it could drop a security requirement.
    pub(crate) fn finish(self) -> Result<(), UrlError> {
        let unused = self.0.into_keys().next();
        unused.map_or(Ok(()), |name| Err(UrlError::Unsupported(name)))
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), UrlError> {
        if !value.is_empty() {
            self.0.insert(decode(name)?, decode(value)?);
        }
        Ok(())
    }
}

fn split(text: &str, separator: char) -> (&str, &str) {
    text.split_once(separator).unwrap_or((text, ""))
}

fn host_and_port(address: &str) -> Result<(&str, &str), UrlError> {
    let Some(ipv6) = address.strip_prefix('[') else {
        return Ok(split(address, ':'));
    };
    let without_port = || Some((ipv6.strip_suffix(']')?, ""));
    ipv6.split_once("]:")
        .or_else(without_port)
        .ok_or(UrlError::Syntax)
}

fn decode(text: &str) -> Result<String, UrlError> {
    match percent_decode_str(text).decode_utf8() {
        Ok(text) if !text.contains('\0') => Ok(text.into_owned()),
        _ => Err(UrlError::Syntax),
    }
}
