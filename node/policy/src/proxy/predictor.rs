//! Remembers the keys whose responses cannot be shared, so that their reads wait neither for each other nor for a
//! claim. A wrong prediction costs a hop or some coalescing, and never a second call.

use holdfast_upstream::http::reverse::{Restriction, StoredResponse, key};
use http::{StatusCode, header::CONTENT_RANGE};

use super::ProxySettings;

/// Marks a key whose response is too large to store, which a 304 does not show.
const TOO_LARGE: &str = "too large";

/// What has become of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposition {
    /// It may be stored, but is not stored yet.
    Storable,
    Stored,
    /// It is for one caller, and a copy is kept for outages.
    Copied,
    /// It is for one caller.
    Unshared,
    TooLarge,
    /// It is an event stream or the answer to a long poll.
    Streamed,
}

impl ProxySettings {
    pub fn is_unshared(&self, key: &[u8]) -> bool {
        self.unshared.contains(key)
    }

    /// Learns that a key's latest response is kept.
    fn predict_shared(&self, key: &[u8]) {
        if self.is_unshared(key) {
            self.unshared.remove((key, TOO_LARGE));
            self.unshared.remove(key);
        }
    }

    /// Learns from what has become of a key's latest response. `bytes_max` is the most that is stored.
    pub fn predict(
        &self,
        key: &[u8],
        response: &StoredResponse,
        disposition: Disposition,
        bytes_max: u64,
        has_stored: bool,
    ) {
        let is_restricted =
            || Restriction::of(&response.headers, true, key::is_callers(key)).is_some();
        let (is_unshared, is_large) = match (disposition, response.status) {
            // The stored copy predicts its successors.
            (Disposition::Storable | Disposition::Stored | Disposition::Copied, _) => {
                return self.predict_shared(key);
            }
            // A later request must be sent without its range or validators, to renew what is stored.
            (Disposition::Unshared, StatusCode::PARTIAL_CONTENT | StatusCode::NOT_MODIFIED)
                if has_stored =>
            {
                return;
            }
            // The leader may still doubt the denial, and decides by the key's next call.
            (Disposition::Unshared, status) if has_stored && status.is_client_error() => return,
            (Disposition::Unshared, StatusCode::PARTIAL_CONTENT) => (
                is_restricted(),
                whole_length(response).is_none_or(|length| length >= bytes_max),
            ),
            (Disposition::Unshared, StatusCode::NOT_MODIFIED) => {
                (is_restricted(), self.unshared.contains((key, TOO_LARGE)))
            }
            (Disposition::TooLarge, _) => (true, true),
            (Disposition::Unshared | Disposition::Streamed, _) => (true, false),
        };
        if is_large {
            self.unshared.insert((key, TOO_LARGE));
        } else if self.is_unshared(key) {
            self.unshared.remove((key, TOO_LARGE));
        }
        if is_unshared || is_large {
            self.unshared.insert(key);
        } else {
            self.unshared.remove(key);
        }
    }
}

/// Returns the length of the response that a 206 is a part of.
fn whole_length(response: &StoredResponse) -> Option<u64> {
    let range = response.headers.get(CONTENT_RANGE)?.to_str().ok()?;
    range.rsplit_once('/')?.1.parse().ok()
}
