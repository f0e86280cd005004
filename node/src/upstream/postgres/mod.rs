//! The upstream `postgres`: one query for a key, or for many at once, of whose rows the server itself makes
//! the values.
//!
//! ```text
//! fetch_batch ─► parameters ─► sessions ─┬─ version_query: the same as before ─► unchanged
//!                                        └─ query ─► to each key its own answer
//! changes ─► LISTEN ─► keys
//! ```
//! Promises that nothing of a key is ever part of a statement, that nothing is written there, and that a
//! call nobody waits for any more is ended on the server too. Must never know who asks, nor when.

mod changes;
mod connection;
mod failure;
mod parameters;
mod query;
mod server;
mod sessions;
mod statement;
mod transaction;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::{StreamExt, future::BoxFuture, stream::BoxStream};
use holdfast_proto::{Key, peer::Validators, v1::FailureClass};
use http::HeaderMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::{
    changes::Listener,
    connection::Dialer,
    failure::NoAnswer,
    parameters::Text,
    query::{Found, Query},
    sessions::{Lent, Sessions},
    transaction::ReadTransaction,
};
pub use self::{
    query::Shape,
    server::{InvalidServer, Server},
    statement::{InvalidStatement, Statement},
};
use super::{
    Bounds, ChangeEvent, Content, FetchFailed, Fetched, InvalidUpstream, Kind, Limits, Parts, Said,
    Source,
    batches::{BatchSource, Batches, Wanted},
    tls::Tls,
};
use crate::upstream::{
    secret::Secrets,
    template::{Refused, TextTemplate},
};

/// Databases have few connections: of all calls at once so many share one.
const CALLS_OF_A_SESSION: usize = 4;
/// A longer version is none: it would be stored with each entry.
const VERSION_BYTES_MAX: usize = 256;

/// What the configuration says of a PostgreSQL upstream.
#[derive(Debug, Clone)]
pub struct PostgresSpec {
    pub server: Server,
    /// Of secrets only.
    pub password: Option<TextTemplate>,
    pub tls: Tls,
    pub query: Statement,
    /// What `$1`, `$2` … are: as many as the statements have.
    pub params: Vec<TextTemplate>,
    pub result: Shape,
    /// What it gives is another whenever the value is.
    pub version_query: Option<Statement>,
    /// The channel whose payloads are keys that have changed.
    pub listen: Option<String>,
    pub bounds: Bounds,
}

/// Why such an upstream cannot be built.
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
    /// Of all that decides what a value is, beside the parameters.
    asked_with: u64,
    listen: Option<String>,
    dialer: Arc<Dialer>,
    sessions: Arc<Sessions>,
    /// Calls that failed since one did not.
    failures: AtomicU64,
}

/// One key that can be asked for.
struct Question<'w> {
    /// Among all that are wanted.
    place: usize,
    parameters: Vec<Text>,
    /// Of what it was asked with.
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
        // As many calls as sessions: a batch that waits for one grows, and its time has not begun.
        let limits = Limits {
            max_concurrent: calls.div_ceil(CALLS_OF_A_SESSION),
            ..parts.limits
        };
        let parts = Parts { limits, ..parts };
        let postgres = Postgres::new(self, parts)?;
        Ok(Arc::new(Batches::new(postgres, self.bounds, parts)))
    }
}

impl Postgres {
    fn new(spec: &PostgresSpec, parts: Parts<'_>) -> Result<Self, InvalidPostgres> {
        let password = spec.password.as_ref();
        let password = password.map(|password| password.fill(b"", &[], parts.secrets));
        let roots = &parts.shared.system_roots;
        let dialer = Dialer::new(
            &spec.server,
            password.transpose()?,
            &spec.tls,
            roots,
            spec.bounds,
        )?;
        let dialer = Arc::new(dialer);
        let query = |statement: &Statement, shape| Query {
            statement: statement.clone(),
            shape,
            is_batch: parts.limits.batch.keys > 1,
            bytes_max: spec.bounds.max_body_bytes,
            transaction: ReadTransaction::new(spec.bounds.fetch_timeout),
        };
        let asked_with = (&spec.server, &spec.query, spec.result, &spec.version_query);
        Ok(Self {
            name: parts.name.to_owned(),
            params: spec.params.clone(),
            query: query(&spec.query, spec.result),
            version_query: spec.version_query.as_ref().map(|of| query(of, Shape::Rows)),
            asked_with: xxh3_64(format!("{asked_with:?}").as_bytes()),
            listen: spec.listen.clone(),
            sessions: Arc::new(Sessions::new(
                dialer.clone(),
                parts.limits.max_concurrent,
                parts.shared.clock.clone(),
            )),
            dialer,
            failures: AtomicU64::new(0),
        })
    }

