//! Signs requests with AWS Signature Version 4, using static keys or those of an assumed role.

use std::time::{Duration, UNIX_EPOCH};

use aws_credential_types::Credentials;
use aws_sigv4::{
    http_request::{
        PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningSettings,
        UriPathNormalizationMode, sign,
    },
    sign::v4,
};
use holdfast_proto::v1::FailureClass;
use holdfast_runtime::clock::Clock;
use http::HeaderValue;
use percent_encoding::{percent_decode_str, percent_encode};

use super::{
    secret,
    sts::{AssumedRole, WebIdentity},
};
use crate::{
    FetchFailed, Parts,
    http::{HttpSpec, InvalidHttp, failure, request::OriginRequest},
    template::{ENCODED_PATH, TextTemplate},
};

/// The signer sets these, so those of a caller or of an earlier signature must not be signed.
const GENERATED: [&str; 3] = ["x-amz-date", "x-amz-content-sha256", "x-amz-security-token"];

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

#[derive(Debug)]
pub(in crate::http) struct AwsSigner {
    region: String,
    service: String,
    keys: KeySource,
    clock: Clock,
}

#[derive(Debug)]
enum KeySource {
    Static(Credentials),
    Role(Box<AssumedRole>),
}

impl AwsSigner {
    pub(super) fn new(
        auth: &AwsAuth,
        spec: &HttpSpec,
        parts: Parts<'_>,
    ) -> Result<Self, InvalidHttp> {
        let exposed = |name: &str| secret(name, parts.secrets).map(|it| it.expose().to_owned());
        let keys = match &auth.keys {
            AwsKeys::Static {
                id,
                key,
                session_token,
            } => {
                let unfit = |_| InvalidHttp::UnfitSecret(id.secrets().collect());
                let id = id.fill(&[], &[], parts.secrets).map_err(unfit)?;
                let token = session_token.as_deref().map(exposed).transpose()?;
                KeySource::Static(Credentials::new(id, exposed(key)?, token, None, "static"))
            }
            AwsKeys::WebIdentity(role) => {
                KeySource::Role(AssumedRole::new(role, spec, parts)?.into())
            }
        };
        Ok(Self {
            region: auth.region.clone(),
            service: auth.service.clone(),
            keys,
            clock: parts.shared.clock.clone(),
        })
    }

    pub(super) async fn keys(&self) -> Result<Credentials, FetchFailed> {
        match &self.keys {
            KeySource::Static(keys) => Ok(keys.clone()),
            KeySource::Role(role) => Box::pin(role.keys()).await,
        }
    }

    /// Adds the signature's headers.
    pub(super) async fn sign(&self, request: &mut OriginRequest) -> Result<(), FetchFailed> {
        let keys = self.keys().await?;
        self.sign_with(keys, self.clock.wall_ms(), request)
            .ok_or_else(|| {
                failure(
                    FailureClass::Refused,
                    "the request cannot be signed for AWS",
                )
            })
    }

    fn sign_with(&self, keys: Credentials, now_ms: u64, request: &mut OriginRequest) -> Option<()> {
        let mut settings = SigningSettings::default();
        if self.service.starts_with("s3") {
            settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
            settings.percent_encoding_mode = PercentEncodingMode::Single;
            settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
            // S3 verifies the signature against its own encoding of the object's name.
            let name: Vec<u8> = percent_decode_str(request.url.path()).collect();
            let path = percent_encode(&name, ENCODED_PATH).to_string();
            request.url.set_path(&path);
            // An escaped slash must not have hidden a `..` segment.
            if request.url.path() != path {
                return None;
            }
        }
        for name in GENERATED {
            request.headers.remove(name);
        }
        let identity = keys.into();
        let params = v4::SigningParams::builder()
            .identity(&identity)
            .region(&self.region)
            .name(&self.service)
            .time(UNIX_EPOCH + Duration::from_millis(now_ms))
            .settings(settings);
        let params = params.build().ok()?.into();
        let signed = request.headers.iter().filter_map(|(name, value)| {
            let name = name.as_str();
            let is_signed = name.starts_with("x-amz-")
                || matches!(name, "host" | "content-type" | "content-md5");
            Some((name, value.to_str().ok().filter(|_| is_signed)?))
        });
        let (method, body) = (request.method.as_str(), SignableBody::Bytes(&request.body));
        let signable = SignableRequest::new(method, request.url.as_str(), signed, body).ok()?;
        let (instructions, _) = sign(signable, &params).ok()?.into_parts();
        for header in instructions.into_parts().0 {
            let mut value = HeaderValue::from_str(header.value()).ok()?;
            value.set_sensitive(true);
            request.headers.insert(header.name(), value);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authorization(service: &str, url: &str) -> Option<String> {
        let key = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
        let keys = Credentials::new("AKIDEXAMPLE", key, None, None, "test");
        let signer = AwsSigner {
            region: "us-east-1".into(),
            service: service.into(),
            keys: KeySource::Static(keys.clone()),
            clock: Clock::system(),
        };
        let mut request = OriginRequest {
            method: http::Method::GET,
            url: url.parse().unwrap(),
            raw_target: None,
            headers: Default::default(),
            body: Default::default(),
        };
        signer.sign_with(keys, 1_440_938_160_000, &mut request)?;
        Some(request.headers["authorization"].to_str().unwrap().into())
    }

    /// `get-vanilla` of AWS's signing test suite.
    #[test]
    fn signature_matches_the_published_vector() {
        let signed = authorization("service", "https://example.amazonaws.com/").unwrap();
        let expected = "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31";
        assert!(signed.ends_with(expected), "{signed}");
    }

    #[test]
    fn object_name_cannot_leave_its_prefix() {
        assert!(authorization("s3", "https://s3.example/public/a%2Fb").is_some());
        assert!(authorization("s3", "https://s3.example/public/..%2Fb").is_none());
    }
}
