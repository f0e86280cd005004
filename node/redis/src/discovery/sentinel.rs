//! SENTINEL: every node is a sentinel, the named node is the master under any name, and the others are
//! its replicas. A field without a true value is left out.

use bytes::Bytes;
use holdfast_policy::redis::RedisMode;

use super::{AdvertisedNode, Topology, clients};
use crate::{
    reply::{CommandError, Reply},
    session::Session,
    table,
};

const SUBCOMMANDS: &[&str] = &[
    "GET-MASTER-ADDR-BY-NAME",
    "HELP",
    "MASTER",
    "MASTERS",
    "REPLICAS",
    "SENTINELS",
    "SLAVES",
];

type Fields = Vec<(&'static str, Reply)>;

/// Runs `SENTINEL subcommand [name]`.
///
/// Without a master, each reply has the form that makes its clients ask the next sentinel: redis-py
/// and Jedis would fail on an error, and node-redis would stay after anything else.
pub(crate) async fn answer(
    session: &mut Session,
    subcommand: &[u8],
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    // It sends SENTINEL MASTERS to every server, and takes one that answers for a sentinel without data.
    if session.library.0.starts_with(b"SE.Redis") {
        return Err(CommandError::Message(
            "ERR unknown command 'SENTINEL': StackExchange.Redis needs a separate Sentinel port; set `redis.mode: cluster` instead",
        ));
    }
    let discovery = session.resp.discovery.clone();
    let upper = subcommand.to_ascii_uppercase();
    match (upper.as_slice(), arguments) {
        (b"HELP", []) => Ok(Reply::help("SENTINEL", SUBCOMMANDS)),
        (b"MASTERS", []) => {
            let topology = discovery.topology(session).await;
            let names = discovery.state.lock().master_names(&discovery.master_names);
            let masters = names.iter().filter_map(|name| master(&topology, name));
            Ok(Reply::Array(masters.collect()))
        }
        (
            b"GET-MASTER-ADDR-BY-NAME" | b"MASTER" | b"REPLICAS" | b"SLAVES" | b"SENTINELS",
            [name],
        ) => {
            let name = String::from_utf8_lossy(name);
            discovery.note_master_name(&name);
            let topology = discovery.topology(session).await;
            match upper.as_slice() {
                b"GET-MASTER-ADDR-BY-NAME" => Ok(address(&topology)),
                b"MASTER" => master(&topology, &name).ok_or(CommandError::Message(
                    "MASTERDOWN this node knows no node that serves clients; ask another node",
                )),
                b"SENTINELS" => Ok(sentinels(&topology)),
                _ => Ok(replicas(&topology)),
            }
        }
        _ => Err(table::bad_subcommand("SENTINEL", subcommand, SUBCOMMANDS)),
    }
}

/// Runs ROLE. A Sentinel client checks that a node has the role that it was listed with. To any other
/// client, every node is a master.
pub(crate) fn role(session: &mut Session) -> Reply {
    let discovery = session.resp.discovery.clone();
    if discovery.mode == RedisMode::Standalone && session.is_authenticated() {
        let opened = discovery.now().saturating_sub(session.age());
        let state = discovery.state.lock();
        // This node is not among its peers.
        let named = state.naming.named.and_then(|id| state.peers.get(&id));
        if let Some(master) = named.and_then(|peer| peer.report.as_ref())
            && state
                .askers
                .may_have_sent(clients::address(session), opened)
        {
            return Reply::Array(vec![
                Reply::text("slave"),
                Reply::text(master.host.as_str()),
                Reply::Integer(master.port.into()),
                Reply::text("connected"),
                Reply::Integer(0),
            ]);
        }
    }
    let replicas = Reply::Array(Vec::new());
    Reply::Array(vec![Reply::text("master"), Reply::Integer(0), replicas])
}

fn address(topology: &Topology) -> Reply {
    topology.master.as_ref().map_or(Reply::NullArray, |node| {
        let host = Reply::text(node.endpoint.host.as_str());
        Reply::Array(vec![host, number(node.endpoint.port)])
    })
}

fn master(topology: &Topology, name: &str) -> Option<Reply> {
    let mut fields = describe(topology.master.as_ref()?, name, "master");
    let others = topology.others.len();
    fields.extend([
        ("role-reported", Reply::text("master")),
        ("config-epoch", number(topology.epoch)),
        ("num-slaves", number(others)),
        ("num-other-sentinels", number(others)),
        ("quorum", number(topology.nodes().count() / 2 + 1)),
    ]);
    Some(Reply::Map(fields))
}

fn replicas(topology: &Topology) -> Reply {
    let Some(master) = &topology.master else {
        return Reply::Array(Vec::new());
    };
    let replicas = topology.others.iter().map(|node| {
        let name = format!("{}:{}", node.endpoint.host, node.endpoint.port);
        let link = if node.is_up { "ok" } else { "err" };
        let mut fields = describe(node, &name, "slave");
        fields.extend([
            ("role-reported", Reply::text("slave")),
            ("master-link-status", Reply::text(link)),
            ("master-host", Reply::text(master.endpoint.host.as_str())),
            ("master-port", number(master.endpoint.port)),
        ]);
        Reply::Map(fields)
    });
    Reply::Array(replicas.collect())
}

fn sentinels(topology: &Topology) -> Reply {
    let others = topology.nodes().filter(|node| !node.is_self);
    let sentinels = others.map(|node| Reply::Map(describe(node, &node.id, "sentinel")));
    Reply::Array(sentinels.collect())
}

/// Returns the fields that every kind of instance has.
fn describe(node: &AdvertisedNode, name: &str, kind: &str) -> Fields {
    let flags = if node.is_up {
        kind.to_owned()
    } else {
        format!("s_down,{kind},disconnected")
    };
    vec![
        ("name", Reply::text(name)),
        ("ip", Reply::text(node.endpoint.host.as_str())),
        ("port", number(node.endpoint.port)),
        ("runid", Reply::text(node.id.as_str())),
        ("flags", Reply::text(flags)),
    ]
}

/// Sentinel sends numbers as strings.
fn number(value: impl ToString) -> Reply {
    Reply::text(value.to_string())
}
