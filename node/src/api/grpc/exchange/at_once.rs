//! Gets of one message that memory answers: permitted, looked up and counted together.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::v1;

use crate::{
    cache::{Cache, Glance},
    request::{AtOnce, ClientSession, Operations},
    telemetry::methods::Method,
};

pub(super) struct AtOnceGets<'a> {
    cache: &'a Cache,
    operations: &'a Operations,
    /// Since when they have waited for a round that lets memory answer LINEARIZABLE ones; `None` for
    /// all others.
    since: Option<Duration>,
    /// Since the first of them.
    begun: Option<(AtOnce<'a>, Glance<'a>)>,
}

impl<'a> AtOnceGets<'a> {
    pub(super) fn new(
        cache: &'a Cache,
        operations: &'a Operations,
        since: Option<Duration>,
    ) -> Self {
        Self {
            cache,
            operations,
            since,
            begun: None,
        }
    }

    #[inline]
    pub(super) fn answer(
        &mut self,
        request: &v1::GetRequest,
        asker: &ClientSession,
    ) -> Option<v1::Answer> {
        let (at_once, glance) = self.begin(asker)?;
        at_once.answer(request, || glance.get(request))
    }

    /// Whether it may be answered so, as far as that is known before it is looked up.
    pub(super) fn permits(&mut self, request: &v1::GetRequest, asker: &ClientSession) -> bool {
        self.begin(asker)
            .is_some_and(|(at_once, _)| at_once.permits(request))
    }

    /// Whether nothing speaks against a write, and nothing is to be said of it.
    pub(super) fn takes_write(&mut self, request: &v1::SetRequest, asker: &ClientSession) -> bool {
        self.begin(asker)
            .is_some_and(|(at_once, _)| at_once.takes_write(request))
    }

    /// Of all that were answered.
    pub(super) fn position(&self) -> Option<(v1::Replica, Bytes)> {
        let (_, glance) = self.begun.as_ref()?;
        glance.position()
    }

    fn begin(&mut self, asker: &ClientSession) -> Option<&mut (AtOnce<'a>, Glance<'a>)> {
        if self.begun.is_none() {
            let method = Method::of("/holdfast.v1.CacheService/Get");
            let at_once = self.operations.at_once(asker, method, self.since)?;
            let glance = match self.since {
                Some(_) => self.cache.glance_after_a_round(),
                None => self.cache.glance(),
            };
            self.begun = Some((at_once, glance));
        }
        self.begun.as_mut()
    }
}
