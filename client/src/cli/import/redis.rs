//! Imports every string and hash that SCAN finds in one database of Redis or Valkey, byte for byte and with its TTL.
//! Other types are only counted. SCAN may return a key twice, which is harmless.

use std::{collections::HashMap, ffi::OsString, time::Duration};

use ::redis::{
    AsyncConnectionConfig, Cmd, ConnectionInfo, ErrorKind, FromRedisValue, InfoDict,
    IntoConnectionInfo as _, RedisError, Value,
    aio::{ConnectionLike as _, MultiplexedConnection},
    cmd, from_redis_value, pipe,
};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::{database::Database, limits::VALUE_BYTES_MAX, redis_hash};

use super::{
    Entry, Failure, ImportArguments, Row, SOURCE_TIMEOUT, SkipReason, Source, Url, database,
    display_bytes, entry::Lifetimes, now,
};
use crate::{
    Code,
    cli::{failure::print_stderr, output::safe},
};

const PASSWORD: &str = "REDISCLI_AUTH";
/// The COUNT of each SCAN, which blocks other Redis clients while it runs.
const SCAN_KEYS: usize = 500;
/// The COUNT of each HSCAN. Fields may be large.
const SCAN_FIELDS: usize = 100;
const READS_IN_FLIGHT: usize = 32;
/// How often a key of a full server is read, if it changes during the read.
const WATCHED_READS_MAX: usize = 10;

/// The names and values of a hash's fields.
type Fields = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Debug, Args)]
pub(in crate::cli) struct RedisArguments {
    /// A URL such as redis://HOST:6379/0, or rediss:// for TLS. Put the password in REDISCLI_AUTH
    /// to hide it from other users. For Redis Cluster, import each master separately
    url: Url,
    /// Import only keys that match this Redis glob pattern
    #[arg(long, value_name = "PATTERN")]
    r#match: Option<OsString>,
    /// The database to import into. Defaults to the one in the URL. gRPC and REST read database 0
    #[arg(long, value_name = "N")]
    database: Option<u8>,
    #[command(flatten)]
    pub(super) options: ImportArguments,
}

pub(super) async fn open(arguments: &RedisArguments) -> Result<Source, Failure> {
    let info = connection_info(&arguments.url)?;
    let source = info.redis_settings().db();
    let database = database(arguments.database.map_or(source, i64::from))
        .map_err(|why| Failure::usage("database", format!("{why}; choose one with --database")))?;
    let mut redis = connect(info).await?;
    check_mode(&mut redis).await?;
    // A URL without a path means database 0, but reads like the whole server.
    if source == 0 {
        warn_of_other_databases(&mut redis).await;
    }
    let pattern = arguments.r#match.clone().map(OsString::into_encoded_bytes);
    let total = match &pattern {
        None => Some(
            cmd("DBSIZE")
                .query_async(&mut redis)
                .await
                .map_err(redis_failure)?,
        ),
        Some(_) => None,
    };
    let scanned = redis.clone();
    let keys = stream::try_unfold(Some(0), move |cursor: Option<u64>| {
        let (mut redis, pattern) = (scanned.clone(), pattern.clone());
        async move {
            let Some(cursor) = cursor else {
                return Ok(None);
            };
            let mut scan = cmd("SCAN");
            scan.arg(cursor).arg("COUNT").arg(SCAN_KEYS);
            if let Some(pattern) = pattern {
                scan.arg("MATCH").arg(pattern);
            }
            let (next, keys): (u64, Vec<Vec<u8>>) =
                scan.query_async(&mut redis).await.map_err(redis_failure)?;
            let keys = stream::iter(keys.into_iter().map(Ok::<_, Failure>));
            Ok::<_, Failure>(Some((keys, Some(next).filter(|&next| next != 0))))
        }
    });
    let rows = keys.try_flatten();
    let rows = rows.map_ok(move |key| read(redis.clone(), key, database));
    Ok(Source {
        rows: rows.try_buffered(READS_IN_FLIGHT).boxed(),
        rows_total: total,
        time_zone: None,
    })
}

