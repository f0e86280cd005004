//! A load generator for any server: callers that each send one request at a time, their latencies,
//! and the cost to the server. It does not depend on Holdfast.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::Instant};

use crate::transport::deadline::now;

/// Longer times are counted as this.
const LONGEST: Duration = Duration::from_secs(60);
/// Two significant digits give a precision of one percent.
const DIGITS: u8 = 2;
/// In which Linux counts a process's time, on every architecture.
const TICK: Duration = Duration::from_millis(10);

/// A caller records its latencies in groups of this size, so that callers rarely touch the same memory.
const SAMPLES_MAX: usize = 32;
/// A slow caller records a smaller group after this long, so that the progress display keeps moving.
const SAMPLES_WAIT: Duration = Duration::from_millis(200);

/// The target and size of the load.
#[derive(Debug, Clone)]
pub struct Load {
    pub callers: usize,
    /// Calls a second of all callers together, whether they are answered in time or not; as fast as
    /// they are answered if not said.
    pub rate: Option<f64>,
    /// Not counted, before what is.
    pub warm_up: Duration,
    pub duration: Duration,
    /// Processes whose time is counted.
    pub processes: Vec<u32>,
}

/// The results that the callers measured.
#[derive(Debug)]
pub struct Measured {
    /// How long calls took, in ns. With a rate from when each was due, so that calls that had to wait
    /// for a slow one are not left out (Gil Tene's "coordinated omission").
    pub times: Histogram<u64>,
    pub failed: u64,
    /// Of one that failed.
    pub error: Option<String>,
    /// Until the last call was answered: longer than the load's duration where callers fell behind.
    pub elapsed: Duration,
    /// What the processes took.
    pub cpu: Option<Duration>,
}

/// One of the concurrent callers.
pub trait Caller: Send + 'static {
    /// Asks once; the error is in words.
    fn call(&mut self) -> impl Future<Output = Result<(), String>> + Send;
}

/// The number of completed calls, for progress display.
pub type Done = Arc<AtomicU64>;

impl Load {
    /// Loads until the time is over.
    pub async fn run<C: Caller>(
        &self,
        caller: impl Fn(usize) -> C,
        done: &Done,
    ) -> std::io::Result<Measured> {
        let from = now() + self.warm_up;
        let until = from + self.duration;
        let latencies = Arc::new(Mutex::new(times()));
        let mut callers = JoinSet::new();
        for n in 0..self.callers {
            let pace = self.rate.map(|rate| CallSchedule {
                next: now() + Duration::from_secs_f64(n as f64 / rate),
                step: Duration::from_secs_f64(self.callers as f64 / rate),
            });
            let recorder = LatencyRecorder {
                samples: Vec::with_capacity(SAMPLES_MAX),
                flushed_at: from,
                latencies: latencies.clone(),
                done: done.clone(),
            };
            callers.spawn(call(caller(n), pace, (from, until), recorder));
        }
        tokio::time::sleep_until(from).await;
        let before = cpu_of(&self.processes)?;
        tokio::time::sleep_until(until).await;
        let mut all_seen = Vec::with_capacity(self.callers);
        while let Some(seen) = callers.join_next().await {
            all_seen.push(seen.map_err(std::io::Error::other)?);
        }
        // Callers that fell behind their rate go on until all that was due is answered: that time counts.
        let elapsed = now() - from;
        let cpu = cpu_of(&self.processes)?.saturating_sub(before);
        let mut all = Measured {
            times: latencies.lock().clone(),
            failed: 0,
            error: None,
            elapsed,
            cpu: (!self.processes.is_empty()).then_some(cpu),
        };
        for seen in all_seen {
            all.failed += seen.failed;
            all.error = all.error.or(seen.error);
        }
        Ok(all)
    }
}

impl Measured {
    pub fn per_second(&self) -> f64 {
        self.times.len() as f64 / self.elapsed.as_secs_f64()
    }

    pub fn at(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.times.value_at_quantile(quantile))
    }

    /// What one call took of the processes.
    pub fn cpu_per_call(&self) -> Option<Duration> {
        let calls = self.times.len() + self.failed;
        let cpu = self.cpu.filter(|_| calls > 0)?;
        Some(Duration::from_secs_f64(cpu.as_secs_f64() / calls as f64))
    }
}

