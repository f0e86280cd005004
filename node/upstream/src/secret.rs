//! Upstream credentials, held only in this node's memory.
//!
//! `Debug` and `Display` redact them. Only code that builds a request may call `expose`: a secret
//! must never reach a log, response, error, trace or metric.

use std::{collections::BTreeMap, fmt};

/// One credential.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    token: String,
    /// The same with the spaces that surrounded it in its file.
    password: String,
}

impl Secret {
    pub fn new(text: impl Into<String>) -> Self {
        let token = text.into();
        let password = token.clone();
        Self { token, password }
    }

    /// Creates a secret from a line of a file. Spaces around a token are an accident of editing,
    /// but those around a password belong to it.
    pub fn from_line(line: &str) -> Self {
        Self {
            token: line.trim_ascii().to_owned(),
            password: line.to_owned(),
        }
    }

    /// Returns the plaintext as a token, for a header or a URL. Use it only for the request that
    /// carries the credential.
    pub fn expose(&self) -> &str {
        &self.token
    }

    /// Like [`Self::expose`], for a password or a key, which may begin or end with a space.
    pub fn expose_password(&self) -> &str {
        &self.password
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// The declared credentials by name. Names are not secret.
#[derive(Debug, Clone, Default)]
pub struct Secrets(BTreeMap<String, Secret>);

impl Secrets {
    /// Adds a secret and returns the one it replaces, if any.
    pub fn insert(&mut self, name: impl Into<String>, secret: Secret) -> Option<Secret> {
        self.0.insert(name.into(), secret)
    }

    pub fn get(&self, name: &str) -> Option<&Secret> {
        self.0.get(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_formatting_shows_a_secret() {
        let mut secrets = Secrets::default();
        secrets.insert("token", Secret::new("hunter2"));
        let secret = secrets.get("token").unwrap();
        assert_eq!(secret.expose(), "hunter2");
        for shown in [
            format!("{secret}"),
            format!("{secret:?}"),
            format!("{secret:#?}"),
            format!("{secrets:?}"),
            format!("{secrets:#?}"),
        ] {
            assert!(!shown.contains("hunter2"), "{shown}");
            assert!(shown.contains("[redacted]"), "{shown}");
        }
    }
}
