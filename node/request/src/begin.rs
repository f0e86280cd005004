//! Begins the operations of clients and of peers.

use std::{sync::Arc, time::Duration};

use holdfast_error::Error;
use holdfast_net::Caller;
use holdfast_telemetry::methods::{Kind, Method};
use tokio_util::sync::CancellationToken;

use crate::{
    Operations,
    admission::{Admission, ForwardedRequest, RequestInfo},
    auth::{Principal, Subject},
    operation::Operation,
    session::{ClientSession, HttpSession},
};

impl Operations {
    /// Identifies a client that has neither a connection nor credentials.
    pub(crate) fn anonymous_admission(self: &Arc<Self>) -> Admission {
        ClientSession::new(None, None).admission(self)
    }

    /// Admits and starts a request whose body has not been read yet. The handler must call
    /// [`Operation::authorize`].
    pub fn begin(
        self: &Arc<Self>,
        method: &'static Method,
        timeout: Option<Duration>,
        session: Option<&HttpSession>,
        authorization: Option<&[u8]>,
    ) -> Result<Arc<Operation>, Error> {
        // Taken first, so that a change right after the client is identified is not missed.
        let access_changed = (method.kind == Kind::Endless)
            .then(|| CancellationToken::clone(&self.access_changed.load()));
        // Health checks and reflection reveal no keys, and need no credentials.
        let admission = match session {
            _ if !method.is_ours() => {
                let caller = session.map(HttpSession::caller).cloned();
                Admission::new(self, caller, Ok(Arc::default()))
            }
            Some(session) => session.admission(authorization),
            None => self.anonymous_admission(),
        };
        admission.charge(method)?;
        let mut operation = Operation::start(admission, method, timeout)?;
        operation.call.access_changed = access_changed;
        operation.add(RequestInfo::unread(method, Subject::None), 0)?;
        Ok(Arc::new(operation))
    }

    /// Starts a forwarded request. The forwarding node has charged it and counts it.
    pub fn begin_for_peer(
        self: &Arc<Self>,
        request: ForwardedRequest,
    ) -> Result<Arc<Operation>, Error> {
        let principal = Arc::new(Principal::forwarded(request.client));
        let admission = Admission {
            via: Some(request.via),
            ..Admission::new(self, request.caller, Ok(principal))
        };
        let mut operation = Operation::start(admission, request.method, Some(request.timeout))?;
        operation.add(RequestInfo::unread(request.method, request.subject), 0)?;
        Ok(Arc::new(operation))
    }

    /// Reserves capacity for a call that a node without the replica has relayed. That node has
    /// authorized the request and records it, so this one does neither.
    pub fn begin_relayed(self: &Arc<Self>, timeout: Duration) -> Result<Arc<Operation>, Error> {
        let admission = Admission::new(self, None, Ok(Arc::default()));
        let operation = Operation::try_start(admission, Method::GET, Some(timeout));
        operation
            .map(Arc::new)
            .map_err(|_| crate::operation::too_many())
    }

    /// Records a request that is refused before its client is identified.
    pub fn refuse_unidentified(
        self: &Arc<Self>,
        method: &'static Method,
        caller: Option<&Caller>,
        error: Error,
    ) -> Error {
        let admission = Admission::new(self, caller.cloned(), Ok(Arc::default()));
        admission.refuse(method, Subject::None, error)
    }
}
