//! Remembers the client of a connection or stream. Its credentials are verified once, and again after
//! they or the access rules change. Invalid credentials are never remembered.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use holdfast_net::Caller;
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;

use crate::{
    Operations,
    admission::{Admission, IdentifiedClient},
    auth::{Access, Credentials},
};

/// The credentials of a connection or stream.
#[derive(Clone)]
pub struct ClientSession {
    caller: Option<Caller>,
    /// The value of an `Authorization` header.
    authorization: Option<Vec<u8>>,
    verified: Option<(Arc<Access>, Arc<IdentifiedClient>)>,
}

/// The session of an HTTP connection. Each request has its own `Authorization`, and a load balancer may
/// send those of several clients, so this remembers only the latest.
#[derive(Debug)]
pub struct HttpSession {
    operations: Arc<Operations>,
    caller: Caller,
    latest: Mutex<ClientSession>,
    found: Mutex<Option<FoundToken>>,
}

/// The token that a proxy has found in a credential, under these access rules.
struct FoundToken {
    access: Arc<Access>,
    credential: Vec<u8>,
    authorization: Bytes,
}

impl ClientSession {
    pub fn new(caller: Option<Caller>, authorization: Option<&[u8]>) -> Self {
        Self {
            caller,
            authorization: authorization.map(<[u8]>::to_vec),
            verified: None,
        }
    }

    /// Returns the admission for the requests that arrive now.
    pub fn admission(&mut self, operations: &Arc<Operations>) -> Admission {
        if let Some(client) = self.client(operations) {
            return Admission::of(client.clone());
        }
        let access = operations.access.load_full();
        let credentials = Credentials::of(self.caller.as_ref(), self.authorization.as_deref());
        let identified = access.identify(&credentials);
        let admission = Admission::new(operations, self.caller.clone(), identified);
        let is_valid = admission.rejected.is_none();
        self.verified = is_valid.then(|| (access, admission.client().clone()));
        admission
    }

    /// Makes an earlier admission of this connection the one for the requests that arrive now.
    #[inline]
    pub fn renew(&mut self, admission: &mut Admission) {
        let client = self.client(&admission.operations);
        if client.is_some_and(|client| Arc::ptr_eq(client, admission.client())) {
            admission.arrived = admission.operations.clock.monotonic();
        } else {
            let mut renewed = self.admission(&admission.operations);
            renewed.is_redis = admission.is_redis;
            *admission = renewed;
        }
    }

    /// Returns the client, if the current rules have verified it.
    #[inline]
    fn client(&self, operations: &Operations) -> Option<&Arc<IdentifiedClient>> {
        let (access, client) = self.verified.as_ref()?;
        Arc::ptr_eq(access, &operations.access.load()).then_some(client)
    }

    /// Compares an `Authorization` value with this session's.
    fn has(&self, authorization: Option<&[u8]>) -> bool {
        match (self.authorization.as_deref(), authorization) {
            (Some(own), Some(other)) => is_same_secret(own, other),
            (own, other) => own.is_none() && other.is_none(),
        }
    }
}

/// Omits the token.
impl fmt::Debug for ClientSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientSession")
            .field("caller", &self.caller)
            .finish_non_exhaustive()
    }
}

/// Omits the token.
impl fmt::Debug for FoundToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FoundToken").finish_non_exhaustive()
    }
}

impl HttpSession {
    pub fn new(operations: &Arc<Operations>, caller: &Caller) -> Self {
        Self {
            operations: operations.clone(),
            caller: caller.clone(),
            latest: Mutex::new(ClientSession::new(Some(caller.clone()), None)),
            found: Mutex::default(),
        }
    }

    /// Identifies the client of a request. `authorization` is the value of that header.
    pub fn admission(&self, authorization: Option<&[u8]>) -> Admission {
        let mut latest = self.latest.lock();
        if !latest.has(authorization) {
            *latest = ClientSession::new(Some(self.caller.clone()), authorization);
        }
        latest.admission(&self.operations)
    }

    /// Returns whether an `Authorization` value is the token of a configured client.
    pub fn knows_token(&self, authorization: &[u8]) -> bool {
        let access = self.operations.access.load();
        let is_remembered = || {
            let latest = self.latest.lock();
            let verified = latest.verified.as_ref();
            verified.is_some_and(|(by, _)| Arc::ptr_eq(by, &access))
                && latest.has(Some(authorization))
        };
        let credentials = Credentials::of(None, Some(authorization));
        !access.is_open() && (is_remembered() || access.identify(&credentials).is_ok())
    }

    /// Returns the `Authorization` value that `find` derives from a credential in any form. The latest
    /// success is remembered.
    pub fn token_in(
        &self,
        credential: &[u8],
        find: impl FnOnce() -> Option<Vec<u8>>,
    ) -> Option<Bytes> {
        let access = self.operations.access.load();
        if access.is_open() {
            return None;
        }
        if let Some(found) = &*self.found.lock()
            && Arc::ptr_eq(&found.access, &access)
            && is_same_secret(&found.credential, credential)
        {
            return Some(found.authorization.clone());
        }
        let authorization = Bytes::from(find()?);
        *self.found.lock() = Some(FoundToken {
            access: Arc::clone(&access),
            credential: credential.to_vec(),
            authorization: authorization.clone(),
        });
        Some(authorization)
    }

    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    pub fn operations(&self) -> &Arc<Operations> {
        &self.operations
    }
}

