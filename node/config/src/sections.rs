//! Assembles a `Config`, and parses the node's own sections: identity, listeners and resources.

use std::{
    collections::HashMap,
    net::SocketAddr,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use holdfast_policy::redis::RedisIdentity;
use holdfast_proto::{SlotRule, input::expand_home, limits::VALUE_BYTES_MAX};
use holdfast_raft::Autopilot;
use holdfast_request::{Logged, Logging, auth::Access};

use crate::{
    Advertise, Cluster, Config, Drain, Engine, Listen, Node, Places, Reads, Role, Security,
    Storage, access,
    address::{Address, collide},
    doors,
    error::{ConfigError, Place, Problems},
    failover,
    feature_level::max_feature_level,
    fields::{EXPECT_MAX, Fields, Located, SIZE_MAX, SectionKeys, WAIT_MAX, check_name},
    layers::Environment,
    limits, memory, placement, policies, proxies, redis, secrets, service, shown, tls,
    tree::{Tree, Value},
    upstreams,
};

pub(crate) const TOP: SectionKeys = SectionKeys::new(&[
    "version",
    "node",
    "listen",
    "advertise",
    "cluster",
    "secrets",
    "upstreams",
    "proxies",
    "policy_defaults",
    "policies",
    "storage",
    "memory",
    "reads",
    "failover",
    "redis",
    "security",
    "tls",
    "auth",
    "drain",
    "doors",
    "limits",
    "logging",
]);
pub(crate) const NODE: SectionKeys =
    SectionKeys::new(&["name", "region", "zone", "role", "data_dir"]);
pub(crate) const LISTEN: SectionKeys = SectionKeys::new(&["client", "peer", "admin", "resp"]);
pub(crate) const ADVERTISE: SectionKeys = SectionKeys::new(&["client", "peer", "resp"]);
pub(crate) const CLUSTER: SectionKeys = SectionKeys::new(&[
    "expect",
    "discover",
    "shards",
    "slot_rule",
    "replicas",
    "region_copies",
    "move_rate",
    "max_feature_level",
    "leader_regions",
    "autopilot",
]);
pub(crate) const AUTOPILOT: SectionKeys = SectionKeys::new(&["promote", "replace_dead_after"]);
pub(crate) const STORAGE: SectionKeys =
    SectionKeys::new(&["engine", "max_bytes", "log_keep_entries", "log_keep_bytes"]);
pub(crate) const READS: SectionKeys = SectionKeys::new(&["session_wait"]);
pub(crate) const SECURITY: SectionKeys = SectionKeys::new(&["insecure", "allowed_hosts"]);
pub(crate) const DRAIN: SectionKeys = SectionKeys::new(&["endpoints_lag"]);
pub(crate) const LOGGING: SectionKeys = SectionKeys::new(&["requests", "slow", "redact_keys"]);

const SHARDS_MAX: u64 = 256;
/// A restarting node must not be taken for dead.
const DEAD_AFTER: RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(30 * 86_400);
const LOG_KEEP_ENTRIES_DEFAULT: u64 = 100_000;
const LOG_KEEP_BYTES_DEFAULT: u64 = 512 << 20;
/// Less would not hold a log or a snapshot.
const STORAGE_BYTES_MIN: u64 = 16 << 20;
/// One log entry may be as large as the largest value.
const LOG_KEEP_BYTES_MIN: u64 = VALUE_BYTES_MAX as u64;
/// A supervisor would stop waiting for the node before a longer lag ends.
const ENDPOINTS_LAG_MAX: Duration = Duration::from_secs(300);
const SESSION_WAIT_DEFAULT: Duration = Duration::from_millis(100);

pub(crate) fn read(
    tree: Tree,
    environment: &Environment,
    is_development: bool,
) -> Result<Config, ConfigError> {
    let problems = Problems::default();
    let shown = shown::shown(&tree);
    let mut top = Fields::open("", without_anchors(tree), &TOP, &problems);
    check_version(&mut top);
    let node_fields = top.section("node", &NODE);
    let has_name = node_fields.has("name");
    let (mut node, name_place, data_dir_place, role_place) = node(node_fields);
    service::check_data_dir(&mut node, &data_dir_place, environment, &problems);
    let security = security(top.section("security", &SECURITY));
    let secrets = secrets::secrets(top.take("secrets"), environment, &problems);
    // An invalid section still counts as present, so that it causes only one error.
    let has_auth = top.has("auth");
    if let Some(place) = top.place_if_empty("auth") {
        let reason = "`auth` is empty: add `clients` or `public`, or remove the section to disable authentication";
        problems.add(&place, reason);
    }
    let auth = top.section("auth", &access::AUTH);
    let access = if has_auth {
        access::auth(auth, &secrets)
    } else {
        Access::default()
    };
    let tls_fields = top.section("tls", &tls::TLS);
    let is_closed = [
        tls_fields.has("client") && has_auth,
        tls_fields.has("peer"),
        tls_fields.has("admin"),
    ];
    let (tls, tls_files) = tls::tls(tls_fields);
    let (listen, listen_places) = listen(top.section("listen", &LISTEN), &security, is_closed);
    let (advertise, advertise_resp) = advertise(
        top.section("advertise", &ADVERTISE),
        &listen,
        &listen_places,
    );
    let mut cluster_fields = top.section("cluster", &CLUSTER);
    let cluster = cluster(&mut cluster_fields);
    if node.role == Role::Learner && cluster.discover.is_empty() {
        problems.add(&role_place, "`node.role: learner` needs `cluster.discover`: a learner can only join an existing cluster");
    }
    let (storage, engine) = storage(top.section("storage", &STORAGE));
    let placement = placement::placement(
        &mut cluster_fields,
        &cluster,
        storage.engine,
        is_development,
    );
    let (max_feature_level, level_file) = max_feature_level(&mut cluster_fields);
    if !has_name {
        node.name = default_name(&node.data_dir, storage.engine, &name_place, &problems);
    }
    let declared = upstreams::upstreams(top.take("upstreams"), &node.region, &secrets, &problems);
    let logging = logging(top.section("logging", &LOGGING));
    let may_be_public = security.insecure || is_closed[0];
    let proxies = proxies::proxies(
        top.take("proxies"),
        &listen,
        may_be_public,
        &access,
        &declared,
        &problems,
    );
    let defaults = top.section("policy_defaults", &policies::POLICY_DEFAULTS);
    let mut policies = policies::policies(
        top.list("policies"),
        defaults,
        logging.redact_keys,
        &declared,
        &proxies,
        &problems,
    );
    policies.node.proxies = proxies.into_iter().map(Arc::new).collect();
    let memory = memory::memory(top.section("memory", &memory::MEMORY));
    policies.node.per_node_upstreams = declared.per_node();
    policies.node.retry_after = declared.retry_after();
    policies.node.failover =
        failover::failover(top.section("failover", &failover::FAILOVER), memory.limit);
    let (redis, master_names) = redis::redis(top.section("redis", &redis::REDIS));
    policies.node.redis = redis;
    let redis_identity = RedisIdentity {
        advertise: advertise_resp.map(|address| (address.host, address.port)),
        master_names,
    };
    let reads = Reads {
        session_wait: top
            .section("reads", &READS)
            .duration("session_wait", Duration::ZERO..=WAIT_MAX)
            .unwrap_or(SESSION_WAIT_DEFAULT),
    };
    let drain = Drain {
        endpoints_lag: top
            .section("drain", &DRAIN)
            .duration("endpoints_lag", Duration::ZERO..=ENDPOINTS_LAG_MAX)
            .unwrap_or_default(),
    };
    let cachish = doors::doors(top.section("doors", &doors::DOORS));
    policies.node.cachish_keys = cachish.items.values().cloned().collect();
    let (limits, sets_max_connections) = limits::limits(top.section("limits", &limits::LIMITS));
    problems.finish()?;
    let [client, peer, admin] = listen_places;
    Ok(Config {
        node,
        listen,
        advertise,
        cluster,
        placement,
        max_feature_level,
        redis_identity,
        detours: HashMap::new(),
        files: secrets
            .files
            .iter()
            .chain(declared.files())
            .chain(&tls_files)
            .chain(&level_file)
            .cloned()
            .collect(),
        secrets: Arc::new(secrets.known),
        upstreams: declared.into_upstreams(),
        policies,
        storage,
        memory,
        reads,
        security,
        tls,
        access: Arc::new(access),
        logging,
        drain,
        cachish,
        limits,
        sets_max_connections,
        places: Places {
            name: name_place,
            data_dir: data_dir_place,
            engine,
            client,
            peer,
            admin,
        },
        shown,
    })
}

/// Accepts `version: 2`, which has no effect but keeps a file safe for a rollback to 0.1.4.
fn check_version(top: &mut Fields<'_>) {
    let Some(tree) = top.take("version") else {
        return;
    };
    let reason = match tree.value {
        Value::Integer(2) => return,
        Value::Integer(1) => {
            "1 is no longer supported: write `version: 2` while the nodes still run 0.1.4, \
            whose `check-config` lists what that changes, and then upgrade"
                .to_owned()
        }
        Value::Integer(number @ 3..) => {
            format!("{number} is unknown to this release: upgrade holdfastd, or write `version: 2`")
        }
        _ => "must be 2, without quotes or a decimal point: write `version: 2`".to_owned(),
    };
    top.report(&tree.place, "version", &reason);
}

/// Removes the top-level `x-…` keys, which hold YAML anchors as in Compose files.
fn without_anchors(mut tree: Tree) -> Tree {
    if let Value::Map(entries) = &mut tree.value {
        entries.retain(|(key, _)| !key.name.starts_with("x-"));
    }
    tree
}

fn named(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned())
}

