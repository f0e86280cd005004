//! Parses upstream credentials: the `auth` section of `http`, and settings that must be exactly one
//! secret reference.

pub(crate) mod aws;

use std::fmt::Display;

use hawk::{SHA256, SHA384, SHA512};
use holdfast_upstream::{
    http::spec::auth::{AuthSpec, Hawk, OAuth2, ResponseSigning, SecretIn},
    template::UrlTemplate,
    tls::Tls,
};
use url::Url;

use super::auth::aws::{AWS, aws};
use crate::{
    fields::{Fields, SectionKeys},
    secrets::DeclaredSecrets,
};

pub(crate) const AUTH: SectionKeys = SectionKeys::new(&["oauth2", "hawk", "aws"]);
pub(crate) const OAUTH2: SectionKeys = SectionKeys::new(&[
    "token_url",
    "client_id",
    "client_secret",
    "secret_in",
    "scope",
    "audience",
    "resource",
    "share_token",
]);
pub(crate) const HAWK: SectionKeys = SectionKeys::new(&["id", "key", "algorithm", "verify"]);

/// Returns `None` if the section is absent or invalid.
pub(super) fn auth(
    http: &mut Fields<'_>,
    secrets: &DeclaredSecrets,
    tls: &Tls,
) -> Option<AuthSpec> {
    if !http.has("auth") {
        return None;
    }
    let mut auth = http.section("auth", &AUTH);
    match (auth.has("oauth2"), auth.has("hawk"), auth.has("aws")) {
        (true, false, false) => {
            oauth2(auth.section("oauth2", &OAUTH2), secrets, tls).map(AuthSpec::OAuth2)
        }
        (false, true, false) => hawk(auth.section("hawk", &HAWK), secrets).map(AuthSpec::Hawk),
        (false, false, true) => aws(auth.section("aws", &AWS), secrets).map(AuthSpec::Aws),
        _ if auth.is_section => {
            let reason = format!(
                "`{}` needs exactly one of `oauth2`, `hawk` and `aws`",
                auth.name
            );
            auth.problems.add(&auth.place, reason);
            None
        }
        _ => None,
    }
}

pub(super) fn fixed_url(text: &str) -> Result<Url, String> {
    let url = UrlTemplate::parse(text).map_err(|error| error.to_string())?;
    url.fixed()
        .ok_or_else(|| "must not contain a placeholder, because all keys share it".to_owned())
}

/// Reads a setting that must be exactly `${secret:name}`, and returns the name.
pub(super) fn secret(
    fields: &mut Fields<'_>,
    key: &str,
    secrets: &DeclaredSecrets,
) -> Option<String> {
    let named = |text: &str| {
        let name = text
            .strip_prefix("${secret:")
            .and_then(|rest| rest.strip_suffix('}'));
        // The error omits the text, which may be the credential itself.
        let name = name.ok_or("expected `${secret:name}`; declare the credential in `secrets` and refer to it by name")?;
        if secrets.is_declared(name) {
            Ok(name.to_owned())
        } else {
            Err(format!("secret `{name}` is not declared in `secrets`"))
        }
    };
    needed(fields, key, named)
}

/// Reads a required string.
pub(crate) fn needed<T, E: Display>(
    fields: &mut Fields<'_>,
    key: &str,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Option<T> {
    if fields.is_section && !fields.has(key) {
        fields.report(&fields.place, key, "is missing");
    }
    fields.parsed(key, parse).map(|set| set.value)
}

fn oauth2(mut fields: Fields<'_>, secrets: &DeclaredSecrets, tls: &Tls) -> Option<OAuth2> {
    let token_url = needed(&mut fields, "token_url", fixed_url);
    let client_id = needed(&mut fields, "client_id", not_empty);
    let client_secret = if tls.identity.is_some() && !fields.has("client_secret") {
        Some(String::new())
    } else {
        secret(&mut fields, "client_secret", secrets)
    };
    let resources = if fields.peek_text("resource").is_some() {
        Vec::from_iter(fields.text("resource"))
    } else {
        fields.texts("resource")
    };
    let places = [("header", SecretIn::Header), ("body", SecretIn::Body)];
    let secret_in = fields.choice("secret_in", &places);
    let is_shared = fields.boolean("share_token").unwrap_or(true);
    let mut text = |key| fields.text(key).map(|set| set.value);
    let (scope, audience) = (text("scope"), text("audience"));
    Some(OAuth2 {
        token_url: token_url?,
        client_id: client_id?,
        client_secret: client_secret?,
        secret_in: secret_in.unwrap_or(SecretIn::Header),
        scope,
        audience,
        resources: resources.into_iter().map(|set| set.value).collect(),
        is_shared,
    })
}

fn hawk(mut fields: Fields<'_>, secrets: &DeclaredSecrets) -> Option<Hawk> {
    let id = |text: &str| {
        let fits = |byte: u8| byte == b' ' || byte.is_ascii_graphic() && !b"\"\\".contains(&byte);
        if !text.is_empty() && text.bytes().all(fits) {
            Ok(text.to_owned())
        } else {
            Err("must be printable ASCII without quotes or backslashes, and not empty")
        }
    };
    let id = needed(&mut fields, "id", id);
    let key = secret(&mut fields, "key", secrets);
    let algorithms = [("sha256", SHA256), ("sha384", SHA384), ("sha512", SHA512)];
    let algorithm = fields.choice("algorithm", &algorithms);
    let answers = match fields.boolean("verify") {
        Some(true) => ResponseSigning::Signed,
        _ => ResponseSigning::Any,
    };
    Some(Hawk {
        id: id?,
        key: key?,
        algorithm: algorithm.unwrap_or(SHA256),
        answers,
    })
}

pub(super) fn not_empty(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("must not be empty"),
        text => Ok(text.to_owned()),
    }
}
