//! BatchGet: many keys, each answered for itself. Also what a leader answers to a peer's read.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::{
    InvalidKey, Key, ShardId, Token,
    limits::{BATCH_BYTES_MAX, BATCH_KEYS_MAX},
    reason,
    v1::{self, batch_get_result::Result as KeyResult},
};
use holdfast_raft::{Deadline, ReadManyError, Replica, Standing};

use super::{
    forward::{Hop, Reached},
    get::Settled,
    options::{ConsistencyParams, FetchOptions, ReadOptions},
    wait::KeyRead,
};
use crate::{
    cache::{Cache, watch::start::ConcurrentWrites, with_other},
    error::Error,
    policy::rules::Rules,
    request::{Call, auth::Principal},
};

/// The keys of one shard, and their places in the request.
struct Group<'a> {
    replica: &'a Arc<Replica>,
    places: Vec<usize>,
    keys: Vec<Key>,
}

/// What became of one group.
#[derive(Default)]
struct GroupRead {
    /// In the order of the group's keys.
    results: Vec<KeyResult>,
    /// The leader's position, if it answered all of them.
    leader: Option<v1::Replica>,
    /// The same, for each that it answered alone.
    leaders: Vec<v1::Replica>,
    /// What the leader's answers had seen, whoever answered the others.
    seen: Token,
    /// This replica is behind what was asked for.
    stale: bool,
    /// What the results reflect, if this replica looked them up.
    standing: Option<Standing>,
}

impl Cache {
    pub async fn batch_get(
        &self,
        request: v1::BatchGetRequest,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let level = ConsistencyParams {
            consistency: request.consistency,
            token: request.token.clone(),
            max_staleness: request.max_staleness,
            on_behind: request.on_behind,
        };
        let controls = check(&request.keys, level)?;
        let may_read = |key: &Bytes| call.principal().check_read(key).is_ok();
        if request.keys.iter().all(may_read)
            && let Some(response) = self.glance().batch(&request)
        {
            return Ok(response);
        }
        self.read_many(request.keys, &controls, Hop::Allowed, call)
            .await
    }

    /// A read that a peer could not answer and takes this node for the leader. It goes no further.
    /// `level` as the client gave it.
    pub(crate) async fn read_for_peer(
        &self,
        keys: Vec<Bytes>,
        level: ConsistencyParams,
        demand: FetchOptions,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let controls = check(&keys, level)?.with(demand)?;
        self.read_many(keys, &controls, Hop::Taken, call).await
    }

    async fn read_many(
        &self,
        keys: Vec<Bytes>,
        controls: &ReadOptions,
        hop: Hop,
        call: &Call,
    ) -> Result<v1::BatchGetResponse, Error> {
        let deadline = &call.deadline;
        let (peers, rules) = (self.peers()?, self.rules.load_full());
        let mut by_place: Vec<Option<KeyResult>> = vec![None; keys.len()];
        let groups = self.group(keys, call.principal(), &mut by_place)?;
        let revisions = self.shard_revisions_for(&controls.level.token);
        let standings: Vec<_> = groups
            .iter()
            .map(|group| group.replica.standing())
            .collect();
        let read = join_all(
            groups
                .iter()
                .map(|group| self.read_group(group, controls, &rules, hop, deadline)),
        )
        .await;

        let mut failed = None;
        let (mut here, mut leaders, mut seen) =
            (Vec::new(), Vec::new(), Token::new(peers.identity().epoch));
        let mut stale = false;
        for ((group, standing), read) in groups.iter().zip(standings).zip(read) {
            match read {
                Ok(read) => {
                    match read.leader {
                        Some(position) => leaders.push(position),
                        None => here.push((&**group.replica, read.standing.unwrap_or(standing))),
                    }
                    leaders.extend(read.leaders);
                    stale |= read.stale;
                    seen.merge(&read.seen);
                    group
                        .places
                        .iter()
                        .zip(read.results)
                        .for_each(|(&place, result)| by_place[place] = Some(result));
                }
                Err(error) => {
                    group.places.iter().for_each(|&place| {
                        by_place[place] = Some(KeyResult::Error(error.clone().into()))
                    });
                    failed = Some(error);
                }
            }
        }
        // No shard could be read at all: that is the call's error, not its keys'.
        if let Some(error) = failed.filter(|_| here.is_empty() && leaders.is_empty()) {
            return Err(error);
        }
        // Not one of them was a key.
        if groups.is_empty() {
            let first = self.replicas.replicas().next();
            here.extend(first.map(|first| (&**first, first.standing())));
        }
        let (position, token) = self.position(&peers, &here);
        seen.merge(&token);
        // The leader may have answered some keys of a shard at a later revision than the others.
        for (replica, standing) in &here {
            seen.set_watch_start(replica.shard(), standing.revision);
        }
        let first = match here.is_empty() {
            true => leaders.pop().unwrap_or(position),
            false => v1::Replica { stale, ..position },
        };
        let position = leaders.iter().fold(first, with_other);
        let results = bounded(
            by_place
                .into_iter()
                .map(|result| result.unwrap_or_else(missing)),
        );
        Ok(v1::BatchGetResponse {
            results,
            replica: Some(position),
            token: seen.with_other_shards(&revisions).encode(),
        })
    }

