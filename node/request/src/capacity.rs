//! Limits the work in flight on a node: operations by kind, request bytes and response bytes.
//!
//! ```text
//!             reads 4,096 ─┐ parks: waits for an upstream, a leader, a quorum
//!   client ─► writes 2,048 ├─────────────────────────────────► waiting 20,000
//!             …           ─┘                                   (its slot is free meanwhile)
//! ```
//! An operation holds a slot until the last byte of its response is sent. A refusal is immediate and
//! cheap. The last quarter of each pool is reserved for connections that hold little of it, so one
//! connection cannot starve the others.
//!
//! A large read reserves `disk_reads` before it reads, then `answers`, and only then releases the
//! former. Nobody waits in the opposite order, so reads queue but never deadlock. In both queues,
//! a request that fits passes one that does not.
//!
//! A client that has not read its response long after its deadline is disconnected when its slot or its
//! buffers are needed. Nothing milder works: without HTTP/2 window, the response is never polled again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use holdfast_net::Caller;
use holdfast_proto::limits::{CLIENT_MESSAGE_BYTES_MAX, DEADLINE_DEFAULT, VALUE_BYTES_MAX};
use holdfast_raft::{
    Clock, Deadline,
    stripe::{StripedArc, StripedHandle},
};
use holdfast_telemetry::methods::{KINDS, Kind};
use parking_lot::Mutex;

use crate::{
    byte_budget::{
        ByteBudget, Full, GrowingReservation, QUEUE_TIMEOUT, Reservation, SMALL_RESPONSE_BYTES,
        STALL_TIMEOUT,
    },
    permit_holders::{HolderEntry, PermitHolders},
    value_charges::{SharedValues, ValueId},
    watch_buffers::{WatchBuffers, WatchReservation},
};

/// How long after its deadline a client may take to read its response.
const READ_GRACE: Duration = Duration::from_secs(5);
/// The minimum interval between scans for clients that do not read their responses.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
/// The same for the messages of endless streams, which have more slots.
const SMALL_EVENT_BYTES: usize = 4 << 10;
/// Larger requests leave a part of the request buffers to smaller ones.
const SMALL_REQUEST_BYTES: usize = 8 << 10;

/// Limits on the operations and bytes in flight on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub reads: usize,
    pub writes: usize,
    pub operators: usize,
    pub probes: usize,
    pub transfers: usize,
    pub endless: usize,
    /// Parked operations. They hold no other slot while they wait.
    pub waiting: usize,
    pub request_bytes: usize,
    pub answer_bytes: usize,
}

/// The capacity in use on a node.
#[derive(Debug)]
pub struct Load {
    clock: Clock,
    pools: [CapacityPool; KINDS.len()],
    waiting: CapacityPool,
    request_bytes: CapacityPool,
    /// Large requests that can wait in their sockets: those of Redis and HTTP/1 clients.
    uploads: ByteBudget,
    /// The bytes that Redis connections have read ahead.
    backlogs: ByteBudget,
    /// The values of reads that have no response buffers yet.
    disk_reads: ByteBudget,
    watches: Arc<WatchBuffers>,
    answers: ByteBudget,
    /// The read buffers of bodies that proxies relay. Nothing waits for it.
    relays: ByteBudget,
    /// The values among `answers` that several responses may be sending.
    shared: SharedValues,
    answers_refused: AtomicU64,
    holders: PermitHolders,
    last_scan_ms: AtomicU64,
}

/// A bounded counter of slots or bytes, with the number of refusals. It has cache lines of its own,
/// so that taking from it does not slow the readers of its neighbours.
#[derive(Debug)]
#[repr(align(128))]
pub struct CapacityPool {
    limit: usize,
    taken: AtomicUsize,
    refused: AtomicU64,
}

/// The capacity of one operation, released on drop.
#[derive(Debug)]
pub struct Permit {
    load: StripedHandle<Load>,
    kind: Kind,
    /// How many requests hold this permit together.
    operations: AtomicUsize,
    /// `None` if there is no client to disconnect, or the response has no end.
    holder: Option<HolderEntry>,
    caller: Option<Caller>,
    request_bytes: AtomicUsize,
    held: Mutex<Holdings>,
    /// Whether the deadline is extended while the operation is in a queue that moves.
    is_patient: bool,
    /// How many parts of the operation are waiting. The slot is released while there are any.
    parked: AtomicUsize,
}

