//! The request log, and the audit log of refusals and admin operations.
//!
//! Request and refusal lines are rate-limited, and a later line reports how many were dropped. Keys
//! follow `redact_keys`, and query parameters that may be secrets are masked. Values, tokens and upstream
//! responses are never logged.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use holdfast_net::Caller;
use holdfast_policy::rules::Rules;
use holdfast_proto::content_hash;
use holdfast_telemetry::{masking::mask_parameters, methods::Method};

use crate::auth::Subject;

/// The maximum lines per second, for requests and for refusals.
const LINES_MAX: u64 = 200;
/// Longer keys and names are truncated, because a refused client may have sent megabytes.
const SHOWN_BYTES_MAX: usize = 256;

/// Request log settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Logging {
    pub requests: Logged,
    /// A request that takes longer is slow.
    pub slow: Duration,
    /// Logs all keys as hashes, regardless of their policy.
    pub redact_keys: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Logged {
    Off,
    /// Failed and slow requests.
    Errors,
    On,
}

#[derive(Debug)]
pub(crate) struct RequestLog {
    logging: ArcSwap<Logging>,
    /// [`Logging::success_threshold`], which every request reads.
    success_threshold: AtomicU64,
    /// The policies, which determine the keys to redact.
    rules: ArcSwap<Rules>,
    requests: Throttle,
    refusals: Throttle,
}

/// The outcome of a request.
pub(crate) struct Summary<'a> {
    pub(crate) method: &'static Method,
    pub(crate) client: &'a str,
    /// The node that forwarded the request, if any.
    pub(crate) via: Option<u64>,
    pub(crate) caller: Option<&'a Caller>,
    pub(crate) subject: Option<&'a Subject>,
    pub(crate) state: &'static str,
    pub(crate) code: &'static str,
    pub(crate) took: Duration,
    pub(crate) waited: String,
    /// `None` if its trace is not recorded.
    pub(crate) trace_id: Option<String>,
}

/// Limits the lines per second.
#[derive(Debug, Default)]
struct Throttle {
    second: AtomicU64,
    lines: AtomicU64,
}

/// Displays a subject, truncated or redacted.
struct SubjectDisplay<'a> {
    subject: Option<&'a Subject>,
    redacted: bool,
}

impl Default for Logging {
    fn default() -> Self {
        Self {
            requests: Logged::Errors,
            slow: Duration::from_secs(1),
            redact_keys: false,
        }
    }
}

impl Logging {
    /// Returns the latency in nanoseconds from which a successful request is logged.
    fn success_threshold(&self) -> u64 {
        match self.requests {
            Logged::Off => u64::MAX,
            Logged::Errors => u64::try_from(self.slow.as_nanos()).unwrap_or(u64::MAX),
            Logged::On => 0,
        }
    }
}

impl Default for RequestLog {
    fn default() -> Self {
        Self {
            logging: ArcSwap::from_pointee(Logging::default()),
            success_threshold: Logging::default().success_threshold().into(),
            rules: ArcSwap::default(),
            requests: Throttle::default(),
            refusals: Throttle::default(),
        }
    }
}

impl RequestLog {
    pub(crate) fn set(&self, logging: Logging, rules: Arc<Rules>) {
        let threshold = logging.success_threshold();
        self.success_threshold.store(threshold, Ordering::Relaxed);
        self.logging.store(logging.into());
        self.rules.store(rules);
    }

    /// Returns whether a request with this outcome and latency is logged.
    #[inline]
    pub(crate) fn wants(&self, is_ok: bool, took: Duration) -> bool {
        if is_ok {
            took.as_nanos() >= u128::from(self.success_threshold.load(Ordering::Relaxed))
        } else {
            self.logging.load().requests != Logged::Off
        }
    }

    /// `now` is monotonic.
    pub(crate) fn request(&self, now: Duration, summary: Summary<'_>) {
        let Summary {
            method,
            client,
            via,
            caller,
            subject,
            state,
            code,
            took,
            waited,
            trace_id,
        } = summary;
        if !self.requests.admits(now, "requests") {
            return;
        }
        let key = self.shown(subject);
        let took_ms = took.as_secs_f64() * 1e3;
        tracing::info!(
            target: "request",
            method = method.name,
            client,
            via,
            from = %Address(caller),
            %key,
            state,
            code,
            took_ms,
            waited,
            trace_id,
            "request"
        );
    }

    /// Audits an authentication or authorization failure.
    pub(crate) fn refused(&self, now: Duration, summary: &Summary<'_>, why: &dyn fmt::Display) {
        if self.refusals.admits(now, "refusals") {
            tracing::warn!(
                target: "audit",
                method = summary.method.name,
                client = summary.client,
                from = %Address(summary.caller),
                key = %self.shown(summary.subject),
                code = summary.code,
                %why,
                "refused"
            );
        }
    }

