//! Drives the Rust client in the get-or-load scenarios, as `driver.py` describes. Arguments: the
//! endpoints.

#![forbid(unsafe_code)]

use std::{collections::HashMap, env, error::Error, io, sync::Arc, thread, time::Duration};

use futures::future::BoxFuture;
use holdfast_client::{
    Answer, Client, CompleteLease, LoadError, Loaded, NearCacheOptions, Scope, State,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::oneshot;

const SMALL_NEAR_CACHE_BYTES: usize = 65_536;
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The `finish` commands that loaders wait for, by call.
type Finishes = Arc<Mutex<HashMap<u64, oneshot::Sender<Value>>>>;
/// A call's value and the other fields of its event, or the name of its error.
type CallResult = Result<(Vec<u8>, Value), String>;

/// Reports when it is freed.
#[derive(Debug)]
struct LoaderError(u64);

/// Reports that a loader was dropped before it returned.
struct AbortGuard(Option<u64>);

fn main() -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let _entered = runtime.enter();
    let mut clients = HashMap::new();
    let finishes = Finishes::default();
    let mut cancels = HashMap::new();
    emit("ready", 0, json!({}));
    for line in io::stdin().lines() {
        let command: Value = serde_json::from_str(&line?)?;
        let id = command["id"].as_u64().ok_or("a command needs an ID")?;
        if let Some(name) = command["client"].as_str()
            && !clients.contains_key(name)
        {
            let mut builder = Client::builder().endpoints(env::args().skip(1));
            let near = NearCacheOptions::new();
            if name.starts_with("near-small") {
                builder = builder.near_cache(near.max_bytes(SMALL_NEAR_CACHE_BYTES));
            } else if name.starts_with("near") {
                builder = builder.near_cache(near);
            }
            clients.insert(name.to_owned(), builder.build()?);
        }
        let client = || clients[text(&command["client"])].clone();
        match text(&command["op"]) {
            "call" => {
                let (cancel, cancelled) = oneshot::channel::<()>();
                cancels.insert(id, cancel);
                let deadline = millis(&command["deadline_ms"]).unwrap_or(Duration::MAX);
                let call = call(client(), command, finishes.clone());
                let call = tokio::time::timeout(deadline, call);
                runtime.spawn(async move {
                    let result = tokio::select! {
                        result = call => result.unwrap_or_else(|_| Err("deadline".to_owned())),
                        _ = cancelled => Err("cancelled".to_owned()),
                    };
                    emit_result(id, &result);
                });
            }
            "finish" => {
                let finish = finishes.lock().remove(&id);
                _ = finish.map(|finish| finish.send(command));
            }
            "cancel" => _ = cancels.remove(&id),
            "write" => _ = runtime.spawn(write(client(), id, command)),
            "get" => _ = runtime.spawn(get(client(), id, command)),
            "batch" => _ = runtime.spawn(batch(client(), id, command)),
            "collect" => {}
            op => return Err(format!("unknown op `{op}`").into()),
        }
    }
    Ok(())
}

/// Boxed, because a loader can make a call too.
fn call(client: Client, call: Value, finishes: Finishes) -> BoxFuture<'static, CallResult> {
    Box::pin(async move {
        let key = text(&call["key"]).to_owned();
        let lasts = millis(&call["lease_timeout_ms"]).unwrap_or(Duration::from_secs(60));
        let foreground = call["foreground"].as_bool();
        let load = loader(client.clone(), call.clone(), finishes);
        if call["released"] == true {
            let load = || async { load.await.map(|result| value_of(&result)) };
            let mut request = client.get_or_load(key, load).lasts(lasts);
            request = match foreground {
                Some(true) => request.foreground(),
                Some(false) => request.background(),
                None => request,
            };
            let value = request.store(move |store| options(store, &call)).await;
            return Ok((value.map_err(failure)?.into(), json!({"state": ""})));
        }
        let mut request = client.load(key, || async { load.await.map(loaded) });
        request = match foreground {
            Some(true) => request.foreground(),
            Some(false) => request.background(),
            None => request,
        };
        let request = request.store(move |store| options(store, &call));
        let found = request.lasts(lasts).await.map_err(failure)?;
        let fields = describe(found.state, found.is_near, found.verified_within);
        Ok((found.value.unwrap_or_default().into(), fields))
    })
}

