//! Authentication schemes that need more than a static header: OAuth 2 and Hawk.
//!
//! Credentials go only to the configured origin. If it rejects them, they are renewed at most once
//! per request.

pub mod hawk;
pub mod oauth2;

mod exchange;
mod token;
mod token_response;

use std::sync::Arc;

use holdfast_proto::v1::FailureClass;
use http::{
    HeaderMap, StatusCode,
    header::{self, HeaderValue},
};

pub(crate) use self::exchange::TokenExchange;
use self::{
    hawk::{Hawk, SignedBody, SignedRequest, Signer},
    oauth2::{OAuth2, TokenSource},
    token::Token,
};
use super::{HttpSpec, InvalidHttp, request::OriginRequest};
use crate::upstream::{
    FetchFailed, Parts,
    secret::{Secret, Secrets},
};

/// The authentication settings of an HTTP upstream.
#[derive(Debug, Clone)]
pub enum AuthSpec {
    OAuth2(OAuth2),
    Hawk(Hawk),
}

#[derive(Debug)]
pub(super) enum Auth {
    TokenSource(Arc<TokenSource>),
    Signer(Arc<Signer>),
}

/// The credentials that one request was sent with.
pub(super) enum Credentials {
    Token(Arc<Token>),
    Signed(Box<SignedRequest>),
}

impl Auth {
    pub(super) fn new(
        auth: &AuthSpec,
        spec: &HttpSpec,
        parts: Parts<'_>,
    ) -> Result<Self, InvalidHttp> {
        Ok(match auth {
            AuthSpec::OAuth2(auth) => Self::TokenSource(TokenSource::new(auth, spec, parts)?),
            AuthSpec::Hawk(auth) => Self::Signer(Arc::new(Signer::new(auth, parts)?)),
        })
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
        }
    }

    /// Sets the request's `Authorization` header.
    pub(super) async fn authorize(
        &self,
        request: &mut OriginRequest,
    ) -> Result<Credentials, FetchFailed> {
        let (proof, mut value) = match self {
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
            Self::Token(_) => Ok(None),
            Self::Signed(signed) => signed.check(response),
        }
    }
}

pub(super) fn secret<'s>(name: &str, secrets: &'s Secrets) -> Result<&'s Secret, InvalidHttp> {
    let found = secrets.get(name);
    found.ok_or_else(|| InvalidHttp::NoSuchSecret(name.to_owned()))
}
