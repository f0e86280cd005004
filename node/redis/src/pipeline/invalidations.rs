//! Tracks the reads of a connection with CLIENT TRACKING, and pushes its invalidations between replies.

use std::io;

use bytes::Bytes;
use holdfast_cache::tracking::Invalidations;
use holdfast_proto::database;

use super::Pipeline;
use crate::{commands::Command, plan::Plan, reply::Reply};

/// The keys that count as one unit of the task's budget, so that a long MGET yields.
const KEYS_PER_BUDGET_UNIT: usize = 8;

impl Pipeline {
    /// Tracks the keys of a command that runs alone or leads a batch. EXEC and scripts that find their keys
    /// later track them themselves.
    pub(super) async fn begin_tracked(&mut self, command: &Command) {
        let keeps_exception = keeps_exception(command, self.transaction.is_open());
        let tracking = self.session.tracking.as_mut();
        if !tracking.is_some_and(|tracking| tracking.begin_command(keeps_exception)) {
            return;
        }
        let keys_of = |plan: &Plan| -> Vec<Bytes> { plan.tracked_keys().cloned().collect() };
        let keys = match command {
            Command::Write(plan) | Command::ReadBlock(plan) => keys_of(plan),
            other => {
                let plan = other.read_plan(self.session.database);
                plan.as_ref().map(keys_of).unwrap_or_default()
            }
        };
        for keys in keys.chunks(KEYS_PER_BUDGET_UNIT) {
            self.session.track(keys);
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Pushes the invalidations that precede the replies of the commands that have just run.
    #[inline]
    pub(super) fn invalidate_before_replies(&mut self) {
        if let Some(tracking) = &mut self.session.tracking {
            let due = tracking.before_replies();
            self.push_invalidations(due);
        }
    }

    /// Pushes all invalidations. Every command that has begun must have its reply.
    #[inline]
    pub(super) fn invalidate_after_replies(&mut self) {
        if let Some(tracking) = &self.session.tracking {
            let due = tracking.after_replies();
            self.push_invalidations(due);
        }
    }

    /// Makes the client drop all its keys, because the node is about to close the connection.
    pub(super) async fn invalidate_before_closing(&mut self) -> io::Result<()> {
        if let Some(tracking) = &self.session.tracking {
            tracking.invalidate_all();
        }
        self.invalidate_after_replies();
        self.flush().await
    }

    /// Sends one message for each key, as Redis does.
    fn push_invalidations(&mut self, due: Invalidations) {
        if due.is_all {
            self.push(&[invalidation(Reply::Null)]);
        }
        if due.keys.is_empty() {
            return;
        }
        // A client that has lost a grant was told to drop everything, and must not learn of later changes.
        let admission = self.session.admission();
        for key in due.keys.iter().filter(|key| admission.may_read(key)) {
            let name = Reply::Bulk(key.slice_ref(database::name(key)));
            self.push(&[invalidation(Reply::Array(vec![name]))]);
        }
    }
}

/// Returns whether an earlier CLIENT CACHING also applies to the command after this one.
fn keeps_exception(command: &Command, in_multi: bool) -> bool {
    let name: &[u8] = match command {
        Command::Other(_, words) => &words[0],
        _ => &[],
    };
    if in_multi {
        !name.eq_ignore_ascii_case(b"EXEC") && !name.eq_ignore_ascii_case(b"DISCARD")
    } else {
        name.eq_ignore_ascii_case(b"CLIENT")
    }
}

fn invalidation(keys: Reply) -> Reply {
    Reply::Array(vec![Reply::Bulk(Bytes::from_static(b"invalidate")), keys])
}
