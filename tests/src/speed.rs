//! Limits on time that only an idle machine can keep. `make suite NAME=bench-waits` enforces them.

use std::{env, time::Duration};

use crate::cluster::PATIENCE;

/// Returns how long an operation may take: `target` in a benchmark run, and otherwise the time after
/// which it counts as a hang. The benchmark runs the modules that spell this call `speed::limit`.
pub fn limit(target: Duration) -> Duration {
    if env::var_os("HOLDFAST_SPEED_TARGETS").is_some() {
        target
    } else {
        PATIENCE
    }
}
