//! Lets the simulation in `tests/sim` make calls without a connection.

use std::{sync::Arc, time::Duration};

use crate::{Operations, operation::Call};

impl Operations {
    /// Starts a call of an anonymous client, which holds no capacity.
    pub fn call(self: &Arc<Self>, timeout: Duration) -> Call {
        Call::without_permit(&self.anonymous_admission(), self.clock().deadline(timeout))
    }
}