/// A permit's share of each byte budget.
#[derive(Debug, Default)]
struct Holdings {
    /// Set once the body is paced. Its further bytes count here, not in `request_bytes`.
    upload: Option<GrowingReservation>,
    read: Reservation,
    answer: Reservation,
    /// The values that the response sends in place.
    shared: Vec<ValueId>,
    events: Vec<WatchReservation>,
    /// The extended deadline of a patient operation.
    extension: Option<Deadline>,
}

/// The buffer space of a part of a response, released on drop.
#[derive(Debug)]
pub struct ResponseReservation {
    _answer: Reservation,
    _events: Vec<WatchReservation>,
}

/// A permit that is in the waiting pool until this guard is dropped.
#[derive(Debug)]
pub(crate) struct ParkedPermit<'a>(&'a Permit);

impl Default for Limits {
    /// The limit on endless streams is high because idle ones cost almost nothing.
    fn default() -> Self {
        Self {
            reads: 4096,
            writes: 2048,
            operators: 64,
            probes: 64,
            transfers: 2,
            endless: 20_000,
            waiting: 20_000,
            request_bytes: 256 << 20,
            answer_bytes: 128 << 20,
        }
    }
}

impl Load {
    pub(crate) fn new(limits: Limits, clock: Clock) -> Arc<Self> {
        Self::with_bytes(limits, limits.answer_bytes, limits.answer_bytes, clock)
    }

    pub(crate) fn with_bytes(
        limits: Limits,
        disk_read_bytes: usize,
        watch_bytes: usize,
        clock: Clock,
    ) -> Arc<Self> {
        let of = |kind| match kind {
            Kind::Read => limits.reads,
            Kind::Write => limits.writes,
            Kind::Operator => limits.operators,
            Kind::Probe => limits.probes,
            Kind::Transfer => limits.transfers,
            Kind::Endless => limits.endless,
        };
        Arc::new(Self {
            watches: WatchBuffers::new(watch_bytes, clock.clone()),
            clock,
            pools: KINDS.map(|kind| CapacityPool::of(of(kind))),
            waiting: CapacityPool::of(limits.waiting),
            request_bytes: CapacityPool::of(limits.request_bytes),
            uploads: ByteBudget::new(limits.request_bytes / 2),
            backlogs: ByteBudget::new(limits.request_bytes / 2),
            disk_reads: ByteBudget::with_passing(disk_read_bytes, disk_read_bytes / 2),
            answers: ByteBudget::with_passing(limits.answer_bytes, limits.answer_bytes / 2),
            relays: ByteBudget::new(limits.answer_bytes),
            shared: SharedValues::default(),
            answers_refused: AtomicU64::new(0),
            holders: PermitHolders::default(),
            last_scan_ms: AtomicU64::new(0),
        })
    }

    pub fn pool(&self, kind: Kind) -> &CapacityPool {
        &self.pools[kind as usize]
    }

    pub fn waiting(&self) -> &CapacityPool {
        &self.waiting
    }

    pub fn request_bytes(&self) -> &CapacityPool {
        &self.request_bytes
    }

    /// Returns the bytes reserved for responses that have not been sent yet.
    pub fn answer_bytes(&self) -> usize {
        self.answers.used()
    }

    /// Returns the bytes of all requests in flight, including those that are still arriving.
    pub fn request_bytes_used(&self) -> usize {
        self.request_bytes.taken() + self.uploads.used() + self.backlogs.used()
    }

    /// Returns the bytes reserved for values that are being read from disk.
    pub fn disk_read_bytes(&self) -> usize {
        self.disk_reads.used()
    }

    /// Returns the bytes reserved for messages that watchers have not read yet.
    pub fn watch_bytes(&self) -> usize {
        self.watches.budget().used()
    }

    pub fn uploads(&self) -> &ByteBudget {
        &self.uploads
    }

    pub fn backlogs(&self) -> &ByteBudget {
        &self.backlogs
    }

    pub(crate) fn relays(&self) -> &ByteBudget {
        &self.relays
    }

    /// Reserves response buffers for a body that a proxy has fetched, if that leaves room for the largest hit. A
    /// reader may therefore wait for a hit's space while it holds such a body.
    pub fn try_reserve_fetched(&self, bytes: usize) -> Option<Reservation> {
        let with_room = bytes + VALUE_BYTES_MAX.max(self.answers.limit() / 4);
        let mut reserved = Reservation::default();
        let fits =
            with_room <= self.answers.limit() && self.answers.try_cover(&mut reserved, with_room);
        fits.then(|| reserved.split(bytes))
    }

    /// Returns how many responses timed out waiting for buffer space.
    pub fn answers_refused(&self) -> u64 {
        self.answers_refused.load(Ordering::Relaxed)
    }

