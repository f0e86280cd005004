//! Imports one JSON object per line, with the field names of `export jsonl`, `scan -o jsonl` and
//! `inspect`. A null or missing instant means never.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader},
    mem,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Args;
use encoding_rs_io::DecodeReaderBytesBuilder;
use futures::{StreamExt as _, stream};
use holdfast_proto::{database::Database, input::decode_text, limits::VALUE_BYTES_MAX};
use serde::{Deserialize, Deserializer, de::IgnoredAny};
use tokio::sync::mpsc;

use super::{
    Entry, Failure, ImportArguments, Row, SkipReason, Source, database, entry::Lifetimes, now,
};
use crate::cli::{paths, times::instant};

/// Fits the largest value, each byte of which may take six characters in JSON.
const LINE_BYTES_MAX: usize = 7 * VALUE_BYTES_MAX;
const LINES_AHEAD: usize = 8;
/// Fields of `scan` output that describe the read rather than the entry.
const IGNORED_FIELDS: [&str; 8] = [
    "age_ms",
    "last_error",
    "refresh_due",
    "refreshing",
    "state",
    "stored",
    "upstream",
    "version",
];

#[derive(Debug, Args)]
pub(in crate::cli) struct JsonlArguments {
    /// Input file, or `-` for stdin
    #[arg(default_value = "-", value_parser = paths::parser())]
    file: PathBuf,
    #[command(flatten)]
    pub(super) options: ImportArguments,
}

#[derive(Deserialize)]
struct Line {
    database: Option<i64>,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    content_type: Option<String>,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default, deserialize_with = "optional_instant")]
    fresh_until: Option<SystemTime>,
    #[serde(default, deserialize_with = "optional_instant")]
    stale_until: Option<SystemTime>,
    #[serde(default, deserialize_with = "optional_instant")]
    expires_at: Option<SystemTime>,
    /// The lifetimes in `scan` output, which count from the time of the import.
    ttl_ms: Option<i64>,
    expires_in_ms: Option<u64>,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

/// Splits its input at LF, CRLF and CR.
struct LineReader<R> {
    input: R,
    /// The last line ended with CR, so a following LF is part of that ending.
    follows_cr: bool,
}

pub(super) fn open(arguments: &JsonlArguments) -> Result<Source, Failure> {
    let path = arguments.file.clone();
    let unreadable = move |why| Failure::file(&path, why);
    let input: Box<dyn io::Read + Send> = if arguments.file.as_os_str() == "-" {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(&arguments.file).map_err(&unreadable)?)
    };
    let lines = stream::unfold(lines(input), |mut lines| async {
        let line = lines.recv().await?;
        Some((line, lines))
    });
    let numbered = lines.enumerate().filter_map(move |(index, line)| {
        let row = match line {
            Err(why) => Some(Err(unreadable(why))),
            Ok(line) if decode_text(&line).is_ok_and(|text| text.trim_ascii().is_empty()) => None,
            Ok(line) => Some(Ok(row(index + 1, &line))),
        };
        async { row }
    });
    Ok(Source {
        rows: numbered.boxed(),
        rows_total: None,
        time_zone: None,
    })
}

/// Reads lines on a detached thread, because stdin may block indefinitely.
fn lines(input: Box<dyn io::Read + Send>) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (send, lines) = mpsc::channel(LINES_AHEAD);
    std::thread::spawn(move || {
        // Invalid UTF-8 passes through, so that its line is refused instead of altered.
        let mut decoder = DecodeReaderBytesBuilder::new();
        let mut input = LineReader::new(BufReader::new(decoder.utf8_passthru(true).build(input)));
        while let Some(line) = input.next_line().transpose() {
            let is_broken = line.is_err();
            if send.blocking_send(line).is_err() || is_broken {
                return;
            }
        }
    });
    lines
}

impl<R: BufRead> LineReader<R> {
    fn new(input: R) -> Self {
        Self {
            input,
            follows_cr: false,
        }
    }

    /// Returns the next line without its ending. An oversized line is truncated to one byte over the limit.
    fn next_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        if mem::take(&mut self.follows_cr) && self.input.fill_buf()?.starts_with(b"\n") {
            self.input.consume(1);
        }
        let mut line = Vec::new();
        loop {
            let buffer = self.input.fill_buf()?;
            if buffer.is_empty() {
                return Ok((!line.is_empty()).then_some(line));
            }
            let end = buffer.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let length = end.unwrap_or(buffer.len());
            line.extend_from_slice(&buffer[..length.min(LINE_BYTES_MAX + 1 - line.len())]);
            if end.is_some() {
                self.follows_cr = buffer[length] == b'\r';
                self.input.consume(length + 1);
                return Ok(Some(line));
            }
            self.input.consume(length);
        }
    }
}

fn row(number: usize, line: &[u8]) -> Row {
    match entry(line) {
        Ok(entry) => Row::Entry(entry),
        Err(why) => Row::skipped(format!("line {number}"), SkipReason::Refused(why)),
    }
}

