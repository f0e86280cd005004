//! The only writer of a group's keys.

use std::ops::Range;

use holdfast_proto::v1::{self, delete_request, invalidate_request};

use super::{
    KeyGroup, Operation, SCOPES, Step, Target,
    client::{Client, Outcome, Write},
    duration,
    model::Lifetime,
};
use crate::world::World;

/// The writes of a workload. Each number is a probability.
pub(crate) struct WriteMix {
    /// Counts the acknowledged writes.
    pub(crate) counter: &'static str,
    pub(crate) pause_ms: Range<u64>,
    pub(crate) touch: f64,
    /// An Invalidate or a Delete.
    pub(crate) removal: f64,
    /// That a removal names a prefix or a tag.
    pub(crate) bulk: f64,
    /// That a Set or Touch has a TTL.
    pub(crate) ttl: f64,
}

/// Writes until the run ends.
pub(crate) async fn run(world: World, group: &KeyGroup, mix: &WriteMix) {
    let mut client = Client::new(world);
    let mut value = 0;
    while world.is_running() {
        value += 1;
        let operation = mix.choose(world, group.keys.len(), value);
        let (span, outcome) = client.write(request(group, operation)).await;
        let prefix = &group.prefix;
        world.trace(format_args!("{prefix} {operation:?} at {span}: {outcome}"));
        if matches!(outcome, Outcome::Applied { .. }) {
            world.count(mix.counter);
        }
        if !matches!(outcome, Outcome::Rejected) {
            group.steps.borrow_mut().push(Step {
                operation,
                span,
                outcome,
            });
        }
        world.pause(mix.pause_ms.clone()).await;
    }
}

/// Builds the request for an operation.
pub(crate) fn request(group: &KeyGroup, operation: Operation) -> Write {
    match operation {
        Operation::Set {
            key,
            value,
            tag,
            lifetime,
        } => Write::Set(v1::SetRequest {
            key: group.key(key),
            value: value.to_string().into(),
            tags: tag.map(|tag| group.tag(tag)).into_iter().collect(),
            ttl: lifetime.ttl_ms.and_then(duration),
            stale_while_revalidate: duration(lifetime.stale_ms),
            ..Default::default()
        }),
        Operation::Touch(key, lifetime) => Write::Touch(v1::TouchRequest {
            key: group.key(key),
            ttl: lifetime.ttl_ms.and_then(duration),
            stale_if_error: duration(lifetime.stale_ms),
            ..Default::default()
        }),
        Operation::Invalidate(target) => Write::Invalidate(v1::InvalidateRequest {
            target: Some(match target {
                Target::Key(key) => invalidate_request::Target::Key(group.key(key)),
                Target::Folder(index) => invalidate_request::Target::Prefix(group.folder(index)),
                Target::Tag(tag) => invalidate_request::Target::Tag(group.tag(tag)),
            }),
            request_id: None,
        }),
        Operation::Delete(target) => Write::Delete(v1::DeleteRequest {
            target: Some(match target {
                Target::Key(key) => delete_request::Target::Key(group.key(key)),
                Target::Folder(index) => delete_request::Target::Prefix(group.folder(index)),
                Target::Tag(tag) => delete_request::Target::Tag(group.tag(tag)),
            }),
            request_id: None,
        }),
    }
}

impl WriteMix {
    pub(crate) fn choose(&self, world: World, keys: usize, value: u64) -> Operation {
        // Low keys are busy and high keys are quiet. A scan reads the busy ones first.
        let key = world.index(keys).min(world.index(keys));
        if world.chance(self.removal) {
            let scope = world.index(SCOPES);
            let target = if world.chance(self.bulk) {
                world.pick(&[Target::Folder(scope), Target::Tag(scope)])
            } else {
                Target::Key(key)
            };
            return if world.chance(0.3) {
                Operation::Delete(target)
            } else {
                Operation::Invalidate(target)
            };
        }
        let ttl_max = world.pick(&[300, 2_000, 8_000]);
        let stale_ms = world.range(1..4_000);
        let lifetime = Lifetime {
            ttl_ms: world.chance(self.ttl).then(|| world.range(1..ttl_max)),
            stale_ms: world.pick(&[0, stale_ms]),
        };
        if world.chance(self.touch) {
            return Operation::Touch(key, lifetime);
        }
        Operation::Set {
            key,
            value,
            tag: world.chance(0.7).then(|| world.index(SCOPES)),
            lifetime,
        }
    }
}
