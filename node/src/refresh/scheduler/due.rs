//! Refreshing ahead: the due index of each shard this node leads, read as time passes.
//!
//! ```text
//! index:   overdue when this node began to lead │ due since
//! read:    over 10 s (`overdue.rs`)             │ as their instant comes, each once
//! ```
//! Promises that a key that was read since its last refresh, or that its policy always wants
//! refreshed, is refreshed at its refresh point, and any other one costs one look; that a look is
//! bounded, however much is overdue. Rows that are written behind the cursor are an Invalidate's: of
//! one key, the node that took it asks for the refresh; of many, the replica says from when on there
//! are some, and they count as overdue, as does all that was passed over because its upstream was not
//! to be asked or had too much to do. Must never know how a key is fetched.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use holdfast_proto::{Key, peer::UpstreamRecord, timeline::Millis};
use holdfast_raft::{InMemory, Replica, View, task};

use super::{
    cursor::Cursor,
    overdue::{Overdue, REPORTS_MS, TURNS_A_LOOK, Walk},
};
use crate::{
    policy::{Policy, Refresh, rules::Rules},
    refresh::{
        Refresher,
        backlog::DueBacklog,
        breaker::{Standing, Verdict},
        fetch::{
            outcome::Need,
            queue::{Cause, Queue},
        },
    },
};

const SCAN_EVERY: Duration = Duration::from_millis(50);
/// Rows of one read, and of what is due of one look.
const ROWS: usize = 1_000;
const ROWS_A_LOOK: usize = 64_000;
/// Rows of what was overdue of one look.
const OVERDUE_A_LOOK: usize = 10_000;
/// Where keys are refreshed that nobody reads, nobody but this asks again for one of more failures
/// than are remembered.
const ALL_AGAIN_MS: Millis = 600_000;
/// Keys that failed and are tried again while their upstream may fail still.
const PROBES_A_LOOK: usize = 3;
/// How soon others are looked for that may be its probes, …
const PROBES_AGAIN_MS: Millis = 2_000;
/// … twice as long each time that all were looked through, up to this: it may have no keys at all.
const PROBES_AGAIN_MAX_MS: Millis = 120_000;

/// What a leader knows of one term.
struct Watch {
    term: u64,
    began: Millis,
    due: Cursor,
    overdue: Overdue,
    /// Upstreams that are not asked as usual: what comes due meanwhile is passed over.
    held: HashMap<Arc<str>, Held>,
    /// Of the rules by which keys were passed over.
    policy_hash: u64,
    all_again_at: Millis,
}

/// An upstream that is not asked as usual.
struct Held {
    /// When overdue keys are next looked for to probe it, once it may be probed.
    probes_again_at: Millis,
    rest_ms: Millis,
}

impl Held {
    fn since(now: Millis) -> Self {
        Self {
            probes_again_at: now,
            rest_ms: PROBES_AGAIN_MS,
        }
    }

    /// Whether it is time to look for its probes.
    fn takes_turn(&mut self, now: Millis) -> bool {
        let is_due = now >= self.probes_again_at;
        if is_due {
            self.probes_again_at = now + self.rest_ms;
            self.rest_ms = (2 * self.rest_ms).min(PROBES_AGAIN_MAX_MS);
        }
        is_due
    }
}

impl Watch {
    fn new(term: u64, now: Millis, policy_hash: u64) -> Self {
        Self {
            term,
            began: now,
            due: Cursor::at(now),
            overdue: Overdue::new(term, now),
            held: HashMap::new(),
            policy_hash,
            all_again_at: now + ALL_AGAIN_MS,
        }
    }

    fn backlog(&self, now: Millis) -> DueBacklog {
        DueBacklog {
            overdue: self.overdue.turns(),
            behind_ms: self.due.behind_ms(now),
        }
    }
}

