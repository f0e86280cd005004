//! Waits until the members have applied a write, for clients that carry no session token.
//!
//! This is best effort. A member that does not confirm in time is not waited for during the next few
//! seconds, so a frozen or distant one delays few writes. Writes that are committed together share one call to
//! each member.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::{
    ShardId, Token,
    peer::{ReadRequest, ReadResponse},
    reason,
    v1::{self, batch_get_result::Result as KeyResult},
};
use holdfast_raft::{CallError, Deadline, Peers};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::router::Router;

const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);
const SKIPPED_FOR: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Far more keys than it takes to hit each of 256 shards.
const PROBE_KEYS_MAX: u32 = 1 << 16;

part! {
    /// Asks the members whether they have applied a write.
    pub(crate) struct Propagation {
        router: Router,
        /// The members that are not waited for, and until when on the monotonic clock.
        lagging: Mutex<HashMap<u64, Duration>> = Mutex::default(),
        /// The call to each member that further writes can still join.
        open_calls: Mutex<HashMap<u64, OpenCall>> = Mutex::default(),
    }
}

/// A call that has not been sent.
struct OpenCall {
    /// Covers all of its writes.
    token: Token,
    /// Closes without becoming true if the write that makes the call is cancelled.
    has_ended: watch::Receiver<bool>,
}

/// A write's part in a call to a member.
enum CallRole {
    /// Another write makes the call, and signals its end.
    Joined(watch::Receiver<bool>),
    /// This write must make the call, and signal its end.
    Opened(watch::Sender<bool>),
}

impl Propagation {
    /// Waits for this node, and for the members whose ID `is_asked`. Returns the shards in which the replica that
    /// serves this node lacks what `token` requires.
    pub(super) async fn wait_for(
        &self,
        token: &Token,
        is_asked: impl Fn(u64) -> bool,
    ) -> Vec<ShardId> {
        let Ok(peers) = self.router.require_peers() else {
            return token.seen().map(|(shard, _)| shard).collect();
        };
        let clock = self.router.clock();
        let deadline = clock.deadline(CONFIRM_TIMEOUT);
        let mut others: Vec<u64> = peers.members().iter().map(|member| member.id).collect();
        others.retain(|id| is_asked(*id));
        {
            let mut lagging = self.lagging.lock();
            lagging.retain(|_, until| clock.monotonic() < *until);
            others.retain(|id| *id != peers.identity().node_id && !lagging.contains_key(id));
        }
        let confirm = |id| self.confirm(&peers, id, token, &deadline);
        join_all(others.into_iter().map(confirm)).await;
        let mut unapplied = Vec::new();
        for route in self.router.routes() {
            let revision = token.revision(route.shard());
            let is_applied = match route.local() {
                Some(replica) => replica.wait_for_revision(revision, &deadline).await.is_ok(),
                None => {
                    let has_confirmed = |id: &u64| !self.lagging.lock().contains_key(id);
                    revision == 0 || route.holders().first().is_some_and(has_confirmed)
                }
            };
            if !is_applied {
                unapplied.push(route.shard());
            }
        }
        unapplied
    }

    /// Waits until a member has reached `token`, or counts as lagging.
    async fn confirm(&self, peers: &Peers, member: u64, token: &Token, deadline: &Deadline) {
        match self.join_or_open(member, token) {
            CallRole::Joined(mut has_ended) => {
                if has_ended.wait_for(|has_ended| *has_ended).await.is_err() {
                    self.ask(peers, member, token, deadline).await;
                }
            }
            CallRole::Opened(has_ended) => {
                // The other writes of the same log entry are ready to run.
                tokio::task::yield_now().await;
                let call = self.open_calls.lock().remove(&member);
                let token = call.as_ref().map_or(token, |call| &call.token);
                self.ask(peers, member, token, deadline).await;
                has_ended.send_replace(true);
            }
        }
    }

    /// Adds `token` to the member's open call, or else opens one that the caller must make.
    fn join_or_open(&self, member: u64, token: &Token) -> CallRole {
        let mut open_calls = self.open_calls.lock();
        if let Some(call) = open_calls.get_mut(&member)
            && call.has_ended.has_changed().is_ok()
        {
            call.token.merge(token);
            return CallRole::Joined(call.has_ended.clone());
        }
        let (sender, has_ended) = watch::channel(false);
        let token = token.clone();
        open_calls.insert(member, OpenCall { token, has_ended });
        CallRole::Opened(sender)
    }

    async fn ask(&self, peers: &Peers, member: u64, token: &Token, deadline: &Deadline) {
        // A member answers a session read only once it has reached the token.
        let read = ReadRequest {
            keys: self.probes_for(member, token),
            consistency: v1::Consistency::Session.into(),
            on_behind: v1::OnBehind::Error.into(),
            token: token.encode(),
            only_if_cached: true,
            ..Default::default()
        };
        if read.keys.is_empty() {
            return;
        }
        let mut may_reconnect = true;
        loop {
            let response = peers.call(peers.header(member, 0), deadline, read.clone());
            match response.await {
                Ok(response) if !is_behind(&response) => return,
                Ok(_) | Err(CallError::Refused(_)) if !deadline.has_passed() => {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                // The error may be that of an attempt to connect from before the member came back.
                Err(CallError::NeverSent(_)) if may_reconnect && !deadline.has_passed() => {
                    may_reconnect = false;
                }
                Ok(_) | Err(_) => break,
            }
        }
        let until = self.router.clock().monotonic() + SKIPPED_FOR;
        self.lagging.lock().insert(member, until);
    }

    /// Returns a key of each shard of the token that a member serves. Another shard may be unavailable, which
    /// must not make its holders count as lagging.
    fn probes_for(&self, member: u64, token: &Token) -> Vec<Bytes> {
        let serves = |shard| {
            let route = self.router.route_to(shard);
            !self.router.is_placed() || route.is_some_and(|route| route.holders().contains(&member))
        };
        let mut probes = self.key_of_each_shard();
        probes.retain(|shard, _| token.revision(*shard) > 0 && serves(*shard));
        probes.into_values().collect()
    }

    fn key_of_each_shard(&self) -> BTreeMap<ShardId, Bytes> {
        let mut keys = BTreeMap::new();
        for number in 0..PROBE_KEYS_MAX {
            let key = Bytes::from(format!("holdfast-probe-{number}"));
            keys.extend(self.router.route(&key).map(|route| (route.shard(), key)));
            if keys.len() == self.router.data_shards().len() {
                break;
            }
        }
        keys
    }
}

/// Returns whether a shard has not reached the token. The call as a whole succeeds if any shard has.
fn is_behind(read: &ReadResponse) -> bool {
    let mut results = read.response.iter().flat_map(|response| &response.results);
    results.any(
        |key| matches!(&key.result, Some(KeyResult::Error(error)) if error.reason == reason::BEHIND),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(results: Vec<KeyResult>) -> ReadResponse {
        let results = results.into_iter().map(|result| v1::BatchGetResult {
            result: Some(result),
        });
        ReadResponse {
            header: None,
            response: Some(v1::BatchGetResponse {
                results: results.collect(),
                ..Default::default()
            }),
        }
    }

    #[test]
    fn member_with_one_lagging_shard_has_not_confirmed() {
        let answer = || KeyResult::Answer(v1::Answer::default());
        let behind = KeyResult::Error(v1::KeyError {
            reason: reason::BEHIND.to_owned(),
            ..Default::default()
        });
        assert!(!is_behind(&response(vec![answer(), answer()])));
        assert!(is_behind(&response(vec![answer(), behind])));
    }
}
