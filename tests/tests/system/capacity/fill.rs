//! Fills a disk quota with values.

use anyhow::Context;
use holdfast_client::{Client, Error};
use holdfast_tests::cluster::until;

/// The fraction of the quota that the log and the engine's own files may take from new keys.
const OVERHEAD_SHARE: usize = 8;
/// The log of a small quota still holds a few values.
const OVERHEAD_VALUES_MIN: usize = 4;

/// Stores incompressible values as `k0`, `k1`, … until they alone exceed the quota, and waits until new
/// keys are refused. Returns the number of values.
///
/// The first refusal does not last: a purge of the log can make room at any later time. So the last
/// values replace empty ones, which a full disk still accepts.
pub(crate) async fn fill_quota(
    client: &Client,
    quota_bytes: usize,
    value_bytes: usize,
) -> anyhow::Result<usize> {
    let count = quota_bytes / value_bytes + 1;
    let replaced = (count / OVERHEAD_SHARE).max(OVERHEAD_VALUES_MIN);
    for key in count - replaced..count {
        client.set(format!("k{key}"), "").await?;
    }
    for key in 0..count {
        let stored = set_when_reclaimed(client, &format!("k{key}"), noise(key, value_bytes)).await;
        stored.with_context(|| format!("only {key} of {count} values fit"))?;
    }
    // The leader learns of the usage with the next measurement.
    let mut probes = 0;
    until("new keys are refused", async || {
        probes += 1;
        let set = client.set(format!("probe{probes}"), "v").await;
        matches!(set, Err(Error::DiskFull { .. }))
    })
    .await?;
    Ok(count)
}

/// Waits while the log or garbage fills the quota. Any other error fails at once.
async fn set_when_reclaimed(client: &Client, key: &str, value: Vec<u8>) -> anyhow::Result<()> {
    let mut result = Ok(());
    until("the value fits", async || {
        result = client.set(key, value.clone()).await.map(drop);
        !matches!(result, Err(Error::DiskFull { .. }))
    })
    .await?;
    Ok(result?)
}

/// Returns bytes that do not compress.
pub(crate) fn noise(seed: usize, bytes: usize) -> Vec<u8> {
    let mut state = 0x9E37_79B9_7F4A_7C15 ^ (seed as u64 + 1);
    let words = std::iter::repeat_with(move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    words.flatten().take(bytes).collect()
}
