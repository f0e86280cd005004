//! Buffer space for the large values among replies that are sent together.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_telemetry::methods::Method;

use crate::{
    admission::Admission,
    operation::Operation,
    value_charges::{Delivery, ValueId},
};

/// One operation for all replies of a batch. The first large value starts it.
#[derive(Default)]
pub struct ReplySpace {
    operation: Option<Arc<Operation>>,
    /// The bytes that no other response shares.
    own_bytes: usize,
}

impl ReplySpace {
    /// Reserves `bytes` more without waiting. If this returns false, the read must queue for space.
    pub fn try_add(
        &mut self,
        admission: &Admission,
        bytes: usize,
        timeout: Option<Duration>,
    ) -> bool {
        let total = self.own_bytes + bytes;
        let is_added = self.operation(admission, timeout).is_some_and(|operation| {
            operation.try_add_response(bytes, |permit| permit.try_reserve_response(total))
        });
        if is_added {
            self.own_bytes = total;
        }
        is_added
    }

    /// Like [`Self::try_add`], for a stored value with its version.
    pub fn try_add_value(
        &mut self,
        admission: &Admission,
        (version, value): (u64, &Bytes),
        delivery: Delivery,
        timeout: Option<Duration>,
    ) -> bool {
        let Some(id) = ValueId::of(delivery, version, value) else {
            return delivery == Delivery::Omitted || self.try_add(admission, value.len(), timeout);
        };
        self.operation(admission, timeout).is_some_and(|operation| {
            operation.try_add_response(value.len(), |permit| permit.try_add_value(id, value))
        })
    }

    /// Returns the operation, which must be kept until the replies are sent.
    pub fn take(&mut self) -> Option<Arc<Operation>> {
        std::mem::take(self).operation
    }

    fn operation(
        &mut self,
        admission: &Admission,
        timeout: Option<Duration>,
    ) -> Option<&Operation> {
        if self.operation.is_none() {
            let started = Operation::try_start(admission.clone(), Method::GET, timeout);
            self.operation = started.ok().map(Arc::new);
        }
        self.operation.as_deref()
    }
}