    fn take_slot(&self, kind: Kind, caller: Option<&Caller>) -> Result<(), Full> {
        let is_write_or_read = matches!(kind, Kind::Read | Kind::Write);
        if is_write_or_read && self.request_bytes.is_full() {
            return Err(self.request_bytes.refuse());
        }
        let pool = self.pool(kind);
        let has = caller.map_or(0, Caller::operations);
        if !pool.take(1, has) {
            self.disconnect_overdue();
            if !pool.take(1, has) {
                return Err(pool.refuse());
            }
        }
        if let Some(caller) = caller {
            caller.operations_began(1);
        }
        Ok(())
    }

    /// Disconnects clients that are overdue reading their responses. Throttled to keep refusals cheap.
    fn disconnect_overdue(&self) {
        let now = self.clock.monotonic();
        let now_ms = self.clock.monotonic_ms();
        let looked = self.last_scan_ms.load(Ordering::Relaxed);
        let is_soon =
            now_ms < looked + u64::try_from(SCAN_INTERVAL.as_millis()).unwrap_or(u64::MAX);
        if looked != 0 && is_soon {
            return;
        }
        self.last_scan_ms.store(now_ms, Ordering::Relaxed);
        self.disconnect_due_by(now);
    }

    /// Disconnects clients that are overdue by at least `by`, even if their capacity is not needed.
    pub(crate) fn disconnect_slow_clients(&self, by: Duration) {
        self.disconnect_due_by(self.clock.monotonic().saturating_sub(by));
    }

    fn disconnect_due_by(&self, instant: Duration) {
        for caller in self.holders.take_due_by(instant) {
            if !caller.is_ended() {
                tracing::info!(
                    "closing a connection because the client is not reading its response"
                );
                caller.end();
            }
        }
    }
}

impl CapacityPool {
    fn of(limit: usize) -> Self {
        Self {
            limit,
            taken: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
        }
    }

    pub fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    fn is_full(&self) -> bool {
        self.taken() >= self.limit
    }

    fn is_half_full(&self) -> bool {
        self.taken() > self.limit / 2
    }

    /// Takes `more` if it fits. `has` is how much the same connection already holds.
    fn take(&self, more: usize, has: usize) -> bool {
        let limit = match has {
            has if has > self.limit / 16 => self.limit - self.limit / 4,
            _ => self.limit,
        };
        self.take_within(more, limit)
    }

    fn take_within(&self, more: usize, limit: usize) -> bool {
        self.taken
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |now| {
                now.checked_add(more).filter(|sum| *sum <= limit)
            })
            .is_ok()
    }

    /// Takes `more` even beyond the limit, for a parked operation that resumes.
    fn force_take(&self, more: usize) {
        self.taken.fetch_add(more, Ordering::Relaxed);
    }

    fn release(&self, back: usize) {
        if back > 0 {
            self.taken.fetch_sub(back, Ordering::Relaxed);
        }
    }

    fn refuse(&self) -> Full {
        self.refused.fetch_add(1, Ordering::Relaxed);
        Full
    }
}

impl Permit {
    /// Reserves a slot for an operation whose client waits for `timeout`.
    pub(crate) fn admit(
        load: &StripedArc<Load>,
        kind: Kind,
        timeout: Duration,
        caller: Option<Caller>,
    ) -> Result<Self, Full> {
        load.take_slot(kind, caller.as_ref())?;
        let until = || load.clock.monotonic() + timeout + READ_GRACE;
        let holder = caller.as_ref().filter(|_| kind != Kind::Endless);
        Ok(Self {
            load: load.handle(),
            kind,
            operations: AtomicUsize::new(1),
            holder: holder.map(|caller| load.holders.add(caller.clone(), until())),
            caller,
            request_bytes: AtomicUsize::new(0),
            held: Mutex::default(),
            is_patient: false,
            parked: AtomicUsize::new(0),
        })
    }

    /// Lets a read outlast its deadline while it is in a queue that moves.
    pub(crate) fn with_patience(mut self, is_patient: bool) -> Self {
        self.is_patient = is_patient && self.kind == Kind::Read;
        self
    }

    /// Returns the extended deadline, unless it has passed.
    pub(crate) fn extension(&self) -> Option<Deadline> {
        let extension = self.held.lock().extension.clone();
        extension.filter(|deadline| !deadline.has_passed())
    }