/// The time depends only on the lengths.
fn is_same_secret(own: &[u8], other: &[u8]) -> bool {
    let pairs = own.iter().zip(other);
    let difference = pairs.fold(0_u8, |bits, (own, other)| bits | (own ^ other));
    own.len() == other.len() && bool::from(difference.ct_eq(&0))
}

#[cfg(test)]
mod tests {
    use holdfast_net::Connections;
    use holdfast_raft::Clock;
    use holdfast_telemetry::metrics::Metrics;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{
        auth::{Budget, Client, Grant, Principal, hash_token},
        capacity::Limits,
    };

    const WEB: &[u8] = b"Bearer token-1";
    const JOBS: &[u8] = b"Bearer token-2";

    /// Replaces the access rules with clients of these names and tokens.
    fn configure(session: &HttpSession, clients: &[(&str, &str)]) {
        let client = |&(name, token): &(&str, &str)| {
            let principal =
                Principal::client(name.into(), Grant::default(), &[], Budget::default());
            Client {
                tokens: vec![hash_token(token.as_bytes())],
                certificates: Vec::new(),
                principal: Arc::new(principal),
            }
        };
        let access = Access::of(clients.iter().map(client).collect(), Vec::new());
        session.operations.access.store(Arc::new(access));
    }

    fn session() -> HttpSession {
        let clock = Clock::system();
        let connections = Connections::new("test", crate::LOOSE_LIMITS, clock.clone());
        let caller = connections.admit(7, &CancellationToken::new()).unwrap();
        let operations = Operations::new(Limits::default(), Arc::new(Metrics::new()), clock);
        HttpSession::new(&operations, &caller)
    }

    /// Returns the client's name, or `None` if the credentials are invalid.
    fn name(session: &HttpSession, authorization: Option<&[u8]>) -> Option<String> {
        let admission = session.admission(authorization);
        let is_valid = admission.rejected.is_none();
        is_valid.then(|| admission.client_name().to_owned())
    }

    #[test]
    fn repeated_token_takes_no_shared_reference() {
        let session = session();
        configure(&session, &[("web", "token-1")]);
        let first = session.admission(Some(WEB));
        let counts = || {
            let operations = Arc::strong_count(&session.operations);
            (operations, Arc::strong_count(&first.principal))
        };
        let before = counts();
        let second = session.admission(Some(WEB));
        assert!(Arc::ptr_eq(first.client(), second.client()));
        assert_eq!(counts(), before);
    }

    #[test]
    fn each_request_has_the_client_of_its_own_token() {
        let session = session();
        configure(&session, &[("web", "token-1"), ("jobs", "token-2")]);
        let cases = [
            (Some(WEB), Some("web")),
            (Some(JOBS), Some("jobs")),
            (Some(&b"Bearer token-3"[..]), None),
            (Some(&b"Bearer token-11"[..]), None),
            (Some(&b"Bearer token-"[..]), None),
            (Some(&b""[..]), None),
            (None, Some("")),
        ];
        for (earlier, _) in cases {
            for (shown, expected) in cases {
                session.admission(earlier);
                if let Some(shown) = shown {
                    assert_eq!(session.knows_token(shown), expected.is_some());
                }
                assert_eq!(name(&session, shown).as_deref(), expected);
            }
        }
    }

    #[test]
    fn credential_is_searched_once_until_it_or_the_rules_change() {
        let session = session();
        let is_searched = |credential: &[u8]| {
            let mut is_searched = false;
            let found = session.token_in(credential, || {
                is_searched = true;
                Some(credential.to_ascii_uppercase())
            });
            assert_eq!(found.unwrap(), credential.to_ascii_uppercase());
            is_searched
        };
        for _ in 0..2 {
            configure(&session, &[("web", "token-1")]);
            let searched = [WEB, WEB, JOBS, JOBS, WEB].map(is_searched);
            assert_eq!(searched, [true, false, true, false, true]);
            assert_eq!(session.token_in(b"Bearer token-", || None), None);
            assert!(!is_searched(WEB));
        }
    }

    #[test]
    fn remembered_token_follows_the_rules() {
        let session = session();
        assert_eq!(name(&session, Some(WEB)).as_deref(), Some(""));
        assert!(!session.knows_token(WEB), "no client is configured");
        for (clients, expected) in [
            (("web", "token-2"), None),
            (("web", "token-1"), Some("web")),
            (("jobs", "token-1"), Some("jobs")),
            (("jobs", "token-2"), None),
        ] {
            configure(&session, &[clients]);
            assert_eq!(session.knows_token(WEB), expected.is_some());
            assert_eq!(name(&session, Some(WEB)).as_deref(), expected);
        }
    }
}
