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
use tokio::{task::JoinSet, time::Instant};

use crate::transport::deadline::now;

/// Higher latencies are recorded as this value.
const LONGEST: Duration = Duration::from_secs(60);
/// Two significant digits give 1% precision and a small histogram for each caller.
const DIGITS: u8 = 2;
/// The unit of CPU time in `/proc`, on every Linux architecture.
const TICK: Duration = Duration::from_millis(10);

/// The target and size of the load.
#[derive(Debug, Clone)]
pub struct Load {
    pub callers: usize,
    /// The total calls per second, scheduled regardless of latency. With `None`, each caller sends
    /// its next call as soon as it has a response.
    pub rate: Option<f64>,
    /// The unmeasured period before the measurement.
    pub warm_up: Duration,
    pub duration: Duration,
    /// The IDs of the processes whose CPU time is measured.
    pub processes: Vec<u32>,
}

/// The results that the callers measured.
#[derive(Debug)]
pub struct Measured {
    /// Latencies in nanoseconds. With a rate, they count from each call's scheduled time, which
    /// avoids coordinated omission.
    pub times: Histogram<u64>,
    pub failed: u64,
    /// The error of one failed call.
    pub error: Option<String>,
    /// The time until the last response. Exceeds the load's duration if callers fell behind.
    pub elapsed: Duration,
    /// The CPU time that the processes used.
    pub cpu: Option<Duration>,
}

/// One of the concurrent callers.
pub trait Caller: Send + 'static {
    /// Sends one request. The error is a human-readable message.
    fn call(&mut self) -> impl Future<Output = Result<(), String>> + Send;
}

/// The number of completed calls, for progress display.
pub type Done = Arc<AtomicU64>;

impl Load {
    /// Generates load for the warm-up and the duration.
    pub async fn run<C: Caller>(
        &self,
        caller: impl Fn(usize) -> C,
        done: &Done,
    ) -> std::io::Result<Measured> {
        let from = now() + self.warm_up;
        let until = from + self.duration;
        let mut callers = JoinSet::new();
        for n in 0..self.callers {
            let pace = self.rate.map(|rate| CallSchedule {
                next: now() + Duration::from_secs_f64(n as f64 / rate),
                step: Duration::from_secs_f64(self.callers as f64 / rate),
            });
            callers.spawn(call(caller(n), pace, (from, until), done.clone()));
        }
        tokio::time::sleep_until(from).await;
        let before = cpu_of(&self.processes)?;
        tokio::time::sleep_until(until).await;
        let mut all_seen = Vec::with_capacity(self.callers);
        while let Some(seen) = callers.join_next().await {
            all_seen.push(seen.map_err(std::io::Error::other)?);
        }
        // Callers that fell behind finish their scheduled calls, and that time counts.
        let elapsed = now() - from;
        let cpu = cpu_of(&self.processes)?.saturating_sub(before);
        let mut all = Measured {
            times: times(),
            failed: 0,
            error: None,
            elapsed,
            cpu: (!self.processes.is_empty()).then_some(cpu),
        };
        for seen in all_seen {
            all.times.add(seen.times).map_err(std::io::Error::other)?;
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

    /// Returns the processes' CPU time per call.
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
    times: Histogram<u64>,
    failed: u64,
    error: Option<String>,
}

async fn call<C: Caller>(
    mut caller: C,
    mut pace: Option<CallSchedule>,
    (from, until): (Instant, Instant),
    done: Done,
) -> CallerStats {
    let mut seen = CallerStats {
        times: times(),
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
            return seen;
        }
        let called = caller.call().await;
        ended = now();
        if began < from || ended > until + LONGEST {
            continue;
        }
        done.fetch_add(1, Ordering::Relaxed);
        match called {
            Ok(()) => {
                let took = ended.saturating_duration_since(began);
                let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
                seen.times.saturating_record(took);
            }
            Err(error) => {
                seen.failed += 1;
                seen.error.get_or_insert(error);
            }
        }
    }
}

fn times() -> Histogram<u64> {
    let longest = u64::try_from(LONGEST.as_nanos()).expect("a minute of nanoseconds fits in u64");
    Histogram::new_with_bounds(1_000, longest, DIGITS).expect("the bounds are valid")
}

/// Returns the total user and system CPU time of the processes.
fn cpu_of(processes: &[u32]) -> std::io::Result<Duration> {
    let mut ticks = 0;
    for process in processes {
        let path = format!("/proc/{process}/stat");
        let stat = std::fs::read_to_string(&path)
            .map_err(|error| std::io::Error::new(error.kind(), format!("{path}: {error}")))?;
        // The process name may contain parentheses.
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

    /// A caller that completes at most 100 calls per second.
    struct Slow;

    impl Caller for Slow {
        async fn call(&mut self) -> Result<(), String> {
            tokio::time::sleep(Duration::from_millis(10)).await;
            Ok(())
        }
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
