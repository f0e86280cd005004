//! Tracks the revisions that one session has seen, as the token that its reads carry.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_proto::{Revision, ShardId, Token};
use parking_lot::Mutex;

/// One user's view of the cluster, which never moves backwards.
#[derive(Default)]
pub(crate) struct Session(Mutex<SessionState>);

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
        self.0.lock().token.clone()
    }

    /// Returns the token encoded for a read, or no bytes if it is empty.
    pub(crate) fn encoded(&self) -> Bytes {
        let SessionState { token, encoded, .. } = &mut *self.0.lock();
        if token.is_empty() {
            Bytes::new()
        } else {
            encoded
                .get_or_insert_with(|| token.encode_for_read())
                .clone()
        }
    }

    /// Returns true if the session has seen a later revision of the shard.
    pub(crate) fn has_seen_beyond(&self, shard: ShardId, revision: Revision) -> bool {
        self.0.lock().token.revision(shard) > revision
    }

    pub(crate) fn see(&self, token: &Token) {
        self.0.lock().see(token);
    }

    /// Like `see`, for the token that the replies of one Exchange message share. It is merged once.
    pub(crate) fn see_message(&self, token: &Arc<Token>) {
        let mut state = self.0.lock();
        let last = state.last_message.as_ref();
        if last.is_none_or(|last| !Arc::ptr_eq(last, token)) {
            state.see(token);
            state.last_message = Some(token.clone());
        }
    }

    /// Discards a token from before a restore, whose revisions no longer exist. A token that has
    /// since moved to another epoch is kept.
    pub(crate) fn forget_epoch(&self, epoch: u64) {
        let mut seen = self.0.lock();
        if seen.token.epoch() == epoch {
            *seen = SessionState::default();
        }
    }
}

impl SessionState {
    fn see(&mut self, token: &Token) {
        let moves_watch_start = token.seen().any(|(shard, _)| {
            let furthest = token.furthest_read(shard);
            let known = self.token.furthest_read(shard);
            furthest > known.max(self.token.revision(shard)) || token.watch_start(shard) < furthest
        });
        if moves_watch_start || !self.token.covers(token) {
            self.token.merge(token);
            self.encoded = None;
        }
    }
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
