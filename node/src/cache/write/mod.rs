//! The mutations, Set, Touch, Delete and Invalidate: a checked request goes to the leader as one command,
//! and its outcome becomes an answer.

pub(crate) mod batch;
pub(crate) mod forward;
pub(crate) mod set;

use std::sync::Arc;

use futures::future::join_all;
use holdfast_proto::{
    Key, Revision, Token,
    limits::CLIENT_ID_BYTES,
    peer::{AddBarrier, Delete, Invalidate, Outcome, Rejected, command::Op, outcome},
    reason, v1,
};
use holdfast_raft::{Deadline, Peers, Replica};
use tracing::Instrument as _;

use self::set::{CheckedSet, CheckedTouch};
use super::{Acknowledged, Cache, with_other};
use crate::{
    cache::target::Target,
    error::Error,
    policy::rules::Rules,
    request::{Call, waiting_for},
};

/// What a command that counts came to.
pub(super) struct Written {
    pub(super) revision: Revision,
    pub(super) existed: bool,
    pub(super) replica: v1::Replica,
    pub(super) token: Token,
    pub(super) leader: Option<String>,
}

impl Written {
    fn into_set_response(self) -> Acknowledged<v1::SetResponse> {
        Acknowledged {
            response: v1::SetResponse {
                version: self.revision,
                replica: Some(self.replica),
                token: self.token.encode(),
            },
            leader: self.leader,
        }
    }
}

/// What an outcome says.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Done {
    pub(super) revision: Revision,
    existed: bool,
}

