//! Reads, then watches from the read's token, and resumes the watch on other nodes.

mod check;

use std::{cell::RefCell, rc::Rc, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    future::{join, join_all},
};
use holdfast_proto::{
    reason,
    v1::{self, Consistency, watch_request},
};

use self::check::{Start, Watch, Watched};
use super::key_group::{
    ClusterTime, KeyGroup, SCOPES, Span,
    client::TIMEOUT,
    duration,
    reader::{Method, Read},
    writer::{self, WriteMix},
};
use crate::world::{Moment, NodeId, Setup, Workload, World};

const KEYS: usize = 12;
/// How long each watcher stays on a node at most. The last one stays until its node gives up.
const STAYS_MS: [u64; 4] = [150, 150, 1_500, 30_000];
/// The most streams that one watch consists of.
const STREAMS_MAX: u64 = 4;
const PROGRESS_MS: u64 = 100;
const WRITES: WriteMix = WriteMix {
    counter: "watches.writes",
    pause_ms: 0..30,
    touch: 0.1,
    removal: 0.15,
    bulk: 0.3,
    ttl: 0.15,
};

pub(crate) struct Watches {
    group: KeyGroup,
    watches: RefCell<Vec<Watch>>,
}

impl Workload for Watches {
    const NAME: &'static str = "watches";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("watches.writes", 500),
        ("watches.started", 200),
        ("watches.resumed", 200),
        ("watches.events", 1_000),
    ];

    fn new(_: &mut Setup, world: World) -> Self {
        Self {
            group: KeyGroup::new("watches/".into(), KEYS, |key| world.shard_of(key)),
            watches: RefCell::default(),
        }
    }

    async fn run(&self, world: World) {
        let watchers = STAYS_MS.map(|stay_ms| self.watcher(world, stay_ms));
        let writer = writer::run(world, &self.group, &WRITES);
        join(writer, join_all(watchers)).await;
    }

    async fn verify(&self, world: World) {
        self.group.verify(world).await;
        let (watches, time) = (self.watches.borrow(), ClusterTime::of(world));
        if let Err(violation) = check::check(&self.group, &watches, &time) {
            world.violation(violation);
        }
    }
}

impl Watches {
    async fn watcher(&self, world: World, stay_ms: u64) {
        while world.is_running() {
            if let Some((mut watch, token)) = self.start(world).await {
                self.follow(world, &mut watch, token, stay_ms).await;
                if watch.has_begun() {
                    self.watches.borrow_mut().push(watch);
                }
            }
            world.pause(5..100).await;
        }
    }

    /// Chooses what to watch, and obtains the token to watch from.
    async fn start(&self, world: World) -> Option<(Watch, Bytes)> {
        let group = &self.group;
        let key = world.index(KEYS).min(world.index(KEYS));
        let tag = Watched::Tag(world.index(SCOPES));
        let watched = world.pick(&[Watched::Key(key), Watched::Prefix, Watched::Prefix, tag]);
        if watched != tag && world.chance(0.2) {
            return Some((Watch::new(watched, Start::FirstState), Bytes::new()));
        }
        if world.chance(0.15) {
            let (step, token) = group.last_write()?;
            return Some((Watch::new(watched, Start::Write(step)), token.encode()));
        }
        let method = match watched {
            Watched::Key(key) => Method::Get(key),
            _ => world.pick(&[Method::BatchGet, Method::Scan, Method::Scan]),
        };
        let mut read = Read::random(world, group, method);
        let is_merged = read.consistency == Consistency::Session && world.chance(0.5);
        if is_merged {
            // The session has read on another node, which may be further ahead.
            let earlier = Read::random(world, group, Method::Get(world.index(KEYS)));
            read.session = earlier.run(world, group).await?.token;
        }
        let mut result = read.run(world, group).await?;
        // A stale response is outside the session, so only its own token continues it.
        if is_merged && !result.is_stale {
            result.token.merge(&read.session);
        }
        let watch = Watch::new(watched, Start::Read(result.observations));
        Some((watch, result.token.encode()))
    }

    /// Follows a watch on one node after another.
    async fn follow(&self, world: World, watch: &mut Watch, mut token: Bytes, stay_ms: u64) {
        for _ in 0..world.range(1..STREAMS_MAX + 1) {
            let request = v1::WatchRequest {
                target: Some(match watch.watched {
                    Watched::Key(key) => watch_request::Target::Key(self.group.key(key)),
                    Watched::Tag(tag) => watch_request::Target::Tag(self.group.tag(tag)),
                    Watched::Prefix => {
                        watch_request::Target::Prefix(self.group.prefix.clone().into())
                    }
                }),
                first_state: token.is_empty(),
                token: token.clone(),
                with_values: true,
                progress_interval: duration(PROGRESS_MS),
            };
            let stay = Duration::from_millis(world.range(1..stay_ms));
            let (node, start) = (world.any_node(), world.now());
            let messages = stream(world, node, request, stay).await;
            if !messages.is_empty() {
                world.count(if watch.has_begun() {
                    "watches.resumed"
                } else {
                    "watches.started"
                });
            }
            for (end, message) in messages {
                world.add("watches.events", message.events.len() as u64);
                token = message.token.clone();
                let span = Span { start, end };
                if let Err(violation) = watch.receive(&self.group, span, message) {
                    world.violation(format_args!("{watch} on n{node}: {violation}"));
                }
            }
            // An incomplete first state cannot be resumed.
            if token.is_empty() || !world.is_running() {
                return;
            }
        }
    }
}

/// Returns the messages that a node sends within `stay`, or until the stream or the run ends.
async fn stream(
    world: World,
    node: NodeId,
    request: v1::WatchRequest,
    stay: Duration,
) -> Vec<(Moment, v1::WatchResponse)> {
    let messages = Rc::new(RefCell::new(Vec::new()));
    let (received, until) = (messages.clone(), world.time() + stay);
    let is_slow = world.chance(0.2);
    let reply = world.on(node, move |node| async move {
        let call = node.call(TIMEOUT);
        let mut stream = node.cache.watch(request, &call).await?;
        while let Some(message) = stream.next().await {
            received.borrow_mut().push((world.now(), message?));
            if world.time() >= until || !world.is_running() {
                break;
            }
            if is_slow {
                world.pause(0..200).await;
            }
        }
        Ok(())
    });
    // A stream that waits for a stalled disk sends nothing.
    let reply = tokio::time::timeout(stay + 2 * TIMEOUT, reply).await;
    let ending = match &reply {
        Ok(reply) => reply.result.as_ref().err().map_or("OK", |end| end.reason()),
        Err(_) => "TIMEOUT",
    };
    let messages = messages.take();
    if ending == reason::BEHIND && !messages.is_empty() {
        world.count("watches.cut_off");
    }
    let events = messages.iter().flat_map(|(_, message)| &message.events);
    let events: Vec<_> = events.map(|event| (event.shard, event.revision)).collect();
    world.trace(format_args!("watches/ n{node} sent {events:?}: {ending}"));
    messages
}
