//! Reads what a complete body says about its response, whatever the status says.

use bytes::Bytes;
use holdfast_proto::v1::FailureClass;
use http::HeaderMap;

use super::graphql::{self, GraphqlResult};
use crate::{
    FetchFailed,
    bodies::BodyPermit,
    body,
    coding::Coding,
    http::{Http, failure, reported, response},
};

/// The result that a body reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyReport {
    Value,
    /// GraphQL's form of a 404.
    NotFound {
        has_data: bool,
    },
    Error,
}

/// Returns a body without its content coding, unless that fails or is too much work for an async thread.
pub fn decode_small(headers: &HeaderMap, body: &Bytes) -> Option<Bytes> {
    const DECODED_BYTES_MAX: u64 = 256 << 10;
    Coding::of(headers)?
        .decode(body.clone(), DECODED_BYTES_MAX)
        .ok()
}

impl Http {
    /// Returns whether `fail_if` needs each whole body.
    pub(crate) fn checks_bodies(&self) -> bool {
        self.spec.fail_if.is_some()
    }

    /// Fails for a close-delimited body, if the upstream refuses those.
    pub fn check_framing(&self, is_close_delimited: bool) -> Result<(), FetchFailed> {
        response::allow_framing(is_close_delimited, &self.spec)
    }

    /// Returns the upstream's `max_body_bytes`.
    pub fn max_body_bytes(&self) -> u64 {
        self.spec.bounds.max_body_bytes
    }

    /// Reserves memory for a body, unless the upstream's budget is used up.
    pub fn try_reserve_body(&self, bytes: u64) -> Option<BodyPermit> {
        self.client.budget.try_reserve(bytes)
    }

    /// Returns what the body reports. Fails if the body is visibly truncated.
    pub async fn body_report(
        &self,
        headers: &HeaderMap,
        body: &Bytes,
        is_close_delimited: bool,
        is_graphql: bool,
    ) -> Result<BodyReport, FetchFailed> {
        let is_checked = is_close_delimited || is_graphql || self.checks_bodies();
        let Some(coding) = Coding::of(headers).filter(|_| is_checked) else {
            return Ok(BodyReport::Value);
        };
        let spec = self.spec.clone();
        let body = body.clone();
        let bytes_max = spec.bounds.max_body_bytes;
        let work_bytes = if coding == Coding::Identity {
            body.len() as u64
        } else {
            bytes_max
        };
        let checked = self.workers.run(work_bytes, move || {
            let body = coding.decode(body, bytes_max)?;
            if is_close_delimited && body::is_truncated_json(&body) {
                return Err(FailureClass::Incomplete);
            }
            Ok(match is_graphql.then(|| graphql::result(&body)) {
                Some(GraphqlResult::Failed) => {
                    Err("the GraphQL response has `errors`, or no `data`".to_owned())
                }
                Some(GraphqlResult::NotFound) => Ok(BodyReport::NotFound { has_data: false }),
                Some(GraphqlResult::PartlyFound) => Ok(BodyReport::NotFound { has_data: true }),
                Some(GraphqlResult::Data) | None => {
                    reported::error(&spec, &body).map_or(Ok(BodyReport::Value), Err)
                }
            })
        });
        let report = checked.await.map_err(|_| FailureClass::Malformed)??;
        Ok(report.unwrap_or_else(|cause| {
            // Leaves the cause for the log, in case the verdict makes this a failure.
            let _ = failure(FailureClass::Malformed, cause);
            BodyReport::Error
        }))
    }
}
