//! Imports every string and hash that SCAN finds in Redis or Valkey, byte for byte and with its TTL.
//! Other types are only counted. SCAN may return a key twice, which is harmless.

use std::{collections::HashMap, ffi::OsString, time::Duration};

use ::redis::{
    AsyncConnectionConfig, ErrorKind, InfoDict, IntoConnectionInfo as _, RedisError, Value,
    aio::MultiplexedConnection, cmd, pipe,
};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::{limits::VALUE_BYTES_MAX, redis_hash};

use super::{
    Entry, Failure, ImportArguments, Row, SOURCE_TIMEOUT, SkipReason, Source, Url, display_bytes,
    entry::Lifetimes, now,
};
use crate::{Code, cli::failure::print_stderr};

const PASSWORD: &str = "REDISCLI_AUTH";
/// The COUNT of each SCAN, which blocks other Redis clients while it runs.
const SCAN_KEYS: usize = 500;
/// The COUNT of each HSCAN. Fields may be large.
const SCAN_FIELDS: usize = 100;
const READS_IN_FLIGHT: usize = 32;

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
    #[command(flatten)]
    pub(super) options: ImportArguments,
}

pub(super) async fn open(arguments: &RedisArguments) -> Result<Source, Failure> {
    let mut redis = connect(&arguments.url).await?;
    check_mode(&mut redis).await?;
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
    let rows = rows.map_ok(move |key| read(redis.clone(), key));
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

async fn read(mut redis: MultiplexedConnection, key: Vec<u8>) -> Result<Row, Failure> {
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
    let mut read = pipe();
    read.atomic().cmd("PTTL").arg(key);
    read.cmd("GETRANGE").arg(key).arg(0).arg(VALUE_BYTES_MAX);
    read.query_async(redis).await
}

/// Reads the TTL and the fields atomically. Returns the fields in their stored form.
async fn read_hash(
    redis: &mut MultiplexedConnection,
    key: &[u8],
) -> Result<(i64, Vec<u8>), RedisError> {
    let mut read = pipe();
    read.atomic().cmd("PTTL").arg(key).cmd("HGETALL").arg(key);
    let (ttl_ms, fields): (i64, Fields) = read.query_async(redis).await?;
    Ok((ttl_ms, encode(&fields)))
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

async fn connect(url: &Url) -> Result<MultiplexedConnection, Failure> {
    let invalid = |_| {
        let message = "expected a URL such as redis://HOST:6379/0 or rediss://HOST:6379/0; in a password, write @ as %40 and / as %2F";
        Failure::usage("url", message)
    };
    let mut info = url.0.as_str().into_connection_info().map_err(invalid)?;
    let settings = info.redis_settings().clone();
    if let Ok(password) = std::env::var(PASSWORD)
        && settings.password().is_none()
    {
        info = info.set_redis_settings(settings.set_password(password));
    }
    let timeouts = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(SOURCE_TIMEOUT))
        .set_response_timeout(Some(SOURCE_TIMEOUT));
    let client = ::redis::Client::open(info).map_err(invalid)?;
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
