//! The supported commands. This table drives dispatch, queueing in MULTI, and COMMAND.

use bytes::Bytes;

use crate::reply::{CommandError, Reply};

/// How much of its input the error for an unknown command repeats.
const QUOTED_BYTES: usize = 128;

#[derive(Debug)]
pub(crate) struct Spec {
    /// In upper case.
    pub(crate) name: &'static str,
    /// The number of words, including the name. A negative number is a minimum.
    pub(crate) arity: i64,
    pub(crate) kind: Kind,
    pub(crate) keys: KeyPositions,
}

/// The module that runs a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A plan that only reads.
    Read,
    /// A plan that may write.
    Write,
    Keyspace,
    Server,
    Script,
    Connection,
    Transaction,
}

/// The words that are keys. A negative `last` counts from the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyPositions {
    pub(crate) first: i64,
    pub(crate) last: i64,
    pub(crate) step: i64,
}

pub(crate) const NO_KEYS: KeyPositions = positions(0, 0, 0);
const ONE_KEY: KeyPositions = positions(1, 1, 1);
const TWO_KEYS: KeyPositions = positions(1, 2, 1);
const ALL_KEYS: KeyPositions = positions(1, -1, 1);
const KEY_VALUE_PAIRS: KeyPositions = positions(1, -1, 2);

