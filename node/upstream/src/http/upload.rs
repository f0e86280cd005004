//! A request body that is sent to the origin as it arrives.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::StatusCode;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, combinators::UnsyncBoxBody};
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) type UploadBody = UnsyncBoxBody<Bytes, io::Error>;

/// A streamed body, which the first connection that sends its request takes.
pub struct Upload {
    pub(super) body: Mutex<Option<UploadBody>>,
    pub(super) length: Option<u64>,
    /// Changes with each part, and closes at the end.
    progress: watch::Receiver<()>,
    caller: Arc<Mutex<CallerState>>,
}

/// The caller's side of an upload, as the connection to the origin has last found it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerState {
    Sending,
    /// The origin has all that the caller has sent so far.
    Silent,
    /// The caller has broken the body off.
    Failed,
}

/// A caller's body that reports its progress.
struct ObservedBody {
    body: UploadBody,
    sent: watch::Sender<()>,
    caller: Arc<Mutex<CallerState>>,
}

/// An upload whose response has begun before its last part was sent.
pub(super) struct RunningUpload {
    progress: watch::Receiver<()>,
    is_accepted: bool,
}

impl Upload {
    /// Wraps a body. Without a `length`, it is sent in chunks.
    pub fn new(body: UploadBody, length: Option<u64>) -> Self {
        let (sent, progress) = watch::channel(());
        let caller = Arc::new(Mutex::new(CallerState::Sending));
        let body = ObservedBody {
            body,
            sent,
            caller: caller.clone(),
        };
        Self {
            body: Mutex::new(Some(body.boxed_unsync())),
            length,
            progress,
            caller,
        }
    }

    pub fn caller_state(&self) -> CallerState {
        *self.caller.lock()
    }

    /// Returns a channel that changes with each part that is sent, and closes at the end.
    pub fn progress(&self) -> watch::Receiver<()> {
        self.progress.clone()
    }

    /// Returns whether a part of the body has yet to be sent.
    pub fn is_running(&self) -> bool {
        self.progress.has_changed().is_ok()
    }

    /// Returns `None` if the upload has ended before its response, which has this `status`.
    pub(super) fn running(&self, status: StatusCode) -> Option<RunningUpload> {
        self.is_running().then(|| RunningUpload {
            progress: self.progress(),
            is_accepted: status.is_success(),
        })
    }
}

impl Body for ObservedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        *self.caller.lock() = match &polled {
            Poll::Pending => CallerState::Silent,
            Poll::Ready(Some(Err(_))) => CallerState::Failed,
            Poll::Ready(_) => CallerState::Sending,
        };
        if matches!(polled, Poll::Ready(Some(Ok(_)))) {
            self.sent.send_replace(());
        }
        polled
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl RunningUpload {
    /// Returns whether the upload has ended. It goes on only if the origin has accepted it, and keeps reading.
    pub(super) async fn finish(mut self, pause_max: Duration) -> bool {
        while self.is_accepted
            && let Ok(Ok(())) = tokio::time::timeout(pause_max, self.progress.changed()).await
        {
        }
        self.progress.has_changed().is_err()
    }
}
