//! Sizes a connection's send window from the delay of its pings: large enough to fill the link, and small
//! enough to keep its queue short. Does no I/O.

use std::time::Duration;

use holdfast_proto::limits::FRAME_BYTES_MAX;

/// The queueing delay to aim for on a near link: a fraction of the shortest lease.
pub(super) const QUEUE_DELAY: Duration = Duration::from_millis(60);
const INITIAL_BYTES: u64 = 8 << 10;
/// The first ping follows this little data, so that it measures the idle link.
const FIRST_PING_BYTES: u64 = 256;
/// Added to every estimate, which makes connections on one bottleneck converge to equal shares.
const MIN_BYTES: u64 = 4 << 10;
const MAX_BYTES: u64 = 64 << 20;
const PINGS_PER_WINDOW: u64 = 4;
/// A shorter run of late pings is scheduling noise or a lost packet.
const SHRINK_AFTER: Duration = Duration::from_millis(250);
/// From this round trip on, a window that has not met congestion lately grows faster than TCP's.
const FAR: Duration = Duration::from_millis(10);
const CAUTIOUS_FOR: Duration = Duration::from_secs(2);
/// Small windows calibrate at multiples of this on the node's clock, and so all at once.
const CALIBRATE_EVERY_SECS: u64 = 10;
const CALIBRATE_BELOW_BYTES: u64 = 256 << 10;

/// Offsets count the bytes of all requests on the channel. Instants are monotonic.
#[derive(Debug)]
pub(super) struct SendWindow {
    size: u64,
    sent: u64,
    pinged: u64,
    pinged_at: Duration,
    confirmed: u64,
    confirmed_at: Duration,
    idle_round_trip: Option<Duration>,
    late_since: Option<Duration>,
    cautious_until: Duration,
}

/// The state of the window when a ping was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ping {
    offset: u64,
    sent_at: Duration,
    /// The unconfirmed bytes, if they were most of the window. Fewer do not test the link's capacity.
    load: Option<u64>,
    /// Bytes and time since the previous ping.
    interval: (u64, Duration),
}

impl Default for SendWindow {
    fn default() -> Self {
        Self {
            size: INITIAL_BYTES,
            sent: 0,
            pinged: 0,
            pinged_at: Duration::ZERO,
            confirmed: 0,
            confirmed_at: Duration::ZERO,
            idle_round_trip: None,
            late_since: None,
            cautious_until: Duration::ZERO,
        }
    }
}

impl SendWindow {
    /// The window is only ever closed while a ping is in flight to reopen it.
    pub(super) fn is_open(&self) -> bool {
        self.sent - self.confirmed < self.size || self.confirmed == self.pinged
    }

    /// Takes the next piece of `available` bytes. Returns its length, and the ping to send after it.
    pub(super) fn send(&mut self, available: usize, now: Duration) -> (usize, Option<Ping>) {
        let step = if self.idle_round_trip.is_none() && self.confirmed == self.pinged {
            FIRST_PING_BYTES
        } else {
            self.size.div_ceil(PINGS_PER_WINDOW)
        };
        let bytes = available.min(step.min(FRAME_BYTES_MAX.into()) as usize);
        self.sent += bytes as u64;
        if self.sent - self.pinged < step {
            return (bytes, None);
        }
        let unconfirmed = self.sent - self.confirmed;
        let ping = Ping {
            offset: self.sent,
            sent_at: now,
            load: (unconfirmed > self.size / 2).then_some(unconfirmed),
            interval: (self.sent - self.pinged, now.saturating_sub(self.pinged_at)),
        };
        (self.pinged, self.pinged_at) = (self.sent, now);
        (bytes, Some(ping))
    }

    /// Records the response to a ping. Returns whether the idle round trip should be measured again.
    pub(super) fn confirm(&mut self, ping: Ping, now: Duration) -> bool {
        if ping.offset <= self.confirmed {
            return false;
        }
        let period = |at: Duration| at.as_secs() / CALIBRATE_EVERY_SECS;
        let is_new_period = period(now) != period(self.confirmed_at);
        (self.confirmed, self.confirmed_at) = (ping.offset, now);

        let round_trip = now.saturating_sub(ping.sent_at);
        let idle = round_trip.min(self.idle_round_trip.unwrap_or(Duration::MAX));
        self.idle_round_trip = Some(idle);
        let (delay, allowed) = (round_trip - idle, QUEUE_DELAY.max(idle * 3 / 4));
        // The window that sustains a rate of `bytes` per `time` at the allowed delay.
        let window_for = |bytes: u64, time: Duration| {
            (bytes as f64 * (idle + allowed).div_duration_f64(time)) as u64
        };
        if delay > allowed {
            let since = *self.late_since.get_or_insert(now);
            if let Some(load) = ping.load.filter(|_| now >= since + SHRINK_AFTER) {
                self.size = window_for(load, round_trip) + MIN_BYTES;
                self.cautious_until = now + CAUTIOUS_FOR;
            }
        } else {
            self.late_since = None;
            let has_headroom = delay < allowed / 4 && now >= self.cautious_until;
            let estimate = match ping.load {
                Some(load) if has_headroom && idle >= FAR => load * 4,
                Some(load) => window_for(load, round_trip).min(load * 5 / 4) + MIN_BYTES,
                // Steady traffic that never fills the window widens it too, so that pings stay rare.
                None => {
                    let (bytes, time) = ping.interval;
                    window_for(bytes, time.max(round_trip)).min(bytes * (PINGS_PER_WINDOW + 1))
                }
            };
            self.size = self.size.max(estimate).min(MAX_BYTES);
        }
        let is_throttled = ping.load.is_some() && delay > allowed / 2;
        is_new_period && is_throttled && self.size < CALIBRATE_BELOW_BYTES
    }

