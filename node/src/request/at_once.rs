//! Calls that are answered while they are taken in: permitted and counted as any other, and nothing else,
//! since none of them is ever under way.

use std::{sync::Arc, time::Duration};

use super::{Answered, ClientSession, Operations};
use crate::{
    error::Code,
    net::Caller,
    request::auth::{ClientRequest, Credentials, Principal},
    telemetry::methods::Method,
};

/// A larger answer has to find room.
const SMALL_BYTES: usize = 4 << 10;

/// Calls of one asker that came together. They are counted when it is dropped.
pub(crate) struct AtOnce<'a> {
    operations: &'a Operations,
    method: &'static Method,
    principal: Arc<Principal>,
    began: Duration,
    /// How often there was each state.
    answered: Vec<(&'static str, u64)>,
}

impl Operations {
    /// `None` if something is to be said of each call, or if it is not known yet who asks. They have
    /// waited `since` then, if they had to.
    pub(crate) fn at_once(
        &self,
        asker: &ClientSession,
        method: &'static Method,
        since: Option<Duration>,
    ) -> Option<AtOnce<'_>> {
        let (by, principal) = asker.known.as_ref()?;
        if !Arc::ptr_eq(by, &self.access.load()) {
            return None;
        }
        self.at_once_as(principal.clone(), method, since)
    }

    /// The same for one call by itself. `None` also if nobody may ask with these credentials.
    pub(crate) fn at_once_for(
        &self,
        caller: Option<&Caller>,
        authorization: Option<&[u8]>,
        method: &'static Method,
    ) -> Option<AtOnce<'_>> {
        let shown = Credentials::of(caller, authorization);
        let principal = self.access.load().identify(&shown).ok()?;
        self.at_once_as(principal, method, None)
    }

    fn at_once_as(
        &self,
        principal: Arc<Principal>,
        method: &'static Method,
        since: Option<Duration>,
    ) -> Option<AtOnce<'_>> {
        if self.log.wants(true, Duration::ZERO) {
            return None;
        }
        Some(AtOnce {
            operations: self,
            method,
            principal,
            began: since.unwrap_or_else(|| self.clock.monotonic()),
            answered: Vec::with_capacity(1),
        })
    }
}

impl AtOnce<'_> {
    pub(crate) fn permits(&self, request: &impl ClientRequest) -> bool {
        self.principal.check(&request.permission()).is_ok()
    }

    /// Of a write of which nothing more is to be said: what an admin does is.
    pub(crate) fn takes_write(&self, request: &impl ClientRequest) -> bool {
        !self.principal.is_admin()
            && self.permits(request)
            && self.principal.take_turn(self.began).is_ok()
    }

    /// The answer, if there is a small one at once and it is permitted; else the call is to be taken
    /// in as any other, and is told why.
    #[inline]
    pub(crate) fn answer<T: Answered>(
        &mut self,
        request: &impl ClientRequest,
        answer: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        self.principal.check(&request.permission()).ok()?;
        let answer = answer().filter(|answer| answer.bytes() <= SMALL_BYTES)?;
        self.principal.take_turn(self.began).ok()?;
        let state = answer.state();
        let same = |(known, _): &&mut (&'static str, u64)| std::ptr::eq(*known, state);
        match self.answered.iter_mut().find(same) {
            Some((_, count)) => *count += 1,
            None => self.answered.push((state, 1)),
        }
        Some(answer)
    }
}

impl Drop for AtOnce<'_> {
    /// They came together, and are answered together.
    fn drop(&mut self) {
        let metrics = &self.operations.metrics;
        let took = self.operations.clock.monotonic().saturating_sub(self.began);
        for &(state, count) in &self.answered {
            metrics.requests(self.method, state, Code::Ok, took, count);
        }
    }
}
