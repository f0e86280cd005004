//! The commands on keys.

use std::{
    ffi::OsString,
    fs::File,
    io::{self, Read},
    path::Path,
};

use holdfast_proto::{input::expand_home, limits::VALUE_BYTES_MAX};

use super::{
    Outcome,
    failure::{Failure, print_stderr},
    json,
    keys::{
        ChangeArguments, DeleteArguments, GetArguments, InspectArguments, RefreshArguments,
        ScanArguments, SetArguments, Target, TouchArguments, with_lifetimes,
    },
    output::{self, Output, OutputFormat, display_bytes, safe},
};
use crate::{
    Answer, Client, Done, Inspection, LastError, Page, Preview, Previewed, Replica, Scan, Scope,
    State, Stored,
};

pub(super) async fn get(
    client: &Client,
    arguments: GetArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let fetch_on_miss = arguments.fetch_on_miss();
    let key = arguments.key.bytes()?;
    let mut get = client.get(&key).consistency(arguments.read.consistency()?);
    if arguments.read.serves_behind() {
        get = get.serve_behind();
    } else if arguments.read.fails_behind() {
        get = get.fail_behind();
    }
    if let Some(token) = arguments.read.token()? {
        get = get.token(token);
    }
    if let Some(max_age) = arguments.max_age {
        get = get.max_age(max_age);
    }
    if arguments.only_if_cached {
        get = get.only_if_cached();
    }
    if arguments.no_cache {
        get = get.no_cache();
    }
    if let Some(version) = arguments.if_version_not {
        get = get.if_version_not(version);
    }
    if let Some(fetch_on_miss) = fetch_on_miss {
        get = get.fetch_on_miss(fetch_on_miss);
    }
    let found = get.await?;
    let answer = &found.answer;
    let is_unchanged = answer.stored && arguments.if_version_not == Some(answer.version);
    match (output.format, &answer.value) {
        (OutputFormat::Json | OutputFormat::Jsonl, _) => output.object(&json::object(&found))?,
        (OutputFormat::Raw, Some(value)) => output.raw(value)?,
        (OutputFormat::Table, Some(value)) => {
            let mut fields = vec![("value", Some(output::display_value(value)))];
            fields.extend(answer_fields(answer, &found.replica));
            output.fields(&fields)?;
        }
        (_, None) if is_unchanged => print_stderr(&format!(
            "unchanged at version {}: {}",
            answer.version,
            display_bytes(&key)
        )),
        (_, None) => print_stderr(&format!("{}: {}", miss_reason(answer), display_bytes(&key))),
    }
    Ok(if answer.is_hit() || is_unchanged {
        Outcome::Ok
    } else {
        Outcome::Miss
    })
}

/// Describes why an answer has no value.
fn miss_reason(answer: &Answer) -> &'static str {
    match answer.state {
        State::Negative => "not found upstream",
        State::Placeholder => "not fetched yet",
        _ => "miss",
    }
}

pub(super) async fn set(
    client: &Client,
    arguments: SetArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let value = value(arguments.value, arguments.literal)?;
    let mut set = with_lifetimes!(client.set(arguments.key.bytes()?, value), arguments.times);
    if let Some(content_type) = arguments.content_type {
        set = set.content_type(content_type);
    }
    if let Some(version) = arguments.if_version {
        set = set.if_version(version);
    }
    if arguments.if_absent {
        set = set.if_absent();
    }
    let set = arguments.tags.into_iter().fold(set, crate::Set::tag);
    stored(&set.await?, output)
}

pub(super) fn stored(stored: &Stored, output: &mut Output) -> Result<Outcome, Failure> {
    output.scalar("version", stored.version.to_string(), &json::object(stored))?;
    Ok(Outcome::Ok)
}

pub(super) async fn touch(
    client: &Client,
    arguments: TouchArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let mut touch = with_lifetimes!(client.touch(arguments.key.bytes()?), arguments.times);
    if let Some(version) = arguments.if_version {
        touch = touch.if_version(version);
    }
    done(&touch.await?, output)
}

