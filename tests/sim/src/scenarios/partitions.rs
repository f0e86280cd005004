//! An isolated node keeps serving the reads that it can, states its true lag, and refuses the others.

use std::{cell::RefCell, time::Duration};

use anyhow::{Context as _, bail, ensure};
use holdfast_error::Code;
use holdfast_proto::{
    reason,
    v1::{Consistency, GetRequest, GetResponse, OnBehind},
};
use tokio::time::sleep;

use super::{
    NODES, TIMEOUT, all_but, first_replica, leader, ms,
    requests::{MAX_STALENESS, answer, get, get_request, set, set_request, succeeded},
    script,
};
use crate::world::{Failure, NodeId, Reply, Script, Setup, World};

const KEY: &str = "counter";
const ISOLATED_FOR: Duration = Duration::from_secs(3);
/// Both true time and the stated lag are rounded to milliseconds.
const ROUNDING: Duration = ms(2);

pub(super) fn isolated_node(setup: &mut Setup, world: World) -> Script {
    setup.plan.latency = ms(40);
    script(world, async move {
        let follower = all_but(leader(world).await)[0];
        isolate(world, follower).await.context("a follower")?;
        let leader = leader(world).await;
        isolate(world, leader).await.context("the leader")
    })
}

/// A write that is in flight when its node is cut off ends early enough for a retry elsewhere.
pub(super) async fn write_in_flight(world: World) -> anyhow::Result<()> {
    for is_leader in [false, true] {
        let leader = leader(world).await;
        let node = if is_leader {
            leader
        } else {
            all_but(leader)[0]
        };
        succeeded(set(world, node, set_request(KEY, None)).await)?;
        world.partition(&[node]);
        let reply = set(world, node, set_request(KEY, None)).await;
        let took = reply.end.time - reply.start.time;
        let Err(Failure::Error(error)) = reply.result else {
            bail!("expected an error from n{node}, not {reply:?}");
        };
        ensure!(
            took <= ms(3_500)
                && error.code() == Code::Unavailable
                && error.metadata(reason::APPLIED) == Some("unknown"),
            "the write on n{node} ended after {took:?} with {error:?}"
        );
        world.heal();
        sleep(TIMEOUT).await;
    }
    Ok(())
}

/// Slow disks lengthen the lease, so the follower still knows a leader after the others have died.
pub(super) async fn unreachable_leader(world: World) -> anyhow::Result<()> {
    let leader = leader(world).await;
    let node = all_but(leader)[0];
    let replica = first_replica(world, node)?;
    (NODES.into_iter()).for_each(|node| world.slow_disk(node, Some(ms(1_000))));
    while replica.pace().sync < ms(1_000) {
        _ = set(world, node, set_request(KEY, None)).await;
    }
    world.kill(&all_but(node)).await;
    sleep(ms(2_000)).await;
    ensure!(replica.leader().is_some(), "n{node} knows no leader");

    let bounded = get(world, node, get_request(KEY, Consistency::Bounded)).await;
    is_behind(&bounded)?;
    ensure!(bounded.end.time == bounded.start.time, "{bounded:?} waited");
    let write = world.request(node, ms(200), |cache, call| async move {
        cache.set(set_request(KEY, None), &call).await.map(drop)
    });
    match write.await.result {
        Err(failure) if failure.is_not_applied() && failure.reason() == reason::NO_LEADER => Ok(()),
        other => bail!("expected NO_LEADER and no effect, not {other:?}"),
    }
}

async fn isolate(world: World, node: NodeId) -> anyhow::Result<()> {
    let isolation = Isolation {
        world,
        node,
        acknowledged: RefCell::default(),
    };
    let steps = async {
        isolation.until_current().await?;
        isolation.serves_within_the_bound().await?;
        isolation.reports_that_it_is_behind().await?;
        world.heal();
        isolation.until_current().await?;
        let reply = isolation.get(Consistency::Linearizable).await;
        isolation.check_lag(reply, Duration::ZERO)
    };
    tokio::select! {
        result = steps => result,
        () = isolation.write() => bail!("the writer has stopped"),
    }
}

/// One node that is cut off while a client writes one key through the others.
struct Isolation {
    world: World,
    node: NodeId,
    /// When each version was acknowledged.
    acknowledged: RefCell<Vec<(Duration, u64)>>,
}

impl Isolation {
    async fn write(&self) {
        for node in all_but(self.node).into_iter().cycle() {
            let reply = set(self.world, node, set_request(KEY, None)).await;
            if let Ok(response) = reply.result {
                let write = (reply.end.time, response.version);
                self.acknowledged.borrow_mut().push(write);
            }
            sleep(ms(1)).await;
        }
    }

