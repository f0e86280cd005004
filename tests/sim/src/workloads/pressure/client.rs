//! Sends reads at their own pace, however long earlier ones take, and records them.

use std::{fmt, ops::Range, time::Duration};

use anyhow::ensure;
use futures::{StreamExt as _, stream};
use holdfast_proto::v1;

use super::{DURATION, origin::Row};
use crate::world::{NodeId, World};

pub(super) struct Read {
    pub(super) request: v1::GetRequest,
    pub(super) node: NodeId,
    pub(super) start: Duration,
    pub(super) end: Duration,
    /// The row and its state, or why there is none.
    pub(super) result: Result<(Row, v1::State), String>,
}

/// Starts `send` with the next number after each pause, until the run ends.
pub(super) async fn repeat<F: Future<Output = ()>>(
    world: World,
    pause_ms: Range<u64>,
    send: impl FnMut(usize) -> F,
) {
    let numbers = stream::iter(0..).then(|number| {
        let left = DURATION.saturating_sub(world.time());
        let pause = world.millis(pause_ms.clone()).min(left);
        async move {
            tokio::time::sleep(pause).await;
            number
        }
    });
    let numbers = numbers.take_while(|_| std::future::ready(world.time() < DURATION));
    numbers.for_each_concurrent(None, send).await;
}

pub(super) fn get_request(key: &str) -> v1::GetRequest {
    v1::GetRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

/// Reads through any node. Also returns the lease of the response.
pub(super) async fn get(
    world: World,
    request: v1::GetRequest,
    timeout: Duration,
) -> (Read, Option<v1::Lease>) {
    let (node, sent) = (world.any_node(), request.clone());
    let reply = world.request(node, timeout, |cache, call| async move {
        cache.get(sent, &call).await
    });
    let reply = reply.await;
    let lease = reply.result.as_ref().ok().and_then(|it| it.lease);
    let result = reply.result.map_err(|failure| failure.to_string());
    let result = result.and_then(|response| {
        let answer = response.answer.unwrap_or_default();
        let row = Row::decode(answer.value()).ok_or_else(|| format!("{:?}", answer.state()))?;
        Ok((row, answer.state()))
    });
    let read = Read {
        request,
        node,
        start: reply.start.time,
        end: reply.end.time,
        result,
    };
    world.trace(&read);
    (read, lease)
}

impl Read {
    pub(super) fn key(&self) -> &str {
        str::from_utf8(&self.request.key).unwrap_or_default()
    }

    pub(super) fn row(&self) -> Option<&Row> {
        self.result.as_ref().ok().map(|(row, _)| row)
    }

    pub(super) fn took(&self) -> Duration {
        self.end - self.start
    }

    /// Checks that the answer is one of `rows`, which the origin gave or a client set, and is for this key.
    pub(super) fn check_origin(&self, world: World, rows: &[Row]) -> anyhow::Result<()> {
        if let Some(row) = self.row() {
            world.count("no_foreign_answer");
            let is_own = row.key == self.key() && rows.contains(row);
            ensure!(is_own, "a foreign answer: {self}");
        }
        Ok(())
    }
}

impl fmt::Display for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, node, start, end) = (self.key(), self.node, self.start, self.end);
        let (consistency, no_cache) = (self.request.consistency(), self.request.no_cache);
        write!(
            f,
            "{consistency:?} read of {key} (no_cache: {no_cache}) on n{node} during {start:?}..{end:?}: {:?}",
            self.result
        )
    }
}
