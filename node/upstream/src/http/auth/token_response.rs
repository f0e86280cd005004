//! Parses the responses of an OAuth 2 token endpoint (RFC 6749 §5).
//!
//! An issuer may echo credentials in its errors, so only well-known error codes are reported.

use std::time::Duration;

use http::{HeaderValue, StatusCode};
use serde_json::Value;

/// Token types that cannot be used as bearer tokens. All others are, because issuers invent their own
/// names, such as Apigee's `BearerToken` and eBay's `Application Access Token`.
const UNSUPPORTED_TYPES: [&str; 4] = ["mac", "DPoP", "PoP", "N_A"];
const ERROR_CODES: [&str; 11] = [
    "access_denied",
    "invalid_client",
    "invalid_grant",
    "invalid_request",
    "invalid_resource",
    "invalid_scope",
    "invalid_target",
    "server_error",
    "temporarily_unavailable",
    "unauthorized_client",
    "unsupported_grant_type",
];

/// An access token granted by the issuer.
pub(super) struct Grant {
    /// The value of the `Authorization` header.
    pub(super) authorization: HeaderValue,
    pub(super) lifetime: Option<Duration>,
}

impl Grant {
    pub(super) fn parse(body: &[u8]) -> Result<Self, String> {
        let json: Value = serde_json::from_slice(body).map_err(|_| "the response is not JSON")?;
        let token = json["access_token"]
            .as_str()
            .filter(|token| !token.is_empty());
        let token =
            token.ok_or_else(|| with_error_code("the response has no access_token", &json))?;
        let kind = json["token_type"].as_str().unwrap_or_default();
        if let Some(kind) = UNSUPPORTED_TYPES
            .iter()
            .find(|other| other.eq_ignore_ascii_case(kind))
        {
            return Err(format!(
                "token_type `{kind}` is not supported: expected a bearer token"
            ));
        }
        // Some issuers send the number as a string.
        let expires_in = &json["expires_in"];
        let seconds = expires_in
            .as_f64()
            .or_else(|| expires_in.as_str()?.parse().ok());
        Ok(Self {
            authorization: HeaderValue::from_str(&format!("Bearer {token}"))
                .map_err(|_| "the access_token contains a control character")?,
            lifetime: seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
        })
    }
}

/// Describes an error response by its status and error code.
pub(super) fn describe_error(status: StatusCode, body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    with_error_code(&format!("status {}", status.as_u16()), &json)
}

fn with_error_code(message: &str, response: &Value) -> String {
    match response["error"].as_str() {
        Some(code) if ERROR_CODES.contains(&code) => format!("{message} ({code})"),
        _ => message.to_owned(),
    }
}
