//! Builds loader requests and converts the responses into fetch results.
//!
//! A result applies only to its own key, and an inconsistent response is a failure.

use std::{collections::HashMap, time::Duration};

use holdfast_proto::{
    limits::CONTENT_TYPE_BYTES_MAX,
    peer::Validators,
    v1::{
        FailureClass, LoadBatchResponse, LoadError, LoadRequest, LoadResponse,
        load_batch_result::Result as BatchEntry, load_response::Result as Loaded,
    },
};
use http::HeaderValue;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::KeyResult;
use crate::{CacheDirectives, Content, FetchFailed, Fetched, Value, batches::BatchKey};

/// Longer etags are ignored, because one is stored with each entry.
const ETAG_BYTES_MAX: usize = 256;

/// The loader request for one key.
pub(super) struct KeyRequest {
    pub(super) request: LoadRequest,
    /// Hash of the configuration and captures. An etag obtained under another hash is not sent.
    source: u64,
}

impl KeyRequest {
    /// `config_hash` is the same for all keys of a loader.
    pub(super) fn of(wanted: &BatchKey, config_hash: u64) -> Self {
        let captures = wanted.captures.iter();
        let source = captures.fold(config_hash, |seed, part| xxh3_64_with_seed(part, seed));
        let known = wanted.known.as_ref();
        let known = known.filter(|known| known.source == source);
        Self {
            request: LoadRequest {
                key: wanted.key.as_bytes().clone(),
                captures: wanted.captures.clone(),
                etag: known.map_or_else(String::new, |known| known.etag.clone()),
            },
            source,
        }
    }

    pub(super) fn parse_response(&self, response: LoadResponse) -> KeyResult {
        let is_conditional = !self.request.etag.is_empty();
        let content = match response.result {
            Some(Loaded::Value(body)) if is_content_type(&response.content_type) => {
                Content::Value(Value {
                    body,
                    content_type: response.content_type,
                })
            }
            Some(Loaded::NotModified(true)) if is_conditional => Content::Unchanged,
            Some(Loaded::NotFound(true)) => {
                return Err(FetchFailed::NOT_FOUND.because("the loader returned `not_found`"));
            }
            Some(Loaded::Value(_)) => return Err(malformed("an invalid content_type")),
            Some(Loaded::NotModified(true)) => {
                return Err(malformed("not_modified for a request without an etag"));
            }
            _ => return Err(malformed("a response without a result")),
        };
        let etag = Some(response.etag).filter(|etag| (1..=ETAG_BYTES_MAX).contains(&etag.len()));
        Ok(Fetched {
            content,
            http_directives: None,
            said: CacheDirectives {
                lifetime: response.ttl.map(duration),
                stale_while_revalidate: response.stale_while_revalidate.map(duration),
                stale_if_error: response.stale_if_error.map(duration),
                tags: response.tags,
                ..CacheDirectives::default()
            },
            validators: etag.map(|etag| Validators {
                etag,
                source: self.source,
                ..Default::default()
            }),
        })
    }
}

/// Returns one result per request, in order. If a key has several results, the last wins.
pub(super) fn parse_batch(questions: &[KeyRequest], response: LoadBatchResponse) -> Vec<KeyResult> {
    let results = response.results.into_iter();
    let mut results: HashMap<_, _> = results.map(|result| (result.key, result.result)).collect();
    let answer = |sent_key: &KeyRequest| match results.remove(&sent_key.request.key).flatten() {
        Some(BatchEntry::Response(response)) => sent_key.parse_response(response),
        Some(BatchEntry::Error(LoadError { code, retry_after })) => {
            Err(failed(Code::from_i32(code), retry_after.map(duration)))
        }
        None => Err(malformed("a batch without a result for the key")),
    };
    questions.iter().map(answer).collect()
}

pub(super) fn status_failure(status: &Status) -> FetchFailed {
    let retry = status.get_details_retry_info();
    failed(status.code(), retry.and_then(|retry| retry.retry_delay))
}

fn malformed(what: &str) -> FetchFailed {
    FetchFailed::from(FailureClass::Malformed).because(format_args!("the loader returned {what}"))
}

/// Names only the code, because the loader's message may quote credentials or data.
fn failed(code: Code, retry_after: Option<Duration>) -> FetchFailed {
    let hint = match code {
        Code::OutOfRange => ": the response may exceed max_body_bytes",
        Code::Unimplemented => ": the server must implement holdfast.v1.LoaderService",
        _ => "",
    };
    classify(code, retry_after).because(format_args!(
        "the call ended with gRPC status {code:?}{hint}"
    ))
}

/// Maps a gRPC code to a failure, using the HTTP statuses from `google.rpc.Code`.
fn classify(code: Code, retry_after: Option<Duration>) -> FetchFailed {
    let status = match code {
        Code::Unavailable => {
            return FetchFailed {
                retry_after,
                ..FailureClass::Connect.into()
            };
        }
        Code::DeadlineExceeded => return FailureClass::Timeout.into(),
        Code::Cancelled => return FailureClass::Incomplete.into(),
        // tonic uses this code for a message over the size limit.
        Code::OutOfRange => return FailureClass::TooLarge.into(),
        // An error result must not have the code OK.
        Code::Ok => return FailureClass::Malformed.into(),
        Code::NotFound => return FetchFailed::NOT_FOUND,
        Code::InvalidArgument | Code::FailedPrecondition => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
    };
    FetchFailed::from_status(status, retry_after)
}