/// Rejects a Sentinel, and warns that a cluster node holds only part of the keys.
async fn check_mode(redis: &mut MultiplexedConnection) -> Result<(), Failure> {
    // No ACL can forbid HELLO, unlike INFO. Servers before 6.2 need INFO.
    let hello: Result<HashMap<String, Value>, _> = cmd("HELLO").query_async(redis).await;
    let mode = match hello.ok().and_then(|mut fields| fields.remove("mode")) {
        Some(Value::BulkString(mode)) => String::from_utf8(mode).ok(),
        _ => {
            let info: Result<InfoDict, _> = cmd("INFO").query_async(redis).await;
            info.ok().and_then(|info| info.get("redis_mode"))
        }
    };
    match mode.as_deref() {
        Some("sentinel") => {
            let message = "this is a Redis Sentinel, which holds no keys; import from the master that `SENTINEL MASTERS` lists";
            return Err(Failure::usage("url", message));
        }
        Some("cluster") => print_stderr(
            "warning: this is one node of a Redis Cluster, and only its own keys are imported; \
             repeat the import for every master that `CLUSTER NODES` lists",
        ),
        _ => {}
    }
    Ok(())
}

async fn warn_of_other_databases(redis: &mut MultiplexedConnection) {
    // An ACL may forbid INFO.
    let keyspace: Result<String, _> = cmd("INFO").arg("keyspace").query_async(redis).await;
    let keyspace = keyspace.unwrap_or_default();
    let numbers = keyspace
        .lines()
        .filter_map(|line| line.strip_prefix("db")?.split(':').next());
    for number in numbers.filter(|&number| number != "0") {
        print_stderr(&safe(&format!(
            "warning: database {number} has keys too; to import them, repeat the import with /{number} as the URL's path"
        )));
    }
}

async fn read(
    mut redis: MultiplexedConnection,
    key: Vec<u8>,
    database: Database,
) -> Result<Row, Failure> {
    let kind: String = cmd("TYPE")
        .arg(&key)
        .query_async(&mut redis)
        .await
        .map_err(redis_failure)?;
    let (found, content_type) = match kind.as_str() {
        "string" => (read_string(&mut redis, &key).await, ""),
        "hash" => {
            if is_oversized_hash(&mut redis, &key)
                .await
                .map_err(redis_failure)?
            {
                let why = format!("the hash exceeds the largest value, {VALUE_BYTES_MAX} bytes");
                return Ok(Row::skipped(display_bytes(&key), SkipReason::Refused(why)));
            }
            (read_hash(&mut redis, &key).await, redis_hash::CONTENT_TYPE)
        }
        // The key expired after the scan.
        "none" => return Ok(Row::skipped(display_bytes(&key), SkipReason::Expired)),
        _ => {
            return Ok(Row::skipped(
                display_bytes(&key),
                SkipReason::UnsupportedType(kind),
            ));
        }
    };
    let (ttl_ms, value) = found.map_err(redis_failure)?;
    let expires_at = match ttl_ms {
        -2 => return Ok(Row::skipped(display_bytes(&key), SkipReason::Expired)),
        // An instant keeps the expiry correct if the write is delayed.
        0.. => now().checked_add(Duration::from_millis(ttl_ms.unsigned_abs())),
        _ => None,
    };
    Ok(Row::Entry(Entry {
        database,
        key,
        value: value.into(),
        content_type: content_type.to_owned(),
        lifetimes: Lifetimes::until(expires_at).relative(),
        ..Entry::default()
    }))
}

/// Reads the TTL and the value atomically, and at most one byte more than the largest value.
async fn read_string(
    redis: &mut MultiplexedConnection,
    key: &[u8],
) -> Result<(i64, Vec<u8>), RedisError> {
    read_with_ttl(
        redis,
        key,
        cmd("GETRANGE").arg(key).arg(0).arg(VALUE_BYTES_MAX),
    )
    .await
}

/// Reads the TTL and the fields atomically. Returns the fields in their stored form.
async fn read_hash(
    redis: &mut MultiplexedConnection,
    key: &[u8],
) -> Result<(i64, Vec<u8>), RedisError> {
    let (ttl_ms, fields): (i64, Fields) =
        read_with_ttl(redis, key, cmd("HGETALL").arg(key)).await?;
    Ok((ttl_ms, encode(&fields)))
}