    /// Sorts keys by the replica that has them; a key that is none, or that is not for who asks, is
    /// answered at its place.
    fn group(
        &self,
        keys: Vec<Bytes>,
        principal: &Principal,
        by_place: &mut [Option<KeyResult>],
    ) -> Result<Vec<Group<'_>>, Error> {
        let mut groups: BTreeMap<ShardId, Group<'_>> = BTreeMap::new();
        for (place, key) in keys.into_iter().enumerate() {
            if let Err(refused) = principal.check_read(&key) {
                by_place[place] = Some(KeyResult::Error(refused.into()));
                continue;
            }
            match Key::new(key) {
                Ok(key) => {
                    let replica = self.replica_of(&key)?;
                    let group = groups.entry(replica.shard()).or_insert_with(|| Group {
                        replica,
                        places: Vec::new(),
                        keys: Vec::new(),
                    });
                    group.places.push(place);
                    group.keys.push(key);
                }
                Err(invalid) => by_place[place] = Some(invalid_key(invalid)),
            }
        }
        Ok(groups.into_values().collect())
    }

    async fn read_group(
        &self,
        group: &Group<'_>,
        controls: &ReadOptions,
        rules: &Rules,
        hop: Hop,
        deadline: &Deadline,
    ) -> Result<GroupRead, Error> {
        let reached = match self
            .reach(group.replica, &group.keys, controls, hop, deadline)
            .await
        {
            // What failed is the one key's upstream, not the way to it.
            Err(error) if error.metadata(reason::UPSTREAM).is_some() => {
                return Ok(GroupRead {
                    results: vec![KeyResult::Error(error.into()); group.keys.len()],
                    ..Default::default()
                });
            }
            reached => reached?,
        };
        let mut read = GroupRead {
            stale: matches!(reached, Reached::Behind),
            ..Default::default()
        };
        if let Reached::Leader(response) = reached {
            let seen = Token::decode(&response.token)?.unwrap_or_default();
            let results = response
                .results
                .into_iter()
                .map(|result| result.result.unwrap_or_else(missing))
                .collect();
            return Ok(GroupRead {
                results,
                leader: Some(response.replica.unwrap_or_default()),
                seen,
                ..Default::default()
            });
        }
        let standing = group.replica.standing();
        // No more than one answer can hold.
        let views = group.replica.read_many(&group.keys, BATCH_BYTES_MAX).await;
        let now = group.replica.now();
        let mut others_judge = None;
        let mut waits = Vec::new();
        for (place, (key, view)) in group.keys.iter().zip(views).enumerate() {
            let policy = rules.policy(key);
            let settled = view.map(|view| {
                let ask = || self.others_judge(group.replica, rules);
                let by_others = || *others_judge.get_or_insert_with(ask);
                self.settle_at_once(key, &controls.demand, policy, now, view, by_others)
            });
            read.results.push(match settled {
                Ok(Ok(answer)) => KeyResult::Answer(answer),
                Ok(Err(wait)) => {
                    let asked = KeyRead {
                        key,
                        replica: group.replica,
                        controls,
                        rules,
                        hop,
                        deadline,
                    };
                    waits.push(
                        async move { (place, self.settle_later(asked, *wait, policy).await) },
                    );
                    // Its place, until it is there.
                    KeyResult::Answer(v1::Answer::default())
                }
                Err(error) => KeyResult::Error(unread(error).into()),
            });
        }
        for (place, settled) in join_all(waits).await {
            read.results[place] = match settled {
                Ok(Settled::Here(answer)) => KeyResult::Answer(answer),
                Ok(Settled::Leader(mut response)) => {
                    read.seen
                        .merge(&Token::decode(&response.token)?.unwrap_or_default());
                    read.leaders.push(response.replica.unwrap_or_default());
                    response
                        .results
                        .pop()
                        .and_then(|result| result.result)
                        .unwrap_or_else(missing)
                }
                Err(error) => KeyResult::Error(error.into()),
            };
        }
        read.standing = Some(group.reflected(standing, &read.results));
        Ok(read)
    }
}