impl Cache {
    /// Replaces a key's value, times and tags, by the policies of whoever leads the key: a node that
    /// is known to have others lets the leader form it.
    pub async fn set(
        &self,
        request: v1::SetRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::SetResponse>, Error> {
        let rules = self.rules.load_full();
        match self.set_by_leader(&request, &rules, call).await? {
            Some(acknowledged) => Ok(acknowledged),
            None => self.set_here(request, &rules, call).await,
        }
    }

    /// Replaces a key's value but keeps the expiry it has when the write is applied. The request's own
    /// times are used for an absent key, and below feature level 8.
    pub(crate) async fn set_keeping_ttl(
        &self,
        request: v1::SetRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::SetResponse>, Error> {
        let formed = self.form_set(request, &self.rules.load_full());
        let (replica, mut op, request_id) = formed.map_err(Error::not_applied)?;
        if let Op::Set(set) = &mut op {
            set.keep_ttl = true;
        }
        let written = self.write_to(replica, op, request_id, &call.deadline);
        written.await.map(Written::into_set_response)
    }

    /// A Set that a peer lets this node judge, as the leader of its key.
    pub(crate) async fn set_for_peer(
        &self,
        request: v1::SetRequest,
        call: &Call,
    ) -> Result<v1::SetResponse, Error> {
        let leads = Key::new(request.key.clone()).is_ok_and(|key| {
            self.replica_of(&key)
                .is_ok_and(|replica| replica.leads().is_some())
        });
        if !leads {
            return Err(Error::no_leader().not_applied());
        }
        let rules = self.rules.load_full();
        let acknowledged = self.set_here(request, &rules, call).await?;
        Ok(acknowledged.response)
    }

    /// The command that a Set is by this node's rules, and where it goes.
    pub(super) fn form_set(
        &self,
        mut request: v1::SetRequest,
        rules: &Rules,
    ) -> Result<(&Arc<Replica>, Op, Option<v1::RequestId>), Error> {
        let request_id = check_request_id(request.request_id.take())?;
        let set = CheckedSet::check(request)?;
        let replica = self.replica_of(set.key())?;
        let policy = rules.policy(set.key());
        // Only a policy's times depend on them.
        let (now, random) = policy.map_or((0, 0.0), |_| (replica.now(), rand::random()));
        let op = set.into_op(policy, now, random)?;
        Ok((replica, op, request_id))
    }

    async fn set_here(
        &self,
        request: v1::SetRequest,
        rules: &Rules,
        call: &Call,
    ) -> Result<Acknowledged<v1::SetResponse>, Error> {
        let formed = self.form_set(request, rules);
        let (replica, op, request_id) = formed.map_err(Error::not_applied)?;
        let written = self.write_to(replica, op, request_id, &call.deadline);
        written.await.map(Written::into_set_response)
    }

    /// Gives the value that a key has new times. It is this node's policies that say what the client
    /// does not: a Touch carries no value that others would refuse.
    pub async fn touch(
        &self,
        mut request: v1::TouchRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::TouchResponse>, Error> {
        let check = || {
            let request_id = check_request_id(request.request_id.take())?;
            let touch = CheckedTouch::check(request)?;
            let replica = self.replica_of(touch.key())?;
            Ok((touch, replica, request_id))
        };
        let (touch, replica, request_id) = check().map_err(Error::not_applied)?;
        if !self
            .understood(|| replica.can_touch(), &call.deadline)
            .await
        {
            let message = "a cluster member runs a version that does not support Touch; upgrade every member first";
            return Err(Error::new(reason::MEMBERSHIP, message).not_applied());
        }
        let rules = self.rules.load_full();
        let policy = rules.policy(touch.key());
        let op = touch.into_op(policy, replica.now(), rand::random());
        let written = self.write_to(replica, op, request_id, &call.deadline);
        let written = written.await?;
        let response = v1::TouchResponse {
            existed: written.existed,
            replica: Some(written.replica),
            token: written.token.encode(),
        };
        Ok(Acknowledged {
            response,
            leader: written.leader,
        })
    }

    /// Removes a key, or everything in a scope, and outranks any fetch that began before it.
    pub async fn delete(
        &self,
        request: v1::DeleteRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::DeleteResponse>, Error> {
        let (target, request_id) =
            check(request.target, request.request_id).map_err(Error::not_applied)?;
        let written = match target {
            Target::Key(key) => {
                let op = Op::Delete(Delete {
                    key: key.as_bytes().clone(),
                });
                self.write(&key, op, request_id, &call.deadline).await?
            }
            Target::Many(scope) => {
                let barrier = AddBarrier {
                    scope: Some(scope.into()),
                    deletes: true,
                };
                self.write_everywhere(barrier, request_id, &call.deadline)
                    .await?
            }
        };
        let response = v1::DeleteResponse {
            existed: written.existed,
            replica: Some(written.replica),
            token: written.token.encode(),
        };
        Ok(Acknowledged {
            response,
            leader: written.leader,
        })
    }

    /// A key, or everything in a scope, is stale from now on, still served inside its stale windows,
    /// and refreshed from its upstream.
    pub async fn invalidate(
        &self,
        request: v1::InvalidateRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::InvalidateResponse>, Error> {
        let (target, request_id) =
            check(request.target, request.request_id).map_err(Error::not_applied)?;
        let written = match target {
            Target::Key(key) => self.invalidate_key(&key, request_id, call).await?,
            Target::Many(scope) => {
                let barrier = AddBarrier {
                    scope: Some(scope.into()),
                    deletes: false,
                };
                self.write_everywhere(barrier, request_id, &call.deadline)
                    .await?
            }
        };
        let response = v1::InvalidateResponse {
            existed: written.existed,
            replica: Some(written.replica),
            token: written.token.encode(),
        };
        Ok(Acknowledged {
            response,
            leader: written.leader,
        })
    }

    async fn invalidate_key(
        &self,
        key: &Key,
        request_id: Option<v1::RequestId>,
        call: &Call,
    ) -> Result<Written, Error> {
        let op = Op::Invalidate(Invalidate {
            key: key.as_bytes().clone(),
        });
        let written = self.write(key, op, request_id, &call.deadline).await?;
        // There may be no reader for a while, and the first one is to find the new value.
        if written.existed && self.rules.load().policy(key).is_some() {
            self.refresher.refresh_invalidated(key);
        }
        Ok(written)
    }

    async fn write(
        &self,
        key: &Key,
        op: Op,
        request_id: Option<v1::RequestId>,
        deadline: &Deadline,
    ) -> Result<Written, Error> {
        let replica = self.replica_of(key).map_err(Error::not_applied)?;
        self.write_to(replica, op, request_id, deadline).await
    }

    /// In every shard: what one of them did not do may have been done by another.
    async fn write_everywhere(
        &self,
        barrier: AddBarrier,
        request_id: Option<v1::RequestId>,
        deadline: &Deadline,
    ) -> Result<Written, Error> {
        let replicas = self.all_replicas().map_err(Error::not_applied)?;
        self.all_understand(&replicas, deadline).await?;
        let writes = replicas.iter().map(|replica| {
            let op = Op::AddBarrier(barrier.clone());
            self.write_to(replica, op, request_id.clone(), deadline)
        });
        let (mut written, mut failed) = (None::<Written>, None::<Error>);
        for outcome in join_all(writes).await {
            match (outcome, &mut written) {
                (Ok(first), None) => written = Some(first),
                (Ok(other), Some(all)) => {
                    all.token.merge(&other.token);
                    all.replica = with_other(std::mem::take(&mut all.replica), &other.replica);
                }
                // Of several the one that is less certain: `no` is said of all or of none.
                (Err(error), _) if error.is_not_applied() => failed = failed.or(Some(error)),
                (Err(error), _) => failed = Some(error),
            }
        }
        match (written, failed) {
            (Some(written), None) => Ok(written),
            (Some(_), Some(error)) => Err(error.maybe_applied()),
            (None, failed) => Err(failed.unwrap_or_else(|| Error::not_ready(None).not_applied())),
        }
    }

    async fn write_to(
        &self,
        replica: &Replica,
        op: Op,
        request_id: Option<v1::RequestId>,
        deadline: &Deadline,
    ) -> Result<Written, Error> {
        let peers = self.peers().map_err(Error::not_applied)?;
        let revisions = self.shard_revisions();
        let outcome = self.proposed(&peers, replica, op, request_id, deadline);
        let mut written = self.written(&peers, replica, outcome.await?)?;
        written.token = written.token.with_other_shards(&revisions);
        Ok(written)
    }

    /// What a command came to, once a quorum has it.
    pub(super) async fn proposed(
        &self,
        peers: &Peers,
        replica: &Replica,
        op: Op,
        request_id: Option<v1::RequestId>,
        deadline: &Deadline,
    ) -> Result<Outcome, Error> {
        let waits = waiting_for("commit");
        replica
            .write(op, request_id, deadline)
            .instrument(waits.span())
            .await
            .map_err(|failed| {
                let named = failed
                    .leader()
                    .and_then(|id| peers.member(id))
                    .map(|member| member.client_address);
                Error::from(failed).with_leader(named.or_else(|| self.leader_elsewhere(replica)))
            })
    }

    /// As its caller is told of it.
    pub(super) fn written(
        &self,
        peers: &Peers,
        replica: &Replica,
        outcome: Outcome,
    ) -> Result<Written, Error> {
        let leader = self.leader_elsewhere(replica);
        let Done { revision, existed } =
            done(outcome).map_err(|error| error.with_leader(leader.clone()))?;
        let (position, _) = self.position(peers, &[(replica, replica.standing())]);
        let token = self.write_token(peers.identity().epoch, replica.shard(), revision);
        Ok(Written {
            revision,
            existed,
            replica: position,
            token,
            leader,
        })
    }
}

pub(super) fn done(outcome: Outcome) -> Result<Done, Error> {
    match outcome.result {
        Some(outcome::Result::Done(done)) => Ok(Done {
            revision: done.revision,
            existed: done.existed,
        }),
        Some(outcome::Result::Conflict(conflict)) => Err(Error::conflict(conflict.version)),
        Some(outcome::Result::Rejected(rejected)) => Err(refused(rejected)),
        other => Err(Error::internal(
            "a write produced an unexpected outcome",
            format!("{other:?}"),
        )
        .maybe_applied()),
    }
}

/// Apply refuses a client's command if there are too many of its kind, or if its request id is one
/// whose outcome is forgotten: it may have been applied then.
pub(super) fn refused(rejected: Rejected) -> Error {
    let error = Error::new(rejected.reason, rejected.message);
    match error.reason() {
        reason::INVALID_FIELD => error.with(reason::FIELD, "request_id").maybe_applied(),
        reason::OVERLOADED => error.not_applied(),
        _ => error.maybe_applied(),
    }
}

/// A Delete or an Invalidate.
fn check<T>(
    target: T,
    request_id: Option<v1::RequestId>,
) -> Result<(Target, Option<v1::RequestId>), Error>
where
    Target: TryFrom<T, Error = Error>,
{
    Ok((target.try_into()?, check_request_id(request_id)?))
}

pub(super) fn check_request_id(
    request_id: Option<v1::RequestId>,
) -> Result<Option<v1::RequestId>, Error> {
    let Some(id) = request_id else {
        return Ok(None);
    };
    if id.client.len() != CLIENT_ID_BYTES {
        return Err(Error::field(
            "request_id.client",
            format_args!(
                "must be {CLIENT_ID_BYTES} bytes long, not {}",
                id.client.len()
            ),
        ));
    }
    if id.seq == 0 {
        return Err(Error::field("request_id.seq", "must be at least 1"));
    }
    if id.done_below > id.seq {
        return Err(Error::field(
            "request_id.done_below",
            "must not exceed `seq`, because the outcome of this request is not known yet",
        ));
    }
    Ok(Some(id))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{Conflict, Fenced};

    use super::*;
    use crate::error::Code;

    fn id(client: usize, seq: u64, done_below: u64) -> Option<v1::RequestId> {
        Some(v1::RequestId {
            client: vec![7; client].into(),
            seq,
            done_below,
        })
    }

    #[test]
    fn a_request_id_is_16_bytes_and_counts_from_1() {
        let field = |id| {
            check_request_id(id)
                .err()
                .map(|error| error.metadata("field").unwrap().to_owned())
        };
        assert_eq!(field(None), None);
        assert_eq!(field(id(16, 1, 0)), None);
        assert_eq!(field(id(16, 3, 3)), None);
        assert_eq!(field(id(15, 1, 0)).as_deref(), Some("request_id.client"));
        assert_eq!(field(id(0, 1, 0)).as_deref(), Some("request_id.client"));
        assert_eq!(field(id(16, 0, 0)).as_deref(), Some("request_id.seq"));
        assert_eq!(
            field(id(16, 3, 4)).as_deref(),
            Some("request_id.done_below")
        );
    }

    #[test]
    fn an_outcome_says_whether_the_write_counts() {
        let ok = outcome::Result::Done(holdfast_proto::peer::Done {
            revision: 9,
            existed: true,
        });
        assert_eq!(
            done(ok.into()).unwrap(),
            Done {
                revision: 9,
                existed: true
            }
        );

        let conflict = done(
            outcome::Result::Conflict(Conflict {
                version: 4,
                revision: 9,
            })
            .into(),
        )
        .unwrap_err();
        assert_eq!(
            (conflict.code(), conflict.reason()),
            (Code::FailedPrecondition, reason::VERSION_CONFLICT)
        );
        assert_eq!(
            (conflict.metadata("version"), conflict.metadata("applied")),
            (Some("4"), Some("no"))
        );

        let forgotten = Rejected {
            reason: reason::INVALID_FIELD.into(),
            message: "request_id: forgotten".into(),
        };
        let forgotten = done(outcome::Result::Rejected(forgotten).into()).unwrap_err();
        assert_eq!(
            (forgotten.code(), forgotten.metadata("applied")),
            (Code::InvalidArgument, Some("unknown"))
        );

        let too_many = Rejected {
            reason: reason::OVERLOADED.into(),
            message: "too many".into(),
        };
        let too_many = done(outcome::Result::Rejected(too_many).into()).unwrap_err();
        assert_eq!(
            (too_many.code(), too_many.metadata("applied")),
            (Code::ResourceExhausted, Some("no"))
        );

        let odd = done(outcome::Result::Fenced(Fenced { revision: 9 }).into()).unwrap_err();
        assert_eq!(
            (odd.code(), odd.metadata("applied")),
            (Code::Internal, Some("unknown"))
        );
    }
}
