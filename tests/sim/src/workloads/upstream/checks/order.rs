//! P9: a linearizable read returns no value that is older than an earlier linearizable read's, whether
//! or not either value was stored.

use std::time::Duration;

use holdfast_proto::v1::{Consistency, State};

use super::Checker;
use crate::workloads::upstream::history::{Read, Role};

/// A linearizable read, and the interval that covers every possible producer of its answer.
struct DatedRead<'a> {
    read: &'a Read,
    produced_from: Duration,
    produced_until: Duration,
}

impl Checker<'_> {
    pub(super) fn check_order(&self) -> Result<(), String> {
        let reads = Vec::from_iter(
            self.history
                .reads
                .iter()
                .filter_map(|read| self.dated(read)),
        );
        for later in &reads {
            let is_newer = |earlier: &&DatedRead<'_>| {
                earlier.read.end < later.read.start && later.produced_until < earlier.produced_from
            };
            if let Some(earlier) = reads.iter().find(is_newer) {
                return Err(format!(
                    "a linearizable read went backwards; {}; after {}",
                    later.read, earlier.read
                ));
            }
        }
        Ok(())
    }

    fn dated<'r>(&self, read: &'r Read) -> Option<DatedRead<'r>> {
        let answer = read.answer()?;
        if read.consistency != Consistency::Linearizable
            || matches!(answer.state(), State::Miss | State::Placeholder)
        {
            return None;
        }
        let producers = self.producers(read, answer);
        let ends = producers.iter().map(|producer| match producer.fetch {
            // A handback is a write of its own, at any later time.
            Some(fetch) if fetch.role == Role::Failover => read.end,
            _ => producer.end,
        });
        Some(DatedRead {
            read,
            produced_from: producers.iter().map(|producer| producer.start).min()?,
            produced_until: ends.max()?,
        })
    }
}