/// Lookup is linear, so the most frequent commands come first.
pub(crate) static COMMANDS: &[Spec] = &[
    spec("GET", 2, Kind::Read, ONE_KEY),
    spec("SET", -3, Kind::Write, ONE_KEY),
    spec("INCR", 2, Kind::Write, ONE_KEY),
    spec("DEL", -2, Kind::Write, ALL_KEYS),
    spec("MGET", -2, Kind::Read, ALL_KEYS),
    spec("MSET", -3, Kind::Write, KEY_VALUE_PAIRS),
    spec("EXISTS", -2, Kind::Read, ALL_KEYS),
    spec("EXPIRE", -3, Kind::Write, ONE_KEY),
    spec("SETEX", 4, Kind::Write, ONE_KEY),
    spec("APPEND", 3, Kind::Write, ONE_KEY),
    spec("DECR", 2, Kind::Write, ONE_KEY),
    spec("DECRBY", 3, Kind::Write, ONE_KEY),
    spec("GETDEL", 2, Kind::Write, ONE_KEY),
    spec("GETEX", -2, Kind::Write, ONE_KEY),
    spec("GETRANGE", 4, Kind::Read, ONE_KEY),
    spec("GETSET", 3, Kind::Write, ONE_KEY),
    spec("INCRBY", 3, Kind::Write, ONE_KEY),
    spec("INCRBYFLOAT", 3, Kind::Write, ONE_KEY),
    spec("LCS", -3, Kind::Read, TWO_KEYS),
    spec("MSETNX", -3, Kind::Write, KEY_VALUE_PAIRS),
    spec("PSETEX", 4, Kind::Write, ONE_KEY),
    spec("SETNX", 3, Kind::Write, ONE_KEY),
    spec("SETRANGE", 4, Kind::Write, ONE_KEY),
    spec("STRLEN", 2, Kind::Read, ONE_KEY),
    spec("SUBSTR", 4, Kind::Read, ONE_KEY),
    spec("HDEL", -3, Kind::Write, ONE_KEY),
    spec("HEXISTS", 3, Kind::Read, ONE_KEY),
    spec("HGET", 3, Kind::Read, ONE_KEY),
    spec("HGETALL", 2, Kind::Read, ONE_KEY),
    spec("HINCRBY", 4, Kind::Write, ONE_KEY),
    spec("HINCRBYFLOAT", 4, Kind::Write, ONE_KEY),
    spec("HKEYS", 2, Kind::Read, ONE_KEY),
    spec("HLEN", 2, Kind::Read, ONE_KEY),
    spec("HMGET", -3, Kind::Read, ONE_KEY),
    spec("HMSET", -4, Kind::Write, ONE_KEY),
    spec("HRANDFIELD", -2, Kind::Read, ONE_KEY),
    spec("HSCAN", -3, Kind::Read, ONE_KEY),
    spec("HSET", -4, Kind::Write, ONE_KEY),
    spec("HSETNX", 4, Kind::Write, ONE_KEY),
    spec("HSTRLEN", 3, Kind::Read, ONE_KEY),
    spec("HVALS", 2, Kind::Read, ONE_KEY),
    spec("COPY", -3, Kind::Write, TWO_KEYS),
    spec("EXPIREAT", -3, Kind::Write, ONE_KEY),
    spec("EXPIRETIME", 2, Kind::Read, ONE_KEY),
    spec("MOVE", 3, Kind::Write, ONE_KEY),
    spec("OBJECT", -2, Kind::Read, positions(2, 2, 1)),
    spec("PERSIST", 2, Kind::Write, ONE_KEY),
    spec("PEXPIRE", -3, Kind::Write, ONE_KEY),
    spec("PEXPIREAT", -3, Kind::Write, ONE_KEY),
    spec("PEXPIRETIME", 2, Kind::Read, ONE_KEY),
    spec("PTTL", 2, Kind::Read, ONE_KEY),
    spec("RENAME", 3, Kind::Write, TWO_KEYS),
    spec("RENAMENX", 3, Kind::Write, TWO_KEYS),
    spec("TOUCH", -2, Kind::Read, ALL_KEYS),
    spec("TTL", 2, Kind::Read, ONE_KEY),
    spec("TYPE", 2, Kind::Read, ONE_KEY),
    spec("UNLINK", -2, Kind::Write, ALL_KEYS),
    spec("DISCARD", 1, Kind::Transaction, NO_KEYS),
    spec("EXEC", 1, Kind::Transaction, NO_KEYS),
    spec("MULTI", 1, Kind::Transaction, NO_KEYS),
    spec("RESET", 1, Kind::Transaction, NO_KEYS),
    spec("UNWATCH", 1, Kind::Transaction, NO_KEYS),
    spec("WATCH", -2, Kind::Transaction, ALL_KEYS),
    spec("EVAL", -3, Kind::Script, NO_KEYS),
    spec("EVAL_RO", -3, Kind::Script, NO_KEYS),
    spec("EVALSHA", -3, Kind::Script, NO_KEYS),
    spec("EVALSHA_RO", -3, Kind::Script, NO_KEYS),
    spec("SCRIPT", -2, Kind::Script, NO_KEYS),
    spec("DBSIZE", 1, Kind::Keyspace, NO_KEYS),
    spec("FLUSHALL", -1, Kind::Keyspace, NO_KEYS),
    spec("FLUSHDB", -1, Kind::Keyspace, NO_KEYS),
    spec("KEYS", 2, Kind::Keyspace, NO_KEYS),
    spec("RANDOMKEY", 1, Kind::Keyspace, NO_KEYS),
    spec("SCAN", -2, Kind::Keyspace, NO_KEYS),
    spec("SELECT", 2, Kind::Keyspace, NO_KEYS),
    spec("AUTH", -2, Kind::Connection, NO_KEYS),
    spec("CLIENT", -2, Kind::Connection, NO_KEYS),
    spec("COMMAND", -1, Kind::Connection, NO_KEYS),
    spec("ECHO", 2, Kind::Connection, NO_KEYS),
    spec("HELLO", -1, Kind::Connection, NO_KEYS),
    spec("PING", -1, Kind::Connection, NO_KEYS),
    spec("QUIT", -1, Kind::Connection, NO_KEYS),
    spec("READONLY", 1, Kind::Connection, NO_KEYS),
    spec("READWRITE", 1, Kind::Connection, NO_KEYS),
    spec("ASKING", 1, Kind::Server, NO_KEYS),
    spec("CLUSTER", -2, Kind::Server, NO_KEYS),
    spec("CONFIG", -2, Kind::Server, NO_KEYS),
    spec("INFO", -1, Kind::Server, NO_KEYS),
    spec("LASTSAVE", 1, Kind::Server, NO_KEYS),
    spec("LATENCY", -2, Kind::Server, NO_KEYS),
    spec("MEMORY", -2, Kind::Server, NO_KEYS),
    spec("ROLE", 1, Kind::Server, NO_KEYS),
    spec("SENTINEL", -2, Kind::Server, NO_KEYS),
    spec("SLOWLOG", -2, Kind::Server, NO_KEYS),
    spec("TIME", 1, Kind::Server, NO_KEYS),
    spec("WAIT", 3, Kind::Server, NO_KEYS),
    spec("WAITAOF", 4, Kind::Server, NO_KEYS),
];