    /// Audits an admin operation, successful or not.
    pub(crate) fn done(&self, summary: &Summary<'_>) {
        tracing::info!(
            target: "audit",
            method = summary.method.name,
            client = summary.client,
            from = %Address(summary.caller),
            key = %self.shown(summary.subject),
            code = summary.code,
            "admin operation"
        );
    }

    fn shown<'a>(&self, subject: Option<&'a Subject>) -> SubjectDisplay<'a> {
        let rules = self.rules.load();
        let by_policy = match subject {
            Some(Subject::Key(key)) => rules.redacts(key),
            // Other subjects may contain part of any key.
            _ => rules.policies().any(|policy| policy.redact_keys),
        };
        SubjectDisplay {
            subject,
            redacted: by_policy || self.logging.load().redact_keys,
        }
    }
}

impl Throttle {
    fn admits(&self, now: Duration, what: &'static str) -> bool {
        let second = now.as_secs();
        if self.second.swap(second, Ordering::Relaxed) != second {
            let lines = self.lines.swap(0, Ordering::Relaxed);
            if let Some(more @ 1..) = lines.checked_sub(LINES_MAX) {
                tracing::warn!(more, "log rate limit reached; some {what} were not logged");
            }
        }
        self.lines.fetch_add(1, Ordering::Relaxed) < LINES_MAX
    }
}

struct Address<'a>(Option<&'a Caller>);

impl fmt::Display for Address<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.and_then(Caller::remote) {
            Some(remote) => write!(f, "{}", remote.address),
            None => Ok(()),
        }
    }
}

impl fmt::Display for SubjectDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = |f: &mut fmt::Formatter<'_>, key: &[u8]| {
            if self.redacted {
                write!(f, "xxh3:{:016x}", content_hash(key))
            } else {
                write!(f, "{}", mask_parameters(cut(key)).escape_ascii())
            }
        };
        match self.subject {
            None | Some(Subject::None) => Ok(()),
            Some(Subject::Key(bytes)) => key(f, bytes),
            Some(Subject::FirstKey(bytes)) => {
                key(f, bytes)?;
                f.write_str(" and other keys")
            }
            Some(Subject::Prefix(bytes)) => {
                key(f, bytes)?;
                f.write_str("*")
            }
            Some(Subject::Keys(count)) => write!(f, "{count} keys"),
            // A tag is often made of a key's parts.
            Some(Subject::Tag(tag)) => {
                f.write_str("tag ")?;
                key(f, tag.as_bytes())
            }
            Some(Subject::All) => f.write_str("*"),
            Some(Subject::Named(name)) => write!(f, "{}", cut(name.as_bytes()).escape_ascii()),
        }
    }
}

fn cut(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len().min(SHOWN_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_shown_or_hashed() {
        let shown = |subject: &Subject, redacted| {
            let subject = Some(subject);
            SubjectDisplay { subject, redacted }.to_string()
        };
        for subject in [
            Subject::Key("planted\n".into()),
            Subject::Prefix("planted".into()),
            Subject::Tag("planted".into()),
        ] {
            assert!(shown(&subject, false).contains("planted"));
            let redacted = shown(&subject, true);
            assert!(redacted.contains("xxh3:") && !redacted.contains("planted"));
        }
        assert_eq!(shown(&Subject::Key("a\nb".into()), false), "a\\nb");
        assert_eq!(shown(&Subject::Named("a\nb".into()), false), "a\\nb");
        let long = Subject::Key(vec![b'a'; 10_000_000].into());
        assert_eq!(shown(&long, false).len(), SHOWN_BYTES_MAX);
    }

    #[test]
    fn log_lines_are_limited_per_second() {
        let throttle = Throttle::default();
        let admitted = |second| {
            let now = Duration::from_secs(second);
            (0..2 * LINES_MAX)
                .filter(|_| throttle.admits(now, "requests"))
                .count() as u64
        };
        assert_eq!(
            (admitted(7), admitted(7), admitted(8)),
            (LINES_MAX, 0, LINES_MAX)
        );
    }

    #[test]
    fn errors_and_slow_requests_log_by_default() {
        let log = RequestLog::default();
        let (quick, slow) = (Duration::from_millis(1), Duration::from_secs(1));
        let wants = |log: &RequestLog| {
            [
                log.wants(true, quick),
                log.wants(true, slow),
                log.wants(false, quick),
            ]
        };
        assert_eq!(wants(&log), [false, true, true]);
        for (requests, expected) in [(Logged::Off, false), (Logged::On, true)] {
            let logging = Logging {
                requests,
                ..Logging::default()
            };
            log.set(logging, Arc::default());
            assert_eq!(wants(&log), [expected; 3]);
        }
    }
}
