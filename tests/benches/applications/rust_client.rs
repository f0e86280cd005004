//! The Rust application of the benchmark; see `../compare/parts/libraries/application.py`.

#![forbid(unsafe_code)]

use std::{
    convert::Infallible,
    env, fs, io, process,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use holdfast_client::{Client, NearCacheOptions, Tls};
use redis::{
    AsyncCommands as _, AsyncConnectionConfig, TlsCertificates, aio::MultiplexedConnection,
};
use serde_json::{Value, json};

const TTL: Duration = Duration::from_secs(3600);
const VALUE: &[u8] = &[b'x'; 256];

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A client of either server.
trait Library: Clone + Send + 'static {
    /// Returns the length of a value.
    fn call(
        &mut self,
        op: Op,
        key: &str,
        keys: &[String],
    ) -> impl Future<Output = Fallible<usize>> + Send;
}

#[derive(Debug, Clone, Copy)]
enum Op {
    Get,
    Batch,
    LoadHit,
    LoadMiss,
    Set,
}

struct Command {
    op: Op,
    keys: Vec<String>,
    value_bytes: usize,
    calls: usize,
    callers: usize,
    stride: usize,
}

#[tokio::main]
async fn main() -> Fallible<()> {
    let options: Value = serde_json::from_str(&env::args().nth(1).ok_or("options are missing")?)?;
    let addresses: Vec<String> = serde_json::from_value(options["addresses"].clone())?;
    let ca = options["ca"].as_str().filter(|path| !path.is_empty());
    let ca = ca.map(fs::read).transpose()?;
    if options["is_holdfast"] == true {
        let mut builder = Client::builder().endpoints(addresses);
        if let Some(ca) = ca {
            let token = options["token"].as_str().ok_or("TLS needs a token")?;
            builder = builder.tls(Tls::new().ca(ca)).token(token);
        }
        if options["is_near"] == true {
            builder = builder.near_cache(NearCacheOptions::new());
        }
        return serve("Holdfast", builder.build()?).await;
    }
    let client = if ca.is_some() {
        let certificates = TlsCertificates {
            client_tls: None,
            root_cert: ca,
        };
        redis::Client::build_with_tls(format!("rediss://{}", addresses[0]), certificates)?
    } else {
        redis::Client::open(format!("redis://{}", addresses[0]))?
    };
    // The default of 500 ms is too short for many large values on one connection.
    let config = AsyncConnectionConfig::new().set_response_timeout(Some(Duration::from_secs(5)));
    let connection = client.get_multiplexed_async_connection_with_config(&config);
    serve("redis-rs", connection.await?).await
}

/// Blocks only the main thread, which runs no task of either library.
async fn serve(name: &str, library: impl Library) -> Fallible<()> {
    println!("{}", json!(name));
    for line in io::stdin().lines() {
        let command = Arc::new(Command::parse(&line?)?);
        let callers: Vec<_> = (0..command.callers)
            .map(|first| tokio::spawn(call_all(library.clone(), command.clone(), first)))
            .collect();
        let mut seconds = Vec::new();
        for caller in callers {
            seconds.extend(caller.await??);
        }
        println!("{}", json!(seconds));
    }
    Ok(())
}

/// Returns the seconds of the timed calls.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
async fn call_all(
    mut library: impl Library,
    command: Arc<Command>,
    first: usize,
) -> Fallible<Vec<f64>> {
    let Command { op, keys, .. } = &*command;
    let mut seconds = Vec::new();
    for call in (first..command.calls).step_by(command.callers) {
        let started = call.is_multiple_of(command.stride).then(Instant::now);
        let length = library.call(*op, &keys[call % keys.len()], keys).await?;
        if length != command.value_bytes {
            return Err(format!("wrong result of {op:?}: {length} bytes").into());
        }
        seconds.extend(started.map(|started| started.elapsed().as_secs_f64()));
    }
    Ok(seconds)
}

impl Command {
    fn parse(line: &str) -> Fallible<Self> {
        let mut fields: Value = serde_json::from_str(line)?;
        let keys = serde_json::from_value(fields["keys"].take())?;
        let number = |name: &str| serde_json::from_value(fields[name].clone());
        Ok(Self {
            op: match fields["op"].as_str() {
                Some("get") => Op::Get,
                Some("batch") => Op::Batch,
                Some("load-hit") => Op::LoadHit,
                Some("load-miss") => Op::LoadMiss,
                Some("set") => Op::Set,
                other => return Err(format!("unknown operation {other:?}").into()),
            },
            keys,
            value_bytes: number("value_bytes")?,
            calls: number("calls")?,
            callers: number("callers")?,
            stride: number("stride")?,
        })
    }
}

impl Library for Client {
    async fn call(&mut self, op: Op, key: &str, keys: &[String]) -> Fallible<usize> {
        let load = |key: &str, value: &'static [u8]| {
            let loader = move || async move { Ok::<_, Infallible>(value) };
            self.get_or_load(key, loader).store(|store| store.ttl(TTL))
        };
        Ok(match op {
            Op::Get => length(&self.get(key).await?.answer.value),
            Op::Batch => {
                let results = self.batch_get(keys).await?.results;
                let lengths = results.iter().flatten().map(|answer| length(&answer.value));
                lengths.sum::<usize>() / keys.len()
            }
            Op::LoadHit => load(key, b"").await?.len(),
            Op::LoadMiss => load(&new_key(), VALUE).await?.len(),
            Op::Set => {
                self.set(key, VALUE).ttl(TTL).await?;
                VALUE.len()
            }
        })
    }
}

impl Library for MultiplexedConnection {
    async fn call(&mut self, op: Op, key: &str, keys: &[String]) -> Fallible<usize> {
        Ok(match op {
            Op::Get | Op::LoadHit => length(&self.get(key).await?),
            Op::Batch => {
                let values: Vec<Option<Bytes>> = self.mget(keys).await?;
                values.iter().map(length).sum::<usize>() / keys.len()
            }
            Op::LoadMiss => {
                let key = new_key();
                if self.get::<_, Option<Bytes>>(&key).await?.is_none() {
                    () = self.set_ex(&key, VALUE, TTL.as_secs()).await?;
                }
                VALUE.len()
            }
            Op::Set => {
                () = self.set_ex(key, VALUE, TTL.as_secs()).await?;
                VALUE.len()
            }
        })
    }
}

fn length(value: &Option<Bytes>) -> usize {
    value.as_ref().map_or(0, Bytes::len)
}

fn new_key() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    format!("new/{}/{number}", process::id())
}
