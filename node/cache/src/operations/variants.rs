//! Tells an Inspect of a proxy's URL about the URL's variants, and the requests that they answer.
//!
//! Variants can be in any shard. Scans find them, which apply the caller's grants and count no read.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures::{TryStreamExt as _, future::join_all};
use holdfast_policy::proxy::ProxySettings;
use holdfast_proto::{ShardId, v1};
use holdfast_request::Call;
use holdfast_upstream::http::reverse::{
    StoredResponse, is_copy,
    key::{is_callers, url_of_variant},
    selection_for,
};

use crate::facade::Cache;

const COUNTED_MAX: u32 = 100;
const LISTED_MAX: usize = 10;
/// A larger entry is not read just to show its request.
const READ_BYTES_MAX: u64 = 1 << 20;
/// How much is shown of a header or a body.
const SHOWN_CHARS_MAX: usize = 80;
/// How long a scan waits for other shards.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);

/// The search for the variants of one inspected key.
pub(crate) struct VariantSearch<'a> {
    pub(crate) cache: &'a Cache,
    pub(crate) proxy: &'a ProxySettings,
    pub(crate) request: &'a v1::InspectRequest,
    pub(crate) call: &'a Call,
}

/// One page of a scan.
struct FoundEntries {
    rows: Vec<v1::ScanEntry>,
    has_more: bool,
}

impl VariantSearch<'_> {
    /// Adds the key's request, and its variants or its URL, to the explanation.
    pub(crate) async fn explain(&self, response: &mut v1::InspectResponse) {
        let key = &self.request.key;
        let own = self.describe_request(key, response.entry.as_ref()).await;
        let why = &mut response.why;
        why.extend(own.map(|request| format!("it answers {request}")));
        if let Some(url) = url_of_variant(key) {
            let url = String::from_utf8_lossy(url);
            why.push(format!(
                "it is a variant of `{url}`: inspect that key to see the others"
            ));
            return;
        }
        let prefix = [&key[..], b"#"].concat();
        let quoted = String::from_utf8_lossy(&prefix).replace('\'', r"'\''");
        let command = format!("`holdfast scan --all --keys-only '{quoted}'`");
        let request = v1::ScanRequest {
            keys_only: true,
            with_entries: true,
            ..self.scan_request(prefix.into(), COUNTED_MAX)
        };
        let Some(FoundEntries { mut rows, has_more }) = self.scan(None, request).await else {
            why.push(format!(
                "not every shard could be searched for variants of this URL: try {command}"
            ));
            return;
        };
        if rows.is_empty() {
            return;
        }
        if response.entry.is_none() {
            // The next read may well hit a variant, and fetch nothing.
            why.retain(|line| {
                response
                    .forecast
                    .as_ref()
                    .is_none_or(|forecast| forecast.reason != *line)
            });
            if let Some(first) = why.first_mut() {
                *first = "this URL's responses are stored under the keys of its variants".into();
            }
        }
        let count = match rows.len() {
            count if has_more => format!("at least {count} variants"),
            1 => "1 variant".to_owned(),
            count => format!("{count} variants"),
        };
        why.push(format!("this URL has {count}, which {command} lists"));
        rows.sort_by_key(|row| row.answer.as_ref().map(|answer| answer.age_ms));
        let mut lines = Vec::new();
        for row in rows.into_iter().take(LISTED_MAX) {
            lines.push(self.describe_variant(row));
        }
        why.extend(join_all(lines).await);
    }

    async fn describe_variant(&self, row: v1::ScanEntry) -> String {
        let answer = row.answer.unwrap_or_default();
        let state = match answer.state() {
            _ if is_copy(&answer.content_type) => "kept for outages",
            v1::State::Fresh => "fresh",
            _ => "stale",
        };
        let age = humantime::format_duration(Duration::from_secs(answer.age_ms / 1_000));
        let line = format!(
            "`{}`: {state}, {age} old",
            String::from_utf8_lossy(&row.key)
        );
        match self.describe_request(&row.key, row.entry.as_ref()).await {
            Some(request) => format!("{line}; it answers {request}"),
            None => line,
        }
    }

    async fn describe_request(
        &self,
        key: &Bytes,
        entry: Option<&v1::StoredEntry>,
    ) -> Option<String> {
        let size_bytes = entry?.size_bytes;
        if is_callers(key) {
            return Some("one caller's own credential, and is encrypted".to_owned());
        }
        if size_bytes > READ_BYTES_MAX {
            return None;
        }
        let shards = [self.cache.router().route(key)?.shard()];
        let found = self
            .scan(Some(&shards), self.scan_request(key.clone(), 1))
            .await?;
        let answer = found.rows.into_iter().find(|row| row.key == *key)?.answer?;
        let value = answer.value?;
        let stored = StoredResponse::of_entry(key, (&answer.content_type, &value), None)?;
        selecting_parts(&stored, self.proxy)
    }

    fn scan_request(&self, prefix: Bytes, limit: u32) -> v1::ScanRequest {
        v1::ScanRequest {
            prefix,
            limit,
            consistency: self.request.consistency,
            token: self.request.token.clone(),
            max_staleness: self.request.max_staleness,
            on_behind: self.request.on_behind,
            ..v1::ScanRequest::default()
        }
    }

    /// Returns `None` if a shard fails or is slow, which must not fail the Inspect.
    async fn scan(
        &self,
        shards: Option<&[ShardId]>,
        request: v1::ScanRequest,
    ) -> Option<FoundEntries> {
        let page = async {
            let mut messages = self
                .cache
                .scan_shards(shards, request, self.call)
                .await
                .ok()?;
            let mut found = FoundEntries {
                rows: Vec::new(),
                has_more: false,
            };
            while let Some(message) = messages.try_next().await.ok()? {
                found.rows.extend(message.entries);
                found.has_more = !message.next_cursor.is_empty();
            }
            Some(found)
        };
        let timeout = SCAN_TIMEOUT.min(self.call.deadline.left() / 2);
        self.call.deadline.at_most(timeout).limit(page).await.ok()?
    }
}

/// Describes what selects a response besides its URL: the request's method, body and some headers.
fn selecting_parts(stored: &StoredResponse, proxy: &ProxySettings) -> Option<String> {
    let request = stored.request()?;
    let mut selection = proxy.stored_account(stored.request_text());
    selection.extend(selection_for(&stored.headers, &request.headers));
    let selection = String::from_utf8_lossy(&selection);
    let describe = |line: &str| match line.split_once(", ") {
        Some((name, value)) => format!("`{name}: {}`", shortened(value)),
        None => format!("no `{line}`"),
    };
    let headers: BTreeSet<String> = selection.lines().map(describe).collect();
    let method = match &request.body {
        Some(body) => format!("a POST of `{}`", shortened(&String::from_utf8_lossy(body))),
        None => "a GET".to_owned(),
    };
    Some(if headers.is_empty() {
        format!("{method} without selecting headers")
    } else {
        format!("{method} with {}", Vec::from_iter(headers).join(", "))
    })
}

/// Returns the start of a caller's text, without control or direction characters.
fn shortened(text: &str) -> String {
    let mut shown = String::new();
    let mut characters = text.chars();
    for character in characters.by_ref().take(SHOWN_CHARS_MAX) {
        if character.is_ascii_graphic() {
            shown.push(character);
        } else {
            shown.extend(character.escape_debug());
        }
    }
    shown.extend(characters.next().map(|_| '…'));
    shown
}
