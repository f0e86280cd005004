//! An upstream whose data has a version, and whose responses say what they are.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    channel::mpsc::{UnboundedSender, unbounded},
    future::BoxFuture,
    stream::BoxStream,
};
use holdfast_proto::{Key, v1::FailureClass};
use holdfast_upstream::{
    Bounds, CacheDirectives, Content, FetchFailed, FetchParams, Fetched, Source, SourceChanges,
    UpstreamEvent, Value,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::ms;
use crate::world::{Setup, World};

#[derive(Debug, Clone)]
pub(super) struct Origin {
    pub(super) latency: Duration,
    world: World,
    state: Arc<Mutex<OriginState>>,
}

/// The data of one key, as the origin had it at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) key: String,
    pub(super) version: usize,
    pub(super) read_at: Duration,
}

/// How the calls for the keys under a prefix fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Breakage {
    Refuses,
    ServerError,
    Hangs,
}

#[derive(Debug, Default)]
struct OriginState {
    /// When each version after 0 was written. All keys change together.
    written_at: Vec<Duration>,
    broken: Option<(String, Breakage)>,
    /// The row that each call that did not fail has read.
    rows: Vec<Row>,
    /// `None` without change notifications.
    listeners: Option<Vec<UnboundedSender<Key>>>,
}

impl Origin {
    pub(super) fn new(world: World, latency: Duration) -> Self {
        Self {
            latency,
            world,
            state: Arc::default(),
        }
    }

    pub(super) fn declare(&self, setup: &mut Setup, name: &str, limits: &str) {
        let origin = self.clone();
        setup.upstream(name, limits, move |_| -> Arc<dyn Source> {
            Arc::new(origin.clone())
        });
    }

    pub(super) fn enable_notifications(&self) {
        self.state.lock().listeners = Some(Vec::new());
    }

    pub(super) fn notify(&self, key: &str) {
        let key = Key::new(key.to_owned()).expect("the workload's keys are valid");
        if let Some(listeners) = &mut self.state.lock().listeners {
            listeners.retain(|listener| listener.unbounded_send(key.clone()).is_ok());
        }
    }

    /// Changes the data, and returns its new version.
    pub(super) fn write(&self) -> usize {
        let mut state = self.state.lock();
        state.written_at.push(self.world.time());
        state.written_at.len()
    }

    pub(super) fn version_at(&self, time: Duration) -> usize {
        let state = self.state.lock();
        state.written_at.partition_point(|&at| at <= time)
    }

    pub(super) fn set_broken(&self, broken: Option<(String, Breakage)>) {
        self.state.lock().broken = broken;
    }

    pub(super) fn rows(&self) -> Vec<Row> {
        self.state.lock().rows.clone()
    }

    /// Returns a key's present row, without a call.
    pub(super) fn row(&self, key: &str) -> Row {
        let read_at = self.world.time();
        Row {
            key: key.to_owned(),
            version: self.version_at(read_at),
            read_at,
        }
    }

    /// Reads a row at once, and returns it after the latency.
    pub(super) async fn call(&self, key: &str) -> Result<Row, FetchFailed> {
        let broken = self.state.lock().broken.clone();
        let broken = broken.filter(|(prefix, _)| key.starts_with(prefix));
        self.world.trace(format_args!("call {key}: {broken:?}"));
        match broken {
            Some((_, Breakage::Refuses)) => Err(FailureClass::Connect.into()),
            Some((_, Breakage::ServerError)) => {
                sleep(self.latency).await;
                Err(FetchFailed {
                    status: 503,
                    ..FetchFailed::NOT_FOUND
                })
            }
            Some((_, Breakage::Hangs)) => {
                sleep(Bounds::default().time_limit()).await;
                Err(FailureClass::Timeout.into())
            }
            None => {
                let row = self.row(key);
                self.state.lock().rows.push(row.clone());
                sleep(self.latency).await;
                Ok(row)
            }
        }
    }
}

impl Source for Origin {
    fn fetch<'a>(&'a self, params: FetchParams<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        Box::pin(async move {
            let key = String::from_utf8_lossy(params.key.as_bytes());
            let value = Value {
                body: self.call(&key).await?.encode(),
                content_type: String::new(),
            };
            Ok(Fetched {
                content: Content::Value(value),
                http_directives: None,
                said: CacheDirectives::default(),
                validators: None,
            })
        })
    }

    fn changes(&self) -> &dyn SourceChanges {
        self
    }
}

impl SourceChanges for Origin {
    fn events(&self) -> Option<BoxStream<'static, UpstreamEvent>> {
        let (listener, changes) = unbounded();
        self.state.lock().listeners.as_mut()?.push(listener);
        Some(changes.map(UpstreamEvent::Changed).boxed())
    }
}

impl Row {
    pub(super) fn encode(&self) -> Bytes {
        format!("{} {} {}", self.key, self.version, self.read_at.as_millis()).into()
    }

    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(body).ok()?.split(' ');
        Some(Self {
            key: fields.next()?.to_owned(),
            version: fields.next()?.parse().ok()?,
            read_at: ms(fields.next()?.parse().ok()?),
        })
    }
}
