//! Parses the `failover` section.

use std::{ops::RangeInclusive, time::Duration};

use holdfast_policy::FailoverSettings;

use crate::fields::{Fields, SIZE_MAX, SectionKeys};

pub(crate) const FAILOVER: SectionKeys = SectionKeys::new(&["after", "max_bytes"]);

/// An ordinary election must not start failover mode.
const AFTER: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(86_400);
const OVERLAY_BYTES_MIN: u64 = 1 << 20;

pub(crate) fn failover(mut fields: Fields<'_>, memory_limit: Option<u64>) -> FailoverSettings {
    let after = fields.duration("after", AFTER);
    let place = fields.place_of("max_bytes");
    let max_bytes = fields.size("max_bytes", OVERLAY_BYTES_MIN..=SIZE_MAX);
    if let (Some(max_bytes), Some(limit)) = (max_bytes, memory_limit)
        && max_bytes > limit / 4
    {
        let reason = format!(
            "`failover.max_bytes` ({} MiB) must be at most a quarter of `memory.limit` ({} MiB): lower it, or raise the limit",
            max_bytes.div_ceil(1 << 20),
            limit >> 20
        );
        fields.problems.add(&place, reason);
    }
    FailoverSettings { after, max_bytes }
}
