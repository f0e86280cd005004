//! Reads stored entries for scripts and transactions, on the replica that a call was relayed to. These
//! reads never call an upstream.

use std::time::Duration;

use holdfast_error::Error;
use holdfast_proto::{
    Token,
    peer::{LoadEntries, LoadedEntries, LoadedEntry, MeasureValues, MeasuredValues},
    reason,
};
use holdfast_raft::{Deadline, ReadManyError, ReadRequirement, Replica, View};

use crate::{checked_key, not_caught_up};

/// How long a load waits for a replica that has not caught up since it joined.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn load_entries(
    replica: &Replica,
    load: LoadEntries,
    deadline: &Deadline,
) -> Result<LoadedEntries, Error> {
    let keys: Result<Vec<_>, _> = load.keys.into_iter().map(checked_key).collect();
    let keys = keys?;
    wait_for_session(replica, &load.token, deadline).await?;
    // Each shard has its own log time.
    let at_ms = load.at_ms.unwrap_or_else(|| replica.now());
    // Taken before the lookups, so that it never covers a change that they missed.
    let (revision, sequence) = (replica.read_position().revision, replica.txn_sequence());
    let bytes_max = usize::try_from(load.value_bytes_max).unwrap_or(usize::MAX);
    let views = replica.read_many(&keys, bytes_max).await;
    let is_undisturbed = sequence.is_multiple_of(2) && replica.txn_sequence() == sequence;
    let (mut entries, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for view in views {
        let view = view.map_err(|error| match error {
            ReadManyError::OverBound => too_much_data(),
            ReadManyError::Disk(error) => Error::disk(&error),
        })?;
        let live = view.filter(|view| view.is_live(at_ms) && !view.is_negative());
        let entry = live.map_or_else(LoadedEntry::default, |view| LoadedEntry {
            record: Some(view.record()),
            value: view.value().unwrap_or_default(),
        });
        bytes += entry.value.len();
        if bytes > bytes_max {
            return Err(too_much_data());
        }
        entries.push(entry);
    }
    Ok(LoadedEntries {
        entries,
        at_ms,
        revision,
        is_atomic: keys.len() < 2 || is_undisturbed,
    })
}

pub(crate) async fn measure_values(
    replica: &Replica,
    measure: MeasureValues,
    deadline: &Deadline,
) -> Result<MeasuredValues, Error> {
    if !measure.token.is_empty() {
        wait_for_session(replica, &measure.token, deadline).await?;
    }
    let mut measured = MeasuredValues {
        revision: replica.read_position().revision,
        ..MeasuredValues::default()
    };
    let now = replica.now();
    for key in measure.keys {
        let view = replica.peek(&checked_key(key)?).await;
        let view = view.map_err(|error| Error::disk(&error))?;
        let size = view.as_ref().map_or(0, View::size_bytes);
        measured.sizes.push(size);
        measured.bytes = measured.bytes.saturating_add(size);
        measured.has_value |= view.is_some_and(|view| view.is_live(now) && !view.is_negative());
    }
    Ok(measured)
}

pub(super) fn too_much_data() -> Error {
    let message = "the transaction reads or writes too much data; use fewer or smaller values";
    Error::new(reason::TOO_LARGE, message)
}

/// Waits until the replica may serve reads, and has applied what the session has seen.
async fn wait_for_session(
    replica: &Replica,
    token: &[u8],
    deadline: &Deadline,
) -> Result<(), Error> {
    let catch_up_deadline = deadline.at_most(CATCH_UP_TIMEOUT);
    while replica.must_catch_up() {
        if catch_up_deadline.has_passed() {
            return Err(not_caught_up());
        }
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
    let requirement =
        Token::decode(token)?.map_or(ReadRequirement::Anything, ReadRequirement::Token);
    let seen = replica.wait_until_seen(&requirement, deadline.left(), deadline);
    Ok(seen.await?)
}
