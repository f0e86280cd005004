//! INFO: this node's figures under Redis's field names. Many clients send it when they connect, so it
//! reads no storage and needs no quorum. A field without a true value is left out.

use bytes::Bytes;
use holdfast_net::resources;
use holdfast_policy::redis::RedisMode;

use super::{VERSION, config::eviction_policy};
use crate::{reply::Reply, session::Session};

const SECONDS_PER_DAY: u64 = 86_400;

/// The reply while it is built.
struct InfoText<'a> {
    requested: &'a [Bytes],
    text: String,
    /// Whether the current section was requested.
    is_wanted: bool,
}

/// `INFO [section ...]`. Figures about data and traffic are only for clients that may read all keys.
pub(super) async fn info(session: &mut Session, sections: &[Bytes]) -> Reply {
    let (resp, sees_all) = (session.resp.clone(), session.admission().may_read_all());
    let (node, totals) = (resp.cache.node_stats(session.database), resp.stats.totals());
    let mut info = InfoText {
        requested: sections,
        text: String::new(),
        is_wanted: false,
    };

    info.section("Server");
    info.field("redis_version", VERSION);
    info.field("redis_mode", resp.settings.mode.name());
    info.field("holdfast_version", env!("CARGO_PKG_VERSION"));
    if session.is_authenticated() {
        let uptime = resp.operations.uptime().as_secs();
        info.field("os", std::env::consts::OS);
        info.field("arch_bits", usize::BITS);
        info.field("process_id", std::process::id());
        info.field("server_time_usec", node.now.saturating_mul(1000));
        info.field("uptime_in_seconds", uptime);
        info.field("uptime_in_days", uptime / SECONDS_PER_DAY);
    }

    info.section("Clients");
    if sees_all {
        info.field("connected_clients", totals.open_connections);
        info.field("blocked_clients", 0);
    }

    info.section("Memory");
    if sees_all && info.is_wanted {
        if let Some(resident) = resources::resident_bytes() {
            info.bytes("used_memory", resident);
            info.bytes("used_memory_rss", resident);
        }
        info.bytes("maxmemory", node.memory_limit as u64);
    }
    info.field("maxmemory_policy", eviction_policy(&node));

    info.section("Persistence");
    // ioredis waits for this to be 0 before it sends commands.
    let is_loading = node.is_loading || resp.restart.is_loading();
    info.field("loading", u8::from(is_loading));
    info.field("aof_enabled", u8::from(node.is_durable));

    info.section("Stats");
    if sees_all {
        info.field("total_connections_received", totals.accepted_connections);
        info.field("total_commands_processed", totals.commands);
        info.field("expired_keys", node.expired_entries);
        info.field("evicted_keys", node.evicted_entries);
        info.field("keyspace_hits", totals.hits);
        info.field("keyspace_misses", totals.misses);
    }

    info.section("Replication");
    // Every node accepts writes, and none has Redis replicas.
    info.field("role", "master");
    info.field("connected_slaves", 0);

    info.section("Cluster");
    let is_cluster = resp.settings.mode == RedisMode::Cluster;
    info.field("cluster_enabled", u8::from(is_cluster));

    info.section("Keyspace");
    if sees_all && info.is_wanted {
        for (database, count) in resp.cache.key_counts(session.read_token(None)).await {
            let (keys, expires) = (count.keys, count.expiring);
            let ttl = count.mean_expiry_ms.saturating_sub(node.now);
            info.field(
                &format!("db{}", database.number()),
                format!("keys={keys},expires={expires},avg_ttl={ttl}"),
            );
        }
    }
    Reply::Verbatim(info.text.into())
}

impl InfoText<'_> {
    fn section(&mut self, title: &str) {
        let names = [title, "default", "all", "everything"];
        let selects = |word: &Bytes| {
            let mut names = names.iter();
            names.any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
        };
        self.is_wanted = self.requested.is_empty() || self.requested.iter().any(selects);
        if self.is_wanted {
            let separator = if self.text.is_empty() { "" } else { "\r\n" };
            self.text.extend([separator, "# ", title, "\r\n"]);
        }
    }

    fn field(&mut self, name: &str, value: impl ToString) {
        if self.is_wanted {
            let value = value.to_string();
            self.text.extend([name, ":", value.as_str(), "\r\n"]);
        }
    }

    /// Adds a size, and its `_human` form.
    fn bytes(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        let (shift, unit) = if bytes >> 30 > 0 {
            (30, 'G')
        } else {
            (20, 'M')
        };
        let scaled = bytes as f64 / (1_u64 << shift) as f64;
        self.field(&format!("{name}_human"), format!("{scaled:.2}{unit}"));
    }
}