/// Converts a duration, clamping negative values to zero.
fn duration(wire: prost_types::Duration) -> Duration {
    wire.try_into().unwrap_or_default()
}

/// Checks a content type, which the HTTP APIs later send as a header.
fn is_content_type(text: &str) -> bool {
    text.len() <= CONTENT_TYPE_BYTES_MAX && HeaderValue::from_str(text).is_ok()
}

#[cfg(test)]
mod tests {
    use holdfast_proto::{Key, v1::LoadBatchResult};
    use tonic_types::ErrorDetails;

    use super::*;

    fn sent_key(captures: &[&'static str], known: Option<&Validators>) -> KeyRequest {
        let captures = captures.iter().map(|&part| part.into()).collect();
        let wanted = BatchKey {
            key: Key::new("user/7").unwrap(),
            captures,
            known: known.cloned(),
        };
        KeyRequest::of(&wanted, 1)
    }

    fn value(body: &'static str) -> LoadResponse {
        LoadResponse {
            result: Some(Loaded::Value(body.into())),
            ..Default::default()
        }
    }

    fn class(answer: KeyResult) -> FailureClass {
        answer.unwrap_err().class
    }

    #[test]
    fn etag_is_reused_only_for_same_request() {
        let first = sent_key(&["7"], None);
        assert_eq!(first.request.etag, "");
        let response = LoadResponse {
            etag: "e".into(),
            ..value("v")
        };
        let known = first.parse_response(response).unwrap().validators.unwrap();
        assert_eq!(sent_key(&["7"], Some(&known)).request.etag, "e");
        // The policy's pattern is another one since.
        assert_eq!(sent_key(&["user", "7"], Some(&known)).request.etag, "");
        let response = LoadResponse {
            etag: "e".repeat(ETAG_BYTES_MAX + 1),
            ..value("v")
        };
        assert_eq!(first.parse_response(response).unwrap().validators, None);
    }

    #[test]
    fn invalid_loader_response_is_malformed() {
        let first = sent_key(&["7"], None);
        let says = |result| LoadResponse {
            result,
            ..Default::default()
        };
        for result in [
            None,
            Some(Loaded::NotModified(true)),
            Some(Loaded::NotModified(false)),
            Some(Loaded::NotFound(false)),
        ] {
            let answered = first.parse_response(says(result.clone()));
            assert_eq!(class(answered), FailureClass::Malformed, "{result:?}");
        }
        for content_type in ["a\nb".to_owned(), "t".repeat(CONTENT_TYPE_BYTES_MAX + 1)] {
            let response = LoadResponse {
                content_type,
                ..value("v")
            };
            assert_eq!(
                class(first.parse_response(response)),
                FailureClass::Malformed
            );
        }
        let none = first.parse_response(says(Some(Loaded::NotFound(true))));
        assert_eq!(none, Err(FetchFailed::NOT_FOUND));
    }

    #[test]
    fn negative_duration_clamps_to_zero() {
        let of = |seconds, nanos| duration(prost_types::Duration { seconds, nanos });
        assert_eq!(of(-1, 0), Duration::ZERO);
        assert_eq!(of(0, -1), Duration::ZERO);
        assert_eq!(of(1, 500_000_000), Duration::from_millis(1_500));
        // The longest that protobuf has, and one that it has not.
        assert_eq!(of(315_576_000_000, 0).as_secs(), 315_576_000_000);
        assert!(of(i64::MAX, i32::MAX).as_secs() >= 315_576_000_000);
    }

    #[test]
    fn status_maps_to_class_and_retry_delay() {
        let delay = Some(Duration::from_secs(7));
        let details = ErrorDetails::with_retry_info(delay);
        let of = |code| {
            let status = Status::with_error_details(code, "the loader's words", details.clone());
            let FetchFailed {
                class,
                status,
                retry_after,
            } = status_failure(&status);
            (class, status, retry_after)
        };
        assert_eq!(of(Code::Unavailable), (FailureClass::Connect, 0, delay));
        assert_eq!(
            of(Code::ResourceExhausted),
            (FailureClass::Status, 429, delay)
        );
        assert_eq!(of(Code::DeadlineExceeded).0, FailureClass::Timeout);
        assert_eq!(of(Code::OutOfRange).0, FailureClass::TooLarge);
        assert_eq!(failed(Code::NotFound, None), FetchFailed::NOT_FOUND);
        assert_eq!(of(Code::Internal).1, 500);
        assert_eq!(of(Code::PermissionDenied).1, 403);
    }

    #[test]
    fn batch_results_are_matched_by_key() {
        let asked = |key: &str| KeyRequest::of(&wanted(key), 1);
        let questions = ["a", "b", "c"].map(asked);
        let result = |key: &'static str, result| LoadBatchResult {
            key: key.into(),
            result,
        };
        let results = vec![
            result("x", Some(BatchEntry::Response(value("of nobody")))),
            result("c", Some(BatchEntry::Response(value("of c")))),
            result(
                "a",
                Some(BatchEntry::Error(LoadError {
                    code: 16,
                    retry_after: None,
                })),
            ),
        ];
        let answers = parse_batch(&questions, LoadBatchResponse { results });
        let [a, b, c] = answers.try_into().unwrap();
        assert_eq!(a.unwrap_err().status, 401);
        assert_eq!(class(b), FailureClass::Malformed);
        assert_eq!(c.unwrap().into_value().unwrap().body, "of c");
    }

    fn wanted(key: &str) -> BatchKey {
        BatchKey {
            key: Key::new(key.to_owned()).unwrap(),
            captures: Vec::new(),
            known: None,
        }
    }
}
