//! `holdfast import`: copies entries from dache, cachish, Redis or a file, with ordinary Sets.
//!
//! An entry that the cluster already has is not written again, so an import can be repeated after
//! an interruption or while its source changes. An entry that cannot be imported is reported and
//! does not stop the rest. The result is verified against the cluster. A source's credentials are
//! never printed.

mod cachish;
mod dache;
mod entry;
mod jsonl;
mod redis;
mod report;
mod verify;

use std::{
    cell::Cell,
    ffi::OsString,
    fmt,
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use clap::{Args, Subcommand};
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use holdfast_proto::{
    content_hash,
    database::{DATABASES, Database},
    limits::{VALUE_BYTES_DEFAULT, VALUE_BYTES_MAX},
};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::{
    sync::{Mutex, Semaphore},
    time::Instant,
};

use self::{
    entry::{Entry, has_value, is_newer},
    report::ImportReport,
    verify::ExpectedKeys,
};
use super::{
    Outcome,
    failure::{Failure, print_stderr},
    output::{Output, display_bytes, safe},
};
use crate::{Client, Error, Inspection, transport::deadline};

/// Enough for the cluster to batch its syncs, but few enough not to crowd out other clients.
const WRITES_IN_FLIGHT: usize = 128;
/// Far more locks than writes in flight, so that different keys rarely collide.
const KEY_LOCKS: usize = 4 * 1_024;
/// The maximum total size of values that were read but not yet written.
const BYTES_IN_FLIGHT: usize = 64 << 20;
/// The timeout for each response from a source.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(super) enum ImportCommand {
    /// Import dache's PostgreSQL table
    Dache(dache::DacheArguments),
    /// Import the last good values from cachish's cache directory
    Cachish(cachish::CachishArguments),
    /// Import strings and hashes with their TTLs from Redis or Valkey
    Redis(redis::RedisArguments),
    /// Import the output of `export jsonl`, or of `scan -o jsonl` (which has no tags)
    Jsonl(jsonl::JsonlArguments),
}

#[derive(Debug, Args)]
struct ImportArguments {
    /// Prefix to add to every key
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// Maximum write rate, such as 500/s
    #[arg(long, value_name = "N/s", value_parser = rate)]
    rate: Option<u32>,
    /// Report what would be imported, without writing
    #[arg(long)]
    dry_run: bool,
    /// Skip keys that already have a value
    #[arg(long)]
    if_absent: bool,
    /// Stop at the first entry that cannot be imported, instead of reporting it and continuing
    #[arg(long)]
    strict: bool,
    /// List every skipped entry, including expired ones
    #[arg(long)]
    verbose: bool,
}

/// A source's URL, which may contain a password.
#[derive(Clone)]
struct Url(String);

/// A source of entries.
struct Source {
    rows: BoxStream<'static, Result<Row, Failure>>,
    /// The number of rows, if known.
    rows_total: Option<u64>,
    /// The time zone assumed for a source whose timestamps have none.
    time_zone: Option<String>,
}

enum Row {
    Entry(Entry),
    Skipped(Skipped),
}

/// An item of the source that is not imported.
struct Skipped {
    name: String,
    why: SkipReason,
}

enum SkipReason {
    Expired,
    /// The key already has a value that must be kept.
    Present,
    /// cachish never had a value for the item.
    Absent,
    /// cachish has a file that belongs to no configured item.
    Orphaned,
    /// A Redis key that is neither a string nor a hash. Holds the name of its type.
    UnsupportedType(String),
    Refused(String),
}

enum RowOutcome {
    Written(Entry),
    Unchanged(Entry),
    Skipped(Skipped),
}

/// The result of storing an entry.
enum Stored {
    Written,
    Unchanged,
    Present,
}

struct Import<'a> {
    client: &'a Client,
    options: ImportArguments,
    limiter: RateLimiter,
    /// Locks that serialize the writes to a key, selected by its hash.
    key_locks: Vec<Mutex<()>>,
}

/// Spaces entries evenly at a given rate.
struct RateLimiter {
    interval: Duration,
    next: Cell<Instant>,
}

pub(super) async fn import(
    client: &Client,
    command: ImportCommand,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let (source, options) = match command {
        ImportCommand::Dache(from) => (dache::open(&from).await?, from.options),
        ImportCommand::Cachish(from) => (cachish::open(&from)?, from.options),
        ImportCommand::Redis(from) => (redis::open(&from).await?, from.options),
        ImportCommand::Jsonl(from) => (jsonl::open(&from)?, from.options),
    };
    let import = Import {
        client,
        limiter: RateLimiter::new(options.rate),
        key_locks: (0..KEY_LOCKS).map(|_| Mutex::default()).collect(),
        options,
    };
    let mut report = ImportReport::new(import.options.dry_run, source.time_zone);
    let bar = bar("importing", source.rows_total);
    let imported = import.import_rows(source.rows, &mut report, &bar).await;
    bar.finish_and_clear();
    if let Err(failure) = imported {
        if !output.is_json() {
            print_stderr(&format!(
                "{}; run the import again to resume",
                report.summary()
            ));
        }
        return Err(failure);
    }
    report.print(output)?;
    Ok(Outcome::degraded_unless(report.is_complete()))
}