/// Returns the loader's `finish` command.
async fn loader(client: Client, command: Value, finishes: Finishes) -> Result<Value, LoaderError> {
    let id = command["id"].as_u64().unwrap_or_default();
    let mut guard = AbortGuard(Some(id));
    let (finish, finished) = oneshot::channel();
    finishes.lock().insert(id, finish);
    emit("loading", id, json!({}));
    thread::sleep(millis(&command["block_ms"]).unwrap_or_default());
    let mut result = finished.await.unwrap_or_else(|_| json!({"error": true}));
    if let Some(inner_id) = result["inner"]["id"].as_u64() {
        let inner = call(client, result["inner"].take(), finishes).await;
        emit_result(inner_id, &inner);
        match inner {
            Ok((value, _)) => result["value"] = String::from_utf8_lossy(&value).into(),
            Err(_) => result["error"] = true.into(),
        }
    }
    guard.0 = None;
    if result["error"] == true {
        return Err(LoaderError(id));
    }
    Ok(result)
}

async fn get(client: Client, id: u64, command: Value) {
    let found = client.get(text(&command["key"])).await;
    emit_result(id, &read_result(found.map(|found| found.answer)));
}

async fn batch(client: Client, id: u64, command: Value) {
    let keys = command["keys"].as_array().into_iter().flatten().map(text);
    let request = client.batch_get(keys);
    let fields = match request.await {
        Ok(batch) => {
            let results = batch.results.into_iter().map(read_result);
            json!({"results": results.map(|result| result_fields(&result)).collect::<Value>()})
        }
        Err(error) => json!({"error": error.to_string()}),
    };
    emit("result", id, fields);
}

async fn write(client: Client, id: u64, command: Value) {
    let key = text(&command["key"]);
    match text(&command["kind"]) {
        "set" => _ = client.set(key, "written").timeout(WRITE_TIMEOUT).await,
        "delete" => _ = client.delete(key).timeout(WRITE_TIMEOUT).await,
        "invalidate" => _ = client.invalidate(key).timeout(WRITE_TIMEOUT).await,
        "tag" => {
            let request = client.invalidate_many(Scope::Tag(key.to_owned()));
            _ = request.timeout(WRITE_TIMEOUT).await;
        }
        _ => {
            let request = client.delete_many(Scope::Prefix(key.to_owned().into()));
            _ = request.timeout(WRITE_TIMEOUT).await;
        }
    }
    emit("result", id, json!({"state": "done"}));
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

fn failure<E>(error: LoadError<E>) -> String {
    match error {
        LoadError::Load(_) => "loader".to_owned(),
        LoadError::Call(error) => error.to_string(),
        _ => "failing".to_owned(),
    }
}

fn read_result(answer: Result<Answer, impl ToString>) -> CallResult {
    let answer = answer.map_err(|error| error.to_string())?;
    let fields = describe(answer.state, answer.is_near, answer.verified_within);
    Ok((answer.value.unwrap_or_default().into(), fields))
}

fn describe(state: State, is_near: bool, verified_within: Option<Duration>) -> Value {
    let state = match state {
        State::Negative => "not_found".to_owned(),
        state => state.as_str().to_lowercase(),
    };
    let verified_ms = verified_within.map(|within| within.as_secs_f64() * 1000.0);
    json!({"state": state, "near": is_near, "verified_ms": verified_ms})
}

fn result_fields(result: &CallResult) -> Value {
    match result {
        Ok((value, fields)) => {
            let mut fields = fields.clone();
            fields["value"] = String::from_utf8_lossy(&value[..value.len().min(100)]).into();
            fields["size"] = value.len().into();
            fields
        }
        Err(error) => json!({"error": error}),
    }
}

fn emit_result(id: u64, result: &CallResult) {
    emit("result", id, result_fields(result));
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

impl Drop for LoaderError {
    fn drop(&mut self) {
        emit("freed", self.0, json!({}));
    }
}
