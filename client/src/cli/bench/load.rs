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
const LATENCY_MAX: Duration = Duration::from_secs(60);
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
            let schedule = self.rate.map(|rate| CallSchedule {
                next: now() + Duration::from_secs_f64(n as f64 / rate),
                step: Duration::from_secs_f64(self.callers as f64 / rate),
            });
            callers.spawn(call(caller(n), schedule, (from, until), done.clone()));
        }
        tokio::time::sleep_until(from).await;
        let before = cpu_time(&self.processes)?;
        tokio::time::sleep_until(until).await;
        let mut all_stats = Vec::with_capacity(self.callers);
        while let Some(stats) = callers.join_next().await {
            all_stats.push(stats.map_err(std::io::Error::other)?);
        }
        // Callers that fell behind finish their scheduled calls, and that time counts.
        let elapsed = now() - from;
        let cpu = cpu_time(&self.processes)?.saturating_sub(before);
        let mut all = Measured {
            times: times(),
            failed: 0,
            error: None,
            elapsed,
            cpu: (!self.processes.is_empty()).then_some(cpu),
        };
        for stats in all_stats {
            all.times.add(stats.times).map_err(std::io::Error::other)?;
            all.failed += stats.failed;
            all.error = all.error.or(stats.error);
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
    mut schedule: Option<CallSchedule>,
    (from, until): (Instant, Instant),
    done: Done,
) -> CallerStats {
    let mut stats = CallerStats {
        times: times(),
        failed: 0,
        error: None,
    };
    let mut ended = now();
    loop {
        let started = match &mut schedule {
            None => ended,
            Some(schedule) => {
                let due = schedule.next;
                schedule.next += schedule.step;
                if ended < due && due < until {
                    tokio::time::sleep_until(due).await;
                }
                due
            }
        };
        if started >= until {
            return stats;
        }
        let result = caller.call().await;
        ended = now();
        if started < from || ended > until + LATENCY_MAX {
            continue;
        }
        done.fetch_add(1, Ordering::Relaxed);
        match result {
            Ok(()) => {
                let latency = ended.saturating_duration_since(started);
                let latency = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
                stats.times.saturating_record(latency);
            }
            Err(error) => {
                stats.failed += 1;
                stats.error.get_or_insert(error);
            }
        }
    }
}

fn times() -> Histogram<u64> {
    let longest =
        u64::try_from(LATENCY_MAX.as_nanos()).expect("a minute of nanoseconds fits in u64");
    Histogram::new_with_bounds(1_000, longest, DIGITS).expect("the bounds are valid")
}

/// Returns the total user and system CPU time of the processes.
fn cpu_time(processes: &[u32]) -> std::io::Result<Duration> {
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
    async fn reports_achieved_rate_not_target() {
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
