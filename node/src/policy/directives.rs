//! Combines a source's cache directives with a policy (RFC 9111 and RFC 5861).
//!
//! | the origin sends              | stale-while-revalidate        | stale-if-error                |
//! |-------------------------------|-------------------------------|-------------------------------|
//! | `no-cache`, `must-revalidate` | none                          | explicit policy               |
//! | `s-maxage`                    | origin, then explicit policy  | origin, then explicit policy  |
//! | anything else                 | origin, then policy           | origin, then policy           |

use holdfast_proto::peer::{CacheControl, Directives};

use super::{ExplicitSettings, OriginHeaders, Policy, millis};
use crate::upstream::{CacheDirectives, directives::interpret};

/// Converts the times given by a source that does not speak HTTP.
pub(crate) fn from_said(said: &CacheDirectives) -> Directives {
    let control = CacheControl {
        max_age_ms: said.lifetime.map(millis),
        stale_while_revalidate_ms: said.stale_while_revalidate.map(millis),
        stale_if_error_ms: said.stale_if_error.map(millis),
        ..CacheControl::default()
    };
    Directives {
        cache_control: (control != CacheControl::default()).then_some(control),
        ends_in_ms: said.ends_in.map(millis),
        ..Directives::default()
    }
}

/// Returns the directives to store. Each received header replaces the stored one as a whole, and
/// the others stay (RFC 9111 §3.2).
pub(crate) fn merge(stored: Directives, received: Directives) -> Directives {
    let expires_ms = received.expires_ms.or(stored.expires_ms);
    Directives {
        cache_control: received.cache_control.or(stored.cache_control),
        expires_ms,
        date_ms: expires_ms.and(received.date_ms.or(stored.date_ms)),
        ends_in_ms: received.ends_in_ms,
    }
}

/// Interprets the directives, and keeps the policy's default revalidation window from outlasting
/// the origin's `stale-if-error`.
pub(crate) fn resolve(
    directives: &Directives,
    policy: &Policy,
    explicit: ExplicitSettings,
) -> CacheDirectives {
    let mut said = interpret(directives, explicit);
    if said.stale_while_revalidate.is_none() && !explicit.stale_while_revalidate {
        let default_ms = policy.stale_while_revalidate.as_millis();
        said.stale_while_revalidate = said
            .stale_if_error
            .filter(|&limit| millis(limit) < default_ms);
    }
    said
}

/// Returns whether a stale value may be served only after revalidation has failed.
pub(crate) fn must_revalidate(directives: &Directives, policy: &Policy) -> bool {
    policy.origin == OriginHeaders::Honour
        && directives
            .cache_control
            .is_some_and(|control| control.must_revalidate)
}