impl Group<'_> {
    /// Advances `before` over the writes that the results already show, such as their own fetches.
    fn reflected(&self, before: Standing, results: &[KeyResult]) -> Standing {
        let mut concurrent = ConcurrentWrites::after(before.revision);
        let mut requested = HashSet::with_capacity(self.keys.len());
        for (key, result) in self.keys.iter().zip(results) {
            // A repeated key may have two different results.
            if !requested.insert(&key[..]) {
                return before;
            }
            if let KeyResult::Answer(answer) = result {
                concurrent.record(key, answer.version);
            }
        }
        before.showing(concurrent.watch_start(self.replica, |key| requested.contains(key)))
    }
}

fn check(keys: &[Bytes], level: ConsistencyParams) -> Result<ReadOptions, Error> {
    match keys.len() {
        0 => Err(Error::field("keys", "at least one key is required")),
        count if count > BATCH_KEYS_MAX => Err(Error::field(
            "keys",
            format_args!("too many keys; send at most {BATCH_KEYS_MAX} in one request"),
        )),
        _ => ReadOptions::parse(level),
    }
}

fn invalid_key(invalid: InvalidKey) -> KeyResult {
    KeyResult::Error(Error::key("keys", invalid).into())
}

fn missing() -> KeyResult {
    KeyResult::Error(
        Error::internal(
            "a key in the batch has no result",
            "the result slot is empty",
        )
        .into(),
    )
}

fn unread(error: ReadManyError) -> Error {
    match error {
        ReadManyError::OverBound => over_the_bound(),
        ReadManyError::Disk(error) => Error::disk(&error),
    }
}

fn over_the_bound() -> Error {
    Error::too_large(
        "keys",
        format_args!(
            "the response reached its limit of {BATCH_BYTES_MAX} bytes before this key; request the key again"
        ),
    )
}

/// In order, until their values fill one answer.
fn bounded(results: impl Iterator<Item = KeyResult>) -> Vec<v1::BatchGetResult> {
    let mut bytes = 0;
    let mut within = |result: KeyResult| {
        let KeyResult::Answer(answer) = &result else {
            return result;
        };
        let size = answer.value.as_ref().map_or(0, Bytes::len);
        if bytes + size > BATCH_BYTES_MAX {
            return KeyResult::Error(over_the_bound().into());
        }
        bytes += size;
        result
    };
    results
        .map(|result| v1::BatchGetResult {
            result: Some(within(result)),
        })
        .collect()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::error::Code;

    #[test]
    fn a_batch_has_1_to_1000_keys() {
        let checked = |count: usize| {
            check(&vec!["k".into(); count], ConsistencyParams::default())
                .err()
                .map(|error| (error.code(), error.metadata("field").map(str::to_owned)))
        };
        let mistake = Some((Code::InvalidArgument, Some("keys".to_owned())));
        assert_eq!(checked(0), mistake);
        assert_eq!(checked(1), None);
        assert_eq!(checked(1000), None);
        assert_eq!(checked(1001), mistake);
    }

    #[test]
    fn a_bad_key_is_the_error_of_that_key() {
        let KeyResult::Error(error) = invalid_key(InvalidKey::Empty) else {
            panic!("an answer")
        };
        assert_eq!(
            (error.code, error.reason.as_str()),
            (Code::InvalidArgument as i32, reason::INVALID_FIELD)
        );
    }

    #[test]
    fn values_beyond_one_answer_are_refused_one_by_one() {
        let of = |size: usize| {
            KeyResult::Answer(v1::Answer {
                value: Some(vec![0; size].into()),
                ..Default::default()
            })
        };
        let results = bounded([of(BATCH_BYTES_MAX - 10), of(11), of(10), of(1), of(0)].into_iter());
        let by_place: Vec<_> = results
            .into_iter()
            .map(|result| match result.result.unwrap() {
                KeyResult::Answer(answer) => Ok(answer.value.unwrap().len()),
                KeyResult::Error(error) => Err((error.code, error.reason)),
            })
            .collect();
        let refused = Err((Code::ResourceExhausted as i32, reason::TOO_LARGE.to_owned()));
        assert_eq!(
            by_place,
            [
                Ok(BATCH_BYTES_MAX - 10),
                refused.clone(),
                Ok(10),
                refused,
                Ok(0)
            ]
        );
    }
}
