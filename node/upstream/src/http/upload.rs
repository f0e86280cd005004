//! A request body that is sent to the origin as it arrives.

use std::{io, time::Duration};

use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt as _, combinators::UnsyncBoxBody};
use parking_lot::Mutex;
use tokio::sync::watch;

pub(super) type UploadBody = UnsyncBoxBody<Bytes, io::Error>;

/// A streamed body, which the first connection that sends its request takes.
pub struct Upload {
    pub(super) body: Mutex<Option<UploadBody>>,
    pub(super) length: Option<u64>,
    /// Changes with each part, and closes at the end.
    progress: watch::Receiver<()>,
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
        let body = body.map_frame(move |frame| {
            sent.send_replace(());
            frame
        });
        Self {
            body: Mutex::new(Some(body.boxed_unsync())),
            length,
            progress,
        }
    }

    /// Returns a channel that changes with each part that is sent, and closes at the end.
    pub fn progress(&self) -> watch::Receiver<()> {
        self.progress.clone()
    }

    /// Returns `None` if the upload has ended before its response, which has this `status`.
    pub(super) fn running(&self, status: StatusCode) -> Option<RunningUpload> {
        self.progress.has_changed().is_ok().then(|| RunningUpload {
            progress: self.progress(),
            is_accepted: status.is_success(),
        })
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
