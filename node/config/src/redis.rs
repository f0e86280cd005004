//! Parses the `redis` section.

use std::{ops::RangeInclusive, time::Duration};

use holdfast_policy::redis::{
    MASTER_NAME_BYTES_MAX, MASTER_NAMES_MAX, RedisConsistency, RedisMode, RedisSettings,
    is_master_name,
};

use crate::fields::{Fields, SectionKeys};

pub(crate) const REDIS: SectionKeys =
    SectionKeys::new(&["mode", "max_staleness", "consistency", "master_names"]);

/// An ordinary election must not disconnect clients.
const MAX_STALENESS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(86_400);

/// Returns the settings and the master names.
pub(crate) fn redis(mut fields: Fields<'_>) -> (RedisSettings, Vec<String>) {
    let modes = [RedisMode::Standalone, RedisMode::Cluster].map(|mode| (mode.name(), mode));
    let levels = [
        ("local", RedisConsistency::Local),
        ("linearizable", RedisConsistency::Linearizable),
    ];
    let max_staleness = if fields.take_off("max_staleness") {
        None
    } else {
        fields.duration("max_staleness", MAX_STALENESS)
    };
    let settings = RedisSettings {
        mode: fields.choice("mode", &modes).unwrap_or_default(),
        max_staleness,
        consistency: fields.choice("consistency", &levels).unwrap_or_default(),
    };
    (settings, master_names(&mut fields))
}

fn master_names(fields: &mut Fields<'_>) -> Vec<String> {
    let place = fields.place_of("master_names");
    let mut names = Vec::new();
    for name in fields.texts("master_names") {
        if !is_master_name(&name.value) {
            let predicate = format!(
                "contains `{}`; a name must have 1 to {MASTER_NAME_BYTES_MAX} bytes and no spaces",
                name.value
            );
            fields.report(&name.place, "master_names", &predicate);
        }
        names.push(name.value);
    }
    if names.len() > MASTER_NAMES_MAX {
        let predicate = format!("has {} names; list at most {MASTER_NAMES_MAX}", names.len());
        fields.report(&place, "master_names", &predicate);
    }
    if names.is_empty() {
        names.push("mymaster".to_owned());
    }
    names
}
