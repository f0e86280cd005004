//! Tests of the leader applying barriers to stored entries during concurrent writes.

use holdfast_proto::peer::{Settle, Tick, command::Op};

use super::group::{PATIENCE, formed_of, nodes, stop};
use crate::error::WriteError;

/// One part that fails is tried again: a pass that began anew each time would never end.
#[tokio::test]
async fn settle_retries_when_the_queue_is_full() {
    let mut one = nodes(1, 1, 1);
    one[0].options.discover.clear();
    let (nodes, _) = formed_of(one).await;
    let replica = nodes[0].replica();
    // Nobody takes anything out of the queue until this test waits.
    let mut waiting = Vec::new();
    loop {
        let mut write = Box::pin(replica.proposer().propose_own(Op::Tick(Tick {}), PATIENCE));
        match futures::poll!(&mut write) {
            std::task::Poll::Pending => waiting.push(write),
            std::task::Poll::Ready(refused) => {
                assert_eq!(refused.unwrap_err(), WriteError::Overloaded);
                break;
            }
        }
    }
    let settle = Settle {
        settled_revision: 7,
        ..Settle::default()
    };
    let settled = replica.barriers().propose_with_retry(Op::Settle(settle));
    let settled = tokio::time::timeout(PATIENCE, settled).await;
    settled.expect("in time").expect("it leads");
    assert_eq!(replica.state().applied_record().settled_revision, 7);
    drop(waiting);
    drop(replica);
    stop(nodes).await;
}