fn node(mut fields: Fields<'_>) -> (Node, Place, Place, Place) {
    let role_place = fields.place_of("role");
    let name = fields.parsed("name", named).unwrap_or_else(|| Located {
        value: String::new(),
        place: Place::Default("node.name"),
    });
    let place = |text: &str| {
        if text.is_empty() {
            Ok(String::new())
        } else {
            named(text)
        }
    };
    let region = fields.parsed("region", place);
    let zone = fields.parsed("zone", place);
    let roles = [("voter", Role::Voter), ("learner", Role::Learner)];
    let role = fields.choice("role", &roles);
    let path = |text: &str| {
        if text.is_empty() {
            Err("the path is empty")
        } else {
            Ok(expand_home(Path::new(text)))
        }
    };
    let default = || Located {
        value: PathBuf::from("./holdfast-data"),
        place: Place::Default("node.data_dir"),
    };
    let data_dir = fields.parsed("data_dir", path).unwrap_or_else(default);
    let node = Node {
        name: name.value,
        region: region.map(|set| set.value).unwrap_or_default(),
        zone: zone.map(|set| set.value).unwrap_or_default(),
        role: role.unwrap_or(Role::Voter),
        data_dir: data_dir.value,
    };
    (node, name.place, data_dir.place, role_place)
}

