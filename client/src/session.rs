//! Tracks the revisions that one session has seen, as the token that its reads carry.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use bytes::Bytes;
use holdfast_proto::Token;
use parking_lot::{Mutex, RwLock};

/// The streams whose positions a session can remember at once.
const STREAMS_REMEMBERED: usize = 8;

/// One user's view of the cluster, which never moves backwards.
///
/// A near hit must not take the lock, so the session remembers the results of the two checks that a hit
/// needs. Both are written only under the lock.
#[derive(Default)]
pub(crate) struct Session {
    state: Mutex<SessionState>,
    /// The IDs of stream positions that have reached the token. A change of the token clears them.
    reached_by: [AtomicU64; STREAMS_REMEMBERED],
    /// Marks the shared tokens that the session has seen. 0 until there is one, and after a reset.
    id: AtomicU64,
}

/// How far the entries of a near cache's stream reflect each shard.
pub(crate) struct StreamPosition {
    token: RwLock<Token>,
    /// Changes with the token.
    id: AtomicU64,
    /// The stream's index in `Session::reached_by`.
    index: usize,
}

/// The token of a response that is served many times.
pub(crate) struct SharedToken {
    token: Token,
    /// The ID of the last session that has seen it.
    seen_by: AtomicU64,
}

#[derive(Default)]
struct SessionState {
    token: Token,
    /// Cached until the token changes, which is rare between two reads.
    encoded: Option<Bytes>,
    /// The token of the last Exchange message, which `token` already includes.
    last_message: Option<Arc<Token>>,
}

impl Session {
    pub(crate) fn token(&self) -> Token {
        self.state.lock().token.clone()
    }

    /// Returns the token encoded for a read, or no bytes if it is empty.
    pub(crate) fn encoded(&self) -> Bytes {
        let SessionState { token, encoded, .. } = &mut *self.state.lock();
        if token.is_empty() {
            Bytes::new()
        } else {
            encoded
                .get_or_insert_with(|| token.encode_for_read())
                .clone()
        }
    }

    /// Returns true if the position has reached the session's revision in each shard that it names.
    #[inline]
    pub(crate) fn is_reached_by(&self, position: &StreamPosition) -> bool {
        let known = &self.reached_by[position.index];
        if known.load(Ordering::Acquire) == position.id.load(Ordering::Acquire) {
            return true;
        }
        let own = &self.state.lock().token;
        let reached = position.token.read();
        let has_reached = |(shard, revision)| revision >= own.revision(shard);
        let is_reached =
            own.is_empty() || (own.epoch() == reached.epoch() && reached.seen().all(has_reached));
        if is_reached {
            known.store(position.id.load(Ordering::Acquire), Ordering::Release);
        }
        is_reached
    }

    pub(crate) fn see(&self, token: &Token) {
        self.merge(&mut self.state.lock(), token);
    }

    /// Like `see`, for the token that the replies of one Exchange message share. It is merged once.
    pub(crate) fn see_message(&self, token: &Arc<Token>) {
        let mut state = self.state.lock();
        let last = state.last_message.as_ref();
        if last.is_none_or(|last| !Arc::ptr_eq(last, token)) {
            self.merge(&mut state, token);
            state.last_message = Some(token.clone());
        }
    }

    /// Like `see`, but without the lock if this session was the last to see the token.
    #[inline]
    pub(crate) fn see_shared(&self, shared: &SharedToken) {
        if shared.seen_by.load(Ordering::Acquire) == self.id.load(Ordering::Acquire) {
            return;
        }
        let mut state = self.state.lock();
        self.merge(&mut state, &shared.token);
        if self.id.load(Ordering::Acquire) == 0 {
            self.id.store(unique_id(), Ordering::Release);
        }
        let id = self.id.load(Ordering::Acquire);
        shared.seen_by.store(id, Ordering::Release);
    }

