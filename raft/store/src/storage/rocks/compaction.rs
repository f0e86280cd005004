//! Measures and removes the garbage of one column family.
//!
//! A deletion frees nothing until a compaction merges it with the record below it. If that record
//! points into a blob file, RocksDB then counts the blob as garbage, and deletes the file once all
//! of it is garbage. Other blob files go only when their live blobs are copied, oldest file first.

use std::{fs, io};

use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, LiveFile};

use super::{io_error, waiting::SpaceWaiter};

const LAST_LEVEL: i32 = 6;
/// A manual compaction cannot be cancelled, so a stopping node waits for one slice of this size.
const SLICE_BYTES: usize = 512 << 20;

/// A column family of an open database.
pub(super) struct Compactor<'a> {
    pub(super) db: &'a DB,
    pub(super) family: &'a ColumnFamily,
    pub(super) name: &'a str,
    pub(super) waiting: &'a SpaceWaiter,
}

/// The blob files of a family.
pub(super) struct Blobs {
    pub(super) files: u64,
    pub(super) live_bytes: u64,
    pub(super) garbage_bytes: u64,
}

impl Compactor<'_> {
    pub(super) fn blobs(&self) -> io::Result<Blobs> {
        let garbage_bytes = self.property("rocksdb.live-blob-file-garbage-size")?;
        let bytes = self.property("rocksdb.live-blob-file-size")?;
        Ok(Blobs {
            files: self.property("rocksdb.num-blob-files")?,
            live_bytes: bytes.saturating_sub(garbage_bytes),
            garbage_bytes,
        })
    }

    /// Estimates the bytes of deletions and deleted rows in the family's share of `tables`. Returns
    /// zero if they are less than a tenth of it.
    pub(super) fn deleted_bytes(&self, tables: &[LiveFile]) -> io::Result<u64> {
        let (mut bytes, mut deleted) = (0u64, 0u64);
        for table in tables {
            if table.column_family_name == self.name {
                bytes += table.size as u64;
                deleted += table.num_deletions;
            }
        }
        if bytes == 0 {
            return Ok(0);
        }
        deleted += self.property("rocksdb.num-deletes-active-mem-table")?;
        let rows = deleted.saturating_add(self.property("rocksdb.estimate-num-keys")?);
        let share = deleted as f64 / rows.max(1) as f64;
        Ok(if share < 0.1 {
            0
        } else {
            (bytes as f64 * share) as u64
        })
    }

    /// Merges the upper levels into the last. Rewrites only the tables that they overlap.
    pub(super) fn merge(&self) -> io::Result<()> {
        self.compact_in_slices(BottommostLevelCompaction::Skip)?;
        // A table that overlaps nothing is moved down as it is, with its deletions.
        for table in self.last_level()? {
            if table.num_deletions > 0 {
                let (from, to) = (table.start_key.as_deref(), table.end_key.as_deref());
                self.compact(from, to, BottommostLevelCompaction::ForceOptimized);
            }
        }
        Ok(())
    }

    /// Rewrites every table, but no blob.
    pub(super) fn rewrite(&self) -> io::Result<()> {
        self.compact_in_slices(BottommostLevelCompaction::ForceOptimized)
    }

    /// Frees the oldest blob files, about `bytes` of them, by copying their live blobs. The
    /// database must have no other family with blobs.
    pub(super) fn collect_blobs(&self, bytes: u64) -> io::Result<()> {
        let cutoff = oldest_share(&self.blob_sizes()?, bytes).to_string();
        let enabled = self.set(&[
            ("enable_blob_garbage_collection", "true"),
            ("blob_garbage_collection_age_cutoff", cutoff.as_str()),
        ]);
        let collected = enabled.and_then(|()| self.rewrite());
        // An option takes effect even if RocksDB then fails to record it.
        let disabled = self.set(&[("enable_blob_garbage_collection", "false")]);
        collected.and(disabled)
    }

    fn compact_in_slices(&self, last_level: BottommostLevelCompaction) -> io::Result<()> {
        let (mut from, mut bytes) = (None::<Vec<u8>>, 0);
        for table in self.last_level()? {
            bytes += table.size;
            if bytes >= SLICE_BYTES
                && let Some(mut to) = table.end_key
            {
                self.compact(from.as_deref(), Some(to.as_slice()), last_level);
                to.push(0);
                (from, bytes) = (Some(to), 0);
            }
        }
        self.compact(from.as_deref(), None, last_level);
        Ok(())
    }

    /// Compacts `from..=to`, unless the node is stopping.
    fn compact(&self, from: Option<&[u8]>, to: Option<&[u8]>, last: BottommostLevelCompaction) {
        if self.waiting.is_stopped() {
            return;
        }
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(last);
        self.db
            .compact_range_cf_opt(self.family, from, to, &options);
    }

    /// Returns the tables of the last level, in key order.
    fn last_level(&self) -> io::Result<Vec<LiveFile>> {
        let mut tables = self.db.live_files().map_err(io_error)?;
        tables.retain(|table| table.level == LAST_LEVEL && table.column_family_name == self.name);
        tables.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        Ok(tables)
    }

    /// Returns the sizes of the blob files, oldest first. The binding does not list them.
    fn blob_sizes(&self) -> io::Result<Vec<u64>> {
        let mut files = Vec::new();
        for file in fs::read_dir(self.db.path())? {
            let file = file?;
            let name = file.file_name();
            let number = name.to_str().and_then(|name| name.strip_suffix(".blob"));
            // A file can be deleted at any time.
            if let Some(number) = number.and_then(|number| number.parse::<u64>().ok())
                && let Ok(found) = file.metadata()
            {
                files.push((number, found.len()));
            }
        }
        files.sort_unstable();
        Ok(files.into_iter().map(|(_, bytes)| bytes).collect())
    }

    fn set(&self, options: &[(&str, &str)]) -> io::Result<()> {
        self.db
            .set_options_cf(self.family, options)
            .map_err(io_error)
    }

    fn property(&self, name: &str) -> io::Result<u64> {
        let value = self.db.property_int_value_cf(self.family, name);
        Ok(value.map_err(io_error)?.unwrap_or(0))
    }
}

/// Returns the share of the files, by count, that first reaches `bytes`. RocksDB rounds it down.
fn oldest_share(sizes: &[u64], bytes: u64) -> f64 {
    let mut sum = 0u64;
    let last = sizes.iter().position(|size| {
        sum += size;
        sum >= bytes
    });
    last.map_or(1.0, |last| {
        ((last as f64 + 1.5) / sizes.len() as f64).min(1.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cutoff_covers_the_requested_bytes_and_at_least_one_file() {
        let sizes = [100, 1, 1, 100];
        let files = |bytes| (oldest_share(&sizes, bytes) * 4.0) as usize;
        assert_eq!([0, 100, 102, 103, u64::MAX].map(files), [1, 1, 3, 4, 4]);
    }
}
