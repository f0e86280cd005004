//! Golden tests of every version of the disk and peer formats: the current code must decode them
//! correctly and write the same bytes. Every field is spelled out, so that a new one does not
//! compile until it has a version.

use std::fmt::Debug;

use bytes::Bytes;
use holdfast_proto::{Scope, feature_level, peer, test_support::golden, v1};
use peer::{command::Op, commit_fetch::Result as Fetch};
use prost::Message;

use crate::{
    state::{hash, record, record::DueKind},
    storage::{Family, LogMark},
};

/// A record with its format in front: all that is on disk but the keys.
fn stored<M: Message + Default + PartialEq + Debug>(name: &str, record: &M) {
    let kept = golden(name, &record::encode(record));
    let read: M = record::decode("golden", &kept.into()).unwrap();
    assert_eq!(&read, record, "{name}");
}

/// A message as a peer gets it.
fn sent<M: Message + Default + PartialEq + Debug>(name: &str, message: &M) {
    let (_, level) = name.rsplit_once('.').unwrap();
    let level: u32 = level.parse().unwrap();
    assert!(level <= feature_level::LATEST, "{name}: no such level");
    let kept = golden(name, &message.encode_to_vec());
    assert_eq!(&M::decode(kept.as_slice()).unwrap(), message, "{name}");
}

#[test]
fn log_entries() {
    for (name, ops) in [
        ("log/commands.1", ops_of_level_1()),
        ("log/commands.2", ops_of_level_2()),
        ("log/commands.3", ops_of_level_3()),
        ("log/upstream-commands.13", upstream_ops_of_level_13()),
        ("log/policy-commands.13", policy_ops_of_level_13()),
        ("log/commands.5", ops_of_level_5()),
        ("log/commands.6", ops_of_level_6()),
        ("log/commands.7", ops_of_level_7()),
        ("log/commands.8", ops_of_level_8()),
        ("log/commands.9", ops_of_level_9()),
        ("log/commands.10", ops_of_level_10()),
        ("log/hash-commands.14", hash_ops_of_level_14()),
        ("log/commands.17", ops_of_level_17()),
        ("log/commands.18", ops_of_level_18()),
        ("log/commands.20", ops_of_level_20()),
    ] {
        let commands = peer::LogEntry {
            format: u32::from(record::FORMAT),
            stamp_ms: 1_800_000_000_123,
            commands: ops.into_iter().map(command).collect(),
        };
        let payload = peer::entry::Payload::Commands(commands.encode_to_vec().into());
        let entry = entry(Some(payload));
        stored(name, &entry);
        let Some(peer::entry::Payload::Commands(bytes)) = entry.payload else {
            unreachable!("it was made of commands")
        };
        assert_eq!(peer::LogEntry::decode(bytes).unwrap(), commands, "{name}");
    }
    stored("log/blank.1", &entry(None));
    let payload = peer::entry::Payload::Membership(membership());
    stored("log/membership.1", &entry(Some(payload)));
}

#[test]
fn log_marks() {
    for mark in LogMark::ALL {
        match mark {
            LogMark::Vote => stored("log/vote.1", &vote()),
            LogMark::Committed | LogMark::Purged => stored("log/log-id.1", &log_id(7)),
            LogMark::Cluster => stored("log/cluster.1", &cluster()),
            LogMark::Incomplete => {
                let mark = peer::IncompleteRecord {
                    highest_index: 7,
                    is_dropped: true,
                };
                stored("log/incomplete.17", &mark);
            }
        }
    }
}