/// The commands of the data types that are out of scope, by feature. phpredis turns an `ERR` into
/// `false`, which libraries ignore, so these have a code of their own, on which it throws.
const UNSUPPORTED_TYPES: &[(&str, &str)] = &[
    (
        "lists",
        "BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH LINDEX LINSERT LLEN LMOVE LMPOP LPOP LPOS LPUSH \
         LPUSHX LRANGE LREM LSET LTRIM RPOP RPOPLPUSH RPUSH RPUSHX",
    ),
    (
        "sets",
        "SADD SCARD SDIFF SDIFFSTORE SINTER SINTERCARD SINTERSTORE SISMEMBER SMEMBERS \
         SMISMEMBER SMOVE SPOP SRANDMEMBER SREM SSCAN SUNION SUNIONSTORE",
    ),
    (
        "sorted sets",
        "BZMPOP BZPOPMAX BZPOPMIN ZADD ZCARD ZCOUNT ZDIFF ZDIFFSTORE ZINCRBY ZINTER ZINTERCARD \
         ZINTERSTORE ZLEXCOUNT ZMPOP ZMSCORE ZPOPMAX ZPOPMIN ZRANDMEMBER ZRANGE ZRANGEBYLEX \
         ZRANGEBYSCORE ZRANGESTORE ZRANK ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE \
         ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION ZUNIONSTORE",
    ),
    (
        "streams",
        "XACK XADD XAUTOCLAIM XCLAIM XDEL XGROUP XINFO XLEN XPENDING XRANGE XREAD XREADGROUP \
         XREVRANGE XSETID XTRIM",
    ),
    (
        "pub/sub",
        "PSUBSCRIBE PUBLISH PUBSUB PUNSUBSCRIBE SPUBLISH SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE \
         UNSUBSCRIBE",
    ),
    (
        "bitmaps",
        "BITCOUNT BITFIELD BITFIELD_RO BITOP BITPOS GETBIT SETBIT",
    ),
    ("HyperLogLog", "PFADD PFCOUNT PFDEBUG PFMERGE PFSELFTEST"),
    (
        "geospatial indexes",
        "GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO \
         GEORADIUS_RO GEOSEARCH GEOSEARCHSTORE",
    ),
];

/// The other commands that are out of scope. Clients probe for these, and expect Redis's `ERR`.
const UNSUPPORTED_FEATURES: &[(&str, &str)] = &[
    (
        "the expiry of hash fields",
        "HEXPIRE HEXPIREAT HEXPIRETIME HGETEX HPERSIST HPEXPIRE HPEXPIREAT HPEXPIRETIME HPTTL \
         HSETEX HTTL",
    ),
    ("functions", "FCALL FCALL_RO FUNCTION"),
    ("serialized values", "DUMP MIGRATE RESTORE"),
    ("sorting", "SORT SORT_RO"),
    ("swapping databases", "SWAPDB"),
    (
        "Redis's administration and replication commands",
        "ACL BGREWRITEAOF BGSAVE DEBUG FAILOVER MODULE MONITOR PSYNC REPLCONF REPLICAOF SAVE \
         SHUTDOWN SLAVEOF SYNC",
    ),
];

