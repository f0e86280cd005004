//! Counts the time that a fetch's result waits for its log entry as part of the fetch. `apply` dates
//! the value `took_ms` before the entry's stamp, so an uncounted wait would make it seem younger.

use std::time::Duration;

use holdfast_proto::peer::{Command, command::Op, commit_fetch};

use super::batch::CommandBatch;
use crate::runtime::clock::millis;

/// The start of a wait, on the monotonic clock. Other commands are not timed, to spare them the clock.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FetchDelay {
    began: Option<Duration>,
    timeout: Option<Duration>,
}

impl FetchDelay {
    pub(crate) fn begin(commands: &[Command], now: impl FnOnce() -> Duration) -> Self {
        let is_fetch = |command: &Command| matches!(command.op, Some(Op::CommitFetch(_)));
        Self {
            began: commands.iter().any(is_fetch).then(now),
            timeout: None,
        }
    }

    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    pub(super) fn is_overdue(self, now: Duration) -> bool {
        let wait = self.began.zip(self.timeout);
        wait.is_some_and(|(began, timeout)| now.saturating_sub(began) >= timeout)
    }

    /// Returns the batch with the wait so far added to each fetch.
    pub(crate) fn add_to(
        self,
        batch: CommandBatch,
        now: impl FnOnce() -> Duration,
    ) -> CommandBatch {
        let waited_ms = self
            .began
            .map_or(0, |began| millis(now().saturating_sub(began)));
        if waited_ms == 0 {
            return batch;
        }
        let mut commands = batch.into_commands();
        for command in &mut commands {
            let Some(Op::CommitFetch(commit)) = &mut command.op else {
                continue;
            };
            let took_ms = match &mut commit.result {
                Some(commit_fetch::Result::Fetched(fetched)) => &mut fetched.took_ms,
                Some(commit_fetch::Result::Revalidated(revalidated)) => &mut revalidated.took_ms,
                Some(commit_fetch::Result::NotFound(not_found)) => &mut not_found.took_ms,
                _ => continue,
            };
            *took_ms = took_ms.saturating_add(waited_ms);
        }
        commands.into()
    }
}