pub(super) async fn delete(
    client: &Client,
    arguments: DeleteArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let is_preview = arguments.change.preview;
    match arguments.change.target.target()? {
        target if is_preview => preview(client, target, output).await,
        Target::Key(key) => done(&client.delete(key).await?, output),
        Target::Many(scope) => {
            let response = client.delete_many(scope.clone()).await?;
            bulk_done("deleted", &scope, &response, output)
        }
    }
}

pub(super) async fn invalidate(
    client: &Client,
    arguments: ChangeArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let is_preview = arguments.preview;
    match arguments.target.target()? {
        target if is_preview => preview(client, target, output).await,
        Target::Key(key) => done(&client.invalidate(key).await?, output),
        Target::Many(scope) => {
            let response = client.invalidate_many(scope.clone()).await?;
            bulk_done("invalidated", &scope, &response, output)
        }
    }
}

/// Reports a bulk change. The cluster does not count the affected keys, so `existed` means nothing
/// here. JSON output keeps the field for compatibility.
fn bulk_done(
    action: &str,
    scope: &Scope,
    response: &Done,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let keys = match scope {
        Scope::All => "all keys".to_owned(),
        Scope::Tag(tag) => format!("all keys with tag {}", display_bytes(tag.as_bytes())),
        Scope::Prefix(prefix) => format!("all keys with prefix {}", display_bytes(prefix)),
    };
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => return done(response, output),
        OutputFormat::Raw => output.line(action)?,
        OutputFormat::Table => output.fields(&[(action, Some(keys))])?,
    }
    if let Scope::Prefix(prefix) = scope {
        note_if_pattern(prefix, output);
    }
    Ok(Outcome::Ok)
}

/// Points out that a prefix which looks like a glob was matched literally.
fn note_if_pattern(prefix: &[u8], output: &Output) {
    if !output.is_json() && prefix.contains(&b'*') {
        print_stderr(
            "note: a prefix is not a pattern, so `*` matches only itself; omit it to match any ending",
        );
    }
}

async fn preview(client: &Client, target: Target, output: &mut Output) -> Result<Outcome, Failure> {
    let previewed = match target {
        Target::Key(key) => Previewed::Key(key.into()),
        Target::Many(scope) => Previewed::Many(scope),
    };
    let preview = client.upstreams().preview(previewed).await?;
    print_preview(&preview, output)?;
    Ok(Outcome::Ok)
}

pub(super) fn print_preview(preview: &Preview, output: &mut Output) -> io::Result<()> {
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&json::object(preview)),
        OutputFormat::Raw => output.line(&preview.entries.to_string()),
        OutputFormat::Table => {
            let mut fields = vec![
                ("entries", Some(preview.entries.to_string())),
                ("fresh", Some(preview.fresh.to_string())),
                ("size", Some(format!("{} bytes", preview.size_bytes))),
            ];
            let examples = preview.examples.iter();
            fields.extend(examples.map(|key| ("for example", Some(display_bytes(key)))));
            output.fields(&fields)
        }
    }
}

pub(super) async fn refresh(
    client: &Client,
    arguments: RefreshArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let waits = arguments.wait;
    let mut refresh = match arguments.target.target()? {
        Target::Key(key) => client.refresh(key),
        Target::Many(scope) => client.refresh_many(scope),
    };
    if waits {
        refresh = refresh.wait();
    }
    let response = refresh.await?;
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&json::object(&response))?,
        OutputFormat::Raw => output.line(&response.keys.to_string())?,
        OutputFormat::Table => output.fields(&[
            ("keys", Some(response.keys.to_string())),
            ("refreshed", waits.then(|| response.refreshed.to_string())),
            ("failed", waits.then(|| response.failed.to_string())),
            ("failing", response.last_error.as_ref().map(failing)),
        ])?,
    }
    Ok(match response.failed {
        0 => Outcome::Ok,
        _ => Outcome::Unavailable,
    })
}

