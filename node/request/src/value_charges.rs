//! Charges a large value to the response buffers once, however many responses send it from one buffer.
//!
//! A response shares the charge only if it has the very buffer that is kept here, so every copy in
//! memory is charged.

use std::collections::{HashMap, hash_map::Entry};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::byte_budget::{ByteBudget, Reservation, SMALL_RESPONSE_BYTES};

/// How a front end sends the value that it has read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The response holds a copy of its own, such as an encoded message.
    Copied,
    /// The response holds the value's buffer, even if it sends only a range of it.
    InPlace,
    /// The response has no body.
    Omitted,
}

/// Finds the buffer that may have a value. Values of different keys can have the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ValueId {
    version: u64,
    pub(crate) bytes: usize,
}

/// The values that responses are sending in place.
#[derive(Debug, Default)]
pub(crate) struct SharedValues(Mutex<HashMap<ValueId, SharedValue>>);

#[derive(Debug)]
struct SharedValue {
    buffer: Bytes,
    responses: usize,
    space: Reservation,
}

impl ValueId {
    /// Returns `None` if the response shares no buffer, or the value is too small to need space.
    pub(crate) fn of(delivery: Delivery, version: u64, value: &[u8]) -> Option<Self> {
        let bytes = value.len();
        let is_shared = delivery == Delivery::InPlace && bytes > SMALL_RESPONSE_BYTES;
        is_shared.then_some(Self { version, bytes })
    }
}

impl SharedValues {
    pub(crate) fn buffer(&self, id: ValueId) -> Option<Bytes> {
        self.0.lock().get(&id).map(|shared| shared.buffer.clone())
    }

    /// Adds a response that sends `buffer`, and returns whether that succeeded without a wait. The first
    /// one grows `space` to the value's size, and gives it up. A later one keeps the space taken for
    /// longer, so it passes the budget's waiters unless it `has_turn`.
    pub(crate) fn try_hold(
        &self,
        (id, buffer): (ValueId, &Bytes),
        budget: &ByteBudget,
        space: &mut Reservation,
        has_turn: bool,
    ) -> bool {
        let mut values = self.0.lock();
        match values.entry(id) {
            Entry::Occupied(entry) => {
                let shared = entry.into_mut();
                let is_held = shared.buffer.as_ptr() == buffer.as_ptr()
                    && (has_turn || budget.try_prolong(&mut shared.space));
                shared.responses += usize::from(is_held);
                is_held
            }
            Entry::Vacant(entry) => {
                let is_held = budget.try_cover(space, id.bytes);
                if is_held {
                    entry.insert(SharedValue {
                        buffer: buffer.clone(),
                        responses: 1,
                        space: space.split(id.bytes),
                    });
                }
                is_held
            }
        }
    }

