//! Authentication schemes that need more than a static header: OAuth 2, Hawk and AWS SigV4.
//!
//! Credentials go only to the configured origin. If it rejects them, they are renewed at most once
//! per request.

pub(crate) mod hawk;
pub(crate) mod oauth2;

mod aws;
mod exchange;
mod sts;
mod token;
mod token_response;

use std::sync::Arc;

use holdfast_proto::v1::FailureClass;
use http::{
    HeaderMap, StatusCode,
    header::{self, HeaderValue},
};

#[cfg(any(test, fuzzing))]
pub use self::aws::fuzz::aws_request;
pub(crate) use self::exchange::TokenExchange;
pub use self::exchange::TokenTransport;
use self::{
    aws::AwsSigner,
    hawk::{SignedBody, SignedRequest, Signer},
    oauth2::TokenSource,
    token::Token,
};
use super::{
    HttpSpec, InvalidHttp, client::Client, dial::Dialer, proxy::Proxy, request::OriginRequest,
};
use crate::{FetchFailed, Parts, http::spec::auth::AuthSpec};

#[derive(Debug)]
pub(super) enum Auth {
    TokenSource(Arc<TokenSource>),
    Signer(Arc<Signer>),
    Aws(Box<AwsSigner>),
}

/// The credentials that one request was sent with.
pub(super) enum Credentials {
    Token(Arc<Token>),
    Signed(Box<SignedRequest>),
    Aws,
}

impl Auth {
    pub(super) fn of(spec: &HttpSpec, parts: Parts<'_>) -> Result<Option<Self>, InvalidHttp> {
        Ok(Some(match &spec.auth {
            Some(AuthSpec::OAuth2(auth)) => Self::TokenSource(TokenSource::new(auth, spec, parts)?),
            Some(AuthSpec::Hawk(auth)) => Self::Signer(Arc::new(Signer::new(auth, parts)?)),
            Some(AuthSpec::Aws(auth)) => Self::Aws(AwsSigner::new(auth, spec, parts)?.into()),
            None => return Ok(None),
        }))
    }

    /// Returns whether responses must be signed.
    pub(super) fn wants_signed(&self) -> bool {
        matches!(self, Self::Signer(signer) if signer.wants_signed())
    }

    /// Waits until credentials are available.
    pub(super) async fn ready(&self) -> Result<(), FetchFailed> {
        match self {
            Self::TokenSource(tokens) => tokens.get().await.map(drop),
            Self::Signer(_) => Ok(()),
            Self::Aws(signer) => signer.keys().await.map(drop),
        }
    }

    /// Sets the request's `Authorization` header.
    pub(super) async fn authorize(
        &self,
        request: &mut OriginRequest,
    ) -> Result<Credentials, FetchFailed> {
        let (proof, mut value) = match self {
            Self::Aws(signer) => return signer.sign(request).await.map(|()| Credentials::Aws),
            Self::TokenSource(tokens) => {
                let token = tokens.get().await?;
                let value = token.header.clone();
                (Credentials::Token(token), value)
            }
            Self::Signer(signer) => {
                let signed = signer.sign(request).ok_or(FailureClass::Refused)?;
                let value = HeaderValue::from_str(&format!("Hawk {}", signed.header));
                (
                    Credentials::Signed(signed.into()),
                    value.map_err(|_| FailureClass::Refused)?,
                )
            }
        };
        value.set_sensitive(true);
        request.headers.insert(header::AUTHORIZATION, value);
        Ok(proof)
    }

    /// Sets new credentials after a 401 or 403, if they are likely to succeed.
    pub(super) async fn reauthorize(
        &self,
        refused: &Credentials,
        status: StatusCode,
        response: &HeaderMap,
        request: &mut OriginRequest,
    ) -> Option<Credentials> {
        let is_worth_it = match (self, refused) {
            // The origin throttles this client, and has no complaint about its credentials.
            _ if status == StatusCode::FORBIDDEN && response.contains_key(header::RETRY_AFTER) => {
                false
            }
            (Self::TokenSource(tokens), Credentials::Token(token)) => {
                tokens.on_rejected(token, status).await
            }
            (Self::Signer(signer), Credentials::Signed(refused)) => {
                status == StatusCode::UNAUTHORIZED && signer.adopt_origin_time(response, refused)
            }
            _ => false,
        };
        if is_worth_it {
            self.authorize(request).await.ok()
        } else {
            None
        }
    }
}

impl Credentials {
    /// Verifies the response's signature, if one is present or required. Returns the payload hash
    /// that the body must still match.
    pub(super) fn check(&self, response: &HeaderMap) -> Result<Option<SignedBody>, FailureClass> {
        match self {
            Self::Token(_) | Self::Aws => Ok(None),
            Self::Signed(signed) => signed.check(response),
        }
    }
}

/// Builds the client for the server that issues an upstream's credentials.
fn issuer_client(spec: &HttpSpec, parts: Parts<'_>) -> Result<Client, InvalidHttp> {
    let tls = spec.tls.for_issuer(&parts.shared.system_roots);
    let tls = tls.client(&parts.shared.system_roots)?;
    let dialer = Dialer::new(tls, spec.bounds.connect_timeout, parts.shared.clock.clone());
    let dialer = dialer.with_proxy(Proxy::of(spec, parts.secrets)?);
    Ok(Client::new(parts.name, dialer, 1, parts.shared))
}
