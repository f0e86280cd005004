//! The Holdfast client: one handle on a whole cluster, cheap to clone, with every call's time
//! bounded. Knows the contract (`holdfast-proto`) and nothing of how a cluster keeps it: no
//! consensus, no storage.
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
//! // Only if nobody has changed it meanwhile.
//! client.set("greeting", "good evening").if_version(found.answer.version).await?;
//!
//! // A value that only the application can make: one caller in the cluster does, the others wait.
//! let report = client
//!     .get_or_load("report/7", || async { Ok::<_, std::io::Error>("made of much else") })
//!     .await?;
//!
//! // All keys under a prefix, page by page.
//! use futures::TryStreamExt as _;
//! let mut users = client.scan().prefix("user/").stream();
//! while let Some(entry) = users.try_next().await? {
//!     println!("{:?}", entry.key);
//! }
//!
//! // All that is stored under it, and every change from then on; on any node, and none left out.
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
//! **What was seen stays seen.** Every answer carries a token of what the answering replica
//! reflects. The client merges them and sends the result with each [`Consistency::Session`] read, so
//! that it reads its own writes and never goes backwards, whichever node answers. A server that acts
//! for many users gives each a [`Client::session`] of its own. To carry what was seen to another
//! service, pass the token on:
//!
//! ```no_run
//! # use holdfast_client::Client;
//! # async fn example(here: Client, there: Client) -> Result<(), Box<dyn std::error::Error>> {
//! here.set("order/7", "paid").await?;
//! let header = here.export_session();          // into a message, a header, a cookie
//!
//! let there = there.continue_session(&header)?; // this user's, not everybody's
//! let paid = there.get("order/7").await?;      // never older than that write
//! # Ok(())
//! # }
//! ```
//!
//! **What failed says so.** An [`Error`] answers whether the same call may succeed later, and
//! whether a mutation may have happened:
//!
//! ```no_run
//! # use holdfast_client::{Applied, Client, Error};
//! # async fn example(client: Client) {
//! match client.delete("order/7").await {
//!     Ok(done) => println!("existed: {}", done.existed),
//!     Err(Error::Conflict { version, .. }) => println!("somebody was first: {version:?}"),
//!     Err(error) if error.applied() == Applied::No => println!("nothing happened: {error}"),
//!     Err(Error::Deadline { .. }) => println!("it may have happened, or may still"),
//!     Err(error) => println!("{error} (retryable: {})", error.is_retryable()),
//! }
//! # }
//! ```
//!
//! **Tries.** A call is tried on further endpoints, and again after a pause, until its time runs out
//! or its rounds are used up. Reads are tried again when a node is unavailable or its connection is
//! lost. A mutation is tried again if the node said that it did not happen, if no connection was
//! made, or because it carries a request id, which makes it happen once however often it is sent;
//! the client gives every mutation of values one ([`Builder::request_ids`]). Writes go straight to
//! the leader that answers name, once a connection to it stands.
//!
//! **Which node.** The client learns who the members are from any of its endpoints, and follows their
//! changes. Reads go to the nearest one: in its [`zone`](Builder::zone), else in its
//! [`region`](Builder::region), and of several the one that answers fastest. Where it takes longer than
//! nearly all reads do, a second node is asked too, and the first answer counts
//! ([`Builder::hedging`]). Where the addresses that nodes advertise mean nothing to the client, as
//! behind a load balancer, it keeps to its endpoints ([`Builder::follow`]).

mod answer;
#[cfg(feature = "blocking")]
mod blocking;
mod builder;
mod call;
#[cfg(feature = "cli")]
pub mod cli;
mod client;
mod cluster;
mod deadline;
mod diagnosis;
mod error;
mod exchange;
mod hedge;
#[cfg(feature = "json")]
mod json;
mod lease;
mod load;
mod lookup;
mod members;
mod mutation;
mod near;
mod node;
mod quick;
mod read;
mod refresh;
mod retry;
mod route;
mod scan;
#[cfg(test)]
mod scripted;
mod security;
#[cfg(feature = "tower")]
mod service;
mod session;
mod snapshot;
mod stub;
mod times;
mod upstreams;
mod value;
mod watch;
mod wire;
mod write;

pub use answer::{
    Answer, Batch, Consistency, Done, Found, Inspection, KeyError, LastError, MatchedPolicy, Page,
    Replica, Role, Scanned, State, Stored, StoredEntry, Ttl,
};
#[cfg(feature = "blocking")]
pub use blocking::Blocking;
pub use builder::{BuildError, Builder};
pub use client::Client;
pub use cluster::{Cluster, ClusterStatus, NodeStatus, ShardStatus};
pub use diagnosis::Diagnosis;
pub use error::{Applied, Context, Error};
pub use holdfast_proto::{InvalidToken, Revision, Scope, Token};
#[cfg(feature = "json")]
pub use json::GetJson;
pub use lease::{AbandonLease, CompleteLease, GetLease, Lease, Leased, Maker};
pub use load::{GetOrLoad, LoadError};
pub use lookup::Lookup;
pub use members::Member;
pub use near::{NearAnswer, NearCache, NearCacheBuilder};
pub use node::InvalidEndpoint;
pub use read::{BatchGet, FetchOnMiss, Get, Inspect};
pub use refresh::{Refresh, Refreshed};
pub use route::Follow;
pub use scan::{Scan, ScanStream};
pub use security::Tls;
#[cfg(feature = "tower")]
pub use service::Calls;
pub use snapshot::{SavedSnapshot, SnapshotPart};
pub use times::FOREVER;
pub use tonic::Code;
pub use upstreams::{
    BreakerState, Preview, Previewed, Upstream, UpstreamAtNode, UpstreamState, Upstreams,
};
pub use value::Value;
pub use watch::{Cause, Event, Subject, Watch, WatchStream, Watched};
pub use write::{Delete, Invalidate, Set, Touch};