pub(super) async fn inspect(
    client: &Client,
    arguments: InspectArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let key = arguments.key.bytes()?;
    let mut inspect = client
        .inspect(&key)
        .consistency(arguments.read.consistency()?);
    if arguments.read.serves_behind() {
        inspect = inspect.serve_behind();
    } else if arguments.read.fails_behind() {
        inspect = inspect.fail_behind();
    }
    if let Some(token) = arguments.read.token()? {
        inspect = inspect.token(token);
    }
    let inspection = inspect.await?;
    let miss = inspection.answer.state == State::Miss;
    let why = inspection.why.iter().map(|why| safe(why));
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => {
            output.object(&json::inspection(&inspection))?
        }
        _ if miss => {
            print_stderr(&format!("miss: {}", display_bytes(&key)));
            why.for_each(|why| print_stderr(&why));
        }
        OutputFormat::Raw => {
            for why in why {
                output.line(&why)?;
            }
        }
        OutputFormat::Table => {
            let mut fields = answer_fields(&inspection.answer, &inspection.replica);
            fields.extend(inspection_fields(&inspection));
            fields.extend(why.map(|why| ("why", Some(why))));
            output.fields(&fields)?;
        }
    }
    Ok(if miss { Outcome::Miss } else { Outcome::Ok })
}

pub(super) async fn scan(
    client: &Client,
    arguments: ScanArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let prefix = arguments.prefix()?;
    let mut scan = client
        .scan()
        .prefix(&prefix)
        .consistency(arguments.read.consistency()?);
    if arguments.read.serves_behind() {
        scan = scan.serve_behind();
    } else if arguments.read.fails_behind() {
        scan = scan.fail_behind();
    }
    scan = arguments.limit.into_iter().fold(scan, Scan::limit);
    scan = arguments.cursor.into_iter().fold(scan, Scan::cursor);
    scan = arguments.read.token()?.into_iter().fold(scan, Scan::token);
    if arguments.keys_only {
        scan = scan.keys_only();
    }
    let mut page = scan.clone().await?;
    let mut listing = ScanPrinter {
        keys_only: arguments.keys_only,
        null: arguments.null,
        printed: 0,
        output,
    };
    listing.begin()?;
    let result = loop {
        listing.page(&page)?;
        let Some(cursor) = page.next_cursor.clone().filter(|_| arguments.all) else {
            break Ok(Outcome::Ok);
        };
        match scan.clone().cursor(cursor).await {
            Ok(mut next) => {
                // A watch from the printed token must include changes to the earlier pages.
                for (shard, _) in page.token.seen() {
                    let start = page
                        .token
                        .watch_start(shard)
                        .min(next.token.watch_start(shard));
                    next.token.set_watch_start(shard, start);
                }
                page = next;
            }
            // The output is still completed, with the cursor to resume from.
            Err(error) => break Err(error.into()),
        }
    };
    listing.end(&page)?;
    if listing.printed == 0 {
        note_if_pattern(&prefix, listing.output);
    }
    result
}

/// Prints the entries of a scan, page by page.
struct ScanPrinter<'o> {
    keys_only: bool,
    null: bool,
    /// The number of entries printed so far.
    printed: usize,
    output: &'o mut Output,
}

