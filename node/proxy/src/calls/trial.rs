//! Reports the calls that a lifetime might have saved, from which the operator gets suggestions.

use holdfast_fetch::is_outage_status;
use holdfast_policy::OriginHeaders;
use holdfast_telemetry::metrics::usage::UnreusedCall;
use holdfast_upstream::http::{
    freshness,
    reverse::{Verdict, key},
};
use http::header::LOCATION;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    call::{Call, Purpose},
    entry::KeyRules,
    send::JudgedResponse,
};

impl Call<'_> {
    /// Reports a reader's call, if neither the origin nor the policy gives its response a lifetime.
    pub(super) fn try_lifetimes(&self, judged: &JudgedResponse) {
        let KeyRules {
            all, proxy, policy, ..
        } = self.rules;
        let response = &judged.response;
        let status = response.status.as_u16();
        // A response to HEAD has no body that would show a change.
        if !policy.ttl.is_zero()
            || !matches!(self.purpose, Purpose::Read { .. })
            || self.listed.call.request.is_head
            || is_outage_status(status.into())
        {
            return;
        }
        let is_storable = judged.verdict == Verdict::Store;
        let states_lifetime = || {
            freshness::parse(&response.headers, judged.times)
                .lifetime
                .is_some()
        };
        if is_storable && policy.origin == OriginHeaders::Honour && states_lifetime() {
            return;
        }
        let location = response
            .headers
            .get(LOCATION)
            .map_or(&[][..], |value| value.as_bytes());
        let key = &self.listed.key;
        let call = UnreusedCall {
            key,
            url: key::url_of_variant(key).unwrap_or(key),
            content: xxh3_64_with_seed(&response.body, xxh3_64_with_seed(location, status.into())),
            readers: self.listed.call.readers().max(1) as u64,
            is_storable,
            is_needed: self
                .stored
                .as_ref()
                .is_none_or(|stored| stored.entry.view.is_invalidated()),
        };
        let mut proxies = all.policy_set().node.proxies.iter();
        let position = proxies.position(|other| other.name == proxy.name);
        if let Some(reads) = position.and_then(|position| all.proxy_reads(position)) {
            reads.try_lifetimes(&call, self.start.at);
        }
    }
}
