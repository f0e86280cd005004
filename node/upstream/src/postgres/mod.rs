//! The `postgres` upstream: runs a query for one key or a batch. The server converts the rows into values.
//!
//! ```text
//! fetch_batch ─► parameters ─► sessions ─┬─ version_query: same version ─► unchanged
//!                                        └─ query ─► one result per key
//! changes ─► LISTEN ─► keys and tags
//! ```
//! Keys are always bound as parameters, never put into SQL text. Queries are read-only, and a
//! cancelled call is cancelled on the server too.

mod changes;
mod connection;
mod failure;
mod parameters;
mod query;
mod route;
mod server;
mod sessions;
mod statement;
mod tags;
mod transaction;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::{StreamExt, future::BoxFuture, stream::BoxStream};
use holdfast_proto::{peer::Validators, v1::FailureClass};
use http::HeaderMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(crate) use self::changes::{Listener, Subscriber};
use self::{
    failure::CallError,
    parameters::TextParam,
    query::{KeyResult, KeyRows, Query},
    route::Routes,
    sessions::{PooledSession, SessionPool},
    transaction::ReadTransaction,
};
pub use self::{query::Shape, server::Server, statement::Statement, tags::ResultTags};
use super::{
    Bounds, CacheDirectives, Content, FetchFailed, Fetched, InvalidUpstream, Kind, Limits, Parts,
    Source, UpstreamEvent,
    batches::{BatchKey, BatchSource, Batches},
    secret::Secrets,
    template::{Refused, TextTemplate},
    tls::Tls,
};
use crate::SourceChanges;

/// Database connections are scarce, so there is one per this many of `max_concurrent`.
const CALLS_PER_SESSION: usize = 4;
/// Longer versions are ignored, because one is stored with each entry.
const VERSION_BYTES_MAX: usize = 256;

/// The configuration of a PostgreSQL upstream.
#[derive(Debug, Clone)]
pub struct PostgresSpec {
    pub server: Server,
    /// May contain only secrets.
    pub password: Option<TextTemplate>,
    pub tls: Tls,
    pub query: Statement,
    /// Templates for `$1`, `$2` …, one per statement parameter.
    pub params: Vec<TextTemplate>,
    pub result: Shape,
    pub result_tags: Option<ResultTags>,
    /// A query whose result changes whenever the value does.
    pub version_query: Option<Statement>,
    /// The channel whose payloads are keys that have changed.
    pub listen: Option<String>,
    /// The channel whose payloads are tags that have changed.
    pub listen_tags: Option<String>,
    /// Where to listen, if `server` is a transaction pooler or a standby.
    pub listen_server: Option<Server>,
    pub bounds: Bounds,
}

/// Why a PostgreSQL upstream cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum InvalidPostgres {
    #[error("invalid password setting: {0}")]
    Password(#[from] Refused),
    #[error("cannot build the TLS client")]
    Tls(#[from] rustls::Error),
}

#[derive(Debug)]
struct Postgres {
    name: String,
    params: Vec<TextTemplate>,
    query: Query,
    version_query: Option<Query>,
    /// Hash of the server and queries. It is stored with versions, so a change in their
    /// `Debug` output costs one full query for every value.
    config_hash: u64,
    subscriber: Option<Subscriber>,
    sessions: Arc<SessionPool>,
    /// Consecutive failed calls.
    failures: AtomicU64,
    lagging_calls: AtomicU64,
}

/// The query parameters and versions of one key.
struct KeyQuery<'w> {
    /// The key's index in the batch.
    place: usize,
    parameters: Vec<TextParam>,
    /// Hash of the configuration and parameters.
    source: u64,
    known: Option<&'w str>,
    version: Option<String>,
}

impl Kind for PostgresSpec {
    fn name(&self) -> &'static str {
        "postgres"
    }

    fn bounds(&self) -> Bounds {
        self.bounds
    }

    fn files(&self) -> &[PathBuf] {
        &self.tls.files
    }

    fn captures(&self) -> Vec<(String, usize)> {
        let params = self.params.iter().enumerate();
        params
            .map(|(place, param)| (format!("`${}`", place + 1), param.captures_max()))
            .collect()
    }

    fn build(&self, parts: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream> {
        let calls = parts.limits.max_concurrent;
        // One call per session, so a batch waits in the queue, where it grows and its timeout has
        // not started.
        let limits = Limits {
            max_concurrent: calls.div_ceil(CALLS_PER_SESSION),
            ..parts.limits
        };
        let parts = Parts { limits, ..parts };
        let postgres = Postgres::new(self, parts)?;
        Ok(Arc::new(Batches::new(postgres, self.bounds, parts)))
    }
}