#[test]
fn the_state() {
    for family in Family::ALL {
        match family {
            Family::Entry => {
                stored("state/entry-patch.18", &entry_with_patch());
                stored("state/entry-source.13", &entry_with_source());
                stored("state/entry.8", &entry_with_directives());
                let entry = entry_record();
                stored("state/entry.4", &entry);
                let inline = record::encode_inline(&entry, b"a value");
                let kept = golden("state/entry-inline.15", &inline);
                let read = record::decode_entry(&kept.into()).unwrap();
                assert_eq!(read.record, entry);
                assert_eq!(read.inline_value.unwrap(), "a value");
                let of_level_2 = peer::EntryRecord {
                    swept_at_ms: 0,
                    ..entry
                };
                stored("state/entry.2", &of_level_2);
                let of_level_1 = peer::EntryRecord {
                    keep_ms: 0,
                    validators: None,
                    is_negative: false,
                    ..of_level_2
                };
                stored("state/entry.1", &of_level_1);
            }
            Family::Value => {
                let kept = golden("state/value.1", &record::encode_value(b"a value"));
                assert_eq!(record::decode_value(&kept.into()).unwrap(), "a value");
            }
            Family::Due => {
                let key = record::due_key(DueKind::Refresh, 1_800_000_000_123, b"user/7");
                let kept = golden("state/due-key.1", &key);
                let read = record::parse_due_key(&kept.into()).unwrap();
                assert_eq!(read, (1_800_000_000_123, "user/7".into()));
                let kinds = [
                    DueKind::Refresh,
                    DueKind::Expire,
                    DueKind::Tombstone,
                    DueKind::Barrier,
                ];
                assert_eq!(kinds.map(|kind| kind as u8), *b"rxtb");
                golden("state/tag-key.9", &record::tag_key("team", b"user/7"));
            }
            Family::Barrier => {
                stored("state/barrier.3", &barrier_record());
                for (name, scope) in [
                    ("state/barrier-key-all.3", Scope::All),
                    (
                        "state/barrier-key-prefix.3",
                        Scope::prefix(&b"user/"[..]).unwrap(),
                    ),
                    ("state/barrier-key-tag.3", Scope::tag("team").unwrap()),
                ] {
                    let kept = golden(name, &record::barrier_key(&scope));
                    assert_eq!(record::barrier_scope(&kept.into()).unwrap(), scope);
                }
            }
            Family::Lease => {
                stored("state/lease.5", &lease_record());
                stored("state/lease.19", &overtaken_lease_record());
                stored("state/lease.20", &renewed_lease_record());
            }
            Family::Tombstone => {
                stored("state/tombstone.1", &tombstone_record());
                stored("state/tombstone.19", &tombstone_of_invalidation());
            }
            Family::Client => {
                stored("state/client.1", &client_record());
                golden("state/client-key.1", &record::client_head_key(&[7; 16]));
                let key = record::client_outcome_key(&[7; 16], 258);
                golden("state/outcome-key.1", &key);
                outcomes();
            }
            Family::System => {
                let applied = applied_record();
                let of_level_13 = peer::AppliedRecord {
                    absent_fence_revision: 4,
                    ..applied.clone()
                };
                stored("state/applied.13", &of_level_13);
                stored("state/applied.3", &applied);
                let mut limited = applied.clone();
                limited.upstreams[0].held_until_ms = 1_800_000_060_000;
                limited.rate_limits.push(peer::RateLimitRecord {
                    upstream: "profiles".into(),
                    node_id: 2,
                    ledger: Some(call_ledger()),
                });
                stored("state/applied-upstreams.13", &limited);
                let of_level_2 = peer::AppliedRecord {
                    settled_revision: 0,
                    upstreams: Vec::new(),
                    ..applied
                };
                stored("state/applied.2", &of_level_2);
                let of_level_1 = peer::AppliedRecord {
                    unfenced_revision: 0,
                    ..of_level_2
                };
                stored("state/applied.1", &of_level_1);
                stored("state/roster.1", &roster());
                stored("state/tag-index.9", &tag_index_record());
            }
        }
    }
}

/// Members of different versions compare them. The files' version is the hash's own.
#[test]
fn the_hash_of_a_state() {
    assert_eq!(hash::VERSION, 1, "a new version has files of its own");
    let at_rest = hash::HashSum(7).at(&applied_record(), &roster());
    for (name, hash) in [
        (
            "state/hash-entry.1",
            hash::entry(b"user/7", &entry_record()),
        ),
        (
            "state/hash-entry-directives.1",
            hash::entry(b"user/7", &entry_with_directives()),
        ),
        (
            "state/hash-entry-source.1",
            hash::entry(b"user/7", &entry_with_source()),
        ),
        (
            "state/hash-tombstone.1",
            hash::tombstone(b"user/7", &tombstone_record()),
        ),
        (
            "state/hash-tombstone-invalidated.1",
            hash::tombstone(b"user/7", &tombstone_of_invalidation()),
        ),
        (
            "state/hash-barrier.1",
            hash::barrier(b"tteam", &barrier_record()),
        ),
        (
            "state/hash-lease.1",
            hash::lease(b"user/7", &lease_record()),
        ),
        (
            "state/hash-lease-overtaken.1",
            hash::lease(b"user/7", &overtaken_lease_record()),
        ),
        (
            "state/hash-lease-renewed.1",
            hash::lease(b"user/7", &renewed_lease_record()),
        ),
        (
            "state/hash-client.1",
            hash::client(&[7; 16], &client_record()),
        ),
        ("state/hash-outcome.1", hash::outcome(&[7; 16], 258)),
        ("state/hash-state.1", at_rest),
    ] {
        golden(name, &hash.to_be_bytes());
    }
}

#[test]
fn recovery_source() {
    stored(
        "node/predecessor.1",
        &peer::Predecessor {
            cluster_id: "first".into(),
            members: vec![member(2)],
            source: Some(peer::RecoverySource {
                member: Some(member(3)),
                voters: vec![2, 3],
                is_copy: true,
                check: peer::SourceCheck::QuorumLost.into(),
            }),
        },
    );
    stored(
        "node/successor.1",
        &peer::Successor {
            cluster_id: "second".into(),
            epoch: 1_800_000_000_000_123,
            replaces: vec!["first".into()],
            peer_addresses: vec!["10.0.0.3:7401".into()],
            sources: vec![33],
        },
    );
}

