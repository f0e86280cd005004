//! Makes the script caches of all members act as one. Scripts are not in the log.
//!
//! | Command | Effect on the other members |
//! |--|--|
//! | `SCRIPT LOAD` | They cache the script, so that it outlives this node |
//! | `EVALSHA`, `SCRIPT EXISTS` | They are asked for a script that this node lacks |
//! | `SCRIPT FLUSH` | They empty their caches |
//!
//! Every message carries the time of the latest flush that its sender knows. A member that missed a flush
//! therefore drops its older scripts before it could pass them on. A member that does not respond never
//! fails a command, and is called again in the background until it does.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::peer::{LuaScript, SyncScriptsRequest, SyncScriptsResponse};
use holdfast_raft::{CallError, Deadline};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::source::{Script, is_sha};
use crate::{Resp, peers::PEER_TIMEOUT};

/// How long a command waits for a member whose last call timed out.
const SILENT_PEER_TIMEOUT: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The commands that call other members at once. Each may hold a copy of a script per member.
const COMMANDS_MAX: usize = 32;
/// The digests in one request.
const DIGESTS_MAX: usize = 1024;

/// The state of the calls to other members.
pub(super) struct ScriptSync {
    /// The members that may have missed a flush.
    unsynced: Mutex<BTreeMap<u64, PeerState>>,
    has_unsynced: Notify,
    commands: Semaphore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerState {
    /// Its last call timed out.
    Silent,
    /// It can be called without a long wait, if only to fail.
    Prompt,
}

/// Sends a cached script to the other members.
pub(super) async fn publish(resp: &Resp, sha: &[u8], is_anonymous: bool, deadline: &Deadline) {
    let request = SyncScriptsRequest {
        load: export(resp, sha),
        is_anonymous,
        ..Default::default()
    };
    broadcast(resp, request, deadline).await;
}

/// Copies a script from another member into this node's cache.
pub(super) async fn fetch(
    resp: &Resp,
    sha: &Bytes,
    is_anonymous: bool,
    deadline: &Deadline,
) -> Option<Arc<Script>> {
    if !is_sha(sha) {
        return None;
    }
    let request = SyncScriptsRequest {
        fetch: sha.clone(),
        ..Default::default()
    };
    let responses = broadcast(resp, request, deadline).await;
    let copies = responses.iter().filter_map(|one| one.script.as_ref());
    import(
        resp,
        copies.max_by_key(|copy| copy.loaded_at_ms)?,
        is_anonymous,
    )
}

/// Returns for each digest whether any member has the script.
pub(super) async fn exist(
    resp: &Resp,
    shas: &[Bytes],
    is_anonymous: bool,
    deadline: &Deadline,
) -> Vec<bool> {
    let is_cached = |sha: &Bytes| resp.scripts.cache.get(sha, is_anonymous).is_some();
    let mut found: Vec<bool> = shas.iter().map(is_cached).collect();
    let missing: Vec<usize> = (0..shas.len())
        .filter(|&index| !found[index] && is_sha(&shas[index]))
        .collect();
    for indexes in missing.chunks(DIGESTS_MAX) {
        let request = SyncScriptsRequest {
            check: indexes.iter().map(|&index| shas[index].clone()).collect(),
            ..Default::default()
        };
        for response in broadcast(resp, request, deadline).await {
            for (&index, exists) in indexes.iter().zip(response.exists) {
                found[index] |= exists;
            }
        }
    }
    found
}

/// Empties the cache of every member.
pub(super) async fn flush(resp: &Resp, deadline: &Deadline) {
    resp.scripts.cache.flush(resp.peers.now());
    let request = SyncScriptsRequest {
        flushes: true,
        ..Default::default()
    };
    broadcast(resp, request, deadline).await;
}

/// Answers another member. The caller adds the header.
pub(crate) fn answer_peer(resp: &Resp, request: &SyncScriptsRequest) -> SyncScriptsResponse {
    let cache = &resp.scripts.cache;
    if request.flushes {
        // The sender's clock may be behind the one that stamped these scripts.
        cache.clear();
    }
    cache.note_flush(request.flushed_at_ms);
    if let Some(copy) = &request.load {
        import(resp, copy, request.is_anonymous);
    }
    let is_cached = |sha: &Bytes| cache.peek(sha).is_some();
    SyncScriptsResponse {
        header: None,
        flushed_at_ms: cache.flushed_at(),
        script: export(resp, &request.fetch),
        exists: request.check.iter().map(is_cached).collect(),
    }
}

/// Calls the members that may have missed a flush, until they respond. Never returns.
pub(crate) async fn run(resp: &Resp) {
    let sync = &resp.scripts.sync;
    loop {
        let members = sync.unsynced_among(&resp.peers.others());
        if members.is_empty() {
            sync.has_unsynced.notified().await;
        }
        let mut calls = Vec::with_capacity(members.len());
        for member in members {
            calls.push(call(
                resp,
                member,
                SyncScriptsRequest::default(),
                PEER_TIMEOUT,
            ));
        }
        join_all(calls).await;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

impl ScriptSync {
    pub(super) fn new() -> Self {
        Self {
            unsynced: Mutex::default(),
            has_unsynced: Notify::new(),
            commands: Semaphore::new(COMMANDS_MAX),
        }
    }

    fn timeout_for(&self, member: u64) -> Duration {
        if self.unsynced.lock().get(&member) == Some(&PeerState::Silent) {
            SILENT_PEER_TIMEOUT
        } else {
            PEER_TIMEOUT
        }
    }

    /// Returns the unsynced members, and forgets those that have left the cluster.
    fn unsynced_among(&self, members: &[u64]) -> Vec<u64> {
        let mut unsynced = self.unsynced.lock();
        unsynced.retain(|member, _| members.contains(member));
        unsynced.keys().copied().collect()
    }

    /// Leaves members that were not called to the background task.
    fn postpone(&self, members: &[u64]) {
        let mut unsynced = self.unsynced.lock();
        for &member in members {
            unsynced.entry(member).or_insert(PeerState::Prompt);
        }
        self.has_unsynced.notify_one();
    }
}

/// Calls all other members. Returns the responses of those that know of the latest flush.
async fn broadcast(
    resp: &Resp,
    request: SyncScriptsRequest,
    deadline: &Deadline,
) -> Vec<SyncScriptsResponse> {
    let (sync, members) = (&resp.scripts.sync, resp.peers.others());
    let permit = deadline.limit(sync.commands.acquire()).await;
    if permit.is_err() || deadline.has_passed() {
        sync.postpone(&members);
        return Vec::new();
    }
    let mut calls = Vec::with_capacity(members.len());
    for member in members {
        calls.push(call(
            resp,
            member,
            request.clone(),
            sync.timeout_for(member),
        ));
    }
    let responses = join_all(calls).await;
    let flushed_at = resp.scripts.cache.flushed_at();
    let (current, outdated): (Vec<_>, Vec<_>) = responses
        .into_iter()
        .flatten()
        .partition(|response| response.flushed_at_ms >= flushed_at);
    if !outdated.is_empty() {
        // One member has reported a flush that another has missed.
        sync.postpone(&resp.peers.others());
    }
    current
}

/// Calls one member, and records what its response says about flushes.
async fn call(
    resp: &Resp,
    member: u64,
    mut request: SyncScriptsRequest,
    timeout: Duration,
) -> Option<SyncScriptsResponse> {
    let (cache, sync) = (&resp.scripts.cache, &resp.scripts.sync);
    request.flushed_at_ms = cache.flushed_at();
    let deadline = resp.clock.deadline(timeout);
    let result = Box::pin(resp.peers.sync_scripts(member, request, &deadline)).await;
    if let Ok(response) = &result {
        cache.note_flush(response.flushed_at_ms);
    }
    // Locked first, so that an older response cannot hide a flush whose call has just failed.
    let mut unsynced = sync.unsynced.lock();
    let state = match &result {
        Ok(response) if response.flushed_at_ms >= cache.flushed_at() => None,
        // The member has no Redis listener.
        Err(CallError::Refused(status)) if status.code() == tonic::Code::Unimplemented => None,
        Err(error) if matches!(error, CallError::Timeout) || deadline.has_passed() => {
            Some(PeerState::Silent)
        }
        _ => Some(PeerState::Prompt),
    };
    if let Some(state) = state {
        unsynced.insert(member, state);
        sync.has_unsynced.notify_one();
    } else {
        unsynced.remove(&member);
    }
    result.ok()
}

fn export(resp: &Resp, sha: &[u8]) -> Option<LuaScript> {
    let (script, loaded_at_ms) = resp.scripts.cache.peek(sha)?;
    Some(LuaScript {
        sha: script.sha.clone(),
        source: Bytes::copy_from_slice(&script.source),
        may_write: script.may_write,
        loaded_at_ms,
    })
}

/// Caches a script that another member has compiled, unless it was flushed since.
fn import(resp: &Resp, copy: &LuaScript, is_anonymous: bool) -> Option<Arc<Script>> {
    let script = Arc::new(Script {
        sha: copy.sha.clone(),
        source: Box::from(&copy.source[..]),
        may_write: copy.may_write,
    });
    let cache = &resp.scripts.cache;
    let is_cached = cache.insert_copy(&script, copy.loaded_at_ms, is_anonymous);
    is_cached.then_some(script)
}