    async fn get(&self, consistency: Consistency) -> Reply<GetResponse> {
        get(self.world, self.node, get_request(KEY, consistency)).await
    }

    async fn until_current(&self) -> anyhow::Result<()> {
        let deadline = self.world.time() + TIMEOUT;
        while self.world.time() < deadline {
            if let Ok(response) = self.get(Consistency::Bounded).await.result
                && answer(&response).version > 0
                && stated_lag(&response).is_some_and(|lag| lag < MAX_STALENESS * 7 / 10)
            {
                return Ok(());
            }
            sleep(ms(20)).await;
        }
        bail!("n{} did not become current", self.node)
    }

    /// Cuts the node off. BOUNDED reads must succeed until its lag exceeds the bound, and no longer.
    async fn serves_within_the_bound(&self) -> anyhow::Result<()> {
        let session = GetRequest {
            token: succeeded(self.get(Consistency::Session).await)?.token,
            ..get_request(KEY, Consistency::Session)
        };
        self.world.partition(&[self.node]);
        let cut_at = self.world.time();
        let (mut current_at, mut last_served, mut first_refused) = (Duration::ZERO, None, None);
        while self.world.time() < cut_at + ISOLATED_FOR {
            let local = self.get(Consistency::Local).await;
            let lag = local.result.as_ref().ok().and_then(stated_lag);
            let lag = lag.with_context(|| format!("no lag in {local:?}"))?;
            current_at = local.start.time.saturating_sub(lag);
            self.check_lag(local, lag)?;
            succeeded(get(self.world, self.node, session.clone()).await)?;

            let bounded = self.get(Consistency::Bounded).await;
            if bounded.result.is_ok() {
                last_served = Some(bounded.start.time);
                self.check_lag(bounded, MAX_STALENESS)?;
            } else {
                first_refused.get_or_insert(bounded.end.time);
                is_behind(&bounded)?;
            }
            sleep(ms(5)).await;
        }
        let served = last_served.context("no BOUNDED read was served")?;
        let refused = first_refused.context("no BOUNDED read was refused")?;
        let bound = current_at + MAX_STALENESS;
        ensure!(
            served <= bound + ROUNDING
                && refused + ROUNDING >= bound
                && served.max(refused) <= cut_at + MAX_STALENESS + ms(200),
            "the node was cut off at {cut_at:?} and current at {current_at:?}, but served a BOUNDED \
             read at {served:?} and refused one at {refused:?}"
        );
        Ok(())
    }

    async fn reports_that_it_is_behind(&self) -> anyhow::Result<()> {
        let (world, node) = (self.world, self.node);
        let written = set(world, all_but(node)[0], set_request("elsewhere", None)).await;
        let ahead = GetRequest {
            token: succeeded(written)?.token,
            ..get_request(KEY, Consistency::Session)
        };
        is_behind(&get(world, node, ahead.clone()).await)?;
        for mut request in [ahead, get_request(KEY, Consistency::Bounded)] {
            request.set_on_behind(OnBehind::Serve);
            let response = succeeded(get(world, node, request).await)?;
            let is_stale = response.replica.as_ref().is_some_and(|one| one.stale);
            ensure!(
                is_stale && answer(&response).version > 0,
                "expected a value that is marked stale, not {response:?}"
            );
        }
        let result = self.get(Consistency::Linearizable).await.result;
        ensure!(
            matches!(&result, Err(Failure::Error(error)) if error.code() == Code::Unavailable),
            "expected UNAVAILABLE for a linearizable read, not {result:?}"
        );
        Ok(())
    }

    /// Checks that a read reflects every write that was acknowledged more than `lag` before it.
    fn check_lag(&self, reply: Reply<GetResponse>, lag: Duration) -> anyhow::Result<()> {
        let horizon = reply.start.time.saturating_sub(lag);
        let version = answer(&succeeded(reply)?).version;
        for &(at, newer) in &*self.acknowledged.borrow() {
            ensure!(
                at >= horizon || newer <= version,
                "a read with a lag of {lag:?} returned version {version}, but {newer} was \
                 acknowledged at {at:?}"
            );
        }
        Ok(())
    }
}

fn stated_lag(response: &GetResponse) -> Option<Duration> {
    response.replica.as_ref()?.replica_lag_ms.map(ms)
}

fn is_behind(reply: &Reply<GetResponse>) -> anyhow::Result<()> {
    match &reply.result {
        Err(failure) if failure.reason() == reason::BEHIND => Ok(()),
        other => bail!("expected BEHIND, not {other:?}"),
    }
}