/// Returns the name in the data directory, or else the host name, which changes whenever a
/// container is recreated.
fn default_name(data_dir: &Path, engine: Engine, place: &Place, problems: &Problems) -> String {
    if engine == Engine::Rocksdb
        && let Some(name) = holdfast_raft::stored_node_name(data_dir)
    {
        return name;
    }
    let name = hostname::get()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    if let Err(reason) = check_name(&name) {
        problems.add(
            place,
            format!("cannot use the host name as the node name: {reason}; set `node.name`"),
        );
    }
    name
}

fn security(mut fields: Fields<'_>) -> Security {
    let hosts = fields.texts("allowed_hosts");
    for Located { value, place } in &hosts {
        let name = value.strip_prefix("*.").unwrap_or(value);
        let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        if name.is_empty() || name.starts_with('.') || !name.bytes().all(is_of_name) {
            let reason = format!(
                "`security.allowed_hosts`: `{value}` is not a host name; write it like `cache.example.com` or `*.example.com`, without a scheme or a port"
            );
            fields.problems.add(place, reason);
        }
    }
    Security {
        insecure: fields.boolean("insecure").unwrap_or(false),
        allowed_hosts: hosts.into_iter().map(|host| host.value).collect(),
    }
}

fn logging(mut fields: Fields<'_>) -> Logging {
    let default = Logging::default();
    let levels = [
        ("errors", Logged::Errors),
        ("on", Logged::On),
        ("off", Logged::Off),
    ];
    let requests = match fields.switch("requests") {
        Some(on) => {
            fields.take("requests");
            if on { Logged::On } else { Logged::Off }
        }
        None => fields
            .choice("requests", &levels)
            .unwrap_or(default.requests),
    };
    Logging {
        requests,
        slow: fields
            .duration("slow", Duration::ZERO..=WAIT_MAX)
            .unwrap_or(default.slow),
        redact_keys: fields.boolean("redact_keys").unwrap_or(default.redact_keys),
    }
}