    /// `None` if the key cannot be asked for.
    fn question<'w>(&self, place: usize, wanted: &'w Wanted) -> Option<Question<'w>> {
        let captures: Vec<&[u8]> = wanted.captures.iter().map(|capture| &**capture).collect();
        let none = Secrets::default();
        let fill = |param: &TextTemplate| {
            let bytes = param.fill_bytes(wanted.key.as_bytes(), &captures, &none);
            Text::new(bytes.ok()?)
        };
        let parameters: Vec<Text> = self.params.iter().map(fill).collect::<Option<_>>()?;
        let source = parameters
            .iter()
            .fold(self.asked_with, |source, parameter| {
                xxh3_64_with_seed(parameter.as_str().as_bytes(), source)
            });
        let known = wanted.known.as_ref();
        Some(Question {
            place,
            parameters,
            source,
            known: known
                .filter(|known| known.source == source)
                .map(|known| known.etag.as_str()),
            version: None,
        })
    }

    /// To each its answer, but for those that are still the same.
    async fn ask(
        &self,
        lent: &mut Lent,
        questions: Vec<Question<'_>>,
        answers: &mut [Result<Fetched, FetchFailed>],
    ) -> Result<(), NoAnswer> {
        let session = &mut lent.session;
        let mut changed = questions;
        if let Some(version) = &self.version_query {
            let parameters = parameters_of(&changed);
            let versions = version
                .fetch(&session.client, &mut session.version_sql, &parameters)
                .await?;
            changed = compared(changed, versions, answers);
        }
        if changed.is_empty() {
            return Ok(());
        }
        let parameters = parameters_of(&changed);
        let found = self
            .query
            .fetch(&session.client, &mut session.query_sql, &parameters)
            .await?;
        for (question, found) in changed.iter().zip(found) {
            answers[question.place] = question.answer(found);
        }
        Ok(())
    }

    /// What is the same again and again is said at the first time and at each doubling.
    fn failed(&self, why: &NoAnswer) -> FetchFailed {
        let (failures, upstream) = (
            self.failures.fetch_add(1, Ordering::Relaxed) + 1,
            &self.name,
        );
        match failures.is_power_of_two() {
            true => tracing::warn!(upstream, failures, %why, "database query failed"),
            false => tracing::debug!(upstream, failures, %why, "database query failed"),
        }
        FetchFailed::from(why).because(why)
    }
}

impl BatchSource for Postgres {
    fn fetch_batch<'a>(
        &'a self,
        wanted: &'a [Wanted],
        _: &'a HeaderMap,
    ) -> BoxFuture<'a, Result<Vec<Result<Fetched, FetchFailed>>, FetchFailed>> {
        Box::pin(async move {
            let mut answers = vec![Err(FailureClass::Refused.into()); wanted.len()];
            let questions = wanted.iter().enumerate();
            let questions: Vec<Question<'_>> = questions
                .filter_map(|(place, wanted)| self.question(place, wanted))
                .collect();
            if questions.is_empty() {
                return Ok(answers);
            }
            let mut lent = self
                .sessions
                .lend()
                .await
                .map_err(|why| self.failed(&why))?;
            match self.ask(&mut lent, questions, &mut answers).await {
                Ok(()) => {
                    lent.keep();
                    self.failures.store(0, Ordering::Relaxed);
                    Ok(answers)
                }
                Err(why) => {
                    match why.is_of_one_call() {
                        true => lent.keep(),
                        false => lent.close(),
                    }
                    Err(self.failed(&why))
                }
            }
        })
    }

    fn changes(&self) -> Option<BoxStream<'static, Key>> {
        let keys = self.change_events()?.filter_map(|event| {
            std::future::ready(match event {
                ChangeEvent::Changed(key) => Some(key),
                ChangeEvent::Subscribed => None,
            })
        });
        Some(keys.boxed())
    }

    fn change_events(&self) -> Option<BoxStream<'static, ChangeEvent>> {
        let channel = self.listen.clone()?;
        let listener = Listener::new(self.name.clone(), channel, self.dialer.clone());
        Some(listener.events().boxed())
    }
}

impl Question<'_> {
    fn answer(&self, found: Found) -> Result<Fetched, FetchFailed> {
        let value = found?.ok_or(FetchFailed::NOT_FOUND)?;
        Ok(self.fetched(Content::Value(value)))
    }

    fn fetched(&self, content: Content) -> Fetched {
        Fetched {
            content,
            said: Said::default(),
            validators: self.version.clone().map(|etag| Validators {
                etag,
                last_modified: String::new(),
                source: self.source,
            }),
        }
    }
}

fn parameters_of<'q>(questions: &'q [Question<'_>]) -> Vec<&'q [Text]> {
    let parameters = questions.iter().map(|question| &question.parameters[..]);
    parameters.collect()
}

/// Those whose value is another than what is known, with their versions. These are read before the values:
/// what changes in between is found by the next fetch.
fn compared<'w>(
    questions: Vec<Question<'w>>,
    versions: Vec<Found>,
    answers: &mut [Result<Fetched, FetchFailed>],
) -> Vec<Question<'w>> {
    let mut changed = Vec::new();
    for (mut question, version) in questions.into_iter().zip(versions) {
        let version = match version {
            Ok(version) => version,
            Err(failed) => {
                answers[question.place] = Err(failed);
                continue;
            }
        };
        let version = version.and_then(|version| String::from_utf8(version.body.into()).ok());
        question.version = version.filter(|version| version.len() <= VERSION_BYTES_MAX);
        match question.known.is_some() && question.known == question.version.as_deref() {
            true => answers[question.place] = Ok(question.fetched(Content::Unchanged)),
            false => changed.push(question),
        }
    }
    changed
}
