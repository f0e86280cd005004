//! Exchanges a web identity token for a role's temporary AWS keys, with `AssumeRoleWithWebIdentity`.
//!
//! One request renews the keys halfway through their life. The others keep using the old keys, also
//! while renewals fail.

use std::{
    fs::File,
    io::{self, Read as _},
    time::{Duration, UNIX_EPOCH},
};

use aws_credential_types::Credentials;
use holdfast_proto::{input::decode_text, v1::FailureClass};
use holdfast_runtime::{clock::Clock, task};
use http::{HeaderValue, Method, header::CONTENT_TYPE};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use url::form_urlencoded::Serializer;

use super::{issuer_client, oauth2::refusal};
use crate::{
    FetchFailed, Parts, cause,
    http::{
        HttpSpec, InvalidHttp, client::Client, failure, headers, redirect::AddressPolicy,
        request::OriginRequest, spec::auth::WebIdentity,
    },
};

/// Limits the token file and the response.
const BYTES_MAX: u64 = 64 << 10;
const RETRY_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct AssumedRole {
    identity: WebIdentity,
    client: Client,
    timeout: Duration,
    session: Mutex<RoleSession>,
    turn: Semaphore,
    clock: Clock,
}

/// Times are on the monotonic clock.
#[derive(Debug, Default)]
struct RoleSession {
    /// With their expiry.
    keys: Option<(Credentials, Duration)>,
    renew_at: Duration,
    /// The failure of the last renewal, and its cause.
    failed: Option<(FetchFailed, String)>,
}

impl AssumedRole {
    pub(super) fn new(
        identity: &WebIdentity,
        spec: &HttpSpec,
        parts: Parts<'_>,
    ) -> Result<Self, InvalidHttp> {
        Ok(Self {
            identity: identity.clone(),
            client: issuer_client(spec, parts)?,
            // Leaves the other half for the fetch itself.
            timeout: spec.bounds.fetch_timeout / 2,
            session: Mutex::default(),
            turn: Semaphore::new(1),
            clock: parts.shared.clock.clone(),
        })
    }

    pub(super) async fn keys(&self) -> Result<Credentials, FetchFailed> {
        let turn = match self.valid_keys() {
            Some(_) => self.turn.try_acquire().ok(),
            None => self.turn.acquire().await.ok(),
        };
        if turn.is_some() && self.clock.monotonic() >= self.session.lock().renew_at {
            self.renew().await;
        }
        self.valid_keys()
            .ok_or_else(|| match &self.session.lock().failed {
                Some((failed, cause)) => {
                    failed.because(format!("cannot assume the AWS role: {cause}"))
                }
                None => failure(
                    FailureClass::Malformed,
                    "the AWS keys have expired; check this node's clock",
                ),
            })
    }

    fn valid_keys(&self) -> Option<Credentials> {
        let (keys, until) = self.session.lock().keys.clone()?;
        (self.clock.monotonic() < until).then_some(keys)
    }

    async fn renew(&self) {
        let assume = tokio::time::timeout(self.timeout, Box::pin(self.assume()));
        let (assumed, causes) = cause::capture(assume).await;
        let (now, mut session) = (self.clock.monotonic(), self.session.lock());
        match assumed.unwrap_or(Err(FailureClass::Timeout.into())) {
            Ok((keys, life)) => {
                *session = RoleSession {
                    keys: Some((keys, now + life)),
                    renew_at: now + (life / 2).max(Duration::from_secs(1)),
                    failed: None,
                };
            }
            Err(failed) => {
                let cause = causes.of(&failed);
                tracing::warn!(
                    role = self.identity.role_arn,
                    cause,
                    "cannot assume an AWS role"
                );
                session.renew_at = now + RETRY_PAUSE;
                session.failed = Some((failed, cause));
            }
        }
    }

    /// Returns new keys and their lifetime.
    async fn assume(&self) -> Result<(Credentials, Duration), FetchFailed> {
        let request = self.request().await.map_err(|error| {
            failure(
                FailureClass::Connect,
                format!(
                    "cannot read `web_identity_token_file` {}: {error}",
                    self.identity.token_file.display()
                ),
            )
        })?;
        let (response, _connection) = self
            .client
            .send(&request, &AddressPolicy::Configured)
            .await?;
        let (head, body) = response.into_parts();
        let (body, _) = self.client.read(body, BYTES_MAX, 0, false).await?;
        let xml = String::from_utf8_lossy(&body);
        if !head.status.is_success() {
            // The message may quote the token.
            let code = element(&xml, "Code").unwrap_or_default();
            let refused = refusal(head.status, &head.headers, &self.clock);
            return Err(refused.because(format!("STS returned {} {code}", head.status.as_u16())));
        }
        let parse = || {
            let expiry = humantime::parse_rfc3339(element(&xml, "Expiration")?).ok()?;
            let now = UNIX_EPOCH + Duration::from_millis(self.clock.wall_ms());
            let (id, key) = (
                element(&xml, "AccessKeyId")?,
                element(&xml, "SecretAccessKey")?,
            );
            let token = element(&xml, "SessionToken")?.to_owned();
            let keys = Credentials::new(id, key, Some(token), None, "web identity");
            Some((keys, expiry.duration_since(now).unwrap_or_default()))
        };
        parse().ok_or_else(|| {
            failure(
                FailureClass::Malformed,
                "the STS response has no credentials",
            )
        })
    }

    async fn request(&self) -> io::Result<OriginRequest> {
        let path = self.identity.token_file.clone();
        let bytes = task::blocking(move || {
            let mut bytes = Vec::new();
            File::open(path)?.take(BYTES_MAX).read_to_end(&mut bytes)?;
            io::Result::Ok(bytes)
        })
        .await??;
        let token = decode_text(&bytes).map_err(io::Error::other)?;
        let body = Serializer::new(String::new())
            .append_pair("Action", "AssumeRoleWithWebIdentity")
            .append_pair("Version", "2011-06-15")
            .append_pair("RoleArn", &self.identity.role_arn)
            .append_pair("RoleSessionName", "holdfast")
            .append_pair("WebIdentityToken", token.trim())
            .finish();
        let mut headers = headers::plain();
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/x-www-form-urlencoded"),
        );
        Ok(OriginRequest {
            method: Method::POST,
            url: self.identity.sts_url.clone(),
            raw_target: None,
            tunnel: None,
            headers,
            body: body.into(),
        })
    }
}

/// Returns the text of an element. Those that are read here have no attributes, and need no escapes.
fn element<'x>(xml: &'x str, name: &str) -> Option<&'x str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0.trim())
}