    /// Extends the permit to one more request.
    pub(crate) fn grow(&self) -> Result<(), Full> {
        self.load.take_slot(self.kind, self.caller.as_ref())?;
        self.operations.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn operations(&self) -> usize {
        self.operations.load(Ordering::Relaxed)
    }

    /// Reserves `bytes` more of the request buffers.
    pub(crate) fn reserve_request_bytes(&self, bytes: usize) -> Result<(), Full> {
        let pool = &self.load.request_bytes;
        // A single request arrives in frames, and a batch in whole requests.
        let size = match self.operations() {
            1 => self.request_bytes.load(Ordering::Relaxed) + bytes,
            _ => bytes,
        };
        let mut limit = pool.limit;
        if size > SMALL_REQUEST_BYTES {
            if self.held.lock().upload.is_some() {
                return Ok(());
            }
            limit = (limit - limit / 4)
                .max(CLIENT_MESSAGE_BYTES_MAX + (1 << 20))
                .min(limit);
        }
        match self.kind {
            Kind::Read | Kind::Write if !pool.take_within(bytes, limit) => {
                return Err(pool.refuse());
            }
            Kind::Read | Kind::Write => {}
            // Probes and operators must get through when the buffers are full.
            Kind::Operator | Kind::Probe | Kind::Transfer => {
                _ = pool.taken.fetch_add(bytes, Ordering::Relaxed)
            }
            Kind::Endless => return Ok(()),
        }
        self.request_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Waits for room for the first `expected` bytes of a large body, if the request buffers are filling
    /// up. Until then a body counts as it arrives, so that a declared length alone holds nothing.
    pub(crate) async fn pace_upload(
        &self,
        expected: usize,
        deadline: &Deadline,
    ) -> Result<(), Full> {
        let (pool, uploads) = (&self.load.request_bytes, &self.load.uploads);
        let bytes = expected.saturating_sub(self.request_bytes.load(Ordering::Relaxed));
        let paced = self.held.lock().upload.take();
        if paced.is_none() && (bytes <= SMALL_REQUEST_BYTES || !pool.is_half_full()) {
            return Ok(());
        }
        let mut upload = paced.unwrap_or_default();
        let grown = Box::pin(deadline.limit(uploads.grow(&mut upload, bytes))).await;
        self.held.lock().upload = Some(upload);
        grown.map_err(|_| pool.refuse())
    }

    /// Gives back the room for all but the `received` bytes of a paced body.
    pub fn shrink_upload(&self, received: usize) {
        let bytes = received.saturating_sub(self.request_bytes.load(Ordering::Relaxed));
        if let Some(upload) = &mut self.held.lock().upload {
            self.load.uploads.shrink(upload, bytes);
        }
    }

    /// Notes that the client read part of a response that has no deadline.
    pub(crate) fn note_progress(&self) {
        self.allow_reading_for(STALL_TIMEOUT);
    }

    /// Notes that the client has nothing to read, so that it is not taken for stalled.
    pub(crate) fn suspend_reading_time(&self) {
        if let Some(holder) = &self.holder {
            holder.set_until(Duration::MAX);
        }
    }

    /// Moves the operation to the waiting pool, so that it does not block requests that memory can
    /// answer. Resuming never fails.
    pub(crate) fn park(&self) -> Result<ParkedPermit<'_>, Full> {
        self.move_to_waiting().map(|()| ParkedPermit(self))
    }

    /// Parks the operation while its body arrives, if its pool is over half full, so that incomplete
    /// requests hold at most half of it. If this returns true, the caller must call `unpark`.
    pub fn park_if_busy(&self) -> bool {
        self.load.pool(self.kind).is_half_full() && self.move_to_waiting().is_ok()
    }

    pub fn unpark(&self) {
        if self.parked.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.load.pool(self.kind).force_take(self.operations());
            self.load.waiting.release(self.operations());
        }
    }

    fn move_to_waiting(&self) -> Result<(), Full> {
        if self.parked.fetch_add(1, Ordering::Relaxed) == 0 {
            if !self.load.waiting.take(self.operations(), 0) {
                self.parked.fetch_sub(1, Ordering::Relaxed);
                return Err(self.load.waiting.refuse());
            }
            self.load.pool(self.kind).release(self.operations());
        }
        Ok(())
    }

    /// Waits until `bytes` of values may be read from disk. Gives up what the permit held before.
    pub(crate) async fn reserve_read(&self, bytes: usize, deadline: &Deadline) -> Result<(), Full> {
        let budget = &self.load.disk_reads;
        self.shrink_response(0);
        if !budget.try_cover(&mut self.held.lock().read, bytes) {
            self.release_read();
            let reserved = Box::pin(self.wait_for(budget, bytes, None, deadline)).await?;
            self.held.lock().read = reserved;
        }
        Ok(())
    }

