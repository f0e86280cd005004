//! Validates the lease fields of a Get, and derives the lease's ID from the request's.

use holdfast_error::Error;
use holdfast_policy::{Policy, rules::Rules};
use holdfast_proto::{
    Key, content_hash,
    limits::{CLIENT_ID_BYTES, FETCH_TIMEOUT_MAX, LEASE_TIMEOUT_DEFAULT},
    timeline::Millis,
    v1,
};

use crate::{
    checked_key,
    read::options::{ConsistencyParams, FetchOptions, ReadOptions},
    times::millis,
    write::check_request_id,
};

/// The largest integer that every JSON parser represents exactly.
const ID_MAX: u64 = (1 << 53) - 1;
/// The bits of a lease's ID that differ between the proposals of one request. If they were equal, a
/// delayed proposal could bring back a lease that a write has voided.
pub(super) const PROPOSAL_BITS: u64 = (1 << 16) - 1;
/// A shorter renewal period would not outlast an election.
pub(super) const RENEWAL_MIN: Millis = 1_000;

/// A validated Get with `lease`.
pub(super) struct LeaseRequest<'r> {
    pub(super) key: Key,
    pub(super) options: ReadOptions,
    /// The lease ID without [`PROPOSAL_BITS`], by which a retry recognizes its lease. Never 0.
    pub(super) owner: u64,
    pub(super) timeout_ms: Millis,
    pub(super) renewal_ms: Option<Millis>,
    /// The lease to renew, in place of a read.
    pub(super) renews: Option<u64>,
    /// If false, a negative entry counts as missing.
    pub(super) accepts_not_found: bool,
    pub(super) policy: &'r Policy,
    pub(super) is_async: bool,
}

/// Gives a lease request an id if it has none. A response may take two reads, which must share a lease.
#[inline]
pub fn assign_lease_id(request: &mut v1::GetRequest) {
    if request.lease && request.request_id.is_none() {
        request.request_id = Some(v1::RequestId {
            client: rand::random::<[u8; CLIENT_ID_BYTES]>().to_vec().into(),
            seq: 1,
            done_below: 0,
        });
    }
}

/// Rejects lease fields on a Get without `lease`.
#[inline]
pub(crate) fn reject_lease_fields(request: &v1::GetRequest) -> Result<(), Error> {
    let fields = [
        ("lease_timeout", request.lease_timeout.is_some()),
        ("request_id", request.request_id.is_some()),
        ("lease_renewal", request.lease_renewal.is_some()),
        ("accept_not_found", request.accept_not_found),
        ("renew_lease_id", request.renew_lease_id != 0),
    ];
    match fields.into_iter().find(|&(_, given)| given) {
        Some((field, _)) => Err(Error::field(field, "only valid together with `lease`")),
        None => Ok(()),
    }
}