impl ScanPrinter<'_> {
    fn begin(&mut self) -> io::Result<()> {
        match self.output.format {
            OutputFormat::Json => self.output.bytes(b"{\"entries\":[\n"),
            _ => Ok(()),
        }
    }

    fn page(&mut self, page: &Page) -> io::Result<()> {
        match self.output.format {
            OutputFormat::Table => self.table(page)?,
            OutputFormat::Json => {
                for (index, entry) in page.entries.iter().enumerate() {
                    if self.printed + index > 0 {
                        self.output.bytes(b",\n")?;
                    }
                    self.output
                        .object_inline(&json::scanned(entry, self.keys_only))?;
                }
            }
            OutputFormat::Jsonl => {
                for entry in &page.entries {
                    self.output.object(&json::scanned(entry, self.keys_only))?;
                }
            }
            // Keys are printed without escaping.
            OutputFormat::Raw => {
                for entry in &page.entries {
                    self.output.bytes(&entry.key)?;
                    self.output.bytes(if self.null { b"\0" } else { b"\n" })?;
                }
            }
        }
        self.printed += page.entries.len();
        // Flushing shows the page, and detects a closed pipe before the next request.
        self.output.flush()
    }

    /// Completes the output with the cursor and token of the last page read.
    fn end(&mut self, last: &Page) -> io::Result<()> {
        let cursor = last.next_cursor.as_deref().map(json::url_safe);
        if self.output.format == OutputFormat::Json {
            self.output.bytes(b"\n],\"next_cursor\":")?;
            self.output.object_inline(&cursor)?;
            self.output.bytes(b",\"replica\":")?;
            self.output.object_inline(&json::object(&last.replica))?;
            self.output.bytes(b",\"token\":")?;
            self.output.object_inline(&json::token(&last.token))?;
            self.output.bytes(b"}\n")?;
        }
        self.output.flush()?;
        if let Some(cursor) = cursor.filter(|_| self.output.format != OutputFormat::Json) {
            print_stderr(&format!("more: --cursor {cursor}"));
        }
        Ok(())
    }

    fn table(&mut self, page: &Page) -> io::Result<()> {
        let keys_only = self.keys_only;
        let row = |entry: &crate::Scanned| {
            let answer = &entry.answer;
            let mut row = vec![
                display_bytes(&entry.key),
                answer.state.as_str().to_owned(),
                answer.version.to_string(),
                output::time(answer.age),
            ];
            if !keys_only {
                let value = answer.value.as_deref();
                row.extend([
                    value.map_or_else(String::new, |value| value.len().to_string()),
                    value.map_or_else(String::new, output::cell),
                ]);
            }
            row
        };
        let header = ["KEY", "STATE", "VERSION", "AGE", "SIZE", "VALUE"];
        let columns = if keys_only { 4 } else { header.len() };
        let rows = page.entries.iter().map(row);
        if self.printed == 0 {
            self.output.table(&header[..columns], rows)
        } else {
            self.output.rows(rows)
        }
    }
}

pub(super) fn done(done: &Done, output: &mut Output) -> Result<Outcome, Failure> {
    output.scalar("existed", done.existed.to_string(), &json::object(done))?;
    Ok(Outcome::Ok)
}

pub(super) fn answer_fields(
    answer: &Answer,
    replica: &Replica,
) -> Vec<(&'static str, Option<String>)> {
    vec![
        ("state", Some(answer.state.as_str().to_owned())),
        ("age", Some(output::time(answer.age))),
        ("ttl", Some(output::ttl(answer.ttl))),
        ("version", Some(answer.version.to_string())),
        ("by", Some(served_by(replica))),
        ("type", answer.content_type.as_deref().map(safe)),
        ("upstream", answer.upstream.as_deref().map(safe)),
        ("failing", answer.last_error.as_ref().map(failing)),
        (
            "stored",
            (!answer.stored).then(|| "no: the value could not be saved".to_owned()),
        ),
    ]
}

fn inspection_fields(inspection: &Inspection) -> Vec<(&'static str, Option<String>)> {
    let shard = format!("{} (slot {})", inspection.shard, inspection.slot);
    let mut fields = vec![
        ("shard", Some(shard)),
        ("now", inspection.now.map(json::instant)),
    ];
    if let Some(entry) = &inspection.entry {
        let location = if entry.in_memory {
            "in memory"
        } else {
            "on disk"
        };
        let tags = (!entry.tags.is_empty()).then(|| safe(&entry.tags.join(", ")));
        let fetched_by = entry.fetched_by.map(|node| format!("node {node}"));
        fields.extend([
            ("origin", Some(entry.origin.clone())),
            (
                "size",
                Some(format!("{} bytes, {location}", entry.size_bytes)),
            ),
            ("changed", Some(entry.changed.to_string())),
            ("hash", Some(format!("{:016x}", entry.content_hash))),
            ("tags", tags),
            ("fetched", entry.fetched_at.map(json::instant)),
            ("fetched by", fetched_by),
            ("refresh", entry.refresh_at.map(json::instant)),
            ("fresh until", entry.fresh_until.map(json::instant)),
            ("stale until", entry.stale_until.map(json::instant)),
            ("expires", entry.expires_at.map(json::instant)),
            ("kept until", entry.kept_until.map(json::instant)),
            ("etag", entry.etag.as_deref().map(safe)),
        ]);
    }
    let (tombstone, policy) = (inspection.tombstone_revision, inspection.policy.as_ref());
    fields.push(("tombstone", tombstone.map(|revision| revision.to_string())));
    fields.push(("policy", policy.map(|policy| safe(&policy.pattern))));
    if let Some(forecast) = &inspection.forecast {
        fields.push(("read rate", Some(read_rate(forecast.reads_per_hour))));
        fields.push(("last read", forecast.last_read.map(json::instant)));
    }
    fields
}

