//! Sorts a request's credentials into Holdfast's, the upstream's and the caller's own.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use holdfast_policy::proxy::ProxySettings;
use holdfast_request::HttpSession;
use holdfast_upstream::http::{
    Http,
    reverse::{CallerCredentials, split_query},
};
use http::{HeaderMap, HeaderName, header::PROXY_AUTHORIZATION};
use smallvec::SmallVec;

/// The credentials of one request.
pub(super) struct RequestCredentials<'a> {
    pub(super) settings: &'a ProxySettings,
    pub(super) http: &'a Http,
    pub(super) headers: &'a mut HeaderMap,
    pub(super) target: &'a mut String,
}

impl RequestCredentials<'_> {
    /// Removes Holdfast's token, and returns it as an `Authorization` value. Also removes what
    /// `replace_credentials` discards, and returns whether other credentials may remain.
    pub(super) fn take_token(self, session: &HttpSession) -> (Option<Bytes>, bool) {
        let Self {
            settings,
            http,
            headers,
            target,
        } = self;
        let token = headers.remove(PROXY_AUTHORIZATION);
        let mut token = token.map(|value| Bytes::copy_from_slice(value.as_bytes()));
        let mut has_others = false;
        let mut is_token = |value: &[u8]| {
            let found = session.token_in(value, || holdfast_token(value, session));
            has_others |= found.is_none();
            found.map(|found| _ = token.get_or_insert(found)).is_some()
        };
        let mut removed = SmallVec::<HeaderName, 1>::new();
        for (name, value) in &*headers {
            if settings.is_credential_header(http, name)
                && (is_token(value.as_bytes()) || settings.discards(http, name))
            {
                removed.push(name.clone());
            }
        }
        for name in removed {
            headers.remove(name);
        }
        let split = split_query(target, |name, value| {
            settings.is_credential_parameter(http, name)
                && (is_token(value.as_bytes()) || settings.replaces_credentials)
        });
        if let Some((rest, _)) = split {
            *target = rest;
        }
        (token, has_others)
    }

    /// Returns the caller's own credentials. If it has only the upstream's, removes those instead.
    /// `secret_target` is the target without credentials, if other values in it may be secrets.
    pub(super) fn take_own(self, secret_target: Option<String>) -> Option<CallerCredentials> {
        let Self {
            settings,
            http,
            headers,
            target,
        } = self;
        let (mut found, mut has_own) = (HeaderMap::new(), false);
        for (name, value) in &*headers {
            if settings.is_credential_header(http, name) {
                has_own |= !http.credentials.includes(name, value);
                found.append(name, value.clone());
            }
        }
        let split = split_query(target, |name, value| {
            let is_credential = settings.is_credential_parameter(http, name);
            has_own |= is_credential && !http.credentials.has_parameter(name, value);
            is_credential
        });
        if has_own {
            let query = split.map(|(_, query)| query).unwrap_or_default();
            return Some(CallerCredentials::with_target(found, query, secret_target));
        }
        for name in found.keys() {
            headers.remove(name);
        }
        if let Some((rest, _)) = split {
            *target = rest;
        }
        secret_target.map(|target| {
            CallerCredentials::with_target(HeaderMap::new(), String::new(), Some(target))
        })
    }
}

/// Returns a client's token as an `Authorization` value. An SDK sends it in its API's form: bare, after
/// a word such as `token`, or as the password or the only user name of `Basic`.
fn holdfast_token(value: &[u8], session: &HttpSession) -> Option<Vec<u8>> {
    if session.knows_token(value) {
        return Some(value.to_vec());
    }
    let known =
        |secret: &[u8]| Some([b"Bearer ", secret].concat()).filter(|it| session.knows_token(it));
    let last = value.rsplit(|byte| *byte == b' ').next()?;
    known(last).or_else(|| {
        value
            .get(..6)
            .filter(|scheme| scheme.eq_ignore_ascii_case(b"basic "))?;
        let pair = STANDARD.decode(last).ok()?;
        known(
            pair.splitn(2, |byte| *byte == b':')
                .filter(|part| !part.is_empty())
                .last()?,
        )
    })
}