    pub(crate) fn holds_read(&self) -> bool {
        self.held.lock().read.bytes() > 0
    }

    pub(crate) fn release_read(&self) {
        self.held.lock().read = Reservation::default();
    }

    /// Grows the buffer space for the response to `bytes`, without waiting.
    pub fn try_reserve_response(&self, bytes: usize) -> Result<(), Full> {
        let is_reserved = bytes <= SMALL_RESPONSE_BYTES
            || self
                .load
                .answers
                .try_cover(&mut self.held.lock().answer, bytes);
        is_reserved.then_some(()).ok_or(Full)
    }

    /// Grows the buffer space for the response to `bytes`. While the caller waits, it should hold the
    /// response only under [`Self::reserve_read`].
    pub(crate) async fn reserve_response(
        &self,
        bytes: usize,
        deadline: &Deadline,
    ) -> Result<(), Full> {
        if self.try_reserve_response(bytes).is_err() {
            self.shrink_response(0);
            let reserved =
                Box::pin(self.wait_for(&self.load.answers, bytes, None, deadline)).await?;
            self.held.lock().answer = reserved;
        }
        Ok(())
    }

    /// Adds a value that is sent in place to the response, without waiting.
    pub(crate) fn try_add_value(&self, id: ValueId, value: &Bytes) -> Result<(), Full> {
        let (answers, shared) = (&self.load.answers, &self.load.shared);
        if !shared.try_hold((id, value), answers, &mut Reservation::default(), false) {
            return Err(Full);
        }
        self.held.lock().shared.push(id);
        Ok(())
    }

    /// Reserves the space for a response that sends only `value`, in place, without waiting. If another
    /// response is sending the same bytes, `value` becomes that response's buffer.
    pub(crate) fn try_reserve_value(
        &self,
        id: ValueId,
        value: &mut Bytes,
        has_waited: bool,
    ) -> Result<(), Full> {
        let (answers, shared) = (&self.load.answers, &self.load.shared);
        match shared.buffer(id) {
            Some(buffer) if buffer.as_ptr() == value.as_ptr() || buffer == *value => {
                *value = buffer
            }
            Some(_) => return self.try_reserve_response(id.bytes),
            None => {}
        }
        let mut held = self.held.lock();
        let has_turn = has_waited || held.answer.bytes() > 0;
        if !shared.try_hold((id, &*value), answers, &mut held.answer, has_turn) {
            return Err(Full);
        }
        held.answer = Reservation::default();
        held.shared.push(id);
        Ok(())
    }

    /// Waits until [`Self::try_reserve_value`] is likely to succeed: the permit has space for the value,
    /// or another response has.
    pub(crate) async fn wait_for_value(
        &self,
        id: ValueId,
        deadline: &Deadline,
    ) -> Result<(), Full> {
        let (answers, shared) = (&self.load.answers, &self.load.shared);
        self.shrink_response(0);
        if shared.buffer(id).is_some() {
            self.wait_for(answers, 0, None, deadline).await?;
        }
        if shared.buffer(id).is_none() {
            let reserved = self.wait_for(answers, id.bytes, Some(id), deadline).await?;
            self.held.lock().answer = reserved;
        }
        Ok(())
    }

    pub fn holds_response(&self) -> bool {
        let held = self.held.lock();
        held.answer.bytes() > 0 || !held.shared.is_empty()
    }

    pub fn shrink_response(&self, bytes: usize) {
        self.held.lock().answer.shrink_to(bytes);
    }

    /// Waits for buffer space for the next message of an endless stream.
    pub(crate) async fn reserve_events(&self, bytes: usize) -> Result<(), Full> {
        if bytes > SMALL_EVENT_BYTES {
            let reserved = self.load.watches.reserve(bytes, self.caller.as_ref());
            let reserved = reserved.await?;
            self.held.lock().events.push(reserved);
        }
        Ok(())
    }

    /// Returns whether a watcher may have to wait for buffer space.
    pub fn watch_buffers_are_busy(&self) -> bool {
        self.load.watches.budget().is_busy()
    }

    /// Splits off the reservation for `bytes` of the response, to be held as long as those bytes.
    pub fn split_reservation(&self, bytes: usize) -> ResponseReservation {
        let mut held = self.held.lock();
        ResponseReservation {
            _answer: held.answer.split(bytes),
            _events: std::mem::take(&mut held.events),
        }
    }

