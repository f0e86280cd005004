//! Gives a new cluster's shard a state whose revision follows the time of its formation, so that no version
//! or `ETag` of an earlier cluster names one of its values.
//!
//! ```text
//! state   0: the founders ─► 1: the feature level ─► the first revision
//! log     empty, purged up to entry 1
//! ```
//! Every founder builds the same state by itself. No log entry can skip revisions, so a replica that
//! replayed entries 0 and 1 would diverge. They are in no log, and any other replica starts from a snapshot.

use std::{io, sync::Arc};

use holdfast_proto::peer::{
    Command, Entry, Formation, GroupMember, LogEntry, LogId, Membership, RaiseFeatureLevel,
    VoterSet, command::Op, entry::Payload,
};
use prost::Message as _;

use crate::{
    consensus::log::SharedLog,
    runtime::task,
    state::{Committed, State, record::FORMAT},
};

/// The last entry of the first state.
pub(crate) const LAST_ENTRY: LogId = LogId { term: 0, index: 1 };
/// Founders may run different releases, so this must not follow the floor.
const FEATURE_LEVEL: u32 = 20;

/// Writes the first state and its log, unless the log has begun. It can be repeated after a crash.
pub(super) async fn write(
    state: &Arc<State>,
    log: &SharedLog,
    formation: &Formation,
) -> io::Result<()> {
    let shard = state.shard();
    if formation.first_revision == 0
        || state.applied().index > LAST_ENTRY.index
        || log.has_begun(shard)?
    {
        return Ok(());
    }
    let state = state.clone();
    let entries = entries(formation);
    let revision = formation.first_revision;
    let written = task::blocking_io(move || {
        state.apply(&entries).map_err(io::Error::other)?;
        state.begin_at(revision)
    });
    written.await?;
    log.restart_after(shard, LAST_ENTRY).await
}

fn entries(formation: &Formation) -> [Committed; 2] {
    let members = formation.members.iter().map(|member| GroupMember {
        id: member.id,
        member: Some(member.clone()),
    });
    let founders = Membership {
        configs: vec![VoterSet {
            ids: formation.members.iter().map(|member| member.id).collect(),
        }],
        members: members.collect(),
    };
    let raise = LogEntry {
        format: FORMAT.into(),
        commands: vec![Command {
            op: Some(Op::RaiseFeatureLevel(RaiseFeatureLevel {
                level: FEATURE_LEVEL,
            })),
            ..Command::default()
        }],
        ..LogEntry::default()
    };
    let entry = |log_id, payload| {
        Committed::from(Entry {
            log_id: Some(log_id),
            payload: Some(payload),
        })
    };
    [
        entry(LogId::default(), Payload::Membership(founders)),
        entry(LAST_ENTRY, Payload::Commands(raise.encode_to_vec().into())),
    ]
}