/// Parses `listen`. `is_closed` says whether each of the three listeners is secured.
fn listen(
    mut fields: Fields<'_>,
    security: &Security,
    is_closed: [bool; 3],
) -> (Listen, [Place; 3]) {
    let has_resp = fields.has("resp");
    let mut one = |key: &str, name: &'static str, port: u16, is_closed: bool| {
        let parse = |text: &str| {
            let example = format!(
                "`{text}` is not an IP address and a port: write it like `127.0.0.1:{port}` or `\"[::1]:{port}\"`"
            );
            text.parse::<SocketAddr>().map_err(|_| example)
        };
        let default = || Located {
            value: SocketAddr::from(([127, 0, 0, 1], port)),
            place: Place::Default(name),
        };
        let set = fields.parsed(key, parse).unwrap_or_else(default);
        if !set.value.ip().to_canonical().is_loopback() && !security.insecure && !is_closed {
            let needs = match key {
                "client" | "resp" => "`tls.client` and `auth`".to_owned(),
                _ => format!("`tls.{key}`"),
            };
            let reason = format!(
                "`{name}` {} is not on loopback, which needs {needs}; to run without this protection, set `security: {{insecure: true}}`",
                set.value
            );
            fields.problems.add(&set.place, reason);
        }
        set
    };
    let [client, peer, admin] = is_closed;
    let resp = has_resp.then(|| one("resp", "listen.resp", 6379, client));
    let client = one("client", "listen.client", 7400, client);
    let peer = one("peer", "listen.peer", 7401, peer);
    let admin = one("admin", "listen.admin", 7402, admin);
    for (later, earlier, names) in [
        (&peer, &client, "`listen.peer` and `listen.client`"),
        (&admin, &client, "`listen.admin` and `listen.client`"),
        (&admin, &peer, "`listen.admin` and `listen.peer`"),
    ] {
        if collide(later.value, earlier.value) {
            // A default collides only because of what was set.
            let place = if later.is_default() {
                &earlier.place
            } else {
                &later.place
            };
            let reason = format!("{names} have the same port {}", later.value.port());
            fields.problems.add(place, reason);
        }
    }
    for (name, other) in [("client", &client), ("peer", &peer), ("admin", &admin)] {
        if let Some(resp) = resp
            .as_ref()
            .filter(|resp| collide(resp.value, other.value))
        {
            let reason = format!(
                "`listen.resp` and `listen.{name}` have the same port {}",
                resp.value.port()
            );
            fields.problems.add(&resp.place, reason);
        }
    }
    let listen = Listen {
        resp: resp.map(|resp| resp.value),
        client: client.value,
        peer: peer.value,
        admin: admin.value,
    };
    (listen, [client.place, peer.place, admin.place])
}

/// Returns the section, and `advertise.resp` if it is set.
fn advertise(
    mut fields: Fields<'_>,
    listen: &Listen,
    places: &[Place; 3],
) -> (Advertise, Option<Address>) {
    let resp = fields.parsed("resp", reachable).map(|set| set.value);
    let mut one = |key: &str, listen: SocketAddr, listen_place: &Place| {
        let had = fields.has(key);
        let set = fields.parsed(key, reachable);
        if !had && listen.ip().is_unspecified() {
            let reason = format!(
                "`listen.{key}` {listen} is a wildcard: set `advertise.{key}` to an address at which this node can be reached"
            );
            fields.problems.add(listen_place, reason);
        }
        set.map_or_else(|| Address::from(listen), |set| set.value)
    };
    let advertise = Advertise {
        client: one("client", listen.client, &places[0]),
        peer: one("peer", listen.peer, &places[1]),
    };
    (advertise, resp)
}