impl Refresher {
    pub(crate) async fn refresh_due(self: Arc<Self>, replica: Arc<Replica>) {
        let mut every = task::every(SCAN_EVERY);
        let mut watch: Option<Watch> = None;
        loop {
            self.tick(&mut every).await;
            let Some(term) = replica.leads() else {
                // A leader that is not sure of its lease for a moment goes on in the same term:
                // nobody else has led, then.
                self.set_due_backlog(replica.shard(), None);
                continue;
            };
            let now = replica.now();
            if watch.as_ref().is_none_or(|watch| watch.term != term) {
                watch = Some(Watch::new(term, now, self.policy_hash()));
            }
            let Some(watch) = &mut watch else { continue };
            if let Err(error) = self.look(&replica, watch, now).await {
                tracing::warn!(%error, shard = replica.shard(), "cannot read the refresh index");
            }
            self.set_due_backlog(replica.shard(), Some(watch.backlog(now)));
        }
    }

    async fn look(
        self: &Arc<Self>,
        replica: &Arc<Replica>,
        watch: &mut Watch,
        now: Millis,
    ) -> io::Result<()> {
        let has_heard = self.heard_of.lock().remove(&replica.shard());
        if now < watch.began + REPORTS_MS {
            return Ok(());
        }
        // Too late for the look at what was overdue: it knew of no reader.
        if has_heard {
            watch.overdue.look_again(0, now);
        }
        let rules = self.rules.load_full();
        // A clock that was set back: what comes due again is looked at again.
        if !watch.due.is_before(now.saturating_add(2)) {
            watch.due = Cursor::at(now.saturating_add(1));
        }
        let (mut more, mut looked_at) = (watch.due.is_before(now.saturating_add(1)), 0);
        while more && looked_at < ROWS_A_LOOK {
            let due = watch.due.rows(replica, now, ROWS).await?;
            looked_at += due.len();
            due.iter()
                .for_each(|(_, key)| self.ask_if_due(&rules, replica, key));
            more = watch.due.advance(now, ROWS, due);
        }
        self.look_behind(&rules, replica, watch, now);
        self.look_at_upstreams(&rules, replica, watch, now);
        self.look_at_overdue(&rules, replica, watch, now).await?;
        for key in watch.overdue.next_turns(now) {
            self.ask_if_due(&rules, replica, &key);
        }
        Ok(())
    }

    /// Whether there may be something that was passed over.
    fn look_behind(&self, rules: &Rules, replica: &Replica, watch: &mut Watch, now: Millis) {
        if let Some(from) = replica.take_due_behind() {
            watch.overdue.look_again(from, now);
        }
        let refreshes_always = || {
            let mut policies = rules.policies();
            policies.any(|policy| policy.refresh == Refresh::Always)
        };
        let again = now >= watch.all_again_at && watch.overdue.is_done() && refreshes_always();
        if again || rules.hash() != watch.policy_hash {
            watch.overdue.look_again(0, now);
            watch.all_again_at = now + ALL_AGAIN_MS;
            watch.policy_hash = rules.hash();
        }
    }

    /// Of an upstream that may be asked: what failed and may be tried again; of one that was not to
    /// be asked for a while, or had too much to do, all that came due meanwhile and was passed over.
    fn look_at_upstreams(
        self: &Arc<Self>,
        rules: &Rules,
        replica: &Arc<Replica>,
        watch: &mut Watch,
        now: Millis,
    ) {
        for upstream in rules.upstreams() {
            let queue = self.queue(upstream.name());
            let name = queue.upstream();
            let record = replica.upstream(name);
            let retries = match queue.gate.standing_here(record.as_ref(), now) {
                Standing::Paused | Standing::Open { .. } => {
                    watch.held.insert(name.clone(), Held::since(now));
                    continue;
                }
                Standing::HalfOpen => {
                    let held = watch.held.entry(name.clone());
                    let held = held.or_insert_with(|| Held::since(now));
                    if watch.overdue.is_done() && held.takes_turn(now) {
                        watch.overdue.look_again(0, now);
                    }
                    PROBES_A_LOOK
                }
                Standing::Closed => {
                    if watch.held.remove(name).is_some() {
                        watch.overdue.look_again(0, now);
                    }
                    if let Some(since) = queue.take_passed_over(replica.shard()) {
                        watch.overdue.look_again(since, now);
                    }
                    self.forget_breaker(replica, &queue, record.as_ref());
                    TURNS_A_LOOK
                }
            };
            for key in queue.gate.retries(now, retries) {
                if let Some(own) = self.replicas.of_key(&key) {
                    self.ask_if_due(rules, own, &key);
                }
            }
        }
    }

