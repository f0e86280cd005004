//! The Rust client for Holdfast, a replicated cache.
//!
//! A [`Client`] is a handle to a whole cluster. It is cheap to clone, and every call has a
//! deadline. The crate depends on the API definitions (`holdfast-proto`), not on the server's
//! consensus or storage code.
//!
//! ```no_run
//! use std::time::Duration;
//! use holdfast_client::{Client, Consistency};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder()
//!     .endpoints(["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"])
//!     .timeout(Duration::from_secs(2))
//!     .build()?;
//!
//! client.set("greeting", "hello").ttl(Duration::from_secs(60)).tag("words").await?;
//!
//! let found = client.get("greeting").await?;
//! println!("{:?}, {:?} old, {:?}", found.answer.state, found.answer.age, found.answer.value);
//!
//! // A read that sees every write acknowledged before it, by anyone, on any node.
//! let found = client.get("greeting").consistency(Consistency::Linearizable).await?;
//!
//! // Write only if the value has not changed since the read.
//! client.set("greeting", "good evening").if_version(found.answer.version).await?;
//!
//! // Count atomically. `Client::txn` changes several keys at once.
//! let visits = client.incr("visits").await?.value;
//!
//! // One caller in the cluster computes the value; the others wait for it.
//! let report = client
//!     .get_or_load("report/7", || async { Ok::<_, std::io::Error>("an expensive result") })
//!     .await?;
//!
//! // All keys under a prefix, page by page.
//! use futures::TryStreamExt as _;
//! let mut users = client.scan().prefix("user/").stream();
//! while let Some(entry) = users.try_next().await? {
//!     println!("{:?}", entry.key);
//! }
//!
//! // The stored entries under a prefix, then every later change, without gaps.
//! # use holdfast_client::Scope;
//! let mut users = client.watch_many(Scope::Prefix("user/".into())).first_state().stream();
//! while let Some(watched) = users.try_next().await? {
//!     for event in watched.events {
//!         println!("{} {:?}", event.cause.as_str(), event.subject);
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Sessions
//!
//! Every response carries a session token that records the revisions the replica had applied. The
//! client merges these tokens and sends the result with each [`Consistency::Session`] read, so it
//! reads its own writes and never sees older data than before, whichever node responds. A server
//! that acts for many users should give each user a separate [`Client::session`]. To continue a
//! session in another service, pass the session token along:
//!
//! ```no_run
//! # use holdfast_client::Client;
//! # async fn example(here: Client, there: Client) -> Result<(), Box<dyn std::error::Error>> {
//! here.set("order/7", "paid").await?;
//! let header = here.export_session();          // send it in a message, header or cookie
//!
//! let there = there.continue_session(&header)?; // a separate session for this user
//! let paid = there.get("order/7").await?;      // never older than that write
//! # Ok(())
//! # }
//! ```
//!
//! # Near cache
//!
//! With [`Builder::near_cache`], the client keeps what it reads in this process until a node reports a
//! change. A [`NearCache`] does the same for one prefix, and also serves its keys in an outage.
//!
//! # Errors
//!
//! An [`Error`] reports whether a retry may succeed, and whether a failed mutation may have been
//! applied:
//!
//! ```no_run
//! # use holdfast_client::{Applied, Client, Error};
//! # async fn example(client: Client) {
//! match client.delete("order/7").await {
//!     Ok(done) => println!("existed: {}", done.existed),
//!     Err(Error::Conflict { version, .. }) => println!("version conflict: {version:?}"),
//!     Err(error) if error.applied() == Applied::No => println!("not applied: {error}"),
//!     Err(Error::Deadline { .. }) => println!("outcome unknown"),
//!     Err(error) => println!("{error} (retryable: {})", error.is_retryable()),
//! }
//! # }
//! ```
//!
//! # Retries
//!
//! The client tries the other endpoints, then backs off and starts another round, until the
//! deadline passes or the retry limit is reached. Reads are retried when a node is unavailable or
//! the connection is lost. A mutation is retried if the node reported that it was not applied, if
//! no connection was made, or if it carries a request ID, which lets the cluster apply it at most
//! once. By default every mutation of values has a request ID ([`Builder::request_ids`]). Writes go
//! directly to the leader named in responses, once the client is connected to it.
//!
//! # Routing
//!
//! The client discovers the members through any endpoint and follows membership changes. Reads go
//! to the nearest member: one in the client's [`zone`](Builder::zone), or else in its
//! [`region`](Builder::region), preferring the lowest latency. If the cluster places shards on
//! subsets of the nodes, a read goes to the nearest holder of its shard.
//!
//! An unusually slow read is also sent to a second node, and the first response is used
//! ([`Builder::hedging`]). If the addresses that nodes advertise are unreachable, for example behind
//! a load balancer, restrict the client to its endpoints with [`Builder::follow`].

#![forbid(unsafe_code)]

#[cfg(feature = "blocking")]
mod blocking;
mod builder;
#[cfg(feature = "cli")]
pub mod cli;
mod client;
mod error;
mod members;
mod near;
mod ops;
mod request_id;
mod session;
#[cfg(test)]
mod test_support;
mod transport;
mod types;

#[cfg(feature = "blocking")]
pub use blocking::Blocking;
pub use builder::{BuildError, Builder};
pub use client::Client;
pub use error::{Applied, Context, Error};
pub use holdfast_proto::{InvalidToken, Revision, Scope, Token};
pub use members::Member;
pub use near::{NearAnswer, NearCache, NearCacheBuilder, NearCacheOptions};
#[cfg(feature = "json")]
pub use ops::json::GetJson;
#[cfg(feature = "tower")]
pub use ops::service::Calls;
pub use ops::{
    cluster::{Cluster, ClusterStatus, NodeStatus, ShardStatus},
    diagnosis::Diagnosis,
    lease::{AbandonLease, CompleteLease, GetLease, Lease, Leased, Maker},
    load::{GetOrLoad, Load, LoadEntry, LoadError, Loaded},
    placement::{PlacementPlan, PlacementStatus, SetPlacement, ShardMove, ShardPlan, ZoneRisk},
    read::{BatchGet, FetchOnMiss, Get, Inspect},
    recovery::{
        BlockedShard, RecoverShards, RecoveryPlan, ShardRecovery, ShardSource, SnapshotFile,
    },
    refresh::{Refresh, Refreshed},
    scan::{Scan, ScanStream},
    snapshot::{SavedSnapshot, SnapshotPart},
    txn::{
        Txn,
        atomic_get::{AtomicGet, AtomicRead},
        incr::{Incr, Incremented},
        items::{TxnAdd, TxnAppend, TxnCompare, TxnOp, TxnSet, TxnTouch},
        outcome::{TxnOutcome, TxnResult},
    },
    upstreams::{
        BreakerState, HotKey, LifetimeSuggestion, Preview, Previewed, ProxyProtection,
        UnprotectedCause, Upstream, UpstreamAtNode, UpstreamState, UpstreamUsage, Upstreams,
    },
    watch::{Cause, Event, Subject, Watch, WatchStream, Watched},
    write::{Delete, Invalidate, Set, Touch},
};
pub use tonic::Code;
pub use transport::{node::InvalidEndpoint, route::Follow, security::Tls};
pub use types::{
    answer::{
        Answer, Batch, Consistency, Done, Found, Inspection, KeyError, LastError, MatchedPolicy,
        Page, RefreshForecast, Replica, Role, Scanned, State, Stored, StoredEntry, Ttl,
    },
    lookup::Lookup,
    times::FOREVER,
    value::Value,
};