#[test]
fn node_identity() {
    let member = member(2);
    for (name, epoch) in [("node/identity.1", 0), ("node/identity.2", 1_800_000_000)] {
        stored(
            name,
            &peer::IdentityRecord {
                name: member.name.clone(),
                incarnation: member.incarnation,
                accepted: Some(peer::Formation {
                    cluster_id: "0123456789abcdef0123456789abcdef".into(),
                    members: vec![member.clone()],
                    shards: 2,
                    epoch,
                    hash_tags: false,
                    redis_slots: false,
                    placement: None,
                    first_revision: 0,
                }),
                cluster: Some(cluster()),
                retired: Some(peer::Retired {
                    standing: peer::Standing::Removed.into(),
                    reason: "it was removed".into(),
                }),
                superseded: None,
                copies: Vec::new(),
                pending_predecessors: Vec::new(),
            },
        );
    }
    stored(
        "node/identity.3",
        &peer::IdentityRecord {
            name: member.name.clone(),
            incarnation: member.incarnation,
            accepted: None,
            cluster: Some(peer::ClusterRecord {
                predecessors: vec![peer::Predecessor {
                    cluster_id: "first".into(),
                    members: vec![member.clone()],
                    source: None,
                }],
                ..cluster()
            }),
            retired: None,
            superseded: Some(peer::Superseded {
                successor: Some(peer::Successor {
                    cluster_id: "third".into(),
                    epoch: 4,
                    replaces: vec!["first".into(), "second".into()],
                    peer_addresses: vec!["10.0.0.3:7401".into()],
                    sources: Vec::new(),
                }),
                peers: vec![member],
                rejoins: true,
            }),
            copies: Vec::new(),
            pending_predecessors: Vec::new(),
        },
    );
    stored(
        "node/acknowledged.1",
        &peer::AcknowledgedRecord {
            acknowledged: vec![acknowledged()],
        },
    );
}

/// Every message is held to `contract`; these carry the most, and all others the same headers.
#[test]
fn peer_messages() {
    let entries = vec![
        entry(None),
        entry(Some(peer::entry::Payload::Commands("c".into()))),
    ];
    sent(
        "peer/stream-append-request.1",
        &peer::StreamAppendRequest {
            header: Some(header()),
            vote: Some(vote()),
            prev_log_id: Some(log_id(6)),
            entries,
            leader_commit: Some(log_id(5)),
            packed_entries: Bytes::new(),
        },
    );
    sent(
        "peer/stream-append-request.6",
        &peer::StreamAppendRequest {
            packed_entries: "entries".into(),
            ..Default::default()
        },
    );
    sent(
        "peer/packed-entries.6",
        &peer::PackedEntries {
            entries: vec![entry(None)],
        },
    );
    sent(
        "peer/stream-append-response.1",
        &peer::StreamAppendResponse {
            header: Some(reply_header()),
            result: Some(peer::stream_append_response::Result::Matched(
                peer::Matched {
                    log_id: Some(log_id(7)),
                },
            )),
        },
    );
    sent(
        "peer/stream-propose-request.7",
        &peer::StreamProposeRequest {
            header: Some(header()),
            id: 3,
            timeout_us: 5_000_000,
            commands: vec![peer::Command::default()],
        },
    );
    sent(
        "peer/stream-propose-response.7",
        &peer::StreamProposeResponse {
            header: Some(reply_header()),
            id: 3,
            results: vec![peer::ProposeResponse::default()],
        },
    );
    sent(
        "peer/beat-request.11",
        &peer::BeatRequest {
            header: Some(header()),
            shards: vec![peer::ShardBeat {
                shard: 1,
                term: 3,
                log_time_ms: 1_800_000_000_000,
                proof: Some(peer::LeaderProof {
                    ms_ago: 6,
                    confirmed: None,
                }),
                agreed: Some(state_hash()),
                refuses_values: true,
            }],
        },
    );
    sent(
        "peer/beat-response.11",
        &peer::BeatResponse {
            header: Some(reply_header()),
            acks: vec![peer::ShardBeatAck {
                shard: 1,
                term: 3,
                applied_index: 7,
                revision: 5,
                mark: 19,
                state_hash: Some(state_hash()),
                diverged: true,
            }],
            declined: vec![2],
            reachability: None,
        },
    );
    sent(
        "peer/beat-response-links.11",
        &peer::BeatResponse {
            reachability: Some(peer::Reachability {
                reached: vec![1, 4],
                lost: vec![3],
            }),
            ..Default::default()
        },
    );
    sent(
        "peer/vote-request.1",
        &peer::VoteRequest {
            header: Some(header()),
            vote: Some(vote()),
            last_log_id: Some(log_id(7)),
            leadership_transfer: true,
        },
    );
    let snapshot = peer::SnapshotHeader {
        header: Some(header()),
        vote: Some(vote()),
        format: 1,
        engine: "rocksdb 11.8.1".into(),
        last_log_id: Some(log_id(7)),
        membership_log_id: Some(log_id(3)),
        membership: Some(membership()),
        files: vec![peer::SnapshotFile {
            name: "000007.sst".into(),
            size_bytes: 1_000,
            checksum: 11,
        }],
        repair: true,
        feature_level: 12,
    };
    sent("peer/snapshot-header.12", &snapshot);
    let of_level_1 = peer::SnapshotHeader {
        feature_level: 0,
        ..snapshot
    };
    sent("peer/snapshot-header.1", &of_level_1);
    sent(
        "peer/joined.1",
        &peer::JoinResponse {
            result: Some(peer::join_response::Result::Joined(peer::Joined {
                cluster_id: "0123456789abcdef0123456789abcdef".into(),
                epoch: 3,
                shards: 2,
                node_id: 4,
                roster: Some(roster()),
                predecessors: Vec::new(),
                pending_predecessors: Vec::new(),
                hash_tags: false,
                redis_slots: false,
            })),
        },
    );
}

// ---- commands ----

fn command(op: Op) -> peer::Command {
    peer::Command {
        request_id: Some(v1::RequestId {
            client: vec![7; 16].into(),
            seq: 9,
            done_below: 8,
        }),
        caller: "web".into(),
        op: Some(op),
    }
}

