//! Buffer space for the large values among replies that are sent together.

use std::{sync::Arc, time::Duration};

use super::{Admission, Operation};
use crate::telemetry::methods::Method;

/// One operation for all replies of a batch. The first large value starts it.
#[derive(Default)]
pub(crate) struct ReplySpace(Option<Arc<Operation>>);

impl ReplySpace {
    /// Reserves `bytes` more without waiting. If this returns false, the read must queue for space.
    pub(crate) fn try_add(
        &mut self,
        admission: &Admission,
        bytes: usize,
        timeout: Option<Duration>,
    ) -> bool {
        if self.0.is_none() {
            let started = Operation::try_start(admission.clone(), Method::GET, timeout);
            self.0 = started.ok().map(Arc::new);
        }
        self.0
            .as_ref()
            .is_some_and(|operation| operation.try_add_response(bytes))
    }

    /// Returns the operation, which must be kept until the replies are sent.
    pub(crate) fn take(&mut self) -> Option<Arc<Operation>> {
        self.0.take()
    }
}
