//! Session tokens in gRPC metadata, so that clients with plain stubs never parse a token.
//!
//! A request carries any number of tokens in `holdfast-token-bin`. A unary response then carries one
//! token that covers them all and the response itself. Without that metadata, nothing is decoded.

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD_INDIFFERENT as BASE64};
use bytes::Bytes;
use holdfast_cache::{Acknowledged, Cache};
use holdfast_error::Error;
use holdfast_proto::{Token, v1};
use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::{Response, metadata::MetadataMap};

use super::routing;

const TOKEN_KEY: &str = "holdfast-token-bin";
static TOKEN_HEADER: HeaderName = HeaderName::from_static(TOKEN_KEY);
/// The most tokens in the metadata of one request.
const TOKENS_MAX: usize = 128;

/// The merge of the tokens in a request's metadata, or `None` if the request has no such metadata.
#[derive(Debug, Clone)]
pub(super) struct SessionTokens(Option<Token>);

/// A unary response with a session token.
pub(super) trait SessionResponse {
    fn session_token(&self) -> &[u8];
}

impl SessionTokens {
    /// Decodes and merges a request's tokens. An empty value starts a session that has seen nothing.
    #[inline]
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Error> {
        if headers.contains_key(&TOKEN_HEADER) {
            decode_all(headers).map(|merged| Self(Some(merged)))
        } else {
            Ok(Self(None))
        }
    }

    /// Merges the session and a request's `token` field, and stores the result in both. An invalid
    /// field is left for request validation to reject.
    #[inline]
    pub(super) fn merge_into(&mut self, field: &mut Bytes) {
        if let Some(merged) = self.merged_with(field) {
            *field = merged;
        }
    }

    /// Builds the response to a read.
    pub(super) fn response<T: SessionResponse>(self, message: T) -> Response<T> {
        let mut headers = HeaderMap::new();
        self.add_header(&message, &mut headers);
        let metadata = MetadataMap::from_headers(headers);
        Response::from_parts(metadata, message, http::Extensions::new())
    }

    /// Builds the response to a write. The leader hint lets the client send its next write there.
    pub(super) fn acknowledged<T: SessionResponse>(
        self,
        cache: &Cache,
        written: Acknowledged<T>,
    ) -> Response<T> {
        let Acknowledged { response, leader } = written;
        let mut response = self.response(response);
        if let Some(leader) = leader {
            routing::add_leader(cache, leader, response.metadata_mut());
        }
        response
    }

    /// Adds the token that covers the session and `message` to the response headers.
    #[inline]
    pub(super) fn add_header(mut self, message: &impl SessionResponse, headers: &mut HeaderMap) {
        if let Some(merged) = self.merged_with(message.session_token())
            && let Ok(value) = HeaderValue::try_from(BASE64.encode(merged))
        {
            headers.insert(TOKEN_HEADER.clone(), value);
        }
    }

    /// Merges an encoded token into the session, and returns the session's encoding.
    #[inline]
    fn merged_with(&mut self, encoded: &[u8]) -> Option<Bytes> {
        let session = self.0.as_mut()?;
        if let Some(token) = Token::decode(encoded).ok()? {
            session.merge(&token);
        }
        // A new session has no epoch, and must not claim one.
        if *session == Token::default() {
            return Some(Bytes::new());
        }
        Some(session.encode())
    }
}

fn decode_all(headers: &HeaderMap) -> Result<Token, Error> {
    let invalid = |message: String| Error::field(TOKEN_KEY, message).not_applied();
    // Proxies and some gRPC libraries join repeated values with commas.
    let values = headers
        .get_all(&TOKEN_HEADER)
        .iter()
        .flat_map(|value| value.as_bytes().split(|&byte| byte == b','));
    let mut merged = Token::default();
    for (index, value) in values.enumerate() {
        if index == TOKENS_MAX {
            return Err(invalid(format!(
                "too many session tokens; send at most {TOKENS_MAX}, and replace them with the one in the response"
            )));
        }
        let bytes = BASE64.decode(value.trim_ascii()).ok();
        let Some(token) = bytes.and_then(|bytes| Token::decode(&bytes).ok()) else {
            return Err(invalid(format!(
                "value {index} is not a session token; send the token of a response unchanged"
            )));
        };
        if let Some(token) = token {
            merged.merge(&token);
        }
    }
    Ok(merged)
}

macro_rules! session_responses {
    ($($response:ident),* $(,)?) => {$(
        impl SessionResponse for v1::$response {
            fn session_token(&self) -> &[u8] {
                &self.token
            }
        }
    )*};
}

session_responses!(
    AbandonLeaseResponse,
    AtomicGetResponse,
    BatchGetResponse,
    CompleteLeaseResponse,
    DeleteResponse,
    GetResponse,
    IncrResponse,
    InspectResponse,
    InvalidateResponse,
    PreviewResponse,
    RefreshResponse,
    SetResponse,
    TouchResponse,
    TxnResponse,
);