fn ops_of_level_1() -> Vec<Op> {
    let key = || Bytes::from("user/7");
    let lifetime = Some(peer::Lifetime {
        keep_ms: 0,
        ..lifetime()
    });
    let swept = |changed| peer::SweepKey {
        key: key(),
        changed,
    };
    vec![
        Op::Set(peer::Set {
            key: key(),
            value: "a value".into(),
            content_type: "text/plain".into(),
            tags: vec!["team".into()],
            lifetime,
            expires_at_ms: Some(1_800_000_060_000),
            if_version: Some(4),
            if_absent: true,
            keep_ttl: false,
            origin: v1::Origin::Set.into(),
        }),
        Op::Delete(peer::Delete { key: key() }),
        Op::Invalidate(peer::Invalidate { key: key() }),
        Op::CommitFetch(commit(Fetch::Fetched(peer::Fetched {
            value: "a value".into(),
            content_type: "text/plain".into(),
            tags: vec!["team".into()],
            lifetime,
            took_ms: 30,
            age_ms: 0,
            directives: None,
            validators: None,
            source: 0,
        }))),
        Op::CommitFetch(commit(Fetch::Failed(peer::FetchFailed {
            class: v1::FailureClass::Status.into(),
            status: 503,
            count: 2,
            retry_after_ms: 1_000,
        }))),
        Op::Sweep(peer::Sweep {
            keys: vec![swept(5)],
            tombstones: vec![swept(6)],
            leases: Vec::new(),
        }),
        Op::Tick(peer::Tick {}),
        Op::AdmitMember(peer::AdmitMember {
            member: Some(member(2)),
        }),
        Op::PromoteMember(peer::PromoteMember {
            id: 2,
            instead_of: 0,
        }),
        Op::ForgetMember(peer::ForgetMember { id: 2 }),
        Op::SetPace(pace()),
        Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level: 4 }),
    ]
}

fn ops_of_level_2() -> Vec<Op> {
    let lifetime = Some(lifetime());
    vec![
        Op::CommitFetch(commit(Fetch::Fetched(peer::Fetched {
            value: "a value".into(),
            content_type: "text/plain".into(),
            tags: vec!["team".into()],
            lifetime,
            took_ms: 30,
            age_ms: 4,
            directives: None,
            validators: Some(validators()),
            source: 0,
        }))),
        Op::CommitFetch(commit(Fetch::Revalidated(peer::Revalidated {
            lifetime,
            took_ms: 30,
            age_ms: 4,
            content_hash: 11,
            directives: None,
            patch: None,
            validators: Some(validators()),
            source: 0,
        }))),
        Op::CommitFetch(commit(Fetch::NotFound(peer::NotFound {
            lifetime,
            took_ms: 30,
            tags: Vec::new(),
            source: 0,
        }))),
    ]
}

fn ops_of_level_3() -> Vec<Op> {
    let scope = |of| Some(peer::Scope { of: Some(of) });
    let barrier = |of, deletes| {
        Op::AddBarrier(peer::AddBarrier {
            scope: scope(of),
            deletes,
        })
    };
    vec![
        barrier(peer::scope::Of::Tag("team".into()), false),
        barrier(peer::scope::Of::Prefix("user/".into()), true),
        barrier(peer::scope::Of::All(true), true),
        Op::Settle(peer::Settle {
            keys: vec!["user/7".into()],
            settled_revision: 5,
        }),
        Op::RetireBarriers(peer::RetireBarriers {
            barriers: vec![peer::SettledBarrier {
                scope: scope(peer::scope::Of::Tag("team".into())),
                revision: 5,
            }],
        }),
        Op::CommitFetch(commit(Fetch::NotFound(peer::NotFound {
            lifetime: Some(lifetime()),
            took_ms: 30,
            tags: vec!["team".into()],
            source: 0,
        }))),
        Op::SetBreaker(peer::SetBreaker {
            upstream: "profiles".into(),
            open_ms: 10_000,
        }),
        Op::PauseUpstream(peer::PauseUpstream {
            upstream: "profiles".into(),
            paused: true,
        }),
    ]
}

fn upstream_ops_of_level_13() -> Vec<Op> {
    vec![
        Op::HoldUpstream(peer::HoldUpstream {
            upstream: "profiles".into(),
            until_ms: 1_800_000_060_000,
        }),
        Op::ReserveCalls(peer::ReserveCalls {
            upstream: "profiles".into(),
            node_id: 2,
            quota: Some(peer::CallQuota {
                calls: 100,
                period_ms: 60_000,
                burst: 10,
            }),
            wanted: 3,
            valid_ms: 1_000,
            unreserved: Some(call_ledger()),
        }),
    ]
}

fn policy_ops_of_level_13() -> Vec<Op> {
    use peer::txn_op::Op as TxnOp;
    let source = entry_with_source().source;
    let then = [
        TxnOp::Modify(peer::TxnModify {
            tags: vec!["user:7".into()],
            ..Default::default()
        }),
        TxnOp::Copy(peer::TxnCopy {
            tags: vec!["user:8".into()],
            ..Default::default()
        }),
    ];
    vec![
        Op::CommitFetch(commit(Fetch::Fetched(peer::Fetched {
            source,
            ..Default::default()
        }))),
        Op::CommitFetch(commit(Fetch::Revalidated(peer::Revalidated {
            source,
            ..Default::default()
        }))),
        Op::CommitFetch(commit(Fetch::NotFound(peer::NotFound {
            source,
            ..Default::default()
        }))),
        Op::Txn(peer::Txn {
            then: then.map(|op| peer::TxnOp { op: Some(op) }).into(),
            ..Default::default()
        }),
    ]
}

