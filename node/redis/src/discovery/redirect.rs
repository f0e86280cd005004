//! Sends MOVED to a cluster client whose slot map is out of date.
//!
//! Every node serves every key, so a redirection only saves later hops, and is sent only where it cannot
//! fail a command. That excludes transactions and pipelines: ioredis repeats a pipeline only if none of
//! its writes ran and all its errors are equal.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{ShardId, Slot};

use super::{Discovery, Endpoint};
use crate::{
    numbers::integer,
    reply::Reply,
    session::Session,
    table::{self, Kind, Spec},
};

/// How long a client may still send commands that it routed before it read a redirection.
const IN_FLIGHT_FOR: Duration = Duration::from_secs(1);

/// The shards for which this node sends cluster clients elsewhere.
#[derive(Default)]
pub(super) struct Redirections {
    pub(super) by_shard: BTreeMap<ShardId, Redirection>,
    /// This node has left the cluster and serves nothing, so pipelines are redirected too.
    pub(super) is_final: bool,
}

pub(super) struct Redirection {
    pub(super) target: Endpoint,
    /// A connection that has sent READONLY may read here.
    pub(super) serves_readonly: bool,
}

/// Decides which commands of a cluster client's connection are redirected.
#[derive(Default)]
pub(crate) struct Redirector {
    /// The next command was received together with the previous one.
    is_pipelined: bool,
    /// The slots that were just redirected. Their later commands must not overtake those commands.
    recent_slots: BTreeSet<u16>,
    /// Monotonic time.
    recent_until: Duration,
}

impl Redirector {
    /// Notes that commands were taken from the input. Returns whether the last one came alone.
    pub(crate) fn advance(&mut self, has_more_input: bool) -> bool {
        !std::mem::replace(&mut self.is_pipelined, has_more_input) && !has_more_input
    }

    /// Returns whether reads that begin with one of `name` must go through [`Self::redirect`].
    pub(crate) fn may_redirect(&mut self, session: &Session, name: &[u8]) -> bool {
        let discovery = &session.resp.discovery;
        self.forget_old_slots(discovery);
        let redirections = discovery.redirections.load();
        !self.recent_slots.is_empty()
            || discovery
                .target(
                    &redirections,
                    Slot::of_redis_name(name),
                    session.is_readonly,
                )
                .is_some()
    }

    /// Returns the MOVED error for a command outside a transaction, or `None` to run it here.
    pub(crate) fn redirect(
        &mut self,
        session: &mut Session,
        words: &[Bytes],
        is_alone: bool,
    ) -> Option<Reply> {
        let discovery = &session.resp.discovery;
        self.forget_old_slots(discovery);
        let redirections = discovery.redirections.load();
        let is_free = is_alone || redirections.is_final;
        if !is_free && self.recent_slots.is_empty() {
            return None;
        }
        let spec = table::check(words).ok()?;
        let slot = only_slot(spec, words)?;
        let is_read = spec.kind == Kind::Read || spec.name.ends_with("_RO");
        let target = discovery.target(&redirections, slot, session.is_readonly && is_read)?;
        let now = discovery.now();
        if !(is_free || self.recent_slots.contains(&slot.0)) || !session.is_authenticated() {
            return None;
        }
        self.recent_slots.insert(slot.0);
        self.recent_until = now + IN_FLIGHT_FOR;
        Some(moved(slot, target))
    }

    /// Replaces the LOADING error of a node that has left the cluster. Cluster clients reload the
    /// topology and retry after CLUSTERDOWN, which also reaches commands that were not redirected.
    pub(crate) fn after_removal(session: &Session, reply: &Reply) -> Option<Reply> {
        let Reply::Error(text) = reply else {
            return None;
        };
        let why = text.strip_prefix("LOADING ")?;
        let is_removed = session.resp.discovery.replicas.why_retired().is_some();
        is_removed.then(|| Reply::error(format!("CLUSTERDOWN {why}")))
    }

    fn forget_old_slots(&mut self, discovery: &Discovery) {
        if !self.recent_slots.is_empty() && discovery.now() >= self.recent_until {
            self.recent_slots.clear();
        }
    }
}

impl Discovery {
    fn target<'a>(
        &self,
        redirections: &'a Redirections,
        slot: Slot,
        is_readonly: bool,
    ) -> Option<&'a Endpoint> {
        let shard = self.slot_table()?.shard_of_slot(slot);
        let redirection = redirections.by_shard.get(&shard)?;
        (!(is_readonly && redirection.serves_readonly)).then_some(&redirection.target)
    }
}

pub(super) fn moved(Slot(slot): Slot, Endpoint { host, port }: &Endpoint) -> Reply {
    Reply::error(format!("MOVED {slot} {host}:{port}"))
}

/// Returns the slot of a command's keys, unless it has none or they have several.
fn only_slot(spec: &Spec, words: &[Bytes]) -> Option<Slot> {
    let (keys, step) = match spec.kind {
        Kind::Read | Kind::Write => {
            let position = |index: i64| match usize::try_from(index) {
                Ok(index) => Some(index),
                Err(_) => words.len().checked_add_signed(index as isize),
            };
            let keys = words.get(position(spec.keys.first)?..=position(spec.keys.last)?)?;
            (keys, spec.keys.step.max(1) as usize)
        }
        Kind::Script if spec.name != "SCRIPT" => {
            let count = usize::try_from(integer(words.get(2)?).ok()?).ok()?;
            (words.get(3..)?.get(..count)?, 1)
        }
        _ => return None,
    };
    let mut slots = keys.iter().step_by(step).map(|it| Slot::of_redis_name(it));
    let first = slots.next()?;
    slots.all(|slot| slot == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_with_keys_of_one_slot_have_a_slot() {
        for (command, has_slot) in [
            ("GET a", true),
            ("MSET a x {a}b y", true),
            ("OBJECT ENCODING a", true),
            ("EVAL script 2 a {a}b other", true),
            ("MGET a b", false),
            ("OBJECT HELP", false),
            ("EVAL script 0 a", false),
            ("EVAL script 2 a", false),
            ("EVAL script -1 a", false),
            ("WATCH a", false),
            ("KEYS a", false),
        ] {
            let words: Vec<Bytes> = command.split(' ').map(Bytes::from).collect();
            let slot = only_slot(table::check(&words).unwrap(), &words);
            let expected = has_slot.then(|| Slot::of_redis_name(b"a"));
            assert_eq!(slot, expected, "{command}");
        }
    }
}
