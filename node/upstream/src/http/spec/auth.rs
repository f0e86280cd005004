//! The authentication settings of an HTTP upstream.

use std::path::PathBuf;

use ::hawk::DigestAlgorithm;
use url::Url;

use crate::template::TextTemplate;

/// The authentication settings of an HTTP upstream.
#[derive(Debug, Clone)]
pub enum AuthSpec {
    OAuth2(OAuth2),
    Hawk(Hawk),
    Aws(AwsAuth),
}

/// The configuration of OAuth 2 authentication.
#[derive(Debug, Clone)]
pub struct OAuth2 {
    pub token_url: Url,
    pub client_id: String,
    /// The name of a secret. Empty if the client certificate alone authenticates (RFC 8705 §2).
    pub client_secret: String,
    pub secret_in: SecretIn,
    pub scope: Option<String>,
    pub audience: Option<String>,
    /// The `resource` parameters of token requests (RFC 8707).
    pub resources: Vec<String>,
    /// Whether the nodes of a cluster use one token, instead of one each.
    pub is_shared: bool,
}

/// Where the token request carries the client credentials (RFC 6749 §2.3.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecretIn {
    /// HTTP Basic authentication, which every issuer should support.
    Header,
    Body,
}

/// The configuration of Hawk authentication.
#[derive(Debug, Clone)]
pub struct Hawk {
    pub id: String,
    /// The name of a secret.
    pub key: String,
    pub algorithm: DigestAlgorithm,
    pub answers: ResponseSigning,
}

/// Whether responses must be signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseSigning {
    /// Accepts unsigned responses, but verifies a signature if there is one.
    Any,
    Signed,
}

/// The settings of `auth.aws`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwsAuth {
    pub region: String,
    pub service: String,
    pub keys: AwsKeys,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AwsKeys {
    /// The key and the token are the names of secrets.
    Static {
        id: TextTemplate,
        key: String,
        session_token: Option<String>,
    },
    WebIdentity(WebIdentity),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebIdentity {
    pub role_arn: String,
    /// Read for each renewal, because its issuer rotates it.
    pub token_file: PathBuf,
    pub sts_url: Url,
}