fn hash_ops_of_level_14() -> Vec<Op> {
    use peer::{HashAction, txn_modify::Change, txn_op::Op as TxnOp};
    let get = TxnOp::Get(peer::TxnGet {
        key: "user/7".into(),
        with_value: true,
        guards_next: true,
    });
    let actions = [
        HashAction::Set,
        HashAction::SetIfAbsent,
        HashAction::Delete,
        HashAction::Add,
        HashAction::AddDecimal,
    ];
    let edits = actions.map(|action| {
        TxnOp::Modify(peer::TxnModify {
            change: Some(Change::EditHash(peer::HashEdit {
                action: action.into(),
                fields: "6:visits,1:7,".into(),
            })),
            ..Default::default()
        })
    });
    let then = [get].into_iter().chain(edits);
    vec![Op::Txn(peer::Txn {
        then: then.map(|op| peer::TxnOp { op: Some(op) }).collect(),
        ..Default::default()
    })]
}

fn call_ledger() -> peer::CallLedger {
    peer::CallLedger {
        updated_at_ms: 1_800_000_000_009,
        burst_used: 1_500_000,
        groups: vec![peer::CallGroup {
            calls: 2,
            started_by_ms: 1_800_000_001_000,
        }],
        period_ms: 60_000,
    }
}

fn ops_of_level_10() -> Vec<Op> {
    use peer::{txn_modify::Change, txn_op::Op as TxnOp};
    use v1::txn_compare::Condition;
    let key = || Bytes::from("user/7");
    let set = peer::Set {
        key: key(),
        ..Default::default()
    };
    let conditions = [
        Condition::VersionEquals(1),
        Condition::VersionNotEquals(2),
        Condition::VersionLess(3),
        Condition::VersionGreater(4),
        Condition::ValueEquals("a value".into()),
        Condition::Exists(true),
        Condition::UnchangedSince(5),
    ];
    let compare = conditions.map(|condition| v1::TxnCompare {
        key: key(),
        condition: Some(condition),
    });
    let then = [
        TxnOp::Get(peer::TxnGet {
            key: key(),
            with_value: true,
            guards_next: false,
        }),
        TxnOp::Set(peer::TxnSet {
            set: Some(set.clone()),
            if_present: true,
        }),
        TxnOp::Delete(peer::Delete { key: key() }),
        TxnOp::Invalidate(peer::Invalidate { key: key() }),
        TxnOp::Touch(peer::TxnTouch {
            touch: Some(peer::Touch {
                key: key(),
                ..Default::default()
            }),
            if_persistent: true,
            if_expiring: true,
            if_later: true,
            if_earlier: true,
        }),
        TxnOp::Copy(peer::TxnCopy {
            from: key(),
            to: "user/8".into(),
            if_absent: true,
            deletes_source: true,
            origin: v1::Origin::Set.into(),
            max_value_bytes: 1_000,
            tags: Vec::new(),
        }),
        TxnOp::SetAll(peer::TxnSetAll { sets: vec![set] }),
    ];
    let changes = [
        Change::Add(-3),
        Change::AddDecimal("0.5".into()),
        Change::Append("more".into()),
        Change::Overwrite(peer::Overwrite {
            offset: 2,
            bytes: "part".into(),
        }),
    ];
    let otherwise = changes.map(|change| {
        TxnOp::Modify(peer::TxnModify {
            key: key(),
            change: Some(change),
            lifetime: Some(lifetime()),
            origin: v1::Origin::Set.into(),
            max_value_bytes: 1_000,
            tags: Vec::new(),
        })
    });
    let wrap = |op: TxnOp| peer::TxnOp { op: Some(op) };
    vec![Op::Txn(peer::Txn {
        compare: compare.into(),
        then: then.map(wrap).into(),
        otherwise: otherwise.map(wrap).into(),
        continue_on_error: true,
        batch_rest: 3,
    })]
}

fn txn_outcome() -> peer::outcome::Result {
    peer::outcome::Result::Txn(peer::TxnOutcome {
        revision: 5,
        succeeded: true,
        results: vec![peer::TxnOpResult {
            error: peer::TxnError::NotInteger.into(),
            existed: true,
            written: true,
            value: Some("a value".into()),
            number: -3,
            entry: Some(Box::new(entry_record())),
        }],
        results_dropped: true,
        aborted: peer::TxnError::TxnTooLarge.into(),
        aborted_at: 2,
        at_ms: 1_800_000_000_123,
    })
}

fn ops_of_level_9() -> Vec<Op> {
    vec![
        Op::Evict(peer::Evict {
            keys: vec![peer::SweepKey {
                key: "user/7".into(),
                changed: 5,
            }],
            fence_revision: 4,
        }),
        Op::IndexTags(peer::IndexTags {
            keys: vec!["user/7".into()],
            progress: Some(tag_index_record()),
        }),
    ]
}

fn tag_index_record() -> peer::TagIndexRecord {
    peer::TagIndexRecord {
        next: "user/8".into(),
        is_complete: true,
    }
}