impl<'r> LeaseRequest<'r> {
    pub(super) fn check(request: v1::GetRequest, rules: &'r Rules) -> Result<Self, Error> {
        let others = [
            ("max_staleness", request.max_staleness.is_some()),
            ("on_behind", request.on_behind != 0),
            ("max_age", request.max_age.is_some()),
            ("only_if_cached", request.only_if_cached),
            ("no_cache", request.no_cache),
        ];
        if let Some((field, _)) = others.into_iter().find(|&(_, given)| given) {
            return Err(Error::field(field, "cannot be combined with `lease`"));
        }
        let fetch = FetchOptions::of(&request)?;
        let timeout_max = FETCH_TIMEOUT_MAX.as_millis() as Millis;
        let timeout_ms = match request.lease_timeout {
            None => LEASE_TIMEOUT_DEFAULT.as_millis() as Millis,
            Some(timeout) => match millis("lease_timeout", timeout)? {
                0 => return Err(Error::field("lease_timeout", "must be greater than 0")),
                timeout if timeout > timeout_max => {
                    return Err(Error::field("lease_timeout", "must be at most 5 minutes"));
                }
                timeout => timeout,
            },
        };
        let renewal_ms = request
            .lease_renewal
            .map(|period| millis("lease_renewal", period));
        let renewal_ms = renewal_ms.transpose()?;
        if renewal_ms.is_some_and(|period| period < RENEWAL_MIN) {
            return Err(Error::field("lease_renewal", "must be at least 1 second"));
        }
        let hash = match check_request_id(request.request_id)? {
            Some(id) => content_hash(&[&id.client[..], &id.seq.to_be_bytes()].concat()),
            None => rand::random(),
        };
        let key = checked_key(request.key)?;
        if let Some(policy) = rules.policy(&key) {
            let upstream = &policy.upstream;
            let message = format_args!(
                "not available for this key, because its values come from upstream `{upstream}`"
            );
            return Err(Error::field("lease", message));
        }
        let policy = rules.leased(&key);
        let params = ConsistencyParams {
            consistency: request.consistency,
            token: request.token,
            ..ConsistencyParams::default()
        };
        Ok(Self {
            options: ReadOptions::parse(params)?,
            owner: (hash & ID_MAX & !PROPOSAL_BITS).max(PROPOSAL_BITS + 1),
            timeout_ms,
            renewal_ms,
            renews: Some(request.renew_lease_id).filter(|&id| id != 0),
            accepts_not_found: request.accept_not_found,
            is_async: fetch.is_async(policy),
            policy,
            key,
        })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_error::Code;

    use super::*;

    fn invalid_field(change: impl FnOnce(&mut v1::GetRequest)) -> String {
        let mut request = v1::GetRequest {
            key: "k".into(),
            lease: true,
            ..Default::default()
        };
        change(&mut request);
        let error = LeaseRequest::check(request, &Rules::default())
            .err()
            .unwrap();
        assert_eq!(error.code(), Code::InvalidArgument);
        error.metadata("field").unwrap().to_owned()
    }

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    #[test]
    fn invalid_lease_request_names_its_field() {
        assert_eq!(invalid_field(|get| get.max_age = seconds(1)), "max_age");
        assert_eq!(
            invalid_field(|get| get.only_if_cached = true),
            "only_if_cached"
        );
        assert_eq!(invalid_field(|get| get.no_cache = true), "no_cache");
        assert_eq!(
            invalid_field(|get| get.lease_timeout = seconds(0)),
            "lease_timeout"
        );
        let too_long = seconds(301);
        assert_eq!(
            invalid_field(|get| get.lease_timeout = too_long),
            "lease_timeout"
        );
        assert_eq!(
            invalid_field(|get| get.lease_renewal = seconds(0)),
            "lease_renewal"
        );
        assert_eq!(invalid_field(|get| get.key.clear()), "key");
    }

    #[test]
    fn lease_fields_require_a_lease() {
        let field = |change: fn(&mut v1::GetRequest)| {
            let mut request = v1::GetRequest::default();
            change(&mut request);
            let error = reject_lease_fields(&request).err()?;
            error.metadata("field").map(str::to_owned)
        };
        assert_eq!(field(|_| ()), None);
        let timeout = field(|get| get.lease_timeout = Some(Default::default()));
        assert_eq!(timeout.as_deref(), Some("lease_timeout"));
        let id = field(|get| get.request_id = Some(Default::default()));
        assert_eq!(id.as_deref(), Some("request_id"));
    }

    /// The second read of one answer, and a client's retry, have the lease of the first.
    #[test]
    fn a_request_has_one_lease() {
        let rules = Rules::default();
        let id =
            |request: &v1::GetRequest| LeaseRequest::check(request.clone(), &rules).unwrap().owner;
        let mut request = v1::GetRequest {
            key: "k".into(),
            lease: true,
            ..Default::default()
        };
        let mut other = request.clone();
        assign_lease_id(&mut request);
        assign_lease_id(&mut other);
        assert_eq!(id(&request), id(&request));
        assert_ne!(id(&request), id(&other));
        assert!((1..=ID_MAX).contains(&id(&request)));
    }
}
