//! Clients that record their reads and writes of keys without a TTL, and the checker of those records.
//!
//! A write with a request ID is retried until its outcome is known, at the latest after the faults
//! have ended. Only a write of a unique value may go without one, so that a read can identify it.

mod check;
mod client;
mod command;
mod query;
mod record;
#[cfg(test)]
mod tests;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use bytes::Bytes;

pub(crate) use self::{
    client::Client,
    command::{Change, Command, Decision},
    query::{Query, QueryResponse, ReadMethod},
    record::{Condition, Level},
};
use self::{client::Request, record::History};
use crate::world::World;

/// How long the final reads and retries may take together.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(50);
const FINAL_READ_KEYS: usize = 200;

/// The history of one workload, which all its clients write to.
#[derive(Default)]
pub(crate) struct Recorder {
    history: RefCell<History>,
    /// Writes with a request ID whose clients gave up.
    unresolved: RefCell<Vec<Request>>,
    sessions: Cell<usize>,
}

impl Recorder {
    /// Starts a client with a session of its own.
    pub(crate) fn client(&self, world: World) -> Client<'_> {
        let session = self.sessions.replace(self.sessions.get() + 1);
        Client::new(self, world, session)
    }

    /// Completes the history on a healthy cluster, and reports its first violation.
    pub(crate) async fn verify(&self, world: World) {
        let checked = tokio::time::timeout(VERIFY_TIMEOUT, self.complete(world))
            .await
            .map_err(|_| "reads or retries still fail after the faults ended".to_owned())
            .and_then(|()| check::check(&self.history.borrow()));
        if let Err(violation) = checked {
            world.violation(violation);
        }
    }

    async fn complete(&self, world: World) {
        let mut client = self.client(world);
        // A retry may overwrite the evidence of a lost write, so the keys are read before it too.
        for keys in self.keys().chunks(FINAL_READ_KEYS) {
            client.read_until_answered(keys).await;
        }
        for request in self.unresolved.take() {
            client.resolve(request).await;
        }
        for keys in self.keys().chunks(FINAL_READ_KEYS) {
            client.read_until_answered(keys).await;
            for node in world.nodes() {
                let query = client.query(ReadMethod::BatchGet, keys, Level::Linearizable);
                client.read(node, query).await;
            }
        }
    }

    fn keys(&self) -> Vec<Bytes> {
        let history = self.history.borrow();
        let changes = history.writes.iter().flat_map(|write| &write.changes);
        let keys: BTreeSet<_> = changes.map(|change| change.key.clone()).collect();
        keys.into_iter().collect()
    }
}
