//! A writer changes the origin and then tells the cache, often faster than a value can be fetched or
//! computed. Readers move on to a new key now and then, so that misses meet the changes too.

use std::{cell::RefCell, time::Duration};

use anyhow::{Context as _, ensure};
use holdfast_error::Error;
use holdfast_proto::{
    limits::DEADLINE_DEFAULT,
    v1::{self, Consistency, LeaseState, State},
};

use super::{
    DURATION, OVERHEAD, TIMEOUT,
    client::{Read, get, get_request, repeat},
    is_disturbed, ms,
    origin::{Origin, Row},
};
use crate::{
    workloads::upstream::group::{Scope, delete_request, invalidate_request},
    world::{Setup, World},
};

/// How long the readers stay with one key.
const KEY_SECONDS: u64 = 12;
/// A stale read on a follower takes this long to cause a refresh, including the wait for that read.
const REPORT_DELAY: Duration = ms(2_000);

pub(super) struct Churn {
    world: World,
    /// Also the keys' tag.
    prefix: String,
    traits: Traits,
    origin: Origin,
    writes: RefCell<Vec<Write>>,
    reads: RefCell<Vec<Read>>,
    /// The rows that the writer has set.
    set_rows: RefCell<Vec<Row>>,
}

#[derive(Debug, Clone, Copy)]
struct Traits {
    is_leased: bool,
    change: Change,
    /// The average time between two changes.
    period_ms: u64,
    /// Without one, an invalidated value is not served.
    has_stale_window: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Invalidate(Scope),
    Delete(Scope),
    Set,
    Notification,
}

struct Write {
    key: String,
    version: usize,
    start: Duration,
    end: Duration,
    is_acknowledged: bool,
}

impl Churn {
    /// Declares a group of keys. The first is computed under leases, and the others are fetched.
    pub(super) fn declare(setup: &mut Setup, world: World, index: usize) -> Self {
        let is_leased = index == 0;
        let latency_ms = world.pick(&[200, 500, 1_000, 2_500]);
        let scope = world.pick(&[Scope::Key, Scope::Prefix, Scope::Tag]);
        let change = match world.range(0..8) {
            0 => Change::Set,
            1 | 2 => Change::Delete(scope),
            3 if !is_leased => Change::Notification,
            _ => Change::Invalidate(scope),
        };
        // The next notification makes up for one that an election has lost.
        let is_rare = change != Change::Notification && latency_ms == 2_500 && world.chance(0.7);
        let traits = Traits {
            is_leased,
            change,
            period_ms: if is_rare {
                6_000
            } else {
                (latency_ms / world.range(2..5)).max(100)
            },
            has_stale_window: world.chance(0.7),
        };
        Self::with(setup, world, index, traits, latency_ms)
    }

    /// Declares a group whose invalidations overtake every fetch, and whose readers must wait.
    pub(super) fn overtaking(setup: &mut Setup, world: World, index: usize) -> Self {
        let traits = Traits {
            is_leased: index == 0,
            change: Change::Invalidate(Scope::Key),
            period_ms: 200,
            has_stale_window: false,
        };
        Self::with(setup, world, index, traits, 500)
    }

    fn with(
        setup: &mut Setup,
        world: World,
        index: usize,
        traits: Traits,
        latency_ms: u64,
    ) -> Self {
        let prefix = format!("churn/{index}/");
        world.trace(format_args!("{prefix} takes {latency_ms} ms: {traits:?}"));
        let origin = Origin::new(world, ms(latency_ms));
        if traits.change == Change::Notification {
            origin.enable_notifications();
        }
        let source = if traits.is_leased {
            "leases: true".to_owned()
        } else {
            origin.declare(setup, &format!("churn{index}"), "");
            format!("upstream: churn{index}")
        };
        let window = if traits.has_stale_window { "1h" } else { "0s" };
        setup.policy(format!(
            "{{match: '{prefix}*', {source}, tags: ['{prefix}'], ttl: 1h, \
             stale_while_revalidate: {window}, stale_if_error: {window}}}"
        ));
        Self {
            world,
            prefix,
            traits,
            origin,
            writes: RefCell::default(),
            reads: RefCell::default(),
            set_rows: RefCell::default(),
        }
    }

    pub(super) async fn run(&self) {
        let (world, period_ms) = (self.world, self.traits.period_ms);
        let writer = async {
            while world.time() < DURATION {
                world.pause(period_ms / 2..period_ms * 3 / 2).await;
                self.write().await;
            }
        };
        tokio::join!(writer, repeat(world, 50..400, |_| self.read()));
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        let mut rows = self.origin.rows();
        let is_overtaken =
            |row: &&Row| self.origin.version_at(row.read_at + self.origin.latency) > row.version;
        let counter = if self.traits.is_leased {
            "churn.overtaken_leases"
        } else {
            "churn.overtaken_fetches"
        };
        let overtaken = rows.iter().filter(is_overtaken).count();
        self.world.add(counter, overtaken as u64);
        rows.extend(self.set_rows.take());
        let check = |read: &Read| {
            read.check_origin(self.world, &rows)?;
            self.check_own_write(read)?;
            self.check_success(read)?;
            self.check_age(read)
        };
        let result = self.reads.borrow().iter().try_for_each(check);
        result.with_context(|| format!("{:?}, {:?} a call", self.traits, self.origin.latency))
    }

    fn key(&self) -> String {
        let number = self.world.time().as_secs() / KEY_SECONDS;
        format!("{}{number}", self.prefix)
    }

