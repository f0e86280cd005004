//! Parses the `redis` section.

use std::{ops::RangeInclusive, time::Duration};

use super::fields::{Fields, SectionKeys};
use crate::policy::redis::{RedisConsistency, RedisMode, RedisSettings};

pub(super) const REDIS: SectionKeys = SectionKeys::new(&["mode", "max_staleness", "consistency"]);

/// An ordinary election must not disconnect clients.
const MAX_STALENESS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(86_400);

pub(super) fn redis(mut fields: Fields<'_>) -> RedisSettings {
    let modes = [
        ("standalone", RedisMode::Standalone),
        ("cluster", RedisMode::Cluster),
    ];
    let levels = [
        ("local", RedisConsistency::Local),
        ("linearizable", RedisConsistency::Linearizable),
    ];
    let max_staleness = if fields.take_off("max_staleness") {
        None
    } else {
        fields.duration("max_staleness", MAX_STALENESS)
    };
    RedisSettings {
        mode: fields.choice("mode", &modes).unwrap_or_default(),
        max_staleness,
        consistency: fields.choice("consistency", &levels).unwrap_or_default(),
    }
}
