//! Explanations of failed fetches, for the log and `upstream show`.
//!
//! [`FetchFailed`] is a `Copy` value that is replicated and returned to readers, so it carries no
//! text. A source attaches the text with [`FetchFailed::because`], and the enclosing [`capture`]
//! collects it. Code that moves a failure to another task or caches it must carry the cause along.

use std::{cell::RefCell, error::Error, fmt};

use holdfast_proto::v1::FailureClass;
use http::StatusCode;

use super::FetchFailed;

/// Maximum length of a cause, in characters.
const CHARS_MAX: usize = 400;
/// Maximum number of distinct causes kept for one call. The oldest is dropped first.
const CAUSES_MAX: usize = 8;

tokio::task_local! {
    static CAUSES: RefCell<Causes>;
}

/// The causes attached during one call to an upstream.
#[derive(Debug, Clone, Default)]
pub struct Causes(Vec<(FetchFailed, String)>);

impl FetchFailed {
    /// Attaches a cause to this failure for the fetch that the current task is running.
    ///
    /// Operators see the text. It must not contain credentials, URLs, keys or response bodies.
    #[must_use]
    pub fn because(self, cause: impl fmt::Display) -> Self {
        let cause = single_line(&cause.to_string());
        // Outside `capture` there is no fetch to explain.
        let _ = CAUSES.try_with(|causes| causes.borrow_mut().add(self, cause));
        self
    }
}

/// Runs `call` and returns its output with the causes it attached.
pub async fn capture<T>(call: impl Future<Output = T>) -> (T, Causes) {
    let captured = async { (call.await, CAUSES.with(RefCell::take)) };
    CAUSES.scope(RefCell::default(), captured).await
}

/// Formats an error and its sources, skipping those that an outer message already quotes.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for source in std::iter::successors(error.source(), |&error| error.source()) {
        let source = source.to_string();
        if !text.contains(&source) {
            text = format!("{text}: {source}");
        }
    }
    text
}

impl Causes {
    /// Returns the cause of `failed`, or a description of its class if none was attached.
    ///
    /// Fallback URLs or the keys of a batch can fail in the same way for different reasons. All of
    /// these are listed, newest first.
    pub fn of(&self, failed: &FetchFailed) -> String {
        let matching = self.0.iter().rev().filter_map(|(other, cause)| {
            (other.class == failed.class && other.status == failed.status).then_some(cause.as_str())
        });
        let matching: Vec<&str> = matching.collect();
        if matching.is_empty() {
            describe(failed)
        } else {
            single_line(&matching.join("; "))
        }
    }

    fn add(&mut self, failed: FetchFailed, cause: String) {
        let entry = (failed, cause);
        if self.0.contains(&entry) {
            return;
        }
        if self.0.len() == CAUSES_MAX {
            self.0.remove(0);
        }
        self.0.push(entry);
    }
}

/// Describes a failure by its class and status alone.
pub fn describe(failed: &FetchFailed) -> String {
    let text = match failed.class {
        FailureClass::Status => {
            let status = u16::try_from(failed.status).ok();
            let reason =
                status.and_then(|code| StatusCode::from_u16(code).ok()?.canonical_reason());
            let reason = reason.map_or_else(String::new, |reason| format!(" ({reason})"));
            return format!("the upstream returned status {}{reason}", failed.status);
        }
        FailureClass::Connect => "cannot connect to the upstream",
        FailureClass::Timeout => "no complete response within fetch_timeout",
        FailureClass::Incomplete => "the response ended before it was complete",
        FailureClass::TooLarge => "the value exceeds max_body_bytes or max_value_bytes",
        FailureClass::Malformed => "the response is malformed",
        FailureClass::MissingField => "the response lacks a required field",
        FailureClass::Redirect => "too many redirects, or a redirect that cannot be followed",
        FailureClass::ContentType => "the content type is not allowed by the policy's accept",
        FailureClass::Empty => "the empty body is not allowed by the policy's on_empty",
        FailureClass::Refused => "no valid request can be built for this key",
        FailureClass::NoStore => "the upstream forbids storing the value",
        FailureClass::Unspecified => "the fetched value could not be committed",
        _ => return failed.to_string(),
    };
    text.to_owned()
}

/// Truncates `text` and replaces control characters, since a server may have supplied part of it.
fn single_line(text: &str) -> String {
    let printable = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().take(CHARS_MAX).map(printable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_fetches_keep_their_own_causes() {
        let fetch = |cause: &'static str| {
            capture(async move {
                let failed = FetchFailed::from(FailureClass::Connect).because(cause);
                tokio::task::yield_now().await;
                failed
            })
        };
        let ((failed, first), (_, second)) = tokio::join!(fetch("refused"), fetch("untrusted"));
        assert_eq!(first.of(&failed), "refused");
        assert_eq!(second.of(&failed), "untrusted");
        assert_eq!(
            first.of(&FetchFailed::NOT_FOUND),
            "the upstream returned status 404 (Not Found)"
        );
    }

    #[tokio::test]
    async fn cause_is_one_bounded_line() {
        let text = "é\n\x1b".repeat(1_000);
        let (failed, causes) = capture(async { FetchFailed::NOT_FOUND.because(text) }).await;
        let cause = causes.of(&failed);
        assert_eq!(cause.chars().count(), CHARS_MAX);
        assert!(!cause.contains(char::is_control));
    }
}