/// Schedules a caller's next call.
struct CallSchedule {
    next: Instant,
    step: Duration,
}

struct CallerStats {
    failed: u64,
    error: Option<String>,
}

/// Buffers one caller's latencies for the histogram of all callers.
struct LatencyRecorder {
    /// In nanoseconds.
    samples: Vec<u64>,
    flushed_at: Instant,
    latencies: Arc<Mutex<Histogram<u64>>>,
    done: Done,
}

impl LatencyRecorder {
    fn record(&mut self, began: Instant, ended: Instant) {
        let took = ended.saturating_duration_since(began);
        self.samples
            .push(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        if self.samples.len() == SAMPLES_MAX || ended >= self.flushed_at + SAMPLES_WAIT {
            self.flushed_at = ended;
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.done
            .fetch_add(self.samples.len() as u64, Ordering::Relaxed);
        let mut latencies = self.latencies.lock();
        for took in self.samples.drain(..) {
            latencies.saturating_record(took);
        }
    }
}

async fn call<C: Caller>(
    mut caller: C,
    mut pace: Option<CallSchedule>,
    (from, until): (Instant, Instant),
    mut recorder: LatencyRecorder,
) -> CallerStats {
    let mut seen = CallerStats {
        failed: 0,
        error: None,
    };
    let mut ended = now();
    loop {
        let began = match &mut pace {
            None => ended,
            Some(pace) => {
                let due = pace.next;
                pace.next += pace.step;
                if ended < due && due < until {
                    tokio::time::sleep_until(due).await;
                }
                due
            }
        };
        if began >= until {
            recorder.flush();
            return seen;
        }
        let called = caller.call().await;
        ended = now();
        if began < from || ended > until + LONGEST {
            continue;
        }
        match called {
            Ok(()) => recorder.record(began, ended),
            Err(error) => {
                recorder.done.fetch_add(1, Ordering::Relaxed);
                seen.failed += 1;
                seen.error.get_or_insert(error);
            }
        }
    }
}

fn times() -> Histogram<u64> {
    let longest = u64::try_from(LONGEST.as_nanos()).expect("a minute in ns");
    Histogram::new_with_bounds(1_000, longest, DIGITS).expect("the bounds are good")
}

/// What processes have taken so far, in user and in system time.
fn cpu_of(processes: &[u32]) -> std::io::Result<Duration> {
    let mut ticks = 0;
    for process in processes {
        let path = format!("/proc/{process}/stat");
        let stat = std::fs::read_to_string(&path)
            .map_err(|error| std::io::Error::new(error.kind(), format!("{path}: {error}")))?;
        // A name can have anything in it, also a bracket.
        let rest = stat.rsplit(')').next().unwrap_or_default();
        let fields = rest.split_whitespace().skip(11).take(2);
        ticks += fields
            .filter_map(|ticks| ticks.parse::<u32>().ok())
            .sum::<u32>();
    }
    Ok(TICK * ticks)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Is answered a hundred times a second at most.
    struct Slow;

    impl Caller for Slow {
        async fn call(&mut self) -> Result<(), String> {
            tokio::time::sleep(Duration::from_millis(10)).await;
            Ok(())
        }
    }

    #[tokio::test]
    async fn progress_and_latencies_count_the_same_calls() {
        let load = Load {
            callers: 2,
            rate: Some(20.0),
            warm_up: Duration::ZERO,
            duration: Duration::from_millis(500),
            processes: Vec::new(),
        };
        let done = Done::default();
        let measured = load.run(|_| Slow, &done).await.unwrap();
        // The schedule starts a moment after the measurement, which can cost the last calls.
        assert!((2..=10).contains(&measured.times.len()), "{measured:?}");
        assert_eq!(measured.times.len(), done.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn a_rate_that_was_not_kept_up_with_is_not_reported() {
        let load = Load {
            callers: 1,
            rate: Some(200.0),
            warm_up: Duration::ZERO,
            duration: Duration::from_millis(500),
            processes: Vec::new(),
        };
        let measured = load.run(|_| Slow, &Done::default()).await.unwrap();
        assert!(measured.per_second() <= 100.0, "{}", measured.per_second());
    }
}
