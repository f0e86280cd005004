//! Finds a responsive node by racing staggered connection attempts, like Happy Eyeballs (RFC 8305).
//! Only probes race. The call itself is then sent to one node, so this is safe for writes.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::sleep;

use crate::transport::node::Node;

/// How long the preferred node is tried alone.
const HEAD_START: Duration = Duration::from_millis(100);
/// The delay between further attempts. It is shorter, because a region's nodes fail together.
const STAGGER: Duration = Duration::from_millis(25);

pub(crate) struct RaceOutcome {
    pub(crate) winner: Option<Arc<Node>>,
    /// The nodes that failed or ran out of time, each with the cause.
    pub(crate) failed: Vec<(Arc<Node>, String)>,
}

/// Returns the first node to respond within `limit`. `nodes` is in order of preference. Unfinished
/// attempts continue in the background, and later calls avoid their nodes until they succeed.
pub(crate) async fn race(
    nodes: Vec<Arc<Node>>,
    connect_timeout: Duration,
    limit: Duration,
) -> RaceOutcome {
    let mut waiting = VecDeque::from(nodes);
    let mut pending: Vec<Arc<Node>> = Vec::new();
    let mut failed = Vec::new();
    let mut attempts = FuturesUnordered::new();
    let mut timeout = std::pin::pin!(sleep(limit));
    let winner = loop {
        if let Some(node) = waiting.pop_front() {
            pending.push(node.clone());
            let verified = node.verify(connect_timeout);
            attempts.push(async move { (node, verified.await) });
        }
        let delay = if pending.len() == 1 {
            HEAD_START
        } else {
            STAGGER
        };
        tokio::select! {
            biased;
            attempt = attempts.next() => {
                let Some((node, outcome)) = attempt else { break None };
                pending.retain(|other| !Arc::ptr_eq(other, &node));
                match outcome {
                    Ok(_) => break Some(node),
                    Err(why) => failed.push((node, why)),
                }
            }
            () = &mut timeout => {
                let why = format!("no connection within {limit:?}");
                failed.extend(pending.iter().map(|node| (node.clone(), why.clone())));
                break None;
            }
            () = sleep(delay.min(limit / 4)), if !waiting.is_empty() => {}
        }
    };
    for node in pending {
        node.suspect();
    }
    RaceOutcome { winner, failed }
}