fn reachable(text: &str) -> Result<Address, String> {
    let address: Address = text.parse()?;
    if matches!(address.host.as_str(), "0.0.0.0" | "::") {
        return Err(format!(
            "`{text}` is a wildcard address; advertise an address at which this node can be reached"
        ));
    }
    Ok(address)
}

fn cluster(fields: &mut Fields<'_>) -> Cluster {
    let had_expect = fields.has("expect");
    let expect = fields.integer("expect", 1..=EXPECT_MAX);
    let discover_place = fields.place_of("discover");
    let items = fields.texts("discover");
    let asked = !items.is_empty();
    let discover = each_once("discover", items, fields.problems, str::parse::<Address>);
    match (&expect, asked) {
        (None, true) if !had_expect => {
            let reason = "`cluster.discover` needs `cluster.expect`, the number of nodes that form the cluster";
            fields.problems.add(&discover_place, reason);
        }
        (Some(expect), false) if expect.value > 1 => {
            let reason = format!(
                "`cluster.expect` {} needs `cluster.discover`, the peer addresses of the other nodes",
                expect.value
            );
            fields.problems.add(&expect.place, reason);
        }
        _ => {}
    }
    let had_shards = fields.has("shards");
    let shards: Option<u16> = fields.count("shards", SHARDS_MAX);
    let slot_rules = SlotRule::ALL.iter().map(|&rule| (rule.name(), rule));
    let slot_rule = fields.located_choice("slot_rule", &slot_rules.collect::<Vec<_>>());
    // An invalid shard count has been reported already.
    if let Some(rule) = &slot_rule
        && (shards.is_some() || !had_shards)
        && let Err(why) = rule.value.check_shards(shards.unwrap_or(1).into())
    {
        let reason = format!("{why}; raise `cluster.shards`");
        fields.problems.add(&rule.place, reason);
    }
    let shards = shards.unwrap_or(1);
    let slot_rule = slot_rule.map(|rule| rule.value).unwrap_or_default();
    let regions = fields.texts("leader_regions");
    let leader_regions = each_once("leader_regions", regions, fields.problems, named);
    let autopilot = autopilot(fields.section("autopilot", &AUTOPILOT));
    Cluster {
        expect: expect.map_or(1, |set| set.value),
        discover,
        leader_regions,
        autopilot,
        shards,
        slot_rule,
    }
}

fn autopilot(mut fields: Fields<'_>) -> Autopilot {
    let default = Autopilot::default();
    let replaces_dead_after = if fields.take_off("replace_dead_after") {
        None
    } else {
        fields.duration("replace_dead_after", DEAD_AFTER)
    };
    Autopilot {
        promotes: fields.boolean("promote").unwrap_or(default.promotes),
        replaces_dead_after,
    }
}

/// Parses a list in `cluster`, rejecting duplicates.
fn each_once<T: PartialEq>(
    key: &str,
    items: Vec<Located<String>>,
    problems: &Problems,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Vec<T> {
    let mut found = Vec::new();
    for Located { value, place } in items {
        let reason = match parse(&value) {
            Ok(item) if !found.contains(&item) => {
                found.push(item);
                continue;
            }
            Ok(_) => format!("`cluster.{key}` lists `{value}` twice"),
            Err(reason) => format!("`cluster.{key}`: {reason}"),
        };
        problems.add(&place, reason);
    }
    found
}

fn storage(mut fields: Fields<'_>) -> (Storage, Place) {
    let engines = [("rocksdb", Engine::Rocksdb), ("memory", Engine::Memory)];
    let default = Located::new(Engine::Rocksdb, Place::Default("storage.engine"));
    let engine = fields.located_choice("engine", &engines).unwrap_or(default);
    let storage = Storage {
        engine: engine.value,
        max_bytes: fields.size("max_bytes", STORAGE_BYTES_MIN..=SIZE_MAX),
        log_keep_entries: fields
            .count("log_keep_entries", u64::MAX)
            .unwrap_or(LOG_KEEP_ENTRIES_DEFAULT),
        log_keep_bytes: fields
            .size("log_keep_bytes", LOG_KEEP_BYTES_MIN..=SIZE_MAX)
            .unwrap_or(LOG_KEEP_BYTES_DEFAULT),
    };
    (storage, engine.place)
}
