//! CLUSTER, with `redis.mode: cluster`: one shard with all slots on the named node, and the other nodes
//! as its replicas. These slots are Redis's, whatever the cluster's slot rule.

use bytes::Bytes;
use holdfast_proto::{REDIS_SLOTS, Slot};

use super::{Node, Topology};
use crate::{
    api::resp::{
        reply::{CommandError, Reply},
        session::Session,
        table,
    },
    policy::redis::RedisMode,
};

const LAST_SLOT: i64 = REDIS_SLOTS as i64 - 1;
const SUBCOMMANDS: &[&str] = &[
    "HELP", "INFO", "KEYSLOT", "MYID", "NODES", "SHARDS", "SLOTS",
];

/// Fails unless the node is in cluster mode.
pub(in crate::api::resp) fn require_mode(session: &Session) -> Result<(), CommandError> {
    match session.resp.settings.mode {
        RedisMode::Cluster => Ok(()),
        RedisMode::Standalone => Err(CommandError::Message(
            "ERR This instance has cluster support disabled",
        )),
    }
}

/// Runs `CLUSTER subcommand [argument]`.
pub(in crate::api::resp) async fn answer(
    session: &mut Session,
    subcommand: &[u8],
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    require_mode(session)?;
    session.require_authentication()?;
    let upper = subcommand.to_ascii_uppercase();
    let format: fn(&Topology) -> Option<Reply> = match (upper.as_slice(), arguments) {
        (b"KEYSLOT", [key]) => return Ok(Reply::Integer(Slot::of_redis_name(key).0.into())),
        (b"HELP", []) => return Ok(Reply::help("CLUSTER", SUBCOMMANDS)),
        (b"SLOTS", []) => slots,
        (b"SHARDS", []) => shards,
        (b"NODES", []) => nodes,
        (b"INFO", []) => |topology| Some(info(topology)),
        (b"MYID", []) => own_id,
        _ => return Err(table::bad_subcommand("CLUSTER", subcommand, SUBCOMMANDS)),
    };
    let discovery = session.resp.discovery.clone();
    // After an error, clients ask another node. An empty map would replace the one that they have.
    format(&discovery.topology(session).await).ok_or(CommandError::Message(
        "CLUSTERDOWN this node knows no node that serves clients; ask another node",
    ))
}

fn slots(topology: &Topology) -> Option<Reply> {
    topology.master.as_ref()?;
    let mut range = vec![Reply::Integer(0), Reply::Integer(LAST_SLOT)];
    range.extend(topology.nodes().filter(|node| node.is_up).map(|node| {
        Reply::Array(vec![
            Reply::text(node.endpoint.host.as_str()),
            Reply::Integer(node.endpoint.port.into()),
            Reply::text(node.id.as_str()),
            Reply::Map(Vec::new()),
        ])
    }));
    Some(Reply::Array(vec![Reply::Array(range)]))
}

fn shards(topology: &Topology) -> Option<Reply> {
    let master = topology.master.as_ref()?;
    let nodes = topology.nodes().map(|node| {
        let role = if node.id == master.id {
            "master"
        } else {
            "replica"
        };
        let health = if node.is_up { "online" } else { "fail" };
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
    let range = vec![Reply::Integer(0), Reply::Integer(LAST_SLOT)];
    Some(Reply::Array(vec![Reply::Map(vec![
        ("slots", Reply::Array(range)),
        ("nodes", Reply::Array(nodes.collect())),
    ])]))
}

fn nodes(topology: &Topology) -> Option<Reply> {
    let (master, epoch) = (topology.master.as_ref()?, topology.epoch);
    let line = |node: &Node| {
        let (id, host, port) = (&node.id, &node.endpoint.host, node.endpoint.port);
        let myself = if node.is_self { "myself," } else { "" };
        let role = if node.id == master.id {
            format!("master - 0 0 {epoch} connected 0-{LAST_SLOT}")
        } else if node.is_up {
            format!("slave {} 0 0 {epoch} connected", master.id)
        } else {
            format!("slave,fail {} 0 0 {epoch} disconnected", master.id)
        };
        // There is no cluster bus, but parsers expect its port.
        format!("{id} {host}:{port}@{port} {myself}{role}\n")
    };
    let text: String = topology.nodes().map(line).collect();
    Some(Reply::Verbatim(text.into()))
}

fn info(topology: &Topology) -> Reply {
    let (state, ok, failed) = match topology.master {
        Some(_) => ("ok", REDIS_SLOTS, 0),
        None => ("fail", 0, REDIS_SLOTS),
    };
    let (nodes, epoch) = (topology.nodes().count(), topology.epoch);
    let text = format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{REDIS_SLOTS}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{failed}\r\ncluster_known_nodes:{nodes}\r\n\
         cluster_size:1\r\ncluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
    );
    Reply::Verbatim(text.into())
}

fn own_id(topology: &Topology) -> Option<Reply> {
    let own = topology.nodes().find(|node| node.is_self)?;
    Some(Reply::text(own.id.as_str()))
}
