//! Hands an HTTP/1 connection to another protocol, after a response with the status 101.

use std::fmt;

use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::encryption::MaybeTlsStream;

type Takeover = Box<dyn FnOnce(MaybeTlsStream) -> BoxFuture<'static, ()> + Send>;

/// The protocol that a connection switches to, if any.
#[derive(Default)]
pub struct TakeoverSlot(Mutex<Option<Takeover>>);

impl TakeoverSlot {
    /// Runs `protocol` in the connection's task once the response is sent. Bytes that the client sends before
    /// it has that response are lost. The protocol should end soon after its caller is asked to leave.
    pub fn set<F>(&self, protocol: impl FnOnce(MaybeTlsStream) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        *self.0.lock() = Some(Box::new(|stream| Box::pin(protocol(stream))));
    }

    pub(crate) fn take(&self) -> Option<Takeover> {
        self.0.lock().take()
    }
}

impl fmt::Debug for TakeoverSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TakeoverSlot").finish_non_exhaustive()
    }
}