    /// Returns an empty reservation once another response has space for `value`.
    async fn wait_for(
        &self,
        budget: &ByteBudget,
        bytes: usize,
        value: Option<ValueId>,
        deadline: &Deadline,
    ) -> Result<Reservation, Full> {
        let mut reserve = std::pin::pin!(budget.reserve(bytes));
        let (queue_by, mut served) = (self.load.clock.deadline(QUEUE_TIMEOUT), budget.served());
        loop {
            self.load.disconnect_overdue();
            let extension = self.extension().map(|deadline| deadline.left());
            let left = deadline.left().max(extension.unwrap_or_default());
            let reserved = tokio::time::timeout(left.min(SCAN_INTERVAL), &mut reserve).await;
            let before = std::mem::replace(&mut served, budget.served());
            if self.is_patient && before != served && !queue_by.has_passed() {
                self.extend_deadline();
            }
            match reserved {
                Ok(reserved) => return Ok(reserved),
                Err(_) if value.is_some_and(|id| self.load.shared.buffer(id).is_some()) => {
                    return Ok(Reservation::default());
                }
                Err(_) if !deadline.has_passed() || self.extension().is_some() => {}
                Err(_) => {
                    self.load.answers_refused.fetch_add(1, Ordering::Relaxed);
                    return Err(Full);
                }
            }
        }
    }

    fn extend_deadline(&self) {
        self.held.lock().extension = Some(self.load.clock.deadline(DEADLINE_DEFAULT));
        self.allow_reading_for(DEADLINE_DEFAULT + READ_GRACE);
    }

    fn allow_reading_for(&self, time: Duration) {
        if let Some(holder) = &self.holder {
            holder.set_until(self.load.clock.monotonic() + time);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for id in &self.held.get_mut().shared {
            self.load.shared.release(*id);
        }
        self.load
            .request_bytes
            .release(*self.request_bytes.get_mut());
        self.load.pool(self.kind).release(self.operations());
        if let Some(caller) = &self.caller {
            caller.operations_ended(self.operations());
        }
    }
}

impl Drop for ParkedPermit<'_> {
    fn drop(&mut self) {
        self.0.unpark();
    }
}

#[cfg(test)]
mod tests {
    use holdfast_net::Connections;
    use tokio_util::sync::CancellationToken;

    use super::*;

    const LIMITS: Limits = Limits {
        reads: 32,
        writes: 1,
        operators: 1,
        probes: 1,
        transfers: 1,
        endless: 1,
        waiting: 1,
        request_bytes: 1024,
        answer_bytes: 1 << 20,
    };
    const LONG: Duration = Duration::from_secs(5);

    fn load(limits: Limits) -> (StripedArc<Load>, Clock) {
        let clock = Clock::system();
        (StripedArc::new(Load::new(limits, clock.clone())), clock)
    }

    fn callers(count: usize) -> Vec<Caller> {
        let connections = Connections::new("test", crate::LOOSE_LIMITS, Clock::system());
        let admit = || connections.admit(1, &CancellationToken::new()).unwrap();
        (0..count).map(|_| admit()).collect()
    }

    fn admit(load: &StripedArc<Load>, kind: Kind) -> Result<Permit, Full> {
        Permit::admit(load, kind, LONG, None)
    }

    #[test]
    fn each_request_kind_has_its_own_pool() {
        let (load, _) = load(LIMITS);
        for kind in KINDS.into_iter().filter(|kind| *kind != Kind::Read) {
            let held = admit(&load, kind).unwrap();
            assert_eq!(admit(&load, kind).unwrap_err(), Full, "{kind:?}");
            assert_eq!((load.pool(kind).taken(), load.pool(kind).refused()), (1, 1));
            drop(held);
            assert!(admit(&load, kind).is_ok(), "{kind:?}");
        }
        let reads: Vec<Permit> = (0..32)
            .map_while(|_| admit(&load, Kind::Read).ok())
            .collect();
        assert_eq!(reads.len(), 32);
        assert!(admit(&load, Kind::Read).is_err() && admit(&load, Kind::Write).is_ok());
    }

    #[test]
    fn request_bytes_are_bounded_except_for_probes() {
        let (load, _) = load(LIMITS);
        let write = admit(&load, Kind::Write).unwrap();
        write.reserve_request_bytes(1000).unwrap();
        assert_eq!(write.reserve_request_bytes(25), Err(Full));
        write.reserve_request_bytes(24).unwrap();
        assert_eq!(
            admit(&load, Kind::Read).unwrap_err(),
            Full,
            "nothing more is begun"
        );
        admit(&load, Kind::Probe)
            .unwrap()
            .reserve_request_bytes(5)
            .unwrap();
        drop(write);
        assert_eq!(load.request_bytes().taken(), 0);
    }