fn read_rate(per_hour: u64) -> String {
    match per_hour {
        0 => "no recent reads".to_owned(),
        1..600 => format!("about {per_hour} an hour"),
        600..1_800 => format!("about {} a minute", per_hour / 60),
        // A follower reports at most one read of a key each second.
        _ => format!("at least {} a minute", per_hour / 60),
    }
}

fn served_by(replica: &Replica) -> String {
    let region = if replica.region.is_empty() {
        String::new()
    } else {
        format!(", {}", safe(&replica.region))
    };
    let lag = replica
        .lag
        .map_or_else(|| "unknown".to_owned(), output::time);
    let stale = if replica.stale {
        ", behind the requested position"
    } else {
        ""
    };
    format!(
        "node {} ({}{region}), revision {}, lag {lag}{stale}",
        replica.node_id,
        replica.role.as_str(),
        replica.revision
    )
}

/// Formats a failure's class and status, such as `STATUS 503`.
pub(super) fn failure_class(error: &LastError) -> String {
    match error.status {
        Some(status) => format!("{} {status}", error.class),
        None => error.class.clone(),
    }
}

fn failing(error: &LastError) -> String {
    let next = error.next_attempt.map_or_else(String::new, |at| {
        format!(", next attempt {}", json::instant(at))
    });
    let consecutive = match error.count {
        0 => String::new(),
        count => format!(", {count} in a row"),
    };
    format!("{}{consecutive}{next}", failure_class(error))
}

/// Returns the argument itself, or reads the value from stdin (`-`) or a file (`@FILE`).
pub(super) fn value(argument: OsString, literal: bool) -> Result<Vec<u8>, Failure> {
    let argument = argument.into_encoded_bytes();
    match argument.as_slice() {
        _ if literal => Ok(argument),
        b"-" => bounded(io::stdin().lock()).map_err(|why| Failure::input("stdin", why)),
        [b'@', ..] => {
            let path = String::from_utf8(argument[1..].to_vec())
                .map_err(|_| Failure::usage("value", "the file name is not valid UTF-8"))?;
            File::open(expand_home(Path::new(&path)))
                .and_then(bounded)
                .map_err(|why| Failure::input(path, why))
        }
        _ => Ok(argument),
    }
}

/// Reads at most one byte more than the largest value, which is enough for the client to reject it.
pub(super) fn bounded(source: impl Read) -> io::Result<Vec<u8>> {
    let mut value = Vec::new();
    source
        .take(VALUE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut value)?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_literal_or_read_from_a_file() {
        // Cargo runs tests in the package's directory.
        let manifest = "@Cargo.toml";
        assert!(
            value(manifest.into(), false)
                .unwrap()
                .starts_with(b"[package]")
        );
        assert_eq!(value(manifest.into(), true).unwrap(), manifest.as_bytes());
        assert_eq!(value("-".into(), true).unwrap(), b"-");
        assert_eq!(value("plain".into(), false).unwrap(), b"plain");
        assert!(matches!(
            value("@/no/such/file".into(), false),
            Err(Failure::Input { .. })
        ));
    }

    #[test]
    fn reading_a_value_is_bounded() {
        assert_eq!(bounded(io::repeat(7)).unwrap().len(), VALUE_BYTES_MAX + 1);
    }
}
