//! Fills a disk quota with values.

use std::time::Duration;

use anyhow::ensure;
use holdfast_client::{Client, Error};

/// A refusal that lasts this long is not due to the log or garbage.
const RECLAIMED_WITHIN: Duration = Duration::from_secs(4);

/// Stores incompressible values as `k0`, `k1`, … until they fill the quota. Returns their number.
pub(crate) async fn fill_quota(
    client: &Client,
    quota_bytes: usize,
    value: impl Fn(usize) -> Vec<u8>,
) -> anyhow::Result<usize> {
    let (mut stored, mut bytes, mut refusals) = (0, 0, 0);
    while refusals <= 20 {
        let value = value(stored);
        let size = value.len();
        match client.set(format!("k{stored}"), value).await {
            Ok(_) => (stored, bytes, refusals) = (stored + 1, bytes + size, 0),
            Err(Error::DiskFull { .. }) => {
                refusals += 1;
                tokio::time::sleep(RECLAIMED_WITHIN / 20).await;
            }
            Err(error) => return Err(error.into()),
        }
        ensure!(bytes < 3 * quota_bytes, "{bytes} bytes were accepted");
    }
    ensure!(
        bytes > quota_bytes / 4 * 3,
        "{bytes} bytes filled the quota"
    );
    Ok(stored)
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