impl Import<'_> {
    async fn import_rows(
        &self,
        rows: BoxStream<'static, Result<Row, Failure>>,
        report: &mut ImportReport,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        let capacity = Arc::new(Semaphore::new(BYTES_IN_FLIGHT));
        // Reserves buffer space for each row before the next one is read.
        let admitted = rows.and_then(|row| {
            let size = row.value_bytes().min(BYTES_IN_FLIGHT) as u32;
            let capacity = capacity.clone().acquire_many_owned(size);
            async move { Ok((row, capacity.await.expect("the semaphore is never closed"))) }
        });
        let outcomes = admitted.map(|row| async {
            let (row, _permit) = row?;
            self.import_row(row).await
        });
        let mut outcomes = pin!(outcomes.buffer_unordered(WRITES_IN_FLIGHT));
        let mut expected = ExpectedKeys::default();
        while let Some(outcome) = outcomes.try_next().await? {
            report.read += 1;
            bar.inc(1);
            match outcome {
                RowOutcome::Written(entry) => {
                    report.written += 1;
                    expected.add(&entry);
                }
                RowOutcome::Unchanged(entry) => {
                    report.unchanged += 1;
                    expected.add(&entry);
                }
                RowOutcome::Skipped(skipped) => {
                    self.skip(&skipped, bar)?;
                    report.skip(&skipped.why);
                }
            }
        }
        if !self.options.dry_run {
            let bar = self::bar("checking", Some(report.written + report.unchanged));
            report.missing = expected.missing(self.client, now, &bar).await?;
            bar.finish_and_clear();
        }
        Ok(())
    }

    async fn import_row(&self, row: Row) -> Result<RowOutcome, Failure> {
        let mut entry = match row {
            Row::Entry(entry) => entry,
            Row::Skipped(skipped) => return Ok(RowOutcome::Skipped(skipped)),
        };
        entry.resolve_key(self.options.prefix.as_encoded_bytes());
        let skipped = |why| {
            let name = match Database::split(&entry.key) {
                (Database::DEFAULT, name) => display_bytes(name),
                (other, name) => format!("{} in database {}", display_bytes(name), other.number()),
            };
            Ok(RowOutcome::Skipped(Skipped { name, why }))
        };
        // Outside database 0, the stored key is never empty, so no node would refuse it.
        if Database::split(&entry.key).1.is_empty() {
            return skipped(SkipReason::Refused("its key is empty".to_owned()));
        }
        if entry
            .lifetimes
            .expiry()
            .is_some_and(|expiry| expiry <= now())
        {
            self.delete_expired(&entry).await?;
            return skipped(SkipReason::Expired);
        }
        match self.store(&entry).await {
            Ok(Stored::Written) => Ok(RowOutcome::Written(entry)),
            Ok(Stored::Unchanged) => Ok(RowOutcome::Unchanged(entry)),
            Ok(Stored::Present) => skipped(SkipReason::Present),
            // The error is specific to this entry, so the import continues.
            Err(error @ (Error::InvalidArgument { .. } | Error::TooLarge { .. })) => {
                skipped(SkipReason::Refused(error.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the copy of an expired entry that an earlier import stored with a later expiry or
    /// none.
    async fn delete_expired(&self, entry: &Entry) -> Result<(), Error> {
        let found = self.client.inspect(&entry.key).await?;
        let stored = found.entry.as_ref().filter(|_| has_value(&found));
        let has_same_value =
            stored.is_some_and(|stored| stored.content_hash == content_hash(&entry.value));
        if has_same_value && !self.options.dry_run && !self.options.if_absent {
            self.client.delete(&entry.key).await?;
        }
        Ok(())
    }

    async fn store(&self, entry: &Entry) -> Result<Stored, Error> {
        // If a key appears twice, the later entry must win.
        let index = content_hash(&entry.key) % self.key_locks.len() as u64;
        let _guard = self.key_locks[index as usize].lock().await;
        let found = self.client.inspect(&entry.key).await?;
        if entry.is_stored(&found) {
            return Ok(Stored::Unchanged);
        }
        if is_newer(&found, entry) || self.options.if_absent && has_value(&found) {
            return Ok(Stored::Present);
        }
        if self.options.dry_run {
            self.check_size(entry, &found).await?;
            return Ok(Stored::Written);
        }
        self.limiter.acquire().await;
        let set = entry.set(self.client, &found);
        if self.options.if_absent {
            match set.if_absent().await {
                Err(Error::Conflict { .. }) => return Ok(Stored::Present),
                stored => stored?,
            }
        } else {
            set.await?
        };
        Ok(Stored::Written)
    }

    /// Checks a value that exceeds the default limit. Only a node knows the key's own limit, so this
    /// sends a Set whose condition never holds.
    async fn check_size(&self, entry: &Entry, found: &Inspection) -> Result<(), Error> {
        if entry.value.len() <= VALUE_BYTES_DEFAULT {
            return Ok(());
        }
        self.limiter.acquire().await;
        match entry.set(self.client, found).if_version(u64::MAX).await {
            Ok(_) | Err(Error::Conflict { .. }) => Ok(()),
            // A dry run needs no right to write.
            Err(Error::PermissionDenied { .. }) => guess_size_limit(entry, found.policy.is_some()),
            Err(error) => Err(error),
        }
    }

    /// Reports a skipped entry if it needs attention. With `--strict`, a lost entry is an error.
    fn skip(&self, skipped: &Skipped, bar: &ProgressBar) -> Result<(), Failure> {
        let Skipped { name, why } = skipped;
        if self.options.strict && why.is_loss() {
            return Err(Failure::Source {
                from: name.clone(),
                why: why.to_string(),
                code: crate::Code::InvalidArgument,
            });
        }
        if self.options.verbose || why.needs_attention() {
            bar.suspend(|| print_stderr(&safe(&format!("skipped {name}: {why}"))));
        }
        Ok(())
    }
}

impl Row {
    fn skipped(name: impl Into<String>, why: SkipReason) -> Self {
        let name = name.into();
        Self::Skipped(Skipped { name, why })
    }

    fn value_bytes(&self) -> usize {
        match self {
            Self::Entry(entry) => entry.value.len(),
            Self::Skipped(_) => 0,
        }
    }
}

impl SkipReason {
    /// Returns the name under which the report counts this reason.
    fn name(&self) -> &str {
        match self {
            Self::Expired => "expired",
            Self::Present => "present",
            Self::Absent => "absent",
            Self::Orphaned => "orphaned",
            Self::UnsupportedType(name) => name,
            Self::Refused(_) => "refused",
        }
    }

    fn is_loss(&self) -> bool {
        matches!(self, Self::UnsupportedType(_) | Self::Refused(_))
    }

    fn needs_attention(&self) -> bool {
        matches!(self, Self::Orphaned | Self::Refused(_))
    }
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expired => f.write_str("it has expired"),
            Self::Present => f.write_str("the key already has a value"),
            Self::Absent => f.write_str("cachish has no value for this item"),
            Self::Orphaned => f.write_str("the file belongs to no configured item"),
            Self::UnsupportedType(name) => {
                write!(
                    f,
                    "its type is {name}; only strings and hashes are imported"
                )
            }
            Self::Refused(why) => f.write_str(why),
        }
    }
}

impl RateLimiter {
    fn new(per_second: Option<u32>) -> Self {
        Self {
            interval: per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate),
            next: Cell::new(deadline::now()),
        }
    }

    async fn acquire(&self) {
        let due = self.next.get().max(deadline::now());
        self.next.set(due + self.interval);
        tokio::time::sleep_until(due).await;
    }
}

impl From<&str> for Url {
    fn from(url: &str) -> Self {
        Self(url.to_owned())
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Url")
    }
}

/// Checks the value's size without a node, assuming that only keys with an upstream have a higher limit.
fn guess_size_limit(entry: &Entry, has_policy: bool) -> Result<(), Error> {
    let limit = if has_policy {
        VALUE_BYTES_MAX
    } else {
        VALUE_BYTES_DEFAULT
    };
    let size = entry.value.len();
    if size <= limit {
        return Ok(());
    }
    let message = format!("value: it has {size} bytes, more than {limit}");
    Err(Error::too_large(Some("value"), &message, true))
}

fn database(number: i64) -> Result<Database, String> {
    let database = u8::try_from(number).ok().and_then(Database::new);
    database.ok_or_else(|| {
        format!(
            "Holdfast has no database {number}, only 0 to {}",
            DATABASES - 1
        )
    })
}

fn rate(text: &str) -> Result<u32, String> {
    let rate = text.strip_suffix("/s").and_then(|rate| rate.parse().ok());
    rate.filter(|&rate| rate > 0)
        .ok_or_else(|| "expected a rate such as 500/s".to_owned())
}

/// Creates a progress bar, which is drawn on stderr if that is a terminal.
fn bar(label: &'static str, total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            "{msg} {wide_bar} {human_pos} of {human_len}, {eta} left",
        ),
        None => (ProgressBar::no_length(), "{msg} {human_pos}"),
    };
    let style = ProgressStyle::with_template(template).expect("the template is well formed");
    bar.with_style(style).with_message(label)
}

#[expect(
    clippy::disallowed_methods,
    reason = "a source's remaining TTLs are measured on the importing machine's clock"
)]
fn now() -> SystemTime {
    SystemTime::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_a_count_per_second() {
        assert_eq!(rate("500/s"), Ok(500));
        for bad in ["", "500", "0/s", "-1/s", "1/min", "fast"] {
            assert!(rate(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn rate_limiter_spaces_writes() {
        let began = deadline::now();
        let limiter = RateLimiter::new(Some(1_000));
        for _ in 0..51 {
            limiter.acquire().await;
        }
        let took = began.elapsed();
        assert!(took >= Duration::from_millis(50), "{took:?}");
    }

    #[test]
    fn url_is_redacted_in_debug_output() {
        let url = Url::from("postgres://u:secret@h/d");
        assert_eq!(format!("{url:?}"), "Url");
    }
}
