//! Reads a group's keys with Get, BatchGet and Scan, and records the results.

use std::{fmt::Display, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_proto::{
    Token,
    v1::{self, Consistency, batch_get_result},
};

use super::{
    KeyGroup, Span,
    client::{TIMEOUT, decode},
    model::{Floor, Observation, Phase},
};
use crate::world::{NodeId, World};

/// Allows for the resolution of a node's clock in its stated lag.
const LAG_RESOLUTION: Duration = Duration::from_millis(2);
/// The most pages that one scan reads.
const PAGES_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    Get(usize),
    BatchGet,
    Scan,
}

#[derive(Debug, Clone)]
pub(crate) struct Read {
    pub(crate) node: NodeId,
    pub(crate) method: Method,
    pub(crate) consistency: Consistency,
    /// Used with session consistency.
    pub(crate) session: Token,
}

/// The result of a read that succeeded for all its keys.
pub(crate) struct ReadResult {
    pub(crate) observations: Vec<Observation>,
    /// The token from which a watch continues the read.
    pub(crate) token: Token,
    /// The node was behind the session, and answered because it is in failover mode.
    pub(crate) is_stale: bool,
}

/// The counters of the reads that found a fresh value, a stale one, and none.
pub(crate) type Counters = [&'static str; 3];

/// One response, or one page of a scan.
struct Page {
    span: Span,
    answers: Vec<(Bytes, v1::Answer)>,
    replica: v1::Replica,
    token: Bytes,
    next_cursor: Bytes,
}

/// Reads until the run ends.
pub(crate) async fn run(world: World, group: &KeyGroup, [fresh, stale, absent]: Counters) {
    while world.is_running() {
        let key = Method::Get(world.index(group.keys.len()));
        let method = world.pick(&[key, key, Method::BatchGet, Method::BatchGet, Method::Scan]);
        let result = Read::random(world, group, method);
        let result = result.run(world, group).await;
        for observation in result.iter().flat_map(|result| &result.observations) {
            world.count(match observation.phase {
                Phase::Fresh => fresh,
                Phase::Stale => stale,
                Phase::Absent => absent,
            });
        }
        world.pause(10..250).await;
    }
}

/// Reads all keys on every member, once the faults have ended.
pub(super) async fn read_everywhere(world: World, group: &KeyGroup) {
    for node in world.nodes() {
        let read = Read {
            node,
            method: Method::BatchGet,
            consistency: Consistency::Local,
            session: Token::default(),
        };
        if read.run(world, group).await.is_none() {
            let prefix = &group.prefix;
            world.violation(format_args!(
                "n{node} cannot read {prefix} after the faults"
            ));
        }
    }
}

impl Read {
    /// Chooses a node and a consistency level. The session is the writer's.
    pub(crate) fn random(world: World, group: &KeyGroup, method: Method) -> Self {
        let session = group.last_write().map(|(_, token)| token);
        Self {
            node: world.any_node(),
            method,
            consistency: world.pick(&[
                Consistency::Local,
                Consistency::Session,
                Consistency::Linearizable,
            ]),
            session: session.unwrap_or_default(),
        }
    }

    /// Reads and records the result. A scan reads its later pages on other nodes.
    pub(crate) async fn run(&self, world: World, group: &KeyGroup) -> Option<ReadResult> {
        let mut pages = vec![self.page(world, group, Bytes::new()).await?];
        while let Some(page) = pages.last().filter(|page| !page.next_cursor.is_empty()) {
            if pages.len() == PAGES_MAX {
                return None;
            }
            let next = self.continued(world, &pages[0]);
            let next = next.page(world, group, page.next_cursor.clone()).await;
            pages.push(next.filter(|next| !next.replica.stale)?);
        }
        let answers: Vec<_> = pages.iter().flat_map(|page| &page.answers).collect();
        let keys: Vec<_> = answers.iter().map(|(key, _)| key).collect();
        if !keys.is_sorted_by(|a, b| a < b) || keys.iter().any(|key| group.index_of(key).is_none())
        {
            world.violation(format_args!("a scan of {} gave {keys:?}", group.prefix));
        }
        let span = Span {
            start: pages.first()?.span.start,
            end: pages.last()?.span.end,
        };
        let keys = match self.method {
            Method::Get(key) => key..key + 1,
            Method::BatchGet | Method::Scan => 0..group.keys.len(),
        };
        let observe = |key: usize| {
            let answer = answers.iter().find(|(own, _)| *own == group.keys[key].0);
            let floor = self.floor(world, group, key, &pages);
            Observation::new(key, span, floor, answer.map(|(_, answer)| answer))
        };
        let observations: Vec<_> = keys.map(observe).collect();
        let values: Vec<_> = observations
            .iter()
            .filter_map(|read| Some((read.key, read.phase, read.value?)))
            .collect();
        self.trace(world, group, format_args!("at {span}: {values:?}"));
        group.reads.borrow_mut().extend(observations.clone());
        Some(ReadResult {
            observations,
            token: decode(&pages.first()?.token),
            is_stale: pages.first()?.replica.stale,
        })
    }

    /// Returns the read for a later page, which must be at least as recent as the first.
    fn continued(&self, world: World, first: &Page) -> Self {
        let mut next = self.clone();
        next.node = world.any_node();
        if self.consistency != Consistency::Linearizable {
            next.consistency = Consistency::Session;
            next.session.merge(&decode(&first.token));
        }
        next
    }

    fn floor(&self, world: World, group: &KeyGroup, key: usize, pages: &[Page]) -> Floor {
        let mut revision = match (self.method, pages) {
            (Method::Get(_), [page]) => page.replica.revision,
            _ => 0,
        };
        if self.consistency == Consistency::Session && !pages.iter().any(|page| page.replica.stale)
        {
            revision = revision.max(self.session.revision(group.keys[key].1));
        }
        let current_at = |page: &Page| {
            let lag = world.true_duration_max(Duration::from_millis(page.replica.replica_lag_ms?));
            page.span.start.time.checked_sub(lag + LAG_RESOLUTION)
        };
        let current_at = pages.iter().map(current_at).min().flatten();
        Floor {
            is_linearizable: self.consistency == Consistency::Linearizable,
            revision,
            acknowledged_before: current_at.unwrap_or_default(),
        }
    }

    async fn page(&self, world: World, group: &KeyGroup, cursor: Bytes) -> Option<Page> {
        let (method, consistency) = (self.method, self.consistency.into());
        let token = if self.consistency == Consistency::Session && !self.session.is_empty() {
            self.session.encode_for_read()
        } else {
            Bytes::new()
        };
        let keys: Vec<Bytes> = group.keys.iter().map(|(key, _)| key.clone()).collect();
        let (prefix, limit) = (group.prefix.clone().into(), world.pick(&[3, 100]));
        let reply = world.request(self.node, TIMEOUT, move |cache, call| async move {
            Ok(match method {
                Method::Get(key) => {
                    let request = v1::GetRequest {
                        key: keys[key].clone(),
                        consistency,
                        token,
                        ..Default::default()
                    };
                    let got = cache.get(request, &call).await?;
                    let answers = got.answer.map(|answer| vec![(keys[key].clone(), answer)]);
                    (answers, got.replica, got.token, Bytes::new())
                }
                Method::BatchGet => {
                    let request = v1::BatchGetRequest {
                        keys: keys.clone(),
                        consistency,
                        token,
                        ..Default::default()
                    };
                    let got = cache.batch_get(request, &call).await?;
                    let answers = keys.into_iter().zip(got.results);
                    let answers = answers.map(|(key, result)| match result.result? {
                        batch_get_result::Result::Answer(answer) => Some((key, answer)),
                        batch_get_result::Result::Error(_) => None,
                    });
                    (answers.collect(), got.replica, got.token, Bytes::new())
                }
                Method::Scan => {
                    let request = v1::ScanRequest {
                        prefix,
                        limit,
                        cursor,
                        consistency,
                        token,
                        ..Default::default()
                    };
                    let messages = cache.scan(request, &call).await?;
                    let mut messages: Vec<v1::ScanResponse> = messages.try_collect().await?;
                    let entries = messages.iter().flat_map(|message| message.entries.clone());
                    let answers = entries.map(|entry| Some((entry.key, entry.answer?)));
                    let answers = answers.collect();
                    let last = messages.pop().unwrap_or_default();
                    (answers, last.replica, last.token, last.next_cursor)
                }
            })
        });
        let reply = reply.await;
        let span = Span::of(&reply);
        let (answers, replica, token, next_cursor) = reply
            .result
            .inspect_err(|failure| self.trace(world, group, failure.reason()))
            .ok()?;
        Some(Page {
            span,
            answers: answers?,
            replica: replica?,
            token,
            next_cursor,
        })
    }

    fn trace(&self, world: World, group: &KeyGroup, result: impl Display) {
        world.trace(format_args!(
            "{} {:?} {:?} on n{} {result}",
            group.prefix, self.consistency, self.method, self.node
        ));
    }
}
