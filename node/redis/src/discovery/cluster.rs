//! CLUSTER, with `redis.mode: cluster`: the replies that describe a [`Layout`]. These slots are Redis's,
//! whatever the cluster's slot rule.

use std::ops::RangeInclusive;

use bytes::Bytes;
use holdfast_policy::redis::RedisMode;
use holdfast_proto::{REDIS_SLOTS, Slot};

use super::layout::{Layout, MasterGroup};
use crate::{
    reply::{CommandError, Reply},
    session::Session,
    table,
};

const SUBCOMMANDS: &[&str] = &[
    "HELP", "INFO", "KEYSLOT", "MYID", "NODES", "SHARDS", "SLOTS",
];

/// Fails unless the node is in cluster mode.
pub(crate) fn require_mode(session: &Session) -> Result<(), CommandError> {
    match session.resp.settings.mode {
        RedisMode::Cluster => Ok(()),
        RedisMode::Standalone => Err(CommandError::Message(
            "ERR This instance has cluster support disabled",
        )),
    }
}

/// Runs `CLUSTER subcommand [argument]`.
pub(crate) async fn answer(
    session: &mut Session,
    subcommand: &[u8],
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    require_mode(session)?;
    session.require_authentication()?;
    let upper = subcommand.to_ascii_uppercase();
    let format: fn(&Layout<'_>) -> Option<Reply> = match (upper.as_slice(), arguments) {
        (b"KEYSLOT", [key]) => return Ok(Reply::Integer(Slot::of_redis_name(key).0.into())),
        (b"HELP", []) => return Ok(Reply::help("CLUSTER", SUBCOMMANDS)),
        (b"SLOTS", []) => slots,
        (b"SHARDS", []) => shards,
        (b"NODES", []) => nodes,
        (b"INFO", []) => |layout| Some(info(layout)),
        (b"MYID", []) => own_id,
        _ => return Err(table::bad_subcommand("CLUSTER", subcommand, SUBCOMMANDS)),
    };
    let discovery = session.resp.discovery.clone();
    if matches!(upper.as_slice(), b"SLOTS" | b"SHARDS" | b"NODES") {
        discovery.note_map_request(session).await;
    }
    let topology = discovery.topology(session).await;
    // After an error, clients ask another node. An empty map would replace the one that they have.
    format(&discovery.layout(&topology)).ok_or(CommandError::Message(
        "CLUSTERDOWN this node knows no node that serves clients; ask another node",
    ))
}

fn slots(layout: &Layout<'_>) -> Option<Reply> {
    let mut ranges = Vec::new();
    for group in layout.groups()? {
        ranges.extend(group.ranges.iter().map(|range| (range, group)));
    }
    ranges.sort_unstable_by_key(|(range, _)| *range.start());
    let ranges = ranges.into_iter().map(|(range, group)| {
        let nodes = group.nodes().filter(|&(_, is_up)| is_up).map(|(node, _)| {
            Reply::Array(vec![
                Reply::text(node.endpoint.host.as_str()),
                Reply::Integer(node.endpoint.port.into()),
                Reply::text(node.id.as_str()),
                Reply::Map(Vec::new()),
            ])
        });
        Reply::Array(bounds(range).into_iter().chain(nodes).collect())
    });
    Some(Reply::Array(ranges.collect()))
}

fn shards(layout: &Layout<'_>) -> Option<Reply> {
    Some(Reply::Array(layout.groups()?.iter().map(shard).collect()))
}

fn shard(group: &MasterGroup<'_>) -> Reply {
    let nodes = group.nodes().map(|(node, is_up)| {
        let role = if node.id == group.master.id {
            "master"
        } else {
            "replica"
        };
        let health = if is_up { "online" } else { "fail" };
        Reply::Map(vec![
            ("id", Reply::text(node.id.as_str())),
            ("port", Reply::Integer(node.endpoint.port.into())),
            ("ip", Reply::text(node.endpoint.host.as_str())),
            ("endpoint", Reply::text(node.endpoint.host.as_str())),
            ("role", Reply::text(role)),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::text(health)),
        ])
    });
    let slots = group.ranges.iter().flat_map(bounds);
    Reply::Map(vec![
        ("slots", Reply::Array(slots.collect())),
        ("nodes", Reply::Array(nodes.collect())),
    ])
}

fn bounds(range: &RangeInclusive<u16>) -> [Reply; 2] {
    [*range.start(), *range.end()].map(|slot| Reply::Integer(slot.into()))
}

fn nodes(layout: &Layout<'_>) -> Option<Reply> {
    let (mut lines, epoch) = (Vec::new(), layout.topology.epoch);
    for group in layout.groups()? {
        let master = &group.master.id;
        let ranges = group.ranges.iter();
        let ranges: Vec<String> = ranges
            .map(|range| format!("{}-{}", range.start(), range.end()))
            .collect();
        for (node, is_up) in group.nodes() {
            let (id, host, port) = (&node.id, &node.endpoint.host, node.endpoint.port);
            let myself = if node.is_self { "myself," } else { "" };
            let role = if id == master {
                format!("master - 0 0 {epoch} connected {}", ranges.join(" "))
            } else if is_up {
                format!("slave {master} 0 0 {epoch} connected")
            } else {
                format!("slave,fail {master} 0 0 {epoch} disconnected")
            };
            // There is no cluster bus, but parsers expect its port.
            lines.push(format!("{id} {host}:{port}@{port} {myself}{role}\n"));
        }
    }
    Some(Reply::Verbatim(lines.concat().into()))
}

fn info(layout: &Layout<'_>) -> Reply {
    let (state, ok, failed, size) = match layout.groups() {
        Some(groups) => ("ok", REDIS_SLOTS, 0, groups.len()),
        None => ("fail", 0, REDIS_SLOTS, 1),
    };
    let (nodes, epoch) = (layout.topology.nodes().count(), layout.topology.epoch);
    let text = format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{REDIS_SLOTS}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{failed}\r\ncluster_known_nodes:{nodes}\r\n\
         cluster_size:{size}\r\ncluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
    );
    Reply::Verbatim(text.into())
}

fn own_id(layout: &Layout<'_>) -> Option<Reply> {
    let own = layout.topology.nodes().find(|node| node.is_self)?;
    Some(Reply::text(own.id.as_str()))
}
