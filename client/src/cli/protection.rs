//! Describes the responses of an HTTP proxy that would not survive an outage, for `check` and
//! `upstream show`.

use std::time::Duration;

use holdfast_proto::verdict::RECENT_URL;

use super::output::{self, safe};
use crate::ProxyProtection;

/// After this long without a response, the summary says how old it is.
const QUIET_AFTER: Duration = Duration::from_secs(60);
/// Every cache has first reads, also by new users. Misses below this number or this share are ordinary.
const MISSES_MIN: u64 = 20;
const MISSES_PERCENT_MIN: u64 = 10;

/// Returns whether a proxy has more unprotected responses than a few ordinary misses.
pub(super) fn is_notable(proxy: &ProxyProtection) -> bool {
    proxy.causes.iter().any(|cause| {
        let is_many = cause.responses >= MISSES_MIN;
        let is_frequent =
            cause.responses.saturating_mul(100) / proxy.responses.max(1) >= MISSES_PERCENT_MIN;
        match cause.cause.as_str() {
            "miss" => is_many && is_frequent,
            changing if changing.starts_with("new_") => is_many || is_frequent,
            _ => true,
        }
    })
}

/// Removes the recent URL from a cause's explanation, and returns it.
pub(super) fn take_url(explanation: &mut String) -> Option<String> {
    let ending = explanation.split_off(explanation.find(RECENT_URL)?);
    Some(ending[RECENT_URL.len()..].to_owned())
}

/// Returns a line such as `25% of recent responses (1 of 4) would not survive an outage`.
pub(super) fn summary(proxy: &ProxyProtection) -> String {
    let (unprotected, all) = (proxy.unprotected, proxy.responses);
    if all == 0 {
        return "no responses yet".to_owned();
    }
    let share = percent(unprotected, all);
    let quiet = proxy.idle.filter(|&idle| idle >= QUIET_AFTER);
    let age = quiet.map_or_else(String::new, |idle| {
        format!("; the last was {} ago", output::time(idle))
    });
    format!("{share} of recent responses ({unprotected} of {all}) would not survive an outage{age}")
}

/// Returns a line for each cause, with its share of all responses and its remedy, and one for its URL.
pub(super) fn causes(proxy: &ProxyProtection) -> impl Iterator<Item = String> {
    proxy.causes.iter().flat_map(|cause| {
        // Only a sample of the bodies is searched.
        let share = if cause.cause == "body_links" {
            "some".to_owned()
        } else {
            percent(cause.responses, proxy.responses)
        };
        let mut explanation = cause.explanation.clone();
        let url = take_url(&mut explanation).map(|url| format!("   {RECENT_URL}{url}"));
        let advice = format!("{share} {}: {explanation} {}", cause.cause, cause.remedy);
        std::iter::once(advice).chain(url).map(|line| safe(&line))
    })
}

/// Formats a share so that only none reads 0%, and only all reads 100%.
pub(super) fn percent(part: u64, all: u64) -> String {
    match part.saturating_mul(100) / all.max(1) {
        0 if part > 0 => "<1%".to_owned(),
        percent => format!("{percent}%"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::operators::proxy;

    #[test]
    fn summary_tells_rare_from_none_and_old_from_current() {
        let of = |unprotected, all| ProxyProtection::from(proxy(unprotected, all));
        assert_eq!(summary(&of(0, 0)), "no responses yet");
        for (unprotected, share) in [(0, "0% "), (1, "<1% "), (999, "99% "), (1000, "100% ")] {
            let text = summary(&of(unprotected, 1000));
            assert!(
                text.starts_with(share) && text.ends_with("outage"),
                "{text}"
            );
        }
        let mut quiet = of(1, 4);
        quiet.idle = Some(Duration::from_secs(7200));
        assert!(summary(&quiet).ends_with("; the last was 2h ago"));
    }
}
