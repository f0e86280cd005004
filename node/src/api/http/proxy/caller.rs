//! Sorts a request's credentials into Holdfast's, the upstream's and the caller's own.

use std::sync::Arc;

use http::{HeaderValue, header::PROXY_AUTHORIZATION, request::Parts};

use crate::{
    net::Caller,
    policy::proxy::ProxySettings,
    request::{Admission, Operations},
    upstream::http::{Http, reverse::Identity},
};

/// Identifies the client, and removes the credentials that must not be forwarded or stored.
/// `has_own` says whether the query holds a credential of the caller's.
pub(super) fn identify(
    head: &mut Parts,
    mut has_own: bool,
    settings: &ProxySettings,
    http: &Http,
    operations: &Arc<Operations>,
) -> (Admission, Identity) {
    let token = head.headers.remove(PROXY_AUTHORIZATION);
    let mut token = token.map(|value| value.as_bytes().to_vec());
    let (mut removed, mut of_upstream) = (Vec::new(), Vec::new());
    for (name, value) in &head.headers {
        if !http.credentials.is_credential(name) && !settings.credential_headers.contains(name) {
            continue;
        }
        if let Some(found) = holdfast_token(value, operations) {
            token.get_or_insert(found);
            removed.push(name.clone());
        } else if http.credentials.includes(name, value) {
            of_upstream.push(name.clone());
        } else {
            has_own = true;
        }
    }
    let identity = if has_own {
        Identity::Caller
    } else {
        removed.append(&mut of_upstream);
        Identity::Upstream
    };
    for name in removed {
        head.headers.remove(name);
    }
    let caller = head.extensions.get::<Caller>().cloned();
    (operations.admission(caller, token.as_deref()), identity)
}

/// Returns a client's token as an `Authorization` value. An SDK sends it in its API's form, such as
/// `token SECRET` or the bare secret.
fn holdfast_token(value: &HeaderValue, operations: &Operations) -> Option<Vec<u8>> {
    let value = value.as_bytes();
    if operations.knows_token(value) {
        return Some(value.to_vec());
    }
    let bearer = [b"Bearer ", value.rsplit(|byte| *byte == b' ').next()?].concat();
    operations.knows_token(&bearer).then_some(bearer)
}