fn ops_of_level_8() -> Vec<Op> {
    vec![
        Op::Set(peer::Set {
            key: "user/7".into(),
            keep_ttl: true,
            ..Default::default()
        }),
        Op::CommitFetch(commit(Fetch::Fetched(peer::Fetched {
            directives: Some(Box::new(directives())),
            ..Default::default()
        }))),
        Op::CommitFetch(commit(Fetch::Revalidated(peer::Revalidated {
            directives: Some(Box::new(directives())),
            ..Default::default()
        }))),
        Op::CommitFetch(commit(Fetch::Withdrawn(peer::Withdrawn {
            tags: vec!["team".into()],
        }))),
        Op::ExtendStaleIfError(peer::ExtendStaleIfError {
            entries: vec![peer::StaleExtension {
                key: "user/7".into(),
                changed: 5,
                stale_if_error_ms: u64::MAX,
            }],
        }),
    ]
}

fn ops_of_level_7() -> Vec<Op> {
    vec![Op::Touch(peer::Touch {
        key: "user/7".into(),
        lifetime: Some(lifetime()),
        expires_at_ms: Some(1_800_000_060_000),
        if_version: Some(4),
    })]
}

fn ops_of_level_20() -> Vec<Op> {
    let key = || Bytes::from("user/7");
    vec![
        Op::AcquireLease(peer::AcquireLease {
            key: key(),
            id: 17,
            timeout_ms: 60_000,
            renewal_ms: 5_000,
            replaces_negative: true,
        }),
        Op::RenewLease(peer::RenewLease { key: key(), id: 17 }),
        Op::CompleteLease(peer::CompleteLease {
            key: key(),
            id: 17,
            value: Bytes::new(),
            content_type: String::new(),
            tags: vec!["team".into()],
            lifetime: Some(lifetime()),
            expires_at_ms: None,
            is_negative: true,
        }),
    ]
}

fn ops_of_level_6() -> Vec<Op> {
    vec![Op::PromoteMember(peer::PromoteMember {
        id: 4,
        instead_of: 2,
    })]
}

fn ops_of_level_5() -> Vec<Op> {
    let key = || Bytes::from("user/7");
    vec![
        Op::AcquireLease(peer::AcquireLease {
            key: key(),
            id: 17,
            timeout_ms: 60_000,
            renewal_ms: 0,
            replaces_negative: false,
        }),
        Op::CompleteLease(peer::CompleteLease {
            key: key(),
            id: 17,
            value: "a value".into(),
            content_type: "text/plain".into(),
            tags: vec!["team".into()],
            lifetime: Some(lifetime()),
            expires_at_ms: Some(1_800_000_060_000),
            is_negative: false,
        }),
        Op::AbandonLease(peer::AbandonLease {
            key: key(),
            id: 17,
            failed: Some(peer::FetchFailed {
                class: v1::FailureClass::Lease.into(),
                status: 0,
                count: 2,
                retry_after_ms: 1_000,
            }),
        }),
        Op::Sweep(peer::Sweep {
            keys: Vec::new(),
            tombstones: Vec::new(),
            leases: vec![peer::SweepKey {
                key: key(),
                changed: 17,
            }],
        }),
    ]
}

fn commit(result: Fetch) -> peer::CommitFetch {
    peer::CommitFetch {
        key: "user/7".into(),
        fetch_started_revision: 5,
        term: 3,
        result: Some(result),
        fetched_by: 2,
    }
}

fn outcomes() {
    use peer::outcome::Result::{Admitted, Conflict, Done, Fenced, Held, Rejected, Unchanged, Won};
    let leased = peer::Leased {
        until_ms: 1_800_000_060_000,
        index: 7,
    };
    for (name, result) in [
        (
            "state/outcome-done.1",
            Done(peer::Done {
                revision: 5,
                existed: true,
                is_overtaken: false,
            }),
        ),
        (
            "state/outcome-done.19",
            Done(peer::Done {
                revision: 5,
                existed: true,
                is_overtaken: true,
            }),
        ),
        (
            "state/outcome-conflict.1",
            Conflict(peer::Conflict {
                version: 4,
                revision: 5,
            }),
        ),
        (
            "state/outcome-fenced.1",
            Fenced(peer::Fenced { revision: 5 }),
        ),
        (
            "state/outcome-unchanged.1",
            Unchanged(peer::Unchanged { revision: 5 }),
        ),
        (
            "state/outcome-admitted.1",
            Admitted(peer::Admitted { id: 4 }),
        ),
        (
            "state/outcome-rejected.1",
            Rejected(peer::Rejected {
                reason: "MEMBERSHIP".into(),
                message: "why".into(),
            }),
        ),
        ("state/outcome-won.5", Won(leased)),
        ("state/outcome-held.5", Held(leased)),
        ("state/outcome-txn.10", txn_outcome()),
    ] {
        stored(name, &peer::Outcome::from(result));
    }
}

// ---- what records are made of ----

fn lifetime() -> peer::Lifetime {
    peer::Lifetime {
        fresh_ms: 60_000,
        refresh_after_ms: 48_000,
        stale_while_revalidate_ms: 600_000,
        stale_if_error_ms: u64::MAX,
        min_refresh_interval_ms: 1_000,
        keep_ms: 3_600_000,
    }
}

fn validators() -> peer::Validators {
    peer::Validators {
        etag: "\"7\"".into(),
        last_modified: "Sat, 21 Nov 2026 03:12:05 GMT".into(),
        source: 13,
    }
}