fn entry(line: &[u8]) -> Result<Entry, String> {
    if line.len() > LINE_BYTES_MAX {
        return Err(format!("the line is longer than {LINE_BYTES_MAX} bytes"));
    }
    // Concatenated files have a byte order mark at the start of any line.
    let text = decode_text(line).map_err(|_| "it is not UTF-8 text")?;
    let line: Line = serde_json::from_str(&text).map_err(|error| {
        let message = error.to_string();
        let (cause, _) = message.rsplit_once(" at line ").unwrap_or((&message, ""));
        format!("{cause}, at column {}", error.column())
    })?;
    let is_unknown = |name: &&String| !IGNORED_FIELDS.contains(&name.as_str());
    if let Some(name) = line.others.keys().find(is_unknown) {
        return Err(format!("unknown field `{name}`"));
    }
    let now = now();
    let fresh_until = line.ttl_ms.and_then(|ttl| {
        let ttl_ms = Duration::from_millis(ttl.unsigned_abs());
        if ttl < 0 {
            now.checked_sub(ttl_ms)
        } else {
            now.checked_add(ttl_ms)
        }
    });
    let expires_in = line.expires_in_ms.map(Duration::from_millis);
    let expires_at = expires_in.and_then(|left| now.checked_add(left));
    let is_relative = fresh_until.or(expires_at).is_some()
        && line
            .fresh_until
            .or(line.stale_until)
            .or(line.expires_at)
            .is_none();
    let lifetimes = Lifetimes::new(
        line.fresh_until.or(fresh_until),
        line.stale_until,
        line.expires_at.or(expires_at),
    );
    Ok(Entry {
        saved_at: None,
        database: line.database.map_or(Ok(Database::DEFAULT), database)?,
        key: bytes("key", line.key, line.key_base64)?,
        value: bytes("value", line.value, line.value_base64)?.into(),
        content_type: line.content_type.unwrap_or_default(),
        tags: line.tags,
        lifetimes: if is_relative {
            lifetimes.relative()
        } else {
            lifetimes
        },
    })
}

fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(base64)) => STANDARD
            .decode(base64)
            .map_err(|_| format!("{name}_base64 is not base64")),
        (None, None) => Err(format!("it has no {name}")),
        (Some(_), Some(_)) => Err(format!("it has both {name} and {name}_base64")),
    }
}

fn optional_instant<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SystemTime>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    let at = text.map(|text| instant(&text)).transpose();
    at.map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(line: &str) -> String {
        entry(line.as_bytes()).unwrap_err()
    }

    #[test]
    fn invalid_line_names_the_problem() {
        for (line, why) in [
            ("[]", "invalid type: sequence"),
            (r#"{"key":"k""#, "EOF while parsing"),
            (r#"{"key":"k"}"#, "it has no value"),
            (r#"{"value":"v"}"#, "it has no key"),
            (r#"{"database":16,"key":"k","value":"v"}"#, "no database 16"),
            (r#"{"key":"k","value":7}"#, "expected a string"),
            (
                r#"{"key":"k","value":"v","value_base64":""}"#,
                "it has both",
            ),
            (
                r#"{"key_base64":"%","value":"v"}"#,
                "key_base64 is not base64",
            ),
            (
                r#"{"key":"k","value":"v","expire_at":"x"}"#,
                "unknown field `expire_at`",
            ),
            (
                r#"{"key":"k","value":"v","expires_at":"soon"}"#,
                "2030-01-31",
            ),
        ] {
            let message = refused(line);
            assert!(message.contains(why), "{line}: {message}");
            assert!(!message.contains("at line"), "{message}");
        }
    }

    #[test]
    fn scan_output_has_relative_lifetimes() {
        let line = r#"{"key":"k","value_base64":"/w==","state":"STALE","version":7,"age_ms":9,"ttl_ms":-1000,"expires_in_ms":60000,"refresh_due":false,"refreshing":false,"stored":true,"upstream":null,"last_error":null,"content_type":null}"#;
        let entry = entry(line.as_bytes()).unwrap();
        assert_eq!(
            (&entry.key[..], &entry.value[..]),
            (&b"k"[..], &b"\xff"[..])
        );
        let left = entry
            .lifetimes
            .expiry()
            .unwrap()
            .duration_since(now())
            .unwrap();
        assert!((50..=60).contains(&left.as_secs()), "{left:?}");
    }

    #[test]
    fn oversized_line_does_not_affect_the_next() {
        let long = vec![b'x'; LINE_BYTES_MAX + 9];
        let text = [&long[..], b"\nnext"].concat();
        let mut input = LineReader::new(BufReader::new(&text[..]));
        let mut next = || input.next_line().unwrap();
        assert_eq!(next().unwrap().len(), LINE_BYTES_MAX + 1);
        assert_eq!(next().unwrap(), b"next");
        assert_eq!(next(), None);
    }

    #[test]
    fn each_line_ending_counts_once() {
        let mut input = LineReader::new(BufReader::with_capacity(1, &b"a\r\nb\rc\n\r\n\rd\r"[..]));
        let lines = std::iter::from_fn(|| input.next_line().unwrap());
        let expected = ["a", "b", "c", "", "", "d"].map(str::as_bytes);
        assert_eq!(Vec::from_iter(lines), expected);
    }
}
