//! openraft's type configuration, and conversions to and from `holdfast.peer.v1`. Only those
//! Protobuf messages are sent or stored, never openraft's own types.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;
use holdfast_proto::peer::{self, Member, Outcome};
use openraft::{RaftTypeConfig, entry::RaftEntry, impls, vote::RaftLeaderId};

use super::spans::SpanHandle;

pub(crate) type NodeId = u64;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types;

impl RaftTypeConfig for Types {
    type D = EncodedCommands;
    type R = EntryOutcomes;
    type NodeId = NodeId;
    type Node = Member;
    type Term = u64;
    // One leader per term: a log id is a term and an index, small on disk.
    type LeaderId = impls::leader_id_std::LeaderId<u64, NodeId>;
    type Vote = impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<NodeId, Member>;
    type Payload = Payload;
    type Entry = impls::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = impls::TokioRuntime;
    type Responder<T>
        = impls::OneshotResponder<Self, T>
    where
        T: Send + 'static;
    type Batch<T>
        = impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = impls::BoxedErrorSource;
}

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type LeaderId = openraft::type_config::alias::LeaderIdOf<Types>;
pub(crate) type CommittedLeaderId = openraft::type_config::alias::CommittedLeaderIdOf<Types>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type Membership = openraft::Membership<NodeId, Member>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(crate) type Payload = openraft::EntryPayload<EncodedCommands, Membership>;

/// A log entry's commands as the leader encoded them. Every replica stores and applies these bytes.
#[derive(Clone)]
pub(crate) struct EncodedCommands {
    pub(crate) encoded: Bytes,
    /// The entry's tracing spans. Set only on the node that proposed it.
    pub(crate) watched: SpanHandle,
}

impl From<Bytes> for EncodedCommands {
    fn from(encoded: Bytes) -> Self {
        Self {
            encoded,
            watched: SpanHandle::default(),
        }
    }
}

impl PartialEq for EncodedCommands {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Eq for EncodedCommands {}

impl fmt::Debug for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of commands", self.encoded.len())
    }
}

/// The outcomes of one log entry's commands, in order.
#[derive(Debug, Clone, Default)]
pub(crate) struct EntryOutcomes(pub(crate) Vec<Outcome>);

/// A peer message lacks a required field.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("a peer message lacks its {0}")]
pub(crate) struct MissingField(pub(crate) &'static str);

pub(crate) fn log_id_from(id: peer::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term), id.index)
}

pub(crate) fn log_id_to(id: &LogId) -> peer::LogId {
    peer::LogId {
        term: id.committed_leader_id().term,
        index: id.index(),
    }
}

pub(crate) fn vote_from(vote: Option<peer::Vote>) -> Result<Vote, MissingField> {
    let vote = vote.ok_or(MissingField("vote"))?;
    let voted_for = vote.voted_for.ok_or(MissingField("vote's candidate"))?;
    Ok(Vote {
        leader_id: LeaderId {
            term: vote.term,
            voted_for,
        },
        committed: vote.committed,
    })
}

pub(crate) fn vote_to(vote: &Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        voted_for: Some(vote.leader_id.voted_for),
        committed: vote.committed,
    }
}

/// Returns the vote for openraft to adopt when `peer` responds with `theirs` to the replica `sender`.
///
/// A later vote for the sender itself is from a campaign that it has forgotten, as after a rollback of
/// its disk. openraft does not step down for such a vote: it would hold off elections without
/// replicating, or lead that term without its entries. So the vote is attributed to `peer`, which cannot
/// use it, because it has already voted in that term.
pub(crate) fn vote_to_adopt(theirs: Vote, peer: NodeId, sender: LeaderId) -> Vote {
    let LeaderId { term, voted_for } = theirs.leader_id;
    if term <= sender.term || voted_for != sender.voted_for {
        return theirs;
    }
    Vote {
        leader_id: LeaderId {
            term,
            voted_for: peer,
        },
        committed: false,
    }
}

pub(crate) fn membership_from(membership: peer::Membership) -> Result<Membership, MissingField> {
    let configs: Vec<BTreeSet<NodeId>> = membership
        .configs
        .into_iter()
        .map(|set| set.ids.into_iter().collect())
        .collect();
    let nodes: BTreeMap<NodeId, Member> = membership
        .members
        .into_iter()
        .map(|node| (node.id, node.member.unwrap_or_default()))
        .collect();
    Membership::new(configs, nodes).map_err(|_| MissingField("membership's members"))
}

pub(crate) fn membership_to(membership: &Membership) -> peer::Membership {
    peer::Membership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|ids| peer::VoterSet {
                ids: ids.iter().copied().collect(),
            })
            .collect(),
        members: membership
            .nodes()
            .map(|(&id, member)| peer::GroupMember {
                id,
                member: Some(member.clone()),
            })
            .collect(),
    }
}

pub(crate) fn entry_from(entry: peer::Entry) -> Result<Entry, MissingField> {
    let log_id = log_id_from(entry.log_id.ok_or(MissingField("entry's log id"))?);
    let payload = match entry.payload {
        None => Payload::Blank,
        Some(peer::entry::Payload::Commands(bytes)) => Payload::Normal(bytes.into()),
        Some(peer::entry::Payload::Membership(membership)) => {
            Payload::Membership(membership_from(membership)?)
        }
    };
    Ok(Entry::new(log_id, payload))
}

pub(crate) fn entry_to(entry: &Entry) -> peer::Entry {
    let payload = match &entry.payload {
        Payload::Blank => None,
        Payload::Normal(commands) => Some(peer::entry::Payload::Commands(commands.encoded.clone())),
        Payload::Membership(membership) => {
            Some(peer::entry::Payload::Membership(membership_to(membership)))
        }
    };
    peer::Entry {
        log_id: Some(log_id_to(&entry.log_id())),
        payload,
    }
}

/// Returns the spans of an entry, if it is traced.
pub(crate) fn watched(entry: &Entry) -> Option<&SpanHandle> {
    match &entry.payload {
        Payload::Normal(commands) => Some(&commands.watched).filter(|by| by.is_traced()),
        Payload::Membership(_) | Payload::Blank => None,
    }
}

/// Returns the approximate encoded size of an entry.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    const FRAME: usize = 32;
    match &entry.payload {
        Payload::Normal(commands) => commands.encoded.len() + FRAME,
        Payload::Membership(membership) => membership.nodes().count() * 128 + FRAME,
        Payload::Blank => FRAME,
    }
}
