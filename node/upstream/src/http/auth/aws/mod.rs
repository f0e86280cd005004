//! Signs requests with AWS Signature Version 4, using static keys or those of an assumed role.

mod checksum;
mod chunked;
#[cfg(any(test, fuzzing))]
pub(super) mod fuzz;
mod inbound;

#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_credential_types::Credentials;
use aws_sigv4::{
    http_request::{
        PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest,
        SigningInstructions, SigningSettings, UriPathNormalizationMode, sign,
    },
    sign::v4,
};
use holdfast_proto::v1::FailureClass;
use holdfast_runtime::clock::Clock;
use http::HeaderValue;
use percent_encoding::{percent_decode_str, percent_encode};

use super::{Auth, sts::AssumedRole};
use crate::{
    FetchFailed, Parts,
    http::{
        Http, HttpSpec, InvalidHttp, failure,
        headers::secret,
        request::OriginRequest,
        spec::auth::{AwsAuth, AwsKeys},
    },
    template::ENCODED_PATH,
};

/// The signer sets these, so those of a caller or of an earlier signature must not be signed.
const GENERATED: [&str; 3] = [DATE, PAYLOAD_HASH, SESSION_TOKEN];
const DATE: &str = "x-amz-date";
const PAYLOAD_HASH: &str = "x-amz-content-sha256";
const SESSION_TOKEN: &str = "x-amz-security-token";
/// The signing names of S3's own API. `s3tables` and `s3vectors` are ordinary services.
const S3_SERVICES: [&str; 4] = ["s3", "s3-object-lambda", "s3-outposts", "s3express"];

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

impl Http {
    /// Returns whether `auth.aws` signs for S3's own API.
    pub fn is_s3(&self) -> bool {
        matches!(&self.auth, Some(Auth::Aws(signer)) if signer.is_s3())
    }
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
        // Under a hash of the framed body, S3 would store the framing.
        if !request.method.is_safe() && chunked::is_framed(&request.headers) {
            return None;
        }
        let mut settings = SigningSettings::default();
        if self.is_s3() || matches!(self.service.as_str(), "aoss" | "glacier") {
            settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        }
        if self.is_s3() {
            // It makes S3 append an MD5 to the object, which only the Java SDK would remove.
            request.headers.remove("x-amz-te");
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
        let signed = request.headers.iter().filter_map(|(name, value)| {
            let name = name.as_str();
            let is_signed = name.starts_with("x-amz-")
                || matches!(name, "host" | "content-type" | "content-md5");
            Some((
                name,
                str::from_utf8(value.as_bytes())
                    .ok()
                    .filter(|_| is_signed)?,
            ))
        });
        let (method, body) = (request.method.as_str(), SignableBody::Bytes(&request.body));
        let signable = SignableRequest::new(method, request.url.as_str(), signed, body).ok()?;
        let now = UNIX_EPOCH + Duration::from_millis(now_ms);
        let (instructions, _) = self.signature(keys, now, settings, signable)?;
        for header in instructions.into_parts().0 {
            let mut value = HeaderValue::from_str(header.value()).ok()?;
            value.set_sensitive(true);
            request.headers.insert(header.name(), value);
        }
        Some(())
    }

    /// Returns the headers that sign `request`, and the signature itself.
    fn signature(
        &self,
        keys: Credentials,
        time: SystemTime,
        mut settings: SigningSettings,
        request: SignableRequest<'_>,
    ) -> Option<(SigningInstructions, String)> {
        if self.is_s3() {
            settings.percent_encoding_mode = PercentEncodingMode::Single;
            settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        }
        let identity = keys.into();
        let params = v4::SigningParams::builder()
            .identity(&identity)
            .region(&self.region)
            .name(&self.service)
            .time(time)
            .settings(settings);
        let params = params.build().ok()?.into();
        Some(sign(request, &params).ok()?.into_parts())
    }

    fn is_s3(&self) -> bool {
        S3_SERVICES.contains(&self.service.as_str())
    }
}