    /// Removes a response that [`Self::try_hold`] has added.
    pub(crate) fn release(&self, id: ValueId) {
        let mut values = self.0.lock();
        let Some(shared) = values.get_mut(&id) else {
            return;
        };
        shared.responses -= 1;
        if shared.responses == 0 {
            let last = values.remove(&id);
            // Freeing a large buffer takes too long to hold the lock.
            drop(values);
            drop(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use holdfast_error::Error;
    use holdfast_proto::{reason, v1};
    use holdfast_raft::Clock;
    use holdfast_telemetry::{methods::Method, metrics::Metrics};

    use super::*;
    use crate::{Operations, capacity::Limits, operation::Operation};

    const BUDGET_BYTES: usize = 120 << 10;
    /// One such value fits into the budget, and two do not.
    const VALUE_BYTES: usize = 80 << 10;

    fn operations() -> Arc<Operations> {
        let limits = Limits {
            answer_bytes: BUDGET_BYTES,
            ..Limits::default()
        };
        Operations::new(limits, Arc::new(Metrics::new()), Clock::system())
    }

    fn value(byte: u8) -> Bytes {
        vec![byte; VALUE_BYTES].into()
    }

    /// Returns the value that the response would send, and the operation that holds its space.
    async fn get(
        operations: &Arc<Operations>,
        version: u64,
        value: &Bytes,
        delivery: Delivery,
    ) -> Result<(Bytes, Arc<Operation>), Error> {
        let timeout = Some(Duration::from_secs(3));
        let operation = operations.begin(Method::GET, timeout, None, None)?;
        let read = || async move {
            let answer = v1::Answer {
                value: Some(value.clone()),
                version,
                ..Default::default()
            };
            Ok(v1::GetResponse {
                answer: Some(answer),
                ..Default::default()
            })
        };
        let response = operation.run_read_as(delivery, read).await?;
        Ok((response.answer.unwrap().value.unwrap(), operation))
    }

    #[tokio::test]
    async fn value_is_charged_once_until_its_last_response_ends() {
        let (operations, stored) = (operations(), value(1));
        let mut responses = Vec::new();
        // Each read from disk has a copy of its own.
        for read in [stored.clone(), stored.clone(), value(1)] {
            let (sent, operation) = get(&operations, 1, &read, Delivery::InPlace).await.unwrap();
            assert_eq!(sent.as_ptr(), stored.as_ptr());
            responses.push(operation);
        }
        for operation in responses {
            assert_eq!(operations.load().answer_bytes(), VALUE_BYTES);
            drop(operation);
        }
        assert_eq!(operations.load().answer_bytes(), 0);
    }

    #[tokio::test]
    async fn copies_and_other_values_need_their_own_space() {
        let (operations, stored, other) = (operations(), value(1), value(2));
        let _held = get(&operations, 1, &stored, Delivery::InPlace)
            .await
            .unwrap();
        let (copy, same_id, other_id, head) = tokio::join!(
            get(&operations, 1, &stored, Delivery::Copied),
            get(&operations, 1, &other, Delivery::InPlace),
            get(&operations, 2, &other, Delivery::InPlace),
            get(&operations, 2, &other, Delivery::Omitted),
        );
        for refused in [copy, same_id, other_id] {
            assert_eq!(refused.unwrap_err().reason(), reason::OVERLOADED);
        }
        assert_eq!(head.unwrap().0, other);
        assert_eq!(operations.load().answer_bytes(), VALUE_BYTES);
    }

    #[tokio::test]
    async fn readers_that_wait_for_one_value_get_it_together() {
        let (operations, first, second) = (operations(), value(1), value(2));
        let held = get(&operations, 1, &first, Delivery::InPlace)
            .await
            .unwrap();
        let readers = (0..5).map(|_| get(&operations, 2, &second, Delivery::InPlace));
        let mut readers = Box::pin(futures::future::try_join_all(readers));
        assert!(futures::poll!(&mut readers).is_pending());

        let small = first.slice(..30 << 10);
        let passed = get(&operations, 3, &small, Delivery::Copied).await.unwrap();
        drop(held);
        let responses = readers.await.unwrap();
        drop(passed);
        assert!(responses.iter().all(|(sent, _)| *sent == second));
        assert_eq!(operations.load().answer_bytes(), VALUE_BYTES);
    }

    #[tokio::test]
    async fn new_readers_of_one_value_do_not_starve_another() {
        let (operations, hot, other) = (operations(), value(1), value(2));
        let held = get(&operations, 1, &hot, Delivery::InPlace).await.unwrap();
        let mut waiter = Box::pin(get(&operations, 2, &other, Delivery::InPlace));
        let mut later = Box::pin(get(&operations, 1, &hot, Delivery::InPlace));
        assert!(futures::poll!(&mut waiter).is_pending());
        assert!(futures::poll!(&mut later).is_pending());
        drop(held);
        assert_eq!(waiter.await.unwrap().0, other);
        assert_eq!(later.await.unwrap().0, hot);
    }
}
