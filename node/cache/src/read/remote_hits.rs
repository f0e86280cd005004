//! Runs the first stage of a read (`hits`) on other nodes, for a front end that sends only values. Each
//! holder gets one run of keys, which shares its call with other reads.
//!
//! Like that stage, it only succeeds. A holder answers its keys in order until one is not plain, and
//! the keys from the first unanswered one on enter the read path as requests. All keys of a shard go to
//! one replica, so a later answer is never older than an earlier one.

use bytes::Bytes;
use futures::future::join_all;
use holdfast_error::Error;
use holdfast_proto::{
    ShardId, Token,
    peer::{PlainAnswers, RelayedHits},
};
use holdfast_raft::{Deadline, Route};

use super::{
    hits::{HitReader, STAGED_KEYS},
    remote::RemoteReads,
};
use crate::{relay::coalesce::best_holder, router::Router};

/// The length that stands for a miss.
const MISS: i32 = -1;
/// Without company, fewer keys save too little to risk a second round trip for one that is not plain.
const LONE_KEYS_MIN: usize = 4;

/// The keys of a batch, by the node that answers them.
pub struct RemoteHits {
    /// For each key, an index into `calls`, or `None` if this node holds its shard.
    sources: Vec<Option<usize>>,
    calls: Vec<HolderCall>,
}

/// The answer to one key of a batch.
pub enum RemoteHit<'a> {
    /// This node holds the key's shard.
    Local,
    Value(&'a [u8]),
    Miss,
}

struct HolderCall {
    holder: u64,
    shards: Vec<ShardId>,
    keys: Vec<Bytes>,
    answers: PlainAnswers,
}

impl RemoteHits {
    /// Assigns keys to this node or to their shard's best holder, until one has neither.
    pub fn plan(router: &Router, keys: &[Bytes]) -> Self {
        let mut hits = Self {
            sources: Vec::with_capacity(keys.len()),
            calls: Vec::new(),
        };
        let mut by_shard = vec![None; router.routes().len()];
        for key in keys {
            let Some(route) = router.route(key) else {
                break;
            };
            let known = &mut by_shard[route.shard() as usize];
            if known.is_none() {
                *known = match route.local() {
                    Some(_) => Some(None),
                    None => hits.call_for(route).map(Some),
                };
            }
            let Some(source) = *known else { break };
            if let Some(call) = source {
                hits.calls[call].keys.push(key.clone());
            }
            hits.sources.push(source);
        }
        hits
    }

    /// Asks all holders at once. They share `request.total_bytes_max`.
    pub async fn ask(
        &mut self,
        remote: &RemoteReads,
        mut request: RelayedHits,
        deadline: &Deadline,
    ) {
        request.total_bytes_max /= self.calls.len().max(1) as u64;
        let routed = &remote.shared().begin();
        let mut calls = Vec::with_capacity(self.calls.len());
        for call in &mut self.calls {
            let keys = std::mem::take(&mut call.keys);
            let run = RelayedHits {
                keys,
                ..request.clone()
            };
            calls.push(async move {
                let answers = routed.run(call.holder, &call.shards, run, deadline);
                call.answers = answers.await.unwrap_or_default();
            });
        }
        join_all(calls).await;
    }

    /// Returns whether asking is likely to pay. `is_all` means that no other command waits behind the
    /// keys, which could otherwise overlap with them.
    pub fn is_worthwhile(&self, remote: &RemoteReads, is_all: bool) -> bool {
        let keys = self.sources.iter().flatten().count();
        keys >= LONE_KEYS_MIN || keys > 0 && is_all && remote.shared().has_company()
    }

    /// Returns the answers in the order of the keys, until one is missing.
    pub fn answers(&self) -> impl Iterator<Item = RemoteHit<'_>> {
        let mut unread: Vec<_> = (self.calls.iter())
            .map(|call| (call.answers.lengths.iter(), &call.answers.values[..]))
            .collect();
        self.sources.iter().map_while(move |source| {
            let Some(call) = *source else {
                return Some(RemoteHit::Local);
            };
            let (lengths, values) = &mut unread[call];
            match usize::try_from(*lengths.next()?) {
                Ok(length) => values.split_off(..length).map(RemoteHit::Value),
                Err(_) => Some(RemoteHit::Miss),
            }
        })
    }

    /// Returns the tokens that cover the holders' answers.
    pub fn tokens(&self) -> impl Iterator<Item = &Bytes> {
        self.calls.iter().map(|call| &call.answers.token)
    }

    /// Returns the call that takes the keys of a shard that this node does not hold, if a holder responds.
    fn call_for(&mut self, route: &Route) -> Option<usize> {
        let holder = best_holder(route)?;
        let known = self.calls.iter().position(|call| call.holder == holder);
        let call = known.unwrap_or(self.calls.len());
        if known.is_none() {
            self.calls.push(HolderCall {
                holder,
                shards: Vec::new(),
                keys: Vec::new(),
                answers: PlainAnswers::default(),
            });
        }
        self.calls[call].shards.push(route.shard());
        Some(call)
    }
}

impl HitReader {
    /// Answers the leading keys that are plain strings or misses on this node.
    pub(crate) fn serve_hits(&self, request: &RelayedHits) -> Result<PlainAnswers, Error> {
        let mut token = Token::decode(&request.token)?.unwrap_or_default();
        let mut batch = self.batch(&token);
        let keys = request.keys.iter();
        let staged: Vec<_> = keys.map_while(|key| batch.stage(key)).collect();
        let (mut views, mut bytes) = (Vec::with_capacity(staged.len()), 0);
        let mut lengths = Vec::with_capacity(staged.len());
        for (index, key) in staged.iter().enumerate() {
            if index.is_multiple_of(STAGED_KEYS) {
                batch.prefetch(&staged[index..staged.len().min(index + STAGED_KEYS)]);
            }
            let Some(answer) = batch.look_up(key) else {
                break;
            };
            let fits = |length: &usize| {
                *length as u64 <= request.value_bytes_max
                    && (bytes + length) as u64 <= request.total_bytes_max
            };
            let Some(length) = answer.string_bytes().filter(fits) else {
                break;
            };
            batch.accept(key, &answer);
            bytes += length;
            lengths.push(if answer.view.is_some() {
                length as i32
            } else {
                MISS
            });
            views.extend(answer.view);
        }
        let mut values = Vec::with_capacity(bytes);
        for view in &views {
            values.extend_from_slice(view.value_slice());
        }
        batch.extend_session(&mut token);
        Ok(PlainAnswers {
            lengths,
            values: values.into(),
            token: token.encode(),
        })
    }
}
