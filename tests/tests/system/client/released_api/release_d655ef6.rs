//! A program written against release d655ef6. It covers what that release added or changed.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_client::{
    Blocking, BuildError, Client, Consistency, Context, Diagnosis, Done, Error, FetchOnMiss,
    Follow, Found, InvalidEndpoint, Leased, LoadError, Lookup, Maker, Member, NearAnswer, Preview,
    Previewed, Refreshed, Scanned, Scope, Set, SnapshotPart, Stored, Subject, Tls, Upstream, Value,
    Watched,
};

const TIME: Duration = Duration::from_secs(30);

/// An application's type that converts to both.
struct Custom;

impl From<Custom> for Value {
    fn from(_: Custom) -> Self {
        "value".into()
    }
}

impl From<Custom> for Bytes {
    fn from(_: Custom) -> Self {
        "other".into()
    }
}

fn generic(client: &Client, value: impl Into<Value>) -> Set {
    client.set("key", value)
}

#[allow(
    clippy::needless_borrows_for_generic_args,
    reason = "references must be accepted"
)]
pub(super) async fn run(endpoint: &str) -> anyhow::Result<()> {
    let client = Client::builder()
        .endpoints([endpoint])
        .timeout(TIME)
        .build()?;
    let (text, vector, bytes) = ("value".to_owned(), b"value".to_vec(), Bytes::from("value"));
    let sets = [
        client.set("key", text.as_str()),
        client.set("key", vector.as_slice()),
        client.set("key", &text),
        client.set("key", &vector),
        client.set("key", &bytes),
        client.set("key", b"value"),
        client.set("key", *b"value"),
        client.set("key", Value::from(vector)),
        client.set("key", Custom),
        generic(&client, text),
    ];
    for set in sets {
        let Stored { version, .. } = set.await?;
        let found: Found = client.get("key").await?;
        assert_eq!(found.answer.version, version);
        assert_eq!(found.lookup(), Lookup::Fresh(bytes.clone()));
    }

    let invalid = Client::builder().endpoints(["not valid"]).build();
    assert!(matches!(
        invalid,
        Err(BuildError::Endpoint(InvalidEndpoint::Address(_)))
    ));
    Ok(())
}

#[expect(dead_code, reason = "only has to compile")]
fn connections(tls: Tls, follow: Follow) -> anyhow::Result<Vec<Member>> {
    let (Follow::Members | Follow::Leader | Follow::Nobody) = follow;
    let tls = tls.ca("pem").identity("pem", "pem").server_name("name");
    let builder = Client::builder().tls(tls).token("secret").follow(follow);
    let builder = builder.region("region").zone("zone").hedging(true);
    let client = builder
        .max_replica_lag(TIME)
        .trace_parent(|| None)
        .build()?;
    let client = client.continue_session(&client.session().export_session())?;
    let blocking = Blocking::new(client)?;
    let _: Found = blocking.wait(blocking.get("key"))?;
    Ok(blocking.members())
}

#[expect(dead_code, reason = "only has to compile")]
async fn requests(client: &Client) -> Result<(), Error> {
    let get = client.get("key").consistency(Consistency::Bounded(TIME));
    let get = get.serve_behind().max_age(TIME).only_if_cached().no_cache();
    let get = get.if_version_not(1).fetch_on_miss(FetchOnMiss::Async);
    let _: Lookup<u32> = get.json().await?;
    let _: Stored = client.set_json("key", &1)?.await?;
    let _: Done = client.touch("key").ttl(TIME).await?;
    let _: Done = client.delete_many(Scope::Tag("tag".into())).await?;
    let _: Done = client.invalidate_many(Scope::Prefix("k".into())).await?;
    let _: Refreshed = client.refresh("key").wait().await?;
    let _: Refreshed = client.refresh_many(Scope::All).await?;
    let _: Option<Scanned> = client.scan().with_entries().stream().try_next().await?;
    let watch = client.watch("key").after(client.token()).with_values();
    let _: Option<Watched> = watch.progress_interval(TIME).stream().try_next().await?;
    let watch = client.watch_many(Scope::All).first_state();
    let _: Option<Watched> = watch.stream().try_next().await?;
    let near = client.near_cache().max_bytes(1).max_staleness(TIME).start();
    let _: NearAnswer = near.of_session(client).get("key").await?;

    let Leased { found: _, maker } = client.lease("key").lasts(TIME).await?;
    if let Maker::Caller(lease) = maker {
        let _: Done = client.abandon_lease("key", lease.id()).failed().await?;
        let _: Stored = client.complete_lease("key", lease.id(), "value").await?;
        let _: Stored = lease.complete("value").ttl(TIME).await?;
    }
    let load = client.get_or_load("key", || async { Ok::<_, u8>(Custom) });
    let _: Result<Bytes, LoadError<u8>> = load.store(|value| value.tag("tag")).lasts(TIME).await;

    let (cluster, upstreams) = (client.cluster(), client.upstreams());
    let _: Option<SnapshotPart> = cluster.save_snapshot().await?.next().await?;
    let _: Diagnosis = cluster.diagnose().await?;
    cluster.drain("name").await?;
    cluster.remove_id("name", 1).await?;
    let _: Vec<Upstream> = upstreams.list().await?;
    let _: Preview = upstreams.preview(Previewed::Many(Scope::All)).await?;
    upstreams.pause("name").await?;
    upstreams.resume("name").await
}

/// Exhaustive patterns, which a new variant or field would break.
#[expect(dead_code, reason = "only has to compile")]
fn responses(lookup: Lookup, subject: Subject, scope: Scope, error: Error) -> Option<Context> {
    let (Lookup::Fresh(_) | Lookup::Stale { value: _, age: _ } | Lookup::Negative | Lookup::Miss) =
        lookup;
    let (Subject::Key(_) | Subject::Many(_) | Subject::Unnamed) = subject;
    let (Scope::All | Scope::Prefix(_) | Scope::Tag(_)) = scope;
    let _: (Option<Duration>, Option<u64>) = (error.retry_after(), error.version());
    match error {
        Error::Conflict {
            version: _,
            context,
        }
        | Error::LeaseLost { context }
        | Error::OutOfRange { oldest: _, context }
        | Error::UpstreamFailed {
            upstream: _,
            class: _,
            status: _,
            retry_after: _,
            context,
        }
        | Error::Value { context } => Some(context),
        _ => None,
    }
}