    /// Discards a token from before a restore, whose revisions no longer exist. A token that has
    /// since moved to another epoch is kept.
    pub(crate) fn forget_epoch(&self, epoch: u64) {
        let mut seen = self.state.lock();
        if seen.token.epoch() == epoch {
            *seen = SessionState::default();
            self.id.store(0, Ordering::Release);
        }
    }

    fn merge(&self, state: &mut SessionState, token: &Token) {
        if state.see(token) {
            for known in &self.reached_by {
                known.store(0, Ordering::Release);
            }
        }
    }
}

impl StreamPosition {
    pub(crate) fn replace(&self, token: Token) {
        let mut current = self.token.write();
        if *current != token {
            *current = token;
            self.id.store(unique_id(), Ordering::Release);
        }
    }
}

impl Default for StreamPosition {
    fn default() -> Self {
        static STREAMS: AtomicUsize = AtomicUsize::new(0);
        Self {
            token: RwLock::default(),
            id: AtomicU64::new(unique_id()),
            index: STREAMS.fetch_add(1, Ordering::Relaxed) % STREAMS_REMEMBERED,
        }
    }
}

impl SharedToken {
    pub(crate) fn new(token: Token) -> Self {
        Self {
            token,
            seen_by: AtomicU64::new(u64::MAX),
        }
    }

    pub(crate) fn get(&self) -> &Token {
        &self.token
    }
}

impl SessionState {
    /// Returns whether the session's token may have changed.
    fn see(&mut self, token: &Token) -> bool {
        let moves_watch_start = token.seen().any(|(shard, _)| {
            let furthest = token.furthest_read(shard);
            let known = self.token.furthest_read(shard);
            furthest > known.max(self.token.revision(shard)) || token.watch_start(shard) < furthest
        });
        let is_news = moves_watch_start || !self.token.covers(token);
        if is_news {
            self.token.merge(token);
            self.encoded = None;
        }
        is_news
    }
}

/// Returns a number above 0 that this process has not used before.
fn unique_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(epoch: u64, revision: u64) -> Token {
        let mut token = Token::new(epoch);
        token.see(0, revision);
        token
    }

    #[test]
    fn session_token_never_regresses() {
        let session = Session::default();
        session.see(&token(1, 7));
        session.see(&token(1, 3));
        assert_eq!(session.token().revision(0), 7);
        session.see(&token(2, 1));
        assert_eq!(
            (session.token().epoch(), session.token().revision(0)),
            (2, 1)
        );
    }

    #[test]
    fn message_token_is_seen_again_after_a_reset() {
        let session = Session::default();
        let (first, second) = (Arc::new(token(1, 7)), Arc::new(token(1, 9)));
        for message in [&first, &first, &second, &first] {
            session.see_message(message);
        }
        assert_eq!(session.token().revision(0), 9);
        session.forget_epoch(1);
        session.see_message(&first);
        assert_eq!(session.token().revision(0), 7);
    }

    #[test]
    fn read_of_an_old_entry_moves_only_the_watch_start() {
        let session = Session::default();
        session.see(&token(1, 7));
        let mut read = token(1, 90);
        read.narrow(0, 3);
        session.see(&read);
        assert_eq!(session.token().watch_start(0), 90);
        let sent = Token::decode(&session.encoded()).unwrap().unwrap();
        assert_eq!((sent.revision(0), sent.furthest_read(0)), (7, 90));
    }

    #[test]
    fn encoded_token_tracks_session_changes() {
        let session = Session::default();
        for seen in [token(1, 0), token(1, 7), token(2, 1)] {
            session.see(&seen);
            assert_eq!(session.encoded(), seen.encode());
        }
        session.forget_epoch(2);
        assert!(session.encoded().is_empty());
    }

    #[test]
    fn forget_epoch_keeps_a_newer_token() {
        let session = Session::default();
        session.see(&token(1, 7));
        session.forget_epoch(1);
        assert!(session.token().is_empty());
        session.see(&token(2, 4));
        session.forget_epoch(1);
        assert_eq!(session.token().revision(0), 4);
    }
}