fn entry_record() -> peer::EntryRecord {
    peer::EntryRecord {
        version: 4,
        changed: 5,
        changed_at_ms: 1_800_000_000_000,
        origin: v1::Origin::Fetched.into(),
        fetched_at_ms: 1_800_000_000_001,
        refresh_at_ms: 1_800_000_000_002,
        fresh_until_ms: 1_800_000_000_003,
        stale_while_revalidate_ms: 600_000,
        stale_if_error_ms: u64::MAX,
        size_bytes: 7,
        content_hash: 11,
        content_type: "text/plain".into(),
        tags: vec!["team".into(), "user:7".into()],
        failure: Some(peer::FailureRecord {
            class: v1::FailureClass::Status.into(),
            status: 503,
            count: 2,
            at_ms: 1_800_000_000_004,
            next_attempt_ms: 1_800_000_000_005,
        }),
        keep_ms: 3_600_000,
        validators: Some(Box::new(validators())),
        is_negative: true,
        fetched_by: 2,
        swept_at_ms: 1_800_000_000_006,
        directives: None,
        patch: None,
        source: 0,
    }
}

fn entry_with_source() -> peer::EntryRecord {
    peer::EntryRecord {
        source: 0x0102_0304,
        ..entry_record()
    }
}

fn entry_with_patch() -> peer::EntryRecord {
    peer::EntryRecord {
        patch: Some(Box::new(patch())),
        ..entry_record()
    }
}

fn patch() -> peer::ValuePatch {
    peer::ValuePatch {
        prefix_bytes: 2,
        suffix_bytes: 1,
        middle: "head".into(),
    }
}

fn entry_with_directives() -> peer::EntryRecord {
    peer::EntryRecord {
        directives: Some(Box::new(directives())),
        ..entry_record()
    }
}

fn directives() -> peer::Directives {
    peer::Directives {
        cache_control: Some(peer::CacheControl {
            max_age_ms: Some(60_000),
            stale_while_revalidate_ms: Some(0),
            stale_if_error_ms: Some(5_000),
            must_revalidate: true,
            has_s_maxage: true,
        }),
        expires_ms: Some(1_800_000_060_000),
        date_ms: Some(1_800_000_000_000),
        ends_in_ms: Some(90_000),
        redirect_limit: None,
    }
}

fn tombstone_record() -> peer::TombstoneRecord {
    peer::TombstoneRecord {
        revision: 5,
        expires_at_ms: 1_800_000_600_000,
        written_revision: None,
    }
}

fn tombstone_of_invalidation() -> peer::TombstoneRecord {
    peer::TombstoneRecord {
        written_revision: Some(0),
        ..tombstone_record()
    }
}

fn barrier_record() -> peer::BarrierRecord {
    peer::BarrierRecord {
        invalidated: 5,
        invalidated_at_ms: 1_800_000_000_000,
        deleted: 4,
        deleted_at_ms: 1_800_000_000_001,
        earlier: vec![peer::Invalidation {
            revision: 3,
            at_ms: 1_800_000_000_002,
        }],
    }
}

fn lease_record() -> peer::LeaseRecord {
    peer::LeaseRecord {
        id: 17,
        revision: 5,
        given_at_ms: 1_800_000_000_000,
        until_ms: 1_800_000_060_000,
        failure: Some(peer::FailureRecord {
            class: v1::FailureClass::Lease.into(),
            status: 0,
            count: 2,
            at_ms: 1_800_000_000_004,
            next_attempt_ms: 1_800_000_060_000,
        }),
        is_overtaken: false,
        overtaken: Vec::new(),
        stale_revision: 0,
        renewal: None,
    }
}

fn overtaken_lease_record() -> peer::LeaseRecord {
    peer::LeaseRecord {
        is_overtaken: true,
        overtaken: vec![peer::OvertakenLease {
            id: 16,
            revision: 3,
            given_at_ms: 1_799_999_999_000,
            until_ms: 1_800_000_059_000,
            has_only_lapsed: false,
        }],
        stale_revision: 6,
        ..lease_record()
    }
}

fn renewed_lease_record() -> peer::LeaseRecord {
    let mut record = overtaken_lease_record();
    record.overtaken[0].has_only_lapsed = true;
    record.renewal = Some(peer::LeaseRenewal {
        period_ms: 5_000,
        lapses_at_ms: 1_800_000_005_000,
        limit_ms: 1_800_000_060_000,
    });
    record
}

fn client_record() -> peer::ClientRecord {
    peer::ClientRecord {
        last_seen_ms: 1_800_000_000_000,
        done_below: 8,
        seqs: vec![8, 258],
    }
}

fn applied_record() -> peer::AppliedRecord {
    peer::AppliedRecord {
        last_applied: Some(log_id(7)),
        revision: 5,
        log_time_ms: 1_800_000_000_000,
        hash_sum: 11,
        feature_level: 4,
        membership_log_id: Some(log_id(3)),
        membership: Some(membership()),
        pace: Some(pace()),
        hash_version: 1,
        unfenced_revision: 2,
        absent_fence_revision: 0,
        settled_revision: 3,
        upstreams: vec![peer::UpstreamRecord {
            name: "profiles".into(),
            paused: true,
            probe_at_ms: 1_800_000_000_007,
            failing_since_ms: 1_800_000_000_008,
            held_until_ms: 0,
        }],
        rate_limits: Vec::new(),
    }
}

