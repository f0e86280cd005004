//! A client with one session. It sends requests, retries writes, and records what it learns.

mod read;
mod write;

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use holdfast_proto::{Token, limits::CLIENT_ID_BYTES, reason};

pub(super) use self::write::Request;
use super::{Recorder, command::Decision};
use crate::world::{Failure, World};

/// Errors that no fault explains.
const IMPOSSIBLE_REASONS: [&str; 6] = [
    reason::CROSS_SLOT,
    reason::INTERNAL,
    reason::INVALID_FIELD,
    reason::NOT_INTEGER,
    reason::TOKEN_AHEAD,
    reason::TOKEN_EPOCH,
];

pub(crate) struct Client<'r> {
    recorder: &'r Recorder,
    world: World,
    session: usize,
    token: Option<Token>,
    id: Bytes,
    /// Numbers both requests and values.
    sequence: u64,
    decided: VecDeque<(Request, Decision)>,
}

impl<'r> Client<'r> {
    pub(super) fn new(recorder: &'r Recorder, world: World, session: usize) -> Self {
        Self {
            recorder,
            world,
            session,
            token: None,
            id: random_id(world),
            sequence: 0,
            decided: VecDeque::new(),
        }
    }

    /// Returns text that no other call returns in this history.
    pub(crate) fn unique(&mut self) -> String {
        self.sequence += 1;
        format!("c{}-{}", self.session, self.sequence)
    }

    /// Returns a timeout. Some are so short that outcomes are unknown even without faults.
    fn timeout(&self) -> Duration {
        let millis = if self.world.chance(0.1) {
            1..30
        } else {
            500..2000
        };
        Duration::from_millis(self.world.range(millis))
    }

    fn merge_token(&mut self, token: &Token) {
        self.token.get_or_insert_with(|| token.clone()).merge(token);
    }

    fn check_failure(&self, failure: &Failure) {
        if IMPOSSIBLE_REASONS.contains(&failure.reason()) {
            self.world
                .violation(format_args!("a valid request failed with {failure}"));
        }
    }
}

fn random_id(world: World) -> Bytes {
    (0..CLIENT_ID_BYTES)
        .map(|_| world.index(256) as u8)
        .collect()
}
