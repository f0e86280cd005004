//! Remembers the keys whose responses cannot be shared, so that their reads neither wait for each other nor
//! travel to the leader. A wrong prediction costs a hop or some coalescing, and never a second call.

use holdfast_proto::peer::proxied_reply::Disposition;
use http::{StatusCode, header::CONTENT_RANGE};

use super::ProxySettings;
use crate::upstream::http::reverse::{Restriction, StoredResponse, key};

impl ProxySettings {
    pub(crate) fn is_unshared(&self, key: &[u8]) -> bool {
        self.unshared.contains(key)
    }

    /// Learns from what has become of a key's latest response. `bytes_max` is the most that is stored.
    pub(crate) fn predict(
        &self,
        key: &[u8],
        response: &StoredResponse,
        disposition: Disposition,
        bytes_max: u64,
    ) {
        let is_unshared = match disposition {
            // The stored copy predicts its successors.
            Disposition::Unspecified | Disposition::Stored | Disposition::Copied => false,
            Disposition::Unshared if response.status == StatusCode::PARTIAL_CONTENT => {
                Restriction::of(&response.headers, true, key::is_callers(key)).is_some()
                    || whole_length(response).is_none_or(|length| length >= bytes_max)
            }
            Disposition::Unshared | Disposition::TooLarge | Disposition::Streamed => true,
        };
        if is_unshared {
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