impl Postgres {
    fn new(spec: &PostgresSpec, parts: Parts<'_>) -> Result<Self, InvalidPostgres> {
        let routes = Arc::new(Routes::new(spec, parts)?);
        let query = |statement: &Statement, shape, tags| Query {
            statement: statement.clone(),
            shape,
            tags,
            batch: parts.limits.batch,
            bytes_max: spec.bounds.max_body_bytes,
            transaction: ReadTransaction::new(spec.bounds.time_limit()),
            standby_misses: AtomicU64::new(0),
        };
        let settings = (&spec.server, &spec.query, spec.result, &spec.version_query);
        let tags = spec.result_tags.as_ref();
        let tags = tags.map(|tags| format!("{tags:?}")).unwrap_or_default();
        // A late call gives up the only turn, but keeps its session.
        let sessions_min = 1 + usize::from(spec.bounds.late_timeout.is_some());
        Ok(Self {
            name: parts.name.to_owned(),
            params: spec.params.clone(),
            query: query(&spec.query, spec.result, spec.result_tags.clone()),
            version_query: spec
                .version_query
                .as_ref()
                .map(|of| query(of, Shape::Rows, None)),
            config_hash: xxh3_64(format!("{settings:?}{tags}").as_bytes()),
            subscriber: Subscriber::new(parts.name, spec, &routes),
            sessions: Arc::new(SessionPool::new(
                routes,
                parts.limits.max_concurrent.max(sessions_min),
                parts.shared.clock.clone(),
            )),
            failures: AtomicU64::new(0),
            lagging_calls: AtomicU64::new(0),
        })
    }

    /// Returns `None` if the key cannot be converted into parameters.
    fn key_query<'w>(&self, place: usize, wanted: &'w BatchKey) -> Option<KeyQuery<'w>> {
        let captures: Vec<&[u8]> = wanted.captures.iter().map(|capture| &**capture).collect();
        let none = Secrets::default();
        let fill = |param: &TextTemplate| {
            let bytes = param.fill_bytes(wanted.key.as_bytes(), &captures, &none);
            TextParam::new(bytes.ok()?)
        };
        let parameters: Vec<TextParam> = self.params.iter().map(fill).collect::<Option<_>>()?;
        let source = parameters
            .iter()
            .fold(self.config_hash, |source, parameter| {
                xxh3_64_with_seed(parameter.as_str().as_bytes(), source)
            });
        let known = wanted.known.as_ref();
        Some(KeyQuery {
            place,
            parameters,
            source,
            known: known
                .filter(|known| known.source == source)
                .map(|known| known.etag.as_str()),
            version: None,
        })
    }

    /// Fills in `answers`, running the main query only for keys that may have changed.
    async fn ask(
        &self,
        pooled: &mut PooledSession,
        questions: Vec<KeyQuery<'_>>,
        answers: &mut [Result<Fetched, FetchFailed>],
    ) -> Result<(), CallError> {
        let session = &mut pooled.session;
        let mut changed = questions;
        if let Some(version) = &self.version_query {
            let parameters = parameters_of(&changed);
            let versions = version
                .fetch(&session.client, &mut session.version_sql, &parameters)
                .await?;
            changed = filter_changed(changed, versions, answers);
        }
        if changed.is_empty() {
            return Ok(());
        }
        let parameters = parameters_of(&changed);
        let found = self
            .query
            .fetch(&session.client, &mut session.query_sql, &parameters)
            .await?;
        for (key_query, found) in changed.iter().zip(found) {
            answers[key_query.place] = key_query.answer(found);
        }
        Ok(())
    }

    /// Converts an error. Consecutive failures are logged as warnings only when their count doubles.
    fn failed(&self, why: &CallError) -> FetchFailed {
        let failures = self.failures.fetch_add(1, Ordering::Relaxed) + 1;
        let upstream = &self.name;
        if failures.is_power_of_two() {
            tracing::warn!(upstream, failures, %why,
                "database query failed"
            );
        } else {
            tracing::debug!(upstream, failures, %why,
                "database query failed"
            );
        }
        FetchFailed::from(why).because(why)
    }
}