    #[test]
    fn parked_request_releases_its_permit() {
        let limits = Limits { reads: 1, ..LIMITS };
        let (load, _) = load(limits);
        let waits = admit(&load, Kind::Read).unwrap();
        assert!(admit(&load, Kind::Read).is_err());
        let first = waits.park().unwrap();
        let second = waits.park().unwrap();
        assert_eq!(
            (load.pool(Kind::Read).taken(), load.waiting().taken()),
            (0, 1)
        );
        let reads = admit(&load, Kind::Read).unwrap();
        assert_eq!(
            reads.park().unwrap_err(),
            Full,
            "the waiting are bounded too"
        );
        drop(first);
        assert_eq!(load.waiting().taken(), 1, "another part of it still waits");
        drop(second);
        assert_eq!(
            (load.pool(Kind::Read).taken(), load.waiting().taken()),
            (2, 0)
        );
        drop((waits, reads));
        assert_eq!(load.pool(Kind::Read).taken(), 0);
    }

    #[test]
    fn one_connection_gets_at_most_three_quarters() {
        let (load, _) = load(LIMITS);
        let callers = callers(2);
        let admit = |caller: &Caller| Permit::admit(&load, Kind::Read, LONG, Some(caller.clone()));
        let greedy: Vec<Permit> = (0..32).map_while(|_| admit(&callers[0]).ok()).collect();
        assert_eq!(greedy.len(), 24);
        let modest: Vec<Permit> = (0..32).map_while(|_| admit(&callers[1]).ok()).collect();
        assert!(!modest.is_empty(), "the other one is let in");
    }

    #[tokio::test]
    async fn response_bytes_are_reserved_until_sent() {
        let (load, clock) = load(LIMITS);
        let first = admit(&load, Kind::Read).unwrap();
        let second = admit(&load, Kind::Read).unwrap();
        first.try_reserve_response(1 << 20).unwrap();
        assert_eq!(load.answer_bytes(), 1 << 20);
        second.try_reserve_response(SMALL_RESPONSE_BYTES).unwrap();
        assert_eq!(
            second.try_reserve_response(SMALL_RESPONSE_BYTES + 1),
            Err(Full)
        );
        let soon = clock.deadline(Duration::from_millis(20));
        assert_eq!(second.reserve_response(1 << 19, &soon).await, Err(Full));
        assert_eq!(load.answers_refused(), 1);

        let frame = first.split_reservation((1 << 20) - 100);
        drop(first);
        assert_eq!(
            load.answer_bytes(),
            (1 << 20) - 100,
            "its bytes are not sent"
        );
        drop(frame);
        assert_eq!(load.answer_bytes(), 0);
        let later = clock.deadline(LONG);
        second.reserve_response(1 << 19, &later).await.unwrap();
    }

    #[test]
    fn large_requests_leave_room_for_small_ones() {
        let (load, _) = load(Limits::default());
        let write = |bytes| {
            let permit = admit(&load, Kind::Write)?;
            permit.reserve_request_bytes(bytes).map(|()| permit)
        };
        let large: Vec<Permit> = (0..256).map_while(|_| write(1 << 20).ok()).collect();
        assert_eq!(large.len(), 192);
        assert!(write(100).is_ok() && admit(&load, Kind::Read).is_ok());
    }

    #[tokio::test]
    async fn paused_body_keeps_only_what_has_arrived() {
        let (load, clock) = load(Limits::default());
        let [busy, paused] = [(); 2].map(|()| admit(&load, Kind::Write).unwrap());
        busy.reserve_request_bytes(150 << 20).unwrap();
        let later = clock.deadline(LONG);
        paused.pace_upload(8 << 20, &later).await.unwrap();
        assert_eq!(load.uploads().used(), 8 << 20);
        paused.shrink_upload(20_000);
        assert_eq!(load.uploads().used(), 20_000);
        paused.pace_upload(8 << 20, &later).await.unwrap();
        assert_eq!(load.uploads().used(), 8 << 20);
    }

    #[tokio::test]
    async fn disk_reads_and_watches_take_no_response_buffers() {
        let (load, clock) = load(LIMITS);
        let (read, watch) = (admit(&load, Kind::Read), admit(&load, Kind::Endless));
        let (read, watch) = (read.unwrap(), watch.unwrap());
        let later = clock.deadline(LONG);
        read.reserve_read(8 << 20, &later).await.unwrap();
        watch.reserve_events(8 << 20).await.unwrap();
        assert_eq!(
            (load.disk_read_bytes(), load.watch_bytes()),
            (1 << 20, 1 << 20)
        );
        let hit = admit(&load, Kind::Read).unwrap();
        hit.try_reserve_response(1 << 20).unwrap();
        drop((read, watch));
        assert_eq!((load.disk_read_bytes(), load.watch_bytes()), (0, 0));
    }