impl Spec {
    /// Returns whether the command may have this many words, including its name.
    pub(crate) fn accepts(&self, words: usize) -> bool {
        let words = words as i64;
        words == self.arity || self.arity < 0 && words >= -self.arity
    }
}

/// Looks up a command by its name, in any case.
pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    COMMANDS
        .iter()
        .find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()))
}

/// Looks up a command and checks its arity. `words` begins with its name.
pub(crate) fn check(words: &[Bytes]) -> Result<&'static Spec, Reply> {
    let spec = find(&words[0]).ok_or_else(|| unknown(words))?;
    if spec.accepts(words.len()) {
        Ok(spec)
    } else {
        Err(CommandError::Arguments.into_reply(spec.name.as_bytes()))
    }
}

/// Returns the error code and the feature of a Redis command that Holdfast does not have.
pub(crate) fn unsupported(name: &[u8]) -> Option<(&'static str, &'static str)> {
    let is_name = |one: &str| one.as_bytes().eq_ignore_ascii_case(name);
    let tables = [
        ("UNSUPPORTED", UNSUPPORTED_TYPES),
        ("ERR", UNSUPPORTED_FEATURES),
    ];
    tables.into_iter().find_map(|(code, families)| {
        let family = families
            .iter()
            .find(|(_, names)| names.split(' ').any(is_name));
        family.map(|(feature, _)| (code, *feature))
    })
}

/// Returns the error for a command that is not in the table. It is worded as Redis's is, because
/// clients match that text to fall back to other commands.
pub(crate) fn unknown(words: &[Bytes]) -> Reply {
    let name = quoted(&words[0], QUOTED_BYTES);
    if let Some((code, feature)) = unsupported(&words[0]) {
        return Reply::error(format!(
            "{code} unknown command '{name}': Holdfast does not support {feature}"
        ));
    }
    let mut arguments = String::new();
    for word in &words[1..] {
        if arguments.len() >= QUOTED_BYTES {
            break;
        }
        let word = quoted(word, QUOTED_BYTES - arguments.len());
        arguments.extend(["'", word.as_str(), "' "]);
    }
    Reply::error(format!(
        "ERR unknown command '{name}', with args beginning with: {arguments}"
    ))
}

/// Returns the error for a subcommand that is unknown, or is `known` and has the wrong arity.
pub(crate) fn bad_subcommand(command: &str, subcommand: &[u8], known: &[&str]) -> CommandError {
    let name = quoted(subcommand, QUOTED_BYTES);
    CommandError::Text(if known.iter().any(|one| one.eq_ignore_ascii_case(&name)) {
        let name = format!("{command}|{name}").to_lowercase();
        format!("ERR wrong number of arguments for '{name}' command")
    } else {
        format!("ERR unknown subcommand '{name}'. Try {command} HELP.")
    })
}

/// Returns the start of a word, for an error message.
pub(crate) fn excerpt(word: &[u8]) -> String {
    quoted(word, QUOTED_BYTES)
}

fn quoted(word: &[u8], limit: usize) -> String {
    String::from_utf8_lossy(&word[..word.len().min(limit)]).into_owned()
}

const fn spec(name: &'static str, arity: i64, kind: Kind, keys: KeyPositions) -> Spec {
    Spec {
        name,
        arity,
        kind,
        keys,
    }
}

const fn positions(first: i64, last: i64, step: i64) -> KeyPositions {
    KeyPositions { first, last, step }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_command_names_its_feature() {
        let words = [Bytes::from("zadd"), Bytes::from("k")];
        assert_eq!(
            check(&words).unwrap_err(),
            Reply::error(
                "UNSUPPORTED unknown command 'zadd': Holdfast does not support sorted sets"
            )
        );
        let families = UNSUPPORTED_TYPES.iter().chain(UNSUPPORTED_FEATURES);
        for name in families.flat_map(|(_, names)| names.split(' ')) {
            assert!(find(name.as_bytes()).is_none(), "{name}");
        }
    }
}
