//! Sends a request that is safe to repeat to one holder after another, until one serves it.

use std::{sync::Arc, time::Duration};

use super::Route;
use crate::{replica::Replica, runtime::clock::Deadline, transport::CallError};

/// How long a request waits for a holder before the holder is asked whether it is alive.
const SUSPECT_AFTER: Duration = Duration::from_millis(250);
const SUSPECT_POLL_EVERY: Duration = Duration::from_millis(50);
/// How long a request waits for new reports once every known holder has failed it.
const SEARCH_FOR: Duration = Duration::from_secs(1);
const SEARCH_PAUSE: Duration = Duration::from_millis(25);

/// Where a request is served.
pub enum Routed<T> {
    /// The caller serves it from this replica.
    Local(Arc<Replica>),
    /// A holder has responded.
    Remote(T),
}

impl Route {
    /// Returns the local replica, or else the first result that `request` gets from a holder. Any
    /// error sends the request to the next holder, so return a holder's final refusal as a `T`.
    pub async fn ask<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        deadline: &Deadline,
        mut request: impl FnMut(u64) -> F,
    ) -> Result<Routed<T>, CallError> {
        let (mut tried, mut search, mut last) = (Vec::new(), None, None);
        while !deadline.has_passed() {
            if let Some(replica) = self.local() {
                return Ok(Routed::Local(replica.into_owned()));
            }
            let holders = self.holders();
            let Some(&holder) = holders.iter().find(|holder| !tried.contains(*holder)) else {
                self.refresh();
                let search = search.get_or_insert_with(|| deadline.at_most(SEARCH_FOR));
                if search.has_passed() || self.is_unreachable() {
                    break;
                }
                tokio::time::sleep(SEARCH_PAUSE).await;
                tried.retain(|&holder| !self.responds(holder));
                continue;
            };
            tried.push(holder);
            let error = tokio::select! {
                biased;
                result = request(holder) => match result {
                    Ok(response) => return Ok(Routed::Remote(response)),
                    Err(error) => error,
                },
                () = self.holder_is_lost(holder) => CallError::GivenUp,
            };
            // The deadline may have passed in a slow fetch, which is no fault of the holder.
            if !deadline.has_passed() {
                self.holder_failed(holder);
            }
            last = Some(error);
        }
        let no_holder = || format!("no node that holds shard {} responds", self.shard);
        Err(last.unwrap_or_else(|| CallError::NeverSent(no_holder())))
    }

    /// Resolves once `holder` has stopped responding. Race a request or a stream against it, so that
    /// a frozen holder does not use up the deadline.
    pub async fn holder_is_lost(&self, holder: u64) {
        tokio::time::sleep(SUSPECT_AFTER).await;
        self.reports.hurry([holder]);
        while self.responds(holder) {
            tokio::time::sleep(SUSPECT_POLL_EVERY).await;
        }
    }

    pub(super) fn responds(&self, holder: u64) -> bool {
        self.reports.is_reachable(holder) && !self.peers.link_is_down(holder)
    }

    /// Returns true if no holder has responded for so long that waiting for one is pointless.
    fn is_unreachable(&self) -> bool {
        self.cut_off_for().is_some() && !self.holders().iter().any(|&id| self.responds(id))
    }
}
