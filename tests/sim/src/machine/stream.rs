//! One end of a connection on the simulated network. Writes never block: HTTP/2 flow control bounds
//! the bytes in flight.

use std::{
    collections::VecDeque,
    fmt, io,
    pin::Pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use holdfast_raft::sim::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    determinism::{now, wake_at},
    network::{Network, State},
    uplink::{TURN_BYTES, Uplink},
};

const DIALLER: usize = 0;

pub(super) struct Stream {
    network: Network,
    connection: u64,
    side: usize,
}

/// The state of one end of a connection.
pub(super) struct Endpoint {
    pub(super) machine: usize,
    /// Segments in order, each with its earliest time of arrival.
    incoming: VecDeque<(Duration, Segment)>,
    /// Whether the first segment has had its turn on a limited uplink.
    has_had_turn: bool,
    /// Whether data was lost, so that no later data arrives.
    has_gap: bool,
    reader: Option<Waker>,
    is_reset: bool,
    is_dropped: bool,
}

enum Segment {
    Data(Bytes),
    Fin,
    Reset,
}

impl Stream {
    /// Returns the dialling and the accepting end of an open connection.
    pub(super) fn pair(network: &Network, connection: u64) -> [Self; 2] {
        [DIALLER, 1 - DIALLER].map(|side| Self {
            network: network.clone(),
            connection,
            side,
        })
    }

    /// Returns this end and the other one.
    fn ends<'a>(&self, state: &'a mut State) -> (&'a mut Endpoint, &'a mut Endpoint) {
        let ends = state.connections.get_mut(&self.connection);
        let [dialled, accepted] = ends.expect("a connection outlives its streams");
        if self.side == DIALLER {
            (dialled, accepted)
        } else {
            (accepted, dialled)
        }
    }

    fn send(&self, segment: Segment) -> io::Result<()> {
        let state = &mut *self.network.0.lock();
        let (own, other) = self.ends(state);
        if own.is_reset {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let (from, to, is_dropped) = (own.machine, other.machine, other.is_dropped);
        if state.unpowered.contains(&from) {
            return Ok(());
        }
        let arrival = now() + state.latency(from, to);
        if let Segment::Data(data) = &segment {
            state.digest.update(&self.connection.to_le_bytes());
            state.digest.update(&arrival.as_millis().to_le_bytes());
            state.digest.update(data);
        }
        if let Some(uplink) = state.uplinks.get(&from) {
            let is_limited = uplink.bytes_per_second.is_some();
            let is_lost = matches!(&segment, Segment::Data(data) if uplink.is_lost(data));
            let (_, other) = self.ends(state);
            other.has_gap |= is_lost;
            match segment {
                Segment::Data(_) if other.has_gap => return Ok(()),
                // A reset discards what still waits for the uplink.
                Segment::Reset if is_limited => other.incoming.clear(),
                _ => {}
            }
        }
        if !is_dropped {
            self.ends(state).1.receive(arrival, segment);
        } else if state.connects(from, to) {
            // This is how a peer learns that a machine lost power and has restarted.
            let arrival = arrival + state.latency(to, from);
            self.ends(state).0.receive(arrival, Segment::Reset);
        }
        Ok(())
    }
}

impl Endpoint {
    pub(super) fn new(machine: usize) -> Self {
        Self {
            machine,
            incoming: VecDeque::new(),
            has_had_turn: false,
            has_gap: false,
            reader: None,
            is_reset: false,
            is_dropped: false,
        }
    }

    pub(super) fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    pub(super) fn reset(&mut self) {
        self.is_reset = true;
        self.wake();
    }

    /// Delays the next few bytes until the sender's uplink has carried them.
    fn take_turn(&mut self, uplink: &mut Uplink) {
        if !self.has_had_turn
            && let Some((arrival, Segment::Data(data))) = self.incoming.front_mut()
            && let bytes = data.len().min(TURN_BYTES)
            && let Some(sent_at) = uplink.transmit(bytes, now())
        {
            let rest = (*arrival, data.split_off(bytes));
            *arrival = sent_at.max(*arrival);
            self.has_had_turn = true;
            if !rest.1.is_empty() {
                self.incoming.insert(1, (rest.0, Segment::Data(rest.1)));
            }
        }
    }

    fn receive(&mut self, arrival: Duration, segment: Segment) {
        self.incoming.push_back((arrival, segment));
        if let Some(reader) = self.reader.take() {
            wake_at(arrival, reader);
        }
    }
}

impl Connection for Stream {}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let state = &mut *self.network.0.lock();
        let (own, other) = self.ends(state);
        let (from, to) = (other.machine, own.machine);
        let is_blocked = state.is_blocked(from, to);
        if let Some(uplink) = state.uplinks.get_mut(&from)
            && let Some(ends) = state.connections.get_mut(&self.connection)
        {
            ends[self.side].take_turn(uplink);
        }
        let (own, _) = self.ends(state);
        if own.is_reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        match own.incoming.front_mut().filter(|_| !is_blocked) {
            None => {
                own.reader = Some(context.waker().clone());
                Poll::Pending
            }
            Some((arrival, _)) if *arrival > now() => {
                wake_at(*arrival, context.waker().clone());
                Poll::Pending
            }
            Some((_, Segment::Data(data))) => {
                buffer.put_slice(&data.split_to(data.len().min(buffer.remaining())));
                if data.is_empty() {
                    own.incoming.pop_front();
                    own.has_had_turn = false;
                }
                Poll::Ready(Ok(()))
            }
            Some((_, Segment::Fin)) => Poll::Ready(Ok(())),
            Some((_, Segment::Reset)) => {
                own.is_reset = true;
                Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        // The reader would take an empty segment for the end of the stream.
        if !data.is_empty() {
            self.send(Segment::Data(Bytes::copy_from_slice(data)))?;
        }
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.send(Segment::Fin))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // Nodes dial with a zero linger time, which closes with a reset.
        let _ = self.send(if self.side == DIALLER {
            Segment::Reset
        } else {
            Segment::Fin
        });
        let state = &mut *self.network.0.lock();
        let (own, other) = self.ends(state);
        own.is_dropped = true;
        if other.is_dropped {
            state.connections.remove(&self.connection);
        }
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "connection {}", self.connection)
    }
}