/// Runs PTTL and `read` on one state of the key.
///
/// At `maxmemory`, Redis 7 refuses to queue any command in MULTI. The reads then follow WATCH, and an
/// empty transaction confirms that the key has not changed.
async fn read_with_ttl<T: FromRedisValue>(
    redis: &mut MultiplexedConnection,
    key: &[u8],
    read: &Cmd,
) -> Result<(i64, T), RedisError> {
    let mut queued = pipe();
    queued
        .cmd("MULTI")
        .cmd("PTTL")
        .arg(key)
        .add_command(read.clone())
        .cmd("EXEC");
    let replies = redis.req_packed_commands(&queued, 0, queued.len()).await?;
    let is_full =
        |reply: &Value| matches!(reply, Value::ServerError(error) if error.code() == "OOM");
    if !replies.iter().any(is_full) {
        let (_, _, _, found): (Value, Value, Value, _) =
            from_redis_value(Value::Array(replies).extract_error()?)?;
        return Ok(found);
    }
    let mut watched = pipe();
    watched
        .cmd("WATCH")
        .arg(key)
        .ignore()
        .cmd("PTTL")
        .arg(key)
        .add_command(read.clone());
    watched.cmd("MULTI").ignore().cmd("EXEC");
    for _ in 0..WATCHED_READS_MAX {
        let (ttl_ms, value, executed): (i64, T, Value) = watched.query_async(redis).await?;
        if executed != Value::Nil {
            return Ok((ttl_ms, value));
        }
    }
    let why = "a key keeps changing while it is read; raise `maxmemory`, or run the import again";
    Err(RedisError::from((ErrorKind::Client, why)))
}

/// Measures a hash in pages, because HGETALL of a huge one would block Redis and fill the memory.
async fn is_oversized_hash(
    redis: &mut MultiplexedConnection,
    key: &[u8],
) -> Result<bool, RedisError> {
    let (mut cursor, mut bytes) = (0_u64, 0);
    loop {
        let mut scan = cmd("HSCAN");
        scan.arg(key).arg(cursor).arg("COUNT").arg(SCAN_FIELDS);
        let (next, fields): (u64, Fields) = scan.query_async(redis).await?;
        bytes += encode(&fields).len();
        if next == 0 || bytes > VALUE_BYTES_MAX {
            return Ok(bytes > VALUE_BYTES_MAX);
        }
        cursor = next;
    }
}

fn encode(fields: &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    redis_hash::encode(fields.iter().map(|(name, value)| (&name[..], &value[..])))
}

fn invalid_url(_: RedisError) -> Failure {
    let message = "expected a URL such as redis://HOST:6379/0 or rediss://HOST:6379/0; in a password, write @ as %40 and / as %2F";
    Failure::usage("url", message)
}

fn connection_info(url: &Url) -> Result<ConnectionInfo, Failure> {
    let mut info = url.0.as_str().into_connection_info().map_err(invalid_url)?;
    let settings = info.redis_settings().clone();
    if let Ok(password) = std::env::var(PASSWORD)
        && settings.password().is_none()
    {
        info = info.set_redis_settings(settings.set_password(password));
    }
    Ok(info)
}

async fn connect(info: ConnectionInfo) -> Result<MultiplexedConnection, Failure> {
    let timeouts = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(SOURCE_TIMEOUT))
        .set_response_timeout(Some(SOURCE_TIMEOUT));
    let client = ::redis::Client::open(info).map_err(invalid_url)?;
    let connected = client.get_multiplexed_async_connection_with_config(&timeouts);
    connected.await.map_err(redis_failure)
}

fn redis_failure(error: RedisError) -> Failure {
    let code = match (error.kind(), error.code()) {
        (ErrorKind::AuthenticationFailed, _) | (_, Some("NOAUTH" | "WRONGPASS" | "NOPERM")) => {
            Code::Unauthenticated
        }
        _ if error.is_timeout() => Code::DeadlineExceeded,
        _ if error.is_io_error() => Code::Unavailable,
        _ => Code::Unknown,
    };
    Failure::Source {
        from: "Redis".to_owned(),
        why: error.to_string(),
        code,
    }
}
