//! Applies a proxy's `default_ttl` to its policies. It overrides `policy_defaults`, but not a policy's own settings.
//! Where it is not set, a response gets only a lifetime that the configuration states elsewhere.

use std::time::Duration;

use holdfast_policy::{Policy, proxy::ProxySettings};

use super::may_match;
use crate::fields::Fields;

/// The lifetimes that a policy sets itself, or that `policy_defaults` sets.
#[derive(Clone, Copy, Default)]
pub(crate) struct OwnLifetimes {
    ttl: bool,
    negative_ttl: bool,
    stale_while_revalidate: bool,
}

impl OwnLifetimes {
    pub(crate) fn of(fields: &Fields<'_>) -> Self {
        Self {
            ttl: fields.has("ttl"),
            negative_ttl: fields.has("negative_ttl"),
            stale_while_revalidate: fields.has("stale_while_revalidate"),
        }
    }
}

/// Fails if the policy is for several proxies whose settings differ.
pub(crate) fn apply_default_ttl(
    policy: &mut Policy,
    own: OwnLifetimes,
    defaults: OwnLifetimes,
    proxies: &[ProxySettings],
) -> Result<(), String> {
    let mut served = proxies
        .iter()
        .filter(|proxy| proxy.upstream == policy.upstream && may_match(policy, proxy));
    let Some(first) = served.next() else {
        return Ok(());
    };
    if let Some(other) = served.find(|other| other.default_ttl != first.default_ttl) {
        return Err(format!(
            "`{}` matches keys of the proxies `{}` and `{}`, which differ in `default_ttl`; give each proxy a policy whose pattern begins with its name",
            policy.pattern, first.name, other.name
        ));
    }
    let inherited = if first.default_ttl.is_some() {
        OwnLifetimes::default()
    } else {
        defaults
    };
    let ttl = first.default_ttl.unwrap_or(Duration::ZERO);
    let has_ttl = own.ttl || inherited.ttl;
    if !has_ttl {
        policy.ttl = ttl;
    }
    if !own.negative_ttl && !inherited.negative_ttl {
        policy.negative_ttl = if inherited.ttl {
            policy.negative_ttl.min(policy.ttl)
        } else {
            ttl
        };
    }
    // By itself, a window that is meant for other keys would have every response reused.
    let has_window = own.stale_while_revalidate || (inherited.stale_while_revalidate && has_ttl);
    policy.explicit.has_strict_ttl = !has_window;
    Ok(())
}
