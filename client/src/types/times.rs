//! The TTL and stale window setters that several request builders share.

use std::time::Duration;

/// An unlimited stale window: 10,000 years, the longest duration that the API accepts.
pub const FOREVER: Duration = Duration::from_secs(315_576_000_000);

/// Converts a duration to its API form, capped at [`FOREVER`].
pub(crate) fn duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration::try_from(duration.min(FOREVER)).expect("10,000 years fit")
}

/// Defines the TTL and stale window setters for a builder whose `request` has those fields.
macro_rules! times {
    ($builder:ty) => {
        impl $builder {
            /// Sets the TTL, counted from now. Replaces `expires_at`.
            pub fn ttl(mut self, ttl: std::time::Duration) -> Self {
                self.request.ttl = Some($crate::types::times::duration(ttl));
                self.request.expires_at = None;
                self
            }

            /// Sets the time at which the TTL ends. Replaces `ttl`.
            pub fn expires_at(mut self, at: std::time::SystemTime) -> Self {
                self.request.expires_at = Some(at.into());
                self.request.ttl = None;
                self
            }

            /// Sets how long after its TTL the value is served immediately while it is refreshed.
            pub fn stale_while_revalidate(mut self, window: std::time::Duration) -> Self {
                self.request.stale_while_revalidate = Some($crate::types::times::duration(window));
                self
            }

            /// Sets how long after its TTL the value is served if no newer value is available.
            pub fn stale_if_error(mut self, window: std::time::Duration) -> Self {
                self.request.stale_if_error = Some($crate::types::times::duration(window));
                self
            }
        }
    };
}

pub(crate) use times;