fn roster() -> peer::RosterRecord {
    peer::RosterRecord {
        next_id: 5,
        members: vec![member(2), member(4)],
        voters: vec![2, 4],
        version: 9,
        removed: vec![peer::RemovedMember {
            id: 3,
            incarnation: 33,
            name: "holdfast-3".into(),
        }],
        placement: None,
    }
}

#[test]
fn shard_map() {
    let shard = peer::ShardPlacement {
        generation: 6,
        voters: vec![4, 2],
        learners: vec![5],
        holders: vec![2, 3, 4, 5],
        placed_generation: 5,
        placed_voters: vec![2, 3],
        placed_learners: vec![4],
        placed_at: Some(log_id(7)),
        founder: None,
    };
    let map = peer::ShardMap {
        version: 11,
        replicas: 3,
        region_copies: 2,
        paused: true,
        leaving: vec![3],
        shards: vec![peer::ShardPlacement::default(), shard],
        is_restoring: false,
    };
    for (name, is_restoring) in [("state/roster.17", false), ("state/roster.18", true)] {
        let placement = Some(peer::ShardMap {
            is_restoring,
            ..map.clone()
        });
        stored(
            name,
            &peer::RosterRecord {
                placement,
                ..roster()
            },
        );
    }
}

fn ops_of_level_18() -> Vec<Op> {
    let revalidated = peer::Revalidated {
        patch: Some(Box::new(patch())),
        ..Default::default()
    };
    vec![Op::CommitFetch(commit(Fetch::Revalidated(revalidated)))]
}

fn ops_of_level_17() -> Vec<Op> {
    let target = peer::ShardTarget {
        shard: 1,
        voters: vec![4, 2],
        learners: vec![5],
    };
    vec![
        Op::ChangePlacement(peer::ChangePlacement {
            if_version: 11,
            if_roster_version: 9,
            shards: 2,
            replicas: 3,
            region_copies: 2,
            paused: true,
            leaving: vec![3],
            targets: vec![target],
            founder: None,
        }),
        Op::MarkPlaced(peer::MarkPlaced {
            shard: 1,
            generation: 6,
            placed_at: Some(log_id(7)),
        }),
    ]
}

// ---- agreement ----

fn log_id(index: u64) -> peer::LogId {
    peer::LogId { term: 3, index }
}

fn vote() -> peer::Vote {
    peer::Vote {
        term: 3,
        voted_for: Some(2),
        committed: true,
    }
}

fn entry(payload: Option<peer::entry::Payload>) -> peer::Entry {
    peer::Entry {
        log_id: Some(log_id(7)),
        payload,
    }
}

fn pace() -> peer::SetPace {
    peer::SetPace {
        sync_ms: 2,
        round_trip_ms: 5,
    }
}

fn membership() -> peer::Membership {
    let of = |id| peer::GroupMember {
        id,
        member: Some(member(id)),
    };
    peer::Membership {
        configs: vec![
            peer::VoterSet { ids: vec![2, 3] },
            peer::VoterSet { ids: vec![2, 4] },
        ],
        members: vec![of(2), of(4)],
    }
}

fn member(id: u64) -> peer::Member {
    peer::Member {
        id,
        name: format!("holdfast-{id}"),
        incarnation: 11 * id,
        peer_address: "10.0.0.2:7401".into(),
        client_address: "10.0.0.2:7400".into(),
        region: "eu-west".into(),
        zone: String::new(),
        learner_only: true,
        volatile: true,
    }
}

fn cluster() -> peer::ClusterRecord {
    peer::ClusterRecord {
        cluster_id: "0123456789abcdef0123456789abcdef".into(),
        epoch: 3,
        shards: 2,
        node_id: 2,
        founder: true,
        caught_up: true,
        roster: Some(roster()),
        predecessors: Vec::new(),
        hash_tags: false,
        redis_slots: false,
    }
}

// ---- between peers ----

fn acknowledged() -> peer::Acknowledged {
    peer::Acknowledged {
        shard: 1,
        id: 2,
        session: 17,
        index: 7,
    }
}

fn state_hash() -> peer::StateHash {
    peer::StateHash {
        index: 256,
        hash: 11,
        version: 1,
    }
}

fn header() -> peer::Header {
    peer::Header {
        cluster_id: "0123456789abcdef0123456789abcdef".into(),
        epoch: 3,
        from: 2,
        from_incarnation: 22,
        to: 4,
        shard: 1,
        protocol: crate::transport::PROTOCOL,
        now_ms: 1_800_000_000_000,
        agreed: Some(state_hash()),
        proof: Some(peer::LeaderProof {
            ms_ago: 6,
            confirmed: Some(peer::Confirmed {
                mark: 19,
                applied_index: 7,
            }),
        }),
        from_session: 17,
        acknowledged: vec![acknowledged()],
        refuses_values: true,
    }
}

fn reply_header() -> peer::ReplyHeader {
    peer::ReplyHeader {
        now_ms: 1_800_000_000_000,
        estimated_time_ms: None,
        keeps_time: false,
        disk_used_permille: 500,
        feature_level: 4,
        applied_index: 7,
        revision: 5,
        file_system_full: true,
        quota_capacity_bytes: 0,
        file_system_capacity_bytes: 0,
        log_is_short: true,
        sync_ms: 2,
        held_us: Some(300),
        mark: Some(19),
        state_hash: Some(state_hash()),
        diverged: true,
    }
}