impl BatchSource for Postgres {
    fn fetch_batch<'a>(
        &'a self,
        wanted: &'a [BatchKey],
        _: &'a HeaderMap,
    ) -> BoxFuture<'a, Result<Vec<Result<Fetched, FetchFailed>>, FetchFailed>> {
        Box::pin(async move {
            let mut answers = vec![Err(FailureClass::Refused.into()); wanted.len()];
            let questions = wanted.iter().enumerate();
            let questions: Vec<KeyQuery<'_>> = questions
                .filter_map(|(place, wanted)| self.key_query(place, wanted))
                .collect();
            if questions.is_empty() {
                return Ok(answers);
            }
            let mut pooled = self
                .sessions
                .checkout()
                .await
                .map_err(|why| self.failed(&why))?;
            match self.ask(&mut pooled, questions, &mut answers).await {
                Ok(()) => {
                    if pooled.may_lag() {
                        self.lagging_calls.fetch_add(1, Ordering::SeqCst);
                    }
                    pooled.keep();
                    self.failures.store(0, Ordering::Relaxed);
                    Ok(answers)
                }
                Err(why) => {
                    if why.keeps_session() {
                        pooled.keep();
                    } else {
                        pooled.close();
                    }
                    Err(self.failed(&why))
                }
            }
        })
    }

    fn changes(&self) -> &dyn SourceChanges {
        self
    }
}

impl SourceChanges for Postgres {
    fn events(&self) -> Option<BoxStream<'static, UpstreamEvent>> {
        let listener = Listener::new(vec![self.subscriber.clone()?]);
        Some(listener.events().map(|(_, event)| event).boxed())
    }

    fn subscriber(&self) -> Option<&Subscriber> {
        self.subscriber.as_ref()
    }

    fn notification_problem(&self) -> Option<String> {
        self.subscriber.as_ref()?.problem()
    }

    fn lagging_calls(&self) -> u64 {
        self.lagging_calls.load(Ordering::SeqCst)
    }

    fn standby_misses(&self) -> Option<u64> {
        Some(self.query.standby_misses.load(Ordering::SeqCst))
    }
}

impl KeyQuery<'_> {
    fn answer(&self, found: KeyResult) -> Result<Fetched, FetchFailed> {
        let KeyRows { value, tags } = found?;
        let no_row = || FetchFailed::NOT_FOUND.because("the query returned no row");
        let value = value.or_else(|| (!tags.is_empty()).then(ResultTags::null));
        let mut fetched = self.fetched(Content::Value(value.ok_or_else(no_row)?));
        fetched.said.tags = tags;
        Ok(fetched)
    }

    fn fetched(&self, content: Content) -> Fetched {
        Fetched {
            content,
            http_directives: None,
            said: CacheDirectives::default(),
            validators: self.version.clone().map(|etag| Validators {
                etag,
                last_modified: String::new(),
                source: self.source,
            }),
        }
    }
}

fn parameters_of<'q>(questions: &'q [KeyQuery<'_>]) -> Vec<&'q [TextParam]> {
    let parameters = questions.iter().map(|key_query| &key_query.parameters[..]);
    parameters.collect()
}

/// Resolves unchanged keys and returns the rest with their versions. Versions are read before
/// values, so the next fetch notices a change in between.
fn filter_changed<'w>(
    questions: Vec<KeyQuery<'w>>,
    versions: Vec<KeyResult>,
    answers: &mut [Result<Fetched, FetchFailed>],
) -> Vec<KeyQuery<'w>> {
    let mut changed = Vec::new();
    for (mut key_query, version) in questions.into_iter().zip(versions) {
        let version = match version {
            Ok(version) => version.value,
            Err(failed) => {
                answers[key_query.place] = Err(failed);
                continue;
            }
        };
        let version = version.and_then(|version| String::from_utf8(version.body.into()).ok());
        key_query.version = version.filter(|version| version.len() <= VERSION_BYTES_MAX);
        if key_query.known.is_some() && key_query.known == key_query.version.as_deref() {
            answers[key_query.place] = Ok(key_query.fetched(Content::Unchanged));
        } else {
            changed.push(key_query);
        }
    }
    changed
}

/// Quotes an SQL identifier.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