    async fn write(&self) {
        let (world, key, change) = (self.world, self.key(), self.traits.change);
        let (version, start) = (self.origin.write(), world.time());
        let (row, prefix) = (self.origin.row(&key), self.prefix.clone());
        match change {
            Change::Notification => self.origin.notify(&key),
            Change::Set => self.set_rows.borrow_mut().push(row.clone()),
            _ => {}
        }
        let node = world.any_node();
        let reply = world.request(node, TIMEOUT, move |cache, call| async move {
            match change {
                Change::Notification => return Ok(false),
                Change::Set => {
                    let request = v1::SetRequest {
                        value: row.encode(),
                        key: row.key.into(),
                        ..Default::default()
                    };
                    cache.set(request, &call).await?;
                }
                Change::Delete(scope) => {
                    let request = delete_request(scope, row.key, prefix);
                    cache.delete(request, &call).await?;
                }
                Change::Invalidate(scope) => {
                    let request = invalidate_request(scope, row.key, prefix);
                    cache.invalidate(request, &call).await?;
                }
            }
            Ok::<_, Error>(true)
        });
        let is_acknowledged = reply.await.result.unwrap_or(false);
        world.trace(format_args!(
            "{change:?} of {key} for version {version}: {is_acknowledged}"
        ));
        self.writes.borrow_mut().push(Write {
            key,
            version,
            start,
            end: world.time(),
            is_acknowledged,
        });
    }

    async fn read(&self) {
        let (world, is_leased) = (self.world, self.traits.is_leased);
        let lease_timeout = self.origin.latency + ms(500);
        let request = v1::GetRequest {
            consistency: world
                .pick(&[Consistency::Local, Consistency::Linearizable])
                .into(),
            no_cache: !is_leased && world.chance(0.15),
            lease: is_leased,
            lease_timeout: lease_timeout.try_into().ok().filter(|_| is_leased),
            ..get_request(&self.key())
        };
        let (mut read, lease) = get(world, request, DEADLINE_DEFAULT).await;
        if let Some(lease) = lease.filter(|lease| lease.state() == LeaseState::Won)
            && let Ok(row) = self.origin.call(read.key()).await
        {
            self.complete(lease.id, &row).await;
            if read.result.is_err() {
                (read.result, read.end) = (Ok((row, State::Fresh)), world.time());
            }
        }
        self.reads.borrow_mut().push(read);
    }

    async fn complete(&self, lease_id: u64, row: &Row) {
        let request = v1::CompleteLeaseRequest {
            key: row.key.clone().into(),
            lease_id,
            value: row.encode(),
            ..Default::default()
        };
        let (world, node) = (self.world, self.world.any_node());
        let reply = world.request(node, TIMEOUT, |cache, call| async move {
            cache.complete_lease(request, &call).await
        });
        let result = reply.await.result.map(drop).map_err(|it| it.to_string());
        world.trace(format_args!("completed {row:?}: {result:?}"));
    }

    /// A linearizable read reflects each write before it. After an invalidation, it may instead get the
    /// stale value at once.
    fn check_own_write(&self, read: &Read) -> anyhow::Result<()> {
        let Ok((row, state)) = &read.result else {
            return Ok(());
        };
        let is_disturbed = is_disturbed(self.world, read.start, read.end);
        let has_waited = read.took() > OVERHEAD && !is_disturbed && read.took() < TIMEOUT;
        let may_be_stale = matches!(self.traits.change, Change::Invalidate(_))
            && *state != State::Fresh
            && !read.request.no_cache
            && !has_waited;
        let writes = self.writes.borrow();
        let is_before = |it: &&Write| it.is_acknowledged && it.end < read.start;
        let mut before = writes.iter().filter(is_before);
        if let Some(write) = before.rfind(|write| write.key == read.key())
            && read.request.consistency() == Consistency::Linearizable
            && !may_be_stale
        {
            self.world.count("bounded_age.own_write");
            let version = write.version;
            ensure!(
                row.version >= version,
                "a read missed the write of version {version}: {read}"
            );
        }
        Ok(())
    }

    /// A reader that arrives after a change waits for the running call and for the next. On a follower,
    /// it may just miss the start of that.
    fn check_success(&self, read: &Read) -> anyhow::Result<()> {
        let (world, latency) = (self.world, self.origin.latency);
        let has_change = |from: Duration, to: Duration| {
            let writes = self.writes.borrow();
            writes.iter().any(|it| it.end >= from && it.start <= to)
        };
        let since = read.start.saturating_sub(latency + OVERHEAD);
        let may_be_late = has_change(since, read.start + OVERHEAD);
        if is_disturbed(world, since, read.end) {
            world.count("no_added_failure.exempt.new_leader");
        } else if may_be_late && 3 * latency + OVERHEAD > TIMEOUT {
            world.count("no_added_failure.exempt.slow_call");
        } else if self.traits.is_leased && matches!(self.traits.change, Change::Delete(_)) {
            // Each Delete voids a lease, so only holders get a value.
            world.count("no_added_failure.exempt.voided_lease");
        } else {
            world.count("no_added_failure.changing_key");
            if read.took() > OVERHEAD && has_change(read.start, read.end) {
                world.count("no_added_failure.waited_for_a_change");
            }
            ensure!(read.result.is_ok(), "an added failure: {read}");
        }
        Ok(())
    }

    /// A value is at most two calls old when it is replaced, once its refresh has been requested.
    fn check_age(&self, read: &Read) -> anyhow::Result<()> {
        let bound = 3 * self.origin.latency + REPORT_DELAY;
        let since = read.start.saturating_sub(bound);
        if let Some(row) = read.row()
            && !is_disturbed(self.world, since, read.end)
        {
            self.world.count("bounded_age.changing_key");
            ensure!(
                row.version >= self.origin.version_at(since),
                "the value was replaced over {bound:?} earlier: {read}"
            );
        }
        Ok(())
    }
}
