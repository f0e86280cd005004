//! How an origin is shown who asks, where that takes more than a header that stays the same.
//!
//! Promises that a proof goes to the configured origin only, and that one which the origin takes no
//! longer is made anew once. Must never know what is asked for.

pub mod hawk;
pub mod oauth2;

mod token_response;

use std::sync::Arc;

use holdfast_proto::v1::FailureClass;
use http::{
    HeaderMap, StatusCode,
    header::{self, HeaderValue},
};

use self::{
    hawk::{Hawk, Signed, SignedBody, Signer},
    oauth2::{OAuth2, Token, Tokens},
};
use super::{HttpSpec, InvalidHttp, request::Asked};
use crate::upstream::{
    FetchFailed, Parts,
    secret::{Secret, Secrets},
};

/// What the configuration says of it.
#[derive(Debug, Clone)]
pub enum AuthSpec {
    OAuth2(OAuth2),
    Hawk(Hawk),
}

#[derive(Debug)]
pub(super) enum Auth {
    Tokens(Arc<Tokens>),
    Signer(Arc<Signer>),
}

/// What one request was sent with.
pub(super) enum Proof {
    Token(Arc<Token>),
    Signed(Box<Signed>),
}

impl Auth {
    pub(super) fn new(
        auth: &AuthSpec,
        spec: &HttpSpec,
        parts: Parts<'_>,
    ) -> Result<Self, InvalidHttp> {
        Ok(match auth {
            AuthSpec::OAuth2(auth) => Self::Tokens(Arc::new(Tokens::new(auth, spec, parts)?)),
            AuthSpec::Hawk(auth) => Self::Signer(Arc::new(Signer::new(auth, parts)?)),
        })
    }

    /// Only answers that are signed count.
    pub(super) fn wants_signed(&self) -> bool {
        matches!(self, Self::Signer(signer) if signer.wants_signed())
    }

    /// Waits for what no request can do without.
    pub(super) async fn ready(&self) -> Result<(), FetchFailed> {
        match self {
            Self::Tokens(tokens) => tokens.get().await.map(drop),
            Self::Signer(_) => Ok(()),
        }
    }

    /// Puts it into the request.
    pub(super) async fn prove(&self, asked: &mut Asked) -> Result<Proof, FetchFailed> {
        let (proof, mut value) = match self {
            Self::Tokens(tokens) => {
                let token = tokens.get().await?;
                let value = token.header.clone();
                (Proof::Token(token), value)
            }
            Self::Signer(signer) => {
                let signed = signer.sign(asked).ok_or(FailureClass::Refused)?;
                let value = HeaderValue::from_str(&format!("Hawk {}", signed.header));
                (
                    Proof::Signed(signed.into()),
                    value.map_err(|_| FailureClass::Refused)?,
                )
            }
        };
        value.set_sensitive(true);
        asked.headers.insert(header::AUTHORIZATION, value);
        Ok(proof)
    }

    /// Another proof after one was refused (401 or 403), if there is reason to think that it will do.
    pub(super) async fn prove_anew(
        &self,
        refused: &Proof,
        status: StatusCode,
        answer: &HeaderMap,
        asked: &mut Asked,
    ) -> Option<Proof> {
        let is_worth_it = match (self, refused) {
            (Self::Tokens(tokens), Proof::Token(token)) => {
                tokens.may_have_another_than(token, status)
            }
            (Self::Signer(signer), Proof::Signed(refused)) => {
                status == StatusCode::UNAUTHORIZED && signer.takes_over_the_time(answer, refused)
            }
            _ => false,
        };
        match is_worth_it {
            true => self.prove(asked).await.ok(),
            false => None,
        }
    }
}

impl Proof {
    /// Whether the answer comes from who has the same key, where it says so or has to. What is left to
    /// check is its body.
    pub(super) fn check(&self, answer: &HeaderMap) -> Result<Option<SignedBody>, FailureClass> {
        match self {
            Self::Token(_) => Ok(None),
            Self::Signed(signed) => signed.check(answer),
        }
    }
}

pub(super) fn secret<'s>(name: &str, secrets: &'s Secrets) -> Result<&'s Secret, InvalidHttp> {
    let found = secrets.get(name);
    found.ok_or_else(|| InvalidHttp::NoSuchSecret(name.to_owned()))
}