    #[tokio::test]
    async fn a_patient_read_outlasts_its_deadline_while_the_queue_moves() {
        let (load, clock) = load(LIMITS);
        let [first, second, third] =
            [(); 3].map(|()| admit(&load, Kind::Read).unwrap().with_patience(true));
        let deadline = clock.deadline(LONG);
        first.reserve_read(1 << 20, &deadline).await.unwrap();
        let mut last = Box::pin(third.reserve_read(1 << 20, &deadline));
        let mut next = Box::pin(second.reserve_read(1 << 20, &deadline));
        assert!(futures::poll!(&mut next).is_pending() && futures::poll!(&mut last).is_pending());
        first.release_read();
        next.await.unwrap();
        clock.advance(LONG);
        let waited = tokio::time::timeout(2 * SCAN_INTERVAL, &mut last).await;
        assert!(waited.is_err(), "it is still in the queue");
        second.release_read();
        last.await.unwrap();
    }

    #[test]
    fn transfer_keeps_its_permit_while_progressing() {
        let (load, clock) = load(LIMITS);
        let callers = callers(1);
        let held = Permit::admit(
            &load,
            Kind::Transfer,
            STALL_TIMEOUT,
            Some(callers[0].clone()),
        )
        .unwrap();
        for _ in 0..3 {
            clock.advance(STALL_TIMEOUT - Duration::from_secs(1));
            held.note_progress();
            assert!(admit(&load, Kind::Transfer).is_err());
            assert!(!callers[0].is_ended());
        }
        clock.advance(STALL_TIMEOUT);
        assert!(admit(&load, Kind::Transfer).is_err());
        assert!(callers[0].is_ended(), "nothing was taken of it");
    }

    #[test]
    fn slow_reader_is_disconnected_under_pressure() {
        let limits = Limits { reads: 1, ..LIMITS };
        let (load, clock) = load(limits);
        let callers = callers(1);
        let _held = Permit::admit(&load, Kind::Read, LONG, Some(callers[0].clone())).unwrap();
        assert!(admit(&load, Kind::Read).is_err());
        assert!(!callers[0].is_ended());
        clock.advance(LONG + READ_GRACE);
        assert!(admit(&load, Kind::Read).is_err());
        assert!(callers[0].is_ended(), "its place is free in a moment");
    }

    #[test]
    fn slow_reader_is_eventually_disconnected_without_pressure() {
        let (load, clock) = load(LIMITS);
        let callers = callers(1);
        let _held = Permit::admit(&load, Kind::Read, LONG, Some(callers[0].clone())).unwrap();
        clock.advance(LONG + READ_GRACE);
        load.disconnect_slow_clients(LONG);
        assert!(!callers[0].is_ended());
        clock.advance(LONG);
        load.disconnect_slow_clients(LONG);
        assert!(callers[0].is_ended());
    }

    #[test]
    fn only_permits_that_are_still_held_disconnect_on_any_thread() {
        let (load, clock) = load(LIMITS);
        let callers = callers(2);
        let admit = |caller: &Caller| {
            let admit = || Permit::admit(&load, Kind::Read, LONG, Some(caller.clone()));
            std::thread::scope(|scope| scope.spawn(admit).join().unwrap().unwrap())
        };
        let (_held, released) = (admit(&callers[0]), admit(&callers[1]));
        drop(released);
        clock.advance(LONG + READ_GRACE);
        load.disconnect_slow_clients(Duration::ZERO);
        assert!(callers[0].is_ended() && !callers[1].is_ended());
    }

    #[test]
    fn partial_requests_hold_at_most_half_the_permits() {
        let limits = Limits {
            waiting: 32,
            ..LIMITS
        };
        let (load, _) = load(limits);
        let half: Vec<(Permit, bool)> = (0..32)
            .map(|_| {
                let place = admit(&load, Kind::Read).unwrap();
                let is_aside = place.park_if_busy();
                (place, is_aside)
            })
            .collect();
        let taken = || (load.pool(Kind::Read).taken(), load.waiting().taken());
        assert_eq!(taken(), (16, 16));
        for (place, _) in half.iter().filter(|(_, is_aside)| *is_aside) {
            place.unpark();
        }
        assert_eq!(taken(), (32, 0));
        drop(half);
        assert_eq!(taken(), (0, 0));
    }
}
