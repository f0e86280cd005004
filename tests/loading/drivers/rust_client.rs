//! Drives the Rust client in the get-or-load scenarios, as `driver.py` describes. Arguments: the
//! endpoints.

#![forbid(unsafe_code)]

use std::{collections::HashMap, env, error::Error, io, thread, time::Duration};

use holdfast_client::{Client, CompleteLease, LoadError, Loaded, State};
use holdfast_raft::Clock;
use serde_json::{Value, json};
use tokio::sync::oneshot;

const CALLS_PER_ROUND: usize = 1_000;

#[derive(Debug)]
struct LoaderError;

/// Reports that a loader was dropped before its `finish`.
struct AbortGuard(Option<u64>);

fn main() -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let _entered = runtime.enter();
    let mut clients = HashMap::new();
    let mut finishes = HashMap::new();
    let mut cancels = HashMap::new();
    emit("ready", 0, json!({}));
    for line in io::stdin().lines() {
        let command: Value = serde_json::from_str(&line?)?;
        let id = command["id"].as_u64().ok_or("a command needs an ID")?;
        if let Some(name) = command["client"].as_str()
            && !clients.contains_key(name)
        {
            let client = Client::builder().endpoints(env::args().skip(1)).build()?;
            clients.insert(name.to_owned(), client);
        }
        match text(&command["op"]) {
            "call" => {
                let (finish, finished) = oneshot::channel();
                let (cancel, cancelled) = oneshot::channel::<()>();
                finishes.insert(id, finish);
                cancels.insert(id, cancel);
                let client = clients[text(&command["client"])].clone();
                let deadline = millis(&command["deadline_ms"]).unwrap_or(Duration::MAX);
                let call = tokio::time::timeout(deadline, call(client, id, command, finished));
                runtime.spawn(async move {
                    let result = tokio::select! {
                        result = call => result.unwrap_or_else(|_| json!({"error": "deadline"})),
                        _ = cancelled => json!({"error": "cancelled"}),
                    };
                    emit("result", id, result);
                });
            }
            "finish" => _ = finishes.remove(&id).map(|finish| finish.send(command)),
            "cancel" => _ = cancels.remove(&id),
            _ => {
                let client = clients[text(&command["client"])].clone();
                let times = runtime.block_on(runtime.spawn(compare(client, command)))??;
                emit("result", id, times);
            }
        }
    }
    Ok(())
}

async fn call(client: Client, id: u64, call: Value, finished: oneshot::Receiver<Value>) -> Value {
    let key = text(&call["key"]).to_owned();
    let lasts = millis(&call["lease_timeout_ms"]).unwrap_or(Duration::from_secs(60));
    let load = loader(id, millis(&call["block_ms"]), finished);
    if call["released"] == true {
        let load = || async { load.await.map(|result| value_of(&result)) };
        let request = client.get_or_load(key, load).lasts(lasts);
        let value = request.store(move |store| options(store, &call)).await;
        return value.map_or_else(failure, |value| entry("", &value));
    }
    let request = client.load(key, || async { load.await.map(loaded) });
    let request = request.lasts(lasts);
    match request.store(move |store| options(store, &call)).await {
        Ok(found) if found.state == State::Negative => entry("not_found", b""),
        Ok(found) => {
            let state = found.state.as_str().to_lowercase();
            entry(&state, &found.value.unwrap_or_default())
        }
        Err(error) => failure(error),
    }
}

async fn loader(
    id: u64,
    block: Option<Duration>,
    finished: oneshot::Receiver<Value>,
) -> Result<Value, LoaderError> {
    let mut guard = AbortGuard(Some(id));
    emit("loading", id, json!({}));
    thread::sleep(block.unwrap_or_default());
    let result = finished.await.ok();
    guard.0 = None;
    let result = result.filter(|result| result["error"] != true);
    result.ok_or(LoaderError)
}

fn options(mut store: CompleteLease, call: &Value) -> CompleteLease {
    if let Some(ttl) = millis(&call["ttl_ms"]) {
        store = store.ttl(ttl);
    }
    if let Some(window) = millis(&call["stale_ms"]) {
        store = store.stale_while_revalidate(window);
    }
    if let Some(window) = millis(&call["stale_if_error_ms"]) {
        store = store.stale_if_error(window);
    }
    tags(call).fold(store, CompleteLease::tag)
}

fn loaded(result: Value) -> Loaded {
    let mut loaded = if result["not_found"] == true {
        Loaded::not_found()
    } else {
        Loaded::value(value_of(&result))
    };
    if let Some(ttl) = millis(&result["ttl_ms"]) {
        loaded = loaded.ttl(ttl);
    }
    tags(&result).fold(loaded, Loaded::tag)
}

async fn compare(client: Client, command: Value) -> anyhow::Result<Value> {
    let key = text(&command["key"]);
    let clock = Clock::system();
    let mut gets = Vec::new();
    let mut loads = Vec::new();
    for _ in 0..command["rounds"].as_u64().unwrap_or(1) {
        let began = clock.monotonic();
        for _ in 0..CALLS_PER_ROUND {
            client.get(key).await?;
        }
        let between = clock.monotonic();
        for _ in 0..CALLS_PER_ROUND {
            let missing = || async { Err(io::Error::other("the key is not stored")) };
            client.load(key, missing).await?;
        }
        gets.push((between - began).as_secs_f64());
        loads.push((clock.monotonic() - between).as_secs_f64());
    }
    Ok(json!({"get": gets, "load": loads}))
}

fn entry(state: &str, value: &[u8]) -> Value {
    let start = String::from_utf8_lossy(&value[..value.len().min(100)]);
    json!({"state": state, "value": start, "size": value.len()})
}

fn failure<E>(error: LoadError<E>) -> Value {
    match error {
        LoadError::Load(_) => json!({"error": "loader"}),
        LoadError::Call(error) => json!({"error": error.to_string()}),
        _ => json!({"error": "failing"}),
    }
}

fn emit(event: &str, id: u64, mut fields: Value) {
    fields["event"] = event.into();
    fields["id"] = id.into();
    println!("{fields}");
}

fn value_of(result: &Value) -> String {
    text(&result["value"]).repeat(result["repeat"].as_u64().unwrap_or(1) as usize)
}

fn tags(fields: &Value) -> impl Iterator<Item = &str> {
    fields["tags"].as_array().into_iter().flatten().map(text)
}

fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

fn millis(field: &Value) -> Option<Duration> {
    field.as_u64().map(Duration::from_millis)
}

impl Drop for AbortGuard {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            emit("aborted", id, json!({}));
        }
    }
}
