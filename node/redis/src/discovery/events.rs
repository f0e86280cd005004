//! Sentinel's event channels, the only ones that a client can subscribe to.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use tokio::sync::broadcast;

use super::Endpoint;
use crate::{
    keyspace::Pattern,
    reply::{CommandError, Protocol, Reply},
    session::Session,
    table,
};

/// The channels on which something is published.
const CHANNELS: [&str; 4] = ["+switch-master", "+slave", "+sdown", "-sdown"];
/// A subscriber that falls behind by more announcements is disconnected.
const BACKLOG: usize = 16;
/// The limits on one connection's channels and patterns together, and on the length of each.
const SUBSCRIPTIONS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 128;

/// The messages about one change, with their channels.
type Announcement = Arc<Vec<(&'static str, String)>>;

/// Publishes the changes of the named node.
pub(super) struct Announcer {
    sender: broadcast::Sender<Announcement>,
    /// The node that subscribers were last told about.
    master: Option<Endpoint>,
    is_up: bool,
}

/// The subscriptions of one connection.
#[derive(Default)]
pub(crate) struct Subscriptions {
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
    /// Set while there is a subscription.
    receiver: Option<broadcast::Receiver<Announcement>>,
    /// The announcements since the connection's latest SENTINEL command. Jedis asks once and then
    /// subscribes, and would never learn of a change in between.
    since_request: Option<broadcast::Receiver<Announcement>>,
}

impl Default for Announcer {
    fn default() -> Self {
        Self {
            sender: broadcast::channel(BACKLOG).0,
            master: None,
            is_up: false,
        }
    }
}

impl Announcer {
    pub(super) fn is_news(&self, master: Option<&Endpoint>) -> bool {
        master != self.master.as_ref().filter(|_| self.is_up)
    }

    /// Publishes the new master under each name, or that there is none.
    pub(super) fn announce(&mut self, master: Option<Endpoint>, names: &BTreeSet<String>) {
        self.is_up = master.is_some();
        let Some(old) = self.master.take() else {
            self.master = master;
            return;
        };
        let new = master.unwrap_or_else(|| old.clone());
        let from = format!("{} {}", old.host, old.port);
        let to = format!("{} {}", new.host, new.port);
        let mut messages = Vec::new();
        for name in names {
            if new == old {
                let channel = if self.is_up { "-sdown" } else { "+sdown" };
                messages.push((channel, format!("master {name} {from}")));
            } else {
                messages.push(("+switch-master", format!("{name} {from} {to}")));
                // As in Sentinel, the old master becomes a replica. node-redis reacts only to this.
                let replica = format!("slave {}:{} {from} @ {name} {to}", old.host, old.port);
                messages.push(("+slave", replica));
            }
        }
        tracing::info!(node = %to, is_up = self.is_up, "Redis discovery changed");
        self.master = Some(new);
        // There may be no subscriber.
        let _ = self.sender.send(Arc::new(messages));
    }
}

impl Subscriptions {
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.receiver.is_some()
    }

    /// Returns the reply to a command that a RESP2 subscriber cannot run as usual.
    pub(crate) fn intercept(protocol: Protocol, words: &[Bytes]) -> Option<Reply> {
        if protocol == Protocol::Three {
            return None;
        }
        let name = table::excerpt(&words[0]).to_lowercase();
        match (name.as_str(), &words[1..]) {
            ("subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe" | "quit" | "reset", _) => {
                None
            }
            ("ping", [] | [_]) => {
                let text = Reply::Bulk(words.get(1).cloned().unwrap_or_default());
                Some(Reply::Array(vec![Reply::text("pong"), text]))
            }
            _ => Some(Reply::error(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            ))),
        }
    }

    /// Runs a command that changes the subscriptions, and returns the messages that confirm it. Returns
    /// `None` for any other command, and for channels that are not Sentinel's.
    pub(crate) fn answer(
        &mut self,
        session: &mut Session,
        words: &[Bytes],
    ) -> Option<Result<Vec<Reply>, CommandError>> {
        let is = |name: &str| words[0].eq_ignore_ascii_case(name.as_bytes());
        let names = &words[1..];
        let confirmed = if is("SUBSCRIBE") && !names.is_empty() && names.iter().all(is_event) {
            self.subscribe(session, false, names)
        } else if is("PSUBSCRIBE") && names.iter().any(matches_event) {
            self.subscribe(session, true, names)
        } else if self.is_active() && (is("UNSUBSCRIBE") || is("PUNSUBSCRIBE")) {
            Ok(self.unsubscribe(is("PUNSUBSCRIBE"), names))
        } else {
            if is("RESET") && names.is_empty() {
                *self = Self::default();
            } else if is("SENTINEL") && !self.is_active() {
                self.since_request = Some(listen(session));
            }
            return None;
        };
        Some(confirmed)
    }

    /// Waits for an announcement, and returns the messages for this connection. Returns `None` if it
    /// has missed one.
    pub(crate) async fn next_messages(&mut self) -> Option<Vec<Reply>> {
        let announcement = self.receiver.as_mut()?.recv().await.ok()?;
        let mut messages = Vec::new();
        for (channel, text) in announcement.iter() {
            let content = [Reply::text(*channel), Reply::text(text.as_str())];
            if self.channels.contains(channel.as_bytes()) {
                let head = [Reply::text("message")];
                messages.push(Reply::Array([&head[..], &content[..]].concat()));
            }
            for pattern in &self.patterns {
                if Pattern::parse(pattern).matches(channel.as_bytes()) {
                    let head = [Reply::text("pmessage"), Reply::Bulk(pattern.clone())];
                    messages.push(Reply::Array([&head[..], &content[..]].concat()));
                }
            }
        }
        Some(messages)
    }

    fn subscribe(
        &mut self,
        session: &mut Session,
        is_pattern: bool,
        names: &[Bytes],
    ) -> Result<Vec<Reply>, CommandError> {
        session.require_authentication()?;
        let is_too_long = names.iter().any(|name| name.len() > NAME_BYTES_MAX);
        if is_too_long || self.count() + names.len() > SUBSCRIPTIONS_MAX {
            return Err(CommandError::Text(format!(
                "ERR a connection can subscribe to at most {SUBSCRIPTIONS_MAX} channels and patterns of {NAME_BYTES_MAX} bytes each"
            )));
        }
        if self.receiver.is_none() {
            let earlier = self.since_request.take();
            self.receiver = Some(earlier.unwrap_or_else(|| listen(session)));
        }
        let kind = if is_pattern {
            "psubscribe"
        } else {
            "subscribe"
        };
        let mut confirmations = Vec::new();
        for name in names {
            // A slice would keep the whole receive buffer alive.
            let name = Bytes::copy_from_slice(name);
            self.set(is_pattern).insert(name.clone());
            confirmations.push(self.confirmation(kind, Some(name)));
        }
        Ok(confirmations)
    }

    fn unsubscribe(&mut self, is_pattern: bool, names: &[Bytes]) -> Vec<Reply> {
        let kind = if is_pattern {
            "punsubscribe"
        } else {
            "unsubscribe"
        };
        let names: Vec<Bytes> = if names.is_empty() {
            self.set(is_pattern).iter().cloned().collect()
        } else {
            names.to_vec()
        };
        let mut confirmations = Vec::new();
        for name in names {
            self.set(is_pattern).remove(&name);
            confirmations.push(self.confirmation(kind, Some(name)));
        }
        if confirmations.is_empty() {
            confirmations.push(self.confirmation(kind, None));
        }
        if self.count() == 0 {
            self.receiver = None;
        }
        confirmations
    }

    fn set(&mut self, is_pattern: bool) -> &mut BTreeSet<Bytes> {
        if is_pattern {
            &mut self.patterns
        } else {
            &mut self.channels
        }
    }

    fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    fn confirmation(&self, kind: &str, name: Option<Bytes>) -> Reply {
        let count = Reply::count(self.count());
        Reply::Array(vec![Reply::text(kind), Reply::bulk_or_null(name), count])
    }
}

fn listen(session: &Session) -> broadcast::Receiver<Announcement> {
    let state = session.resp.discovery.state.lock();
    state.announcer.sender.subscribe()
}

/// Returns whether the channel is named like a Sentinel event. Clients subscribe to more of them than
/// are published here.
fn is_event(channel: &Bytes) -> bool {
    matches!(channel[..], [b'+' | b'-', b'a'..=b'z', ..])
}

fn matches_event(pattern: &Bytes) -> bool {
    pattern.len() <= NAME_BYTES_MAX && {
        let pattern = Pattern::parse(pattern);
        CHANNELS.iter().any(|name| pattern.matches(name.as_bytes()))
    }
}