    /// The upstream has no breaker any more.
    fn forget_breaker(
        &self,
        replica: &Arc<Replica>,
        queue: &Queue,
        record: Option<&UpstreamRecord>,
    ) {
        let is_known = record.is_some_and(|record| record.probe_at_ms != 0);
        if is_known && queue.gate.may_forget_breaker(replica.shard()) {
            self.tell_breaker(queue, replica, Verdict::Closes);
        }
    }

    /// One part of what was overdue a look, so that what comes due meanwhile is not late.
    async fn look_at_overdue(
        &self,
        rules: &Rules,
        replica: &Arc<Replica>,
        watch: &mut Watch,
        now: Millis,
    ) -> io::Result<()> {
        let Some((Walk { mut cursor, until }, limit)) = watch.overdue.to_read(OVERDUE_A_LOOK)
        else {
            return Ok(());
        };
        let found = cursor.rows(replica, until, limit).await?;
        for (_, key) in &found {
            // What cannot be asked for now is looked for again once it can, and must not take the
            // turns of others.
            if let Some((policy, _)) = self.why_due(rules, replica, key)
                && !self.is_held(policy, replica, now)
            {
                watch.overdue.found(key.clone(), now);
            }
        }
        let more = cursor.advance(until, limit, found);
        watch.overdue.has_read(Walk { cursor, until }, more, now);
        Ok(())
    }

    /// Whether the policy's upstream is paused or left alone for a while.
    fn is_held(&self, policy: &Policy, replica: &Replica, now: Millis) -> bool {
        let record = replica.upstream(&policy.upstream);
        let queue = self.queue(&policy.upstream);
        let standing = queue.gate.standing_here(record.as_ref(), now);
        matches!(standing, Standing::Paused | Standing::Open { .. })
    }

    fn ask_if_due(self: &Arc<Self>, rules: &Rules, replica: &Arc<Replica>, key: &Key) {
        if let Some((policy, cause)) = self.why_due(rules, replica, key) {
            self.ask_by(policy, replica, key, cause, Need::IfDue);
        }
    }

    /// Why a key that is due is refreshed; `None` if it is not.
    fn why_due<'r>(
        &self,
        rules: &'r Rules,
        replica: &Replica,
        key: &Key,
    ) -> Option<(&'r Policy, Cause)> {
        let policy = rules.policy(key)?;
        let cause = match policy.refresh {
            Refresh::Always => Some(Cause::Always),
            Refresh::OnAccess => self.is_read(replica, key).then_some(Cause::Due),
            Refresh::Never => None,
        };
        Some((policy, cause?))
    }

    /// Whether the key was read since its last refresh, as far as memory knows.
    fn is_read(&self, replica: &Replica, key: &Key) -> bool {
        match replica.in_memory(key) {
            InMemory::Found(view) => self.was_read_since(key, &view),
            InMemory::Absent => false,
            // The flight looks at what is on disk.
            InMemory::Unknown => self.read_at(key).is_some(),
        }
    }

    /// Whether somebody read this value, and not only what was there before it.
    pub(crate) fn was_read_since(&self, key: &Key, view: &View) -> bool {
        // A read in the millisecond of the fetch counts: lost, it would cost its readers a stale
        // answer; one more refresh costs little.
        self.read_at(key)
            .is_some_and(|read_at| read_at >= view.timeline().fetched_at)
    }
}
