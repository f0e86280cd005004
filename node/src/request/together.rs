//! Writes that came together and set out together: taken in as one, and bounded and counted as if each had
//! come by itself.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_raft::{Clock, Deadline};

use super::{
    ClientSession, Operations,
    capacity::Permit,
    log::{RequestLog, Summary},
    reserve,
};
use crate::{
    error::Code,
    net::Caller,
    request::auth::{Principal, Subject},
    telemetry::{methods::Method, metrics::Metrics},
};

/// Until it is dropped they have their place.
pub(crate) struct Together {
    method: &'static Method,
    metrics: Arc<Metrics>,
    log: Arc<RequestLog>,
    clock: Clock,
    principal: Arc<Principal>,
    caller: Option<Caller>,
    began: Duration,
    deadline: Deadline,
    bytes: usize,
    /// Not answered yet, nor asked by themselves.
    left: u64,
    _place: Permit,
}

impl Operations {
    /// So many writes that one asks, each of which he may. `None` if they are to be taken in one by one: it
    /// is not known who asks, or there is no room for all of them.
    pub(crate) fn together(
        &self,
        asker: &ClientSession,
        method: &'static Method,
        (writes, bytes): (usize, usize),
        timeout: Duration,
    ) -> Option<Together> {
        let (by, principal) = asker.known.as_ref()?;
        if !Arc::ptr_eq(by, &self.access.load()) {
            return None;
        }
        let caller = asker.caller.clone();
        let place = self
            .load
            .admit_together(method.kind, writes, timeout, caller.clone())
            .ok()?;
        place.request_came(bytes).ok()?;
        if !principal.budget().hold(0, bytes) {
            return None;
        }
        Some(Together {
            method,
            metrics: self.metrics.clone(),
            log: self.log.clone(),
            clock: self.clock.clone(),
            principal: principal.clone(),
            caller,
            began: self.clock.monotonic(),
            deadline: self.clock.deadline(timeout - reserve(timeout)),
            bytes,
            left: writes as u64,
            _place: place,
        })
    }
}

impl Together {
    pub(crate) fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    pub(crate) fn took(&self) -> Duration {
        self.clock.monotonic().saturating_sub(self.began)
    }

    /// Each of them has its answer, but for those that are asked by themselves.
    pub(crate) fn answered<'k>(mut self, answers: impl Iterator<Item = (&'k Bytes, Code)>) {
        self.left = 0;
        let (took, mut ok) = (self.took(), 0);
        for (key, code) in answers {
            match code {
                Code::Ok => ok += 1,
                code => self.metrics.request(self.method, "", code, took),
            }
            if self.log.wants(code == Code::Ok, took) {
                let subject = Subject::Key(key.clone());
                let summary = self.summary(&subject, code, took);
                self.log.request(self.began + took, summary);
            }
        }
        self.metrics.requests(self.method, "", Code::Ok, took, ok);
    }

    fn summary<'t>(&'t self, subject: &'t Subject, code: Code, took: Duration) -> Summary<'t> {
        Summary {
            method: self.method,
            client: self.principal.name(),
            via: None,
            caller: self.caller.as_ref(),
            subject: Some(subject),
            state: "",
            code: code.name(),
            took,
            waited: format!("commit {} ms", took.as_millis()),
            trace_id: None,
        }
    }
}

impl Drop for Together {
    fn drop(&mut self) {
        // Their caller went away.
        if self.left > 0 {
            let (method, took) = (self.method, self.took());
            self.metrics
                .requests(method, "", Code::Cancelled, took, self.left);
        }
        self.principal.budget().give(self.bytes);
    }
}
