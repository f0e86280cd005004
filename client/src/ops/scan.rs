//! Scan: reads one page of keys in order, or streams all pages. A page spans several messages; if
//! one is lost, the retry restarts the page.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use holdfast_proto::{limits::SCAN_LIMIT_MAX, v1};
use tonic::{Response, Status, Streaming};

use crate::{
    Client, Error, Page, Scanned,
    error::malformed_status,
    ops::{
        builder::{send_when_awaited, setters},
        read::{ReadOptions, encoded},
    },
    transport::{retry::CallKind, stub::timed},
    types::answer,
};

/// A request that reads keys in order. Created by [`Client::scan`]. Await it for one page, or call
/// [`stream`](Self::stream) for all pages.
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Scan {
    client: Client,
    request: v1::ScanRequest,
    options: ReadOptions,
}

impl Scan {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            request: v1::ScanRequest::default(),
            options: ReadOptions::default(),
        }
    }

    /// Restricts the scan to keys with this prefix.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.request.prefix = Bytes::copy_from_slice(prefix.as_ref());
        self
    }

    /// Sets the page size. Defaults to 100 entries; the maximum is 1,000.
    pub fn limit(mut self, entries: u32) -> Self {
        self.request.limit = entries;
        self
    }

    /// Starts at the cursor returned with the previous page.
    pub fn cursor(mut self, cursor: impl Into<Bytes>) -> Self {
        self.request.cursor = cursor.into();
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Includes each key's [`StoredEntry`](crate::StoredEntry), the metadata needed to copy it
    /// elsewhere.
    pub fn with_entries(mut self) -> Self {
        self.request.with_entries = true;
        self
    }

    setters!(consistency);

    /// Returns the available data instead of an error if the replica cannot satisfy a session or
    /// bounded read in time. [`Replica::stale`](crate::Replica::stale) is then true.
    pub fn serve_behind(mut self) -> Self {
        self.options.on_behind = v1::OnBehind::Serve;
        self
    }

    setters!(fail_behind, token, read_timeout);

    /// Returns a stream of all entries, reading pages on demand. Each page is a separate read with
    /// its own timeout, so the pages do not form a snapshot.
    pub fn stream(self) -> ScanStream {
        let next = Some(self.request.cursor.clone());
        ScanStream {
            scan: self,
            page: Vec::new().into_iter(),
            reading: None,
            began: Bytes::new(),
            next,
            failed: false,
        }
    }

    async fn send(mut self) -> Result<Page, Error> {
        let (client, options) = (&self.client, &self.options);
        let token = options.token_for(client);
        self.request.consistency = options.consistency.to_wire();
        self.request.max_staleness = options.max_staleness();
        self.request.on_behind = options.on_behind();
        self.request.token = encoded(token.as_ref());
        let response = client.call(
            CallKind::Read,
            client.deadline(options.timeout),
            |channel, left| {
                let request = timed(self.request.clone(), left);
                async move { whole_page(channel.cache().scan(request).await?).await }
            },
        );
        let page = page(client.reset_session_if_rejected(token, response.await)?)?;
        client.see(&page.token);
        Ok(page)
    }
}

/// A stream of all entries of a scan, in order. Created by [`Scan::stream`]. Ends after an error.
#[must_use = "a stream reads nothing until it is polled"]
pub struct ScanStream {
    scan: Scan,
    /// The unconsumed entries of the current page.
    page: std::vec::IntoIter<Scanned>,
    reading: Option<BoxFuture<'static, Result<Page, Error>>>,
    /// The cursor of the last requested page.
    began: Bytes,
    /// The cursor of the next page.
    next: Option<Bytes>,
    failed: bool,
}

impl ScanStream {
    /// Returns the cursor from which to resume with [`Scan::cursor`], for example after an error.
    ///
    /// It points to the first page that was not fully consumed, so entries may repeat. It is empty
    /// at the start and `None` at the end.
    pub fn cursor(&self) -> Option<&Bytes> {
        let within = !self.page.as_slice().is_empty() || self.reading.is_some() || self.failed;
        if within {
            Some(&self.began)
        } else {
            self.next.as_ref()
        }
    }
}

impl Stream for ScanStream {
    type Item = Result<Scanned, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(scanned) = self.page.next() {
                return Poll::Ready(Some(Ok(scanned)));
            }
            if let Some(reading) = &mut self.reading {
                let page = ready!(reading.as_mut().poll(context));
                self.reading = None;
                match page {
                    Ok(page) => {
                        self.page = page.entries.into_iter();
                        self.next = page.next_cursor;
                    }
                    Err(error) => {
                        self.failed = true;
                        return Poll::Ready(Some(Err(error)));
                    }
                }
                continue;
            }
            let Some(next) = self.next.take() else {
                return Poll::Ready(None);
            };
            self.began = next.clone();
            self.reading = Some(self.scan.clone().cursor(next).into_future());
        }
    }
}

impl std::fmt::Debug for ScanStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ScanStream")
            .field("scan", &self.scan)
            .field("cursor", &self.cursor())
            .finish_non_exhaustive()
    }
}

send_when_awaited!(Scan => Page);

/// Merges the messages of a page. Fails if there are more entries than a page may have.
async fn whole_page(
    response: Response<Streaming<v1::ScanResponse>>,
) -> Result<Response<v1::ScanResponse>, Status> {
    let (metadata, mut messages, extensions) = response.into_parts();
    let mut page = v1::ScanResponse::default();
    while let Some(message) = messages.message().await? {
        page.entries.extend(message.entries);
        page.next_cursor = message.next_cursor;
        page.replica = message.replica;
        page.token = message.token;
        if page.entries.len() > SCAN_LIMIT_MAX as usize {
            return Err(malformed_status(
                "a scan page has more entries than the API allows",
            ));
        }
    }
    Ok(Response::from_parts(metadata, page, extensions))
}

/// Converts a merged page. Only the last message names the replica, so requiring it keeps a
/// truncated page from looking complete.
fn page(response: v1::ScanResponse) -> Result<Page, Error> {
    let scanned = |entry: v1::ScanEntry| {
        let answer = entry
            .answer
            .ok_or_else(|| Error::malformed("a scanned key has no result", false))?;
        Ok(Scanned {
            key: entry.key,
            answer: answer.into(),
            entry: entry.entry.map(Into::into),
        })
    };
    Ok(Page {
        entries: response
            .entries
            .into_iter()
            .map(scanned)
            .collect::<Result<_, Error>>()?,
        next_cursor: Some(response.next_cursor).filter(|cursor| !cursor.is_empty()),
        replica: answer::replica(response.replica, false)?,
        token: answer::token(&response.token, false)?,
    })
}
