//! Background writers that record each outcome. Every write has its own key, so that one cannot hide
//! the loss of another.

use std::{cell::RefCell, time::Duration};

use anyhow::{bail, ensure};
use futures::future::{join_all, try_join_all};

use super::{
    NODES, ms,
    requests::{read, set, set_request},
};
use crate::world::{NodeId, World};

const PAUSE: Duration = ms(10);
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Writers {
    world: World,
    /// The nodes that the writers use.
    nodes: Vec<NodeId>,
    /// In the order of the acknowledgements.
    acknowledged: RefCell<Vec<AcknowledgedWrite>>,
    not_applied: RefCell<Vec<String>>,
}

struct AcknowledgedWrite {
    key: String,
    start: Duration,
    end: Duration,
}

impl Writers {
    pub(super) fn new(world: World) -> Self {
        Self::through(world, NODES.into())
    }

    pub(super) fn through(world: World, nodes: Vec<NodeId>) -> Self {
        Self {
            world,
            nodes,
            acknowledged: RefCell::default(),
            not_applied: RefCell::default(),
        }
    }

    /// Runs `count` writers until `steps` has finished.
    pub(super) async fn during(
        &self,
        count: usize,
        steps: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        tokio::select! {
            result = steps => result,
            _ = join_all((0..count).map(|writer| self.write(writer))) => bail!("no writer is running"),
        }
    }

    /// Waits for the acknowledgement of `count` writes that have not been sent yet.
    pub(super) async fn more(&self, count: usize) {
        let now = self.world.time();
        let is_reached = || {
            let acknowledged = self.acknowledged.borrow();
            let later = acknowledged.iter().filter(|write| write.start > now);
            later.count() >= count
        };
        let what = format!("{count} more acknowledged writes");
        self.world.until(&what, TIMEOUT, is_reached).await;
    }

    /// Returns the longest time without an acknowledgement since `from`.
    pub(super) fn longest_gap_since(&self, from: Duration) -> Duration {
        let (mut last, mut longest) = (from, Duration::ZERO);
        for write in &*self.acknowledged.borrow() {
            longest = longest.max(write.end.saturating_sub(last));
            last = last.max(write.end);
        }
        longest.max(self.world.time() - last)
    }

    /// Checks that a node has every acknowledged write, and none that was reported as not applied.
    pub(super) async fn check(&self, node: NodeId) -> anyhow::Result<()> {
        let mut expected = Vec::new();
        for write in &*self.acknowledged.borrow() {
            expected.push((write.key.clone(), Some(write.key.clone().into())));
        }
        for key in &*self.not_applied.borrow() {
            expected.push((key.clone(), None));
        }
        let reads = expected.into_iter().map(|(key, expected)| async move {
            let value = read(self.world, node, &key).await?.value;
            ensure!(
                value == expected,
                "{key} is {value:?} on n{node}, but should be {expected:?}"
            );
            Ok(())
        });
        try_join_all(reads).await?;
        Ok(())
    }

    /// Writes forever. Like a client library, it moves to the next node after a failure.
    async fn write(&self, mut turn: usize) {
        loop {
            let key = format!("writers/{}", self.world.now().seq);
            let node = self.nodes[turn % self.nodes.len()];
            let reply = set(self.world, node, set_request(&key, None)).await;
            match reply.result {
                Ok(_) => self.acknowledged.borrow_mut().push(AcknowledgedWrite {
                    key,
                    start: reply.start.time,
                    end: reply.end.time,
                }),
                Err(failure) => {
                    turn += 1;
                    if failure.is_not_applied() {
                        self.not_applied.borrow_mut().push(key);
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