    pub(super) fn set_idle_round_trip(&mut self, round_trip: Option<Duration>) {
        self.idle_round_trip = round_trip;
    }

    /// Forgets the bytes in flight and all measurements, after the connection has failed.
    pub(super) fn restart(&mut self) {
        *self = Self {
            sent: self.sent,
            pinged: self.sent,
            confirmed: self.sent,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MBIT: f64 = 125_000.0;

    /// A sender with unlimited data in front of a bottleneck with an unlimited queue.
    #[derive(Default)]
    struct Simulation {
        window: SendWindow,
        now: Duration,
        link_free_at: Duration,
        responses: VecDeque<(Duration, Ping)>,
    }

    impl Simulation {
        /// Returns the link's utilisation and its longest queueing delay.
        fn run(&mut self, rate: f64, round_trip_ms: u64, seconds: u64) -> (f64, Duration) {
            let round_trip = Duration::from_millis(round_trip_ms);
            let (start, confirmed) = (self.now, self.window.confirmed);
            let mut longest = Duration::ZERO;
            while self.now < start + Duration::from_secs(seconds) {
                while self.window.is_open() {
                    let (bytes, ping) = self.window.send(usize::MAX, self.now);
                    let transmission = Duration::from_secs_f64(bytes as f64 / rate);
                    self.link_free_at = self.link_free_at.max(self.now) + transmission;
                    longest = longest.max(self.link_free_at - self.now);
                    let answered_at = self.link_free_at + round_trip;
                    self.responses.extend(ping.map(|ping| (answered_at, ping)));
                }
                let (at, ping) = self.responses.pop_front().expect("a ping in flight");
                self.now = at;
                if self.window.confirm(ping, at) {
                    self.window.set_idle_round_trip(Some(round_trip));
                }
            }
            let capacity = rate * (self.now - start).as_secs_f64();
            (
                (self.window.confirmed - confirmed) as f64 / capacity,
                longest,
            )
        }
    }

    #[test]
    fn fills_slow_fast_near_and_far_links() {
        for mbit in [1.0, 20.0, 1000.0] {
            for round_trip_ms in [1, 30, 150] {
                let (used, _) = Simulation::default().run(mbit * MBIT, round_trip_ms, 20);
                assert!(used > 0.9, "{mbit} Mbit/s, {round_trip_ms} ms: {used}");
            }
        }
    }

    #[test]
    fn queue_on_a_slow_link_stays_shorter_than_the_lease() {
        for round_trip_ms in [1, 30] {
            let (_, queue) = Simulation::default().run(MBIT, round_trip_ms, 60);
            assert!(queue.as_millis() < 200, "{round_trip_ms} ms: {queue:?}");
        }
    }

    #[test]
    fn adapts_to_a_slower_link_and_to_a_longer_route() {
        let mut simulation = Simulation::default();
        simulation.run(20.0 * MBIT, 1, 5);
        simulation.run(MBIT, 1, 5);
        let (_, queue) = simulation.run(MBIT, 1, 5);
        assert!(queue.as_millis() < 200, "{queue:?}");
        simulation.run(100.0 * MBIT, 200, 15);
        let (used, _) = simulation.run(100.0 * MBIT, 200, 5);
        assert!(used > 0.9, "{used}");
    }

    #[test]
    fn steady_small_messages_need_few_pings() {
        let (mut window, mut pings) = (SendWindow::default(), 0);
        let gap = Duration::from_micros(100);
        for message in 0..10_000 {
            assert!(window.is_open());
            if let (_, Some(ping)) = window.send(2000, gap * message) {
                window.confirm(ping, gap * (message + 1));
                pings += 1;
            }
        }
        assert!((1..150).contains(&pings), "{pings}");
    }

    #[test]
    fn restart_reopens_the_window_at_its_initial_size() {
        let mut simulation = Simulation::default();
        simulation.run(1000.0 * MBIT, 1, 1);
        simulation.window.restart();
        for (at, ping) in simulation.responses {
            simulation.window.confirm(ping, at);
        }
        assert!(simulation.window.is_open());
        assert_eq!(simulation.window.size, INITIAL_BYTES);
    }
}
