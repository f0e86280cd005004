//! Writes to stdout. Escapes stored data for terminals, and does not panic on a closed pipe.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, BufWriter, IsTerminal as _, Write},
    rc::Rc,
    time::Duration,
};

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

use crate::Ttl;

/// The maximum number of characters of a value in a table cell.
const CELL_CHARS: usize = 60;
/// The maximum number of bytes of a value in human-readable output. `--raw` prints all of them.
const DISPLAY_BYTES: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// Human-readable text
    Table,
    /// One JSON document
    Json,
    /// One JSON object per line
    Jsonl,
    /// Only the value, for scripts
    Raw,
}

pub(super) struct Output {
    pub(super) format: OutputFormat,
    terminal: bool,
    stdout: BufWriter<Box<dyn Write>>,
}

/// An in-memory output buffer that its clones share.
#[derive(Clone, Default)]
pub(super) struct CapturedOutput(Rc<RefCell<Vec<u8>>>);

impl CapturedOutput {
    pub(super) fn take(&self) -> Vec<u8> {
        self.0.take()
    }
}

impl Write for CapturedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output {
    pub(super) fn stdout(format: OutputFormat) -> Self {
        let stdout = io::stdout();
        Self {
            format,
            terminal: stdout.is_terminal(),
            stdout: BufWriter::new(Box::new(stdout)),
        }
    }

    /// Creates an output that writes to a buffer.
    pub(super) fn into_memory(format: OutputFormat) -> (Self, CapturedOutput) {
        let memory = CapturedOutput::default();
        let output = Self {
            format,
            terminal: false,
            stdout: BufWriter::new(Box::new(memory.clone())),
        };
        (output, memory)
    }

    pub(super) fn writer(&mut self) -> &mut dyn Write {
        &mut self.stdout
    }

    pub(super) fn is_terminal(&self) -> bool {
        self.terminal
    }

    pub(super) fn is_json(&self) -> bool {
        matches!(self.format, OutputFormat::Json | OutputFormat::Jsonl)
    }

    /// Prints a result with one value: as `object` in JSON, bare with `-o raw`, else as a field.
    pub(super) fn scalar(
        &mut self,
        name: &str,
        value: String,
        object: &impl Serialize,
    ) -> io::Result<()> {
        match self.format {
            OutputFormat::Json | OutputFormat::Jsonl => self.object(object),
            OutputFormat::Raw => self.line(&value),
            OutputFormat::Table => self.fields(&[(name, Some(value))]),
        }
    }

    /// Confirms a command that has no result: `{}` in JSON, or else `message` on stderr for people.
    pub(super) fn done(&mut self, message: &str) -> io::Result<()> {
        match self.format {
            OutputFormat::Json | OutputFormat::Jsonl => self.object(&serde_json::json!({})),
            OutputFormat::Raw => Ok(()),
            OutputFormat::Table => {
                // The command has succeeded, even if stderr is closed.
                let _ = writeln!(io::stderr(), "{}", safe(message));
                Ok(())
            }
        }
    }

    /// Prints an array in the field `name` with `-o json`, else one object per line.
    pub(super) fn objects(
        &mut self,
        name: &str,
        mut objects: impl Iterator<Item: Serialize>,
    ) -> io::Result<()> {
        match self.format {
            OutputFormat::Json => self.object(&BTreeMap::from([(name, Vec::from_iter(objects))])),
            _ => objects.try_for_each(|object| self.object(&object)),
        }
    }

    /// Prints one object: indented with `-o json`, otherwise on one line.
    pub(super) fn object(&mut self, object: &impl Serialize) -> io::Result<()> {
        match self.format {
            OutputFormat::Json => serde_json::to_writer_pretty(&mut self.stdout, object)?,
            _ => serde_json::to_writer(&mut self.stdout, object)?,
        }
        self.bytes(b"\n")
    }

    /// Prints one object without a newline.
    pub(super) fn object_inline(&mut self, object: &impl Serialize) -> io::Result<()> {
        Ok(serde_json::to_writer(&mut self.stdout, object)?)
    }

    pub(super) fn line(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.stdout, "{line}")
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stdout.write_all(bytes)
    }

    /// Prints the bytes unchanged. On a terminal, adds a newline before the shell's prompt.
    pub(super) fn raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes(bytes)?;
        if self.terminal {
            self.bytes(b"\n")
        } else {
            Ok(())
        }
    }

    /// Prints aligned `name  value` lines, and omits fields without a value.
    pub(super) fn fields(&mut self, fields: &[(&str, Option<String>)]) -> io::Result<()> {
        let present = fields
            .iter()
            .filter_map(|(name, value)| Some((name, value.as_ref()?)));
        let width = present
            .clone()
            .map(|(name, _)| name.len())
            .max()
            .unwrap_or(0);
        for (name, value) in present {
            writeln!(self.stdout, "{name:width$}  {value}")?;
        }
        Ok(())
    }

    pub(super) fn table(
        &mut self,
        header: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> io::Result<()> {
        let mut table = Table::new();
        table.set_header(header.to_vec()).add_rows(rows);
        self.aligned(table)
    }

    /// Prints more rows of a table whose header was already printed.
    pub(super) fn rows(&mut self, rows: impl IntoIterator<Item = Vec<String>>) -> io::Result<()> {
        let mut table = Table::new();
        table.add_rows(rows);
        self.aligned(table)
    }

    /// Prints a table whose last column is prose. Wraps it on a terminal; otherwise keeps each row
    /// on one line, for `grep`.
    pub(super) fn prose(
        &mut self,
        header: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> io::Result<()> {
        let mut table = Table::new();
        table.set_header(header.to_vec()).add_rows(rows);
        if self.terminal {
            let (width, _) = crossterm::terminal::size().unwrap_or((80, 24));
            table
                .set_content_arrangement(ContentArrangement::Dynamic)
                .set_width(width);
        }
        self.aligned(table)
    }

    fn aligned(&mut self, mut table: Table) -> io::Result<()> {
        table.load_style(presets::NOTHING);
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        for line in table.to_string().lines() {
            writeln!(self.stdout, "{}", line.trim_end())?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.stdout.flush()
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.flush()
    }
}

/// Escapes characters that could move the cursor, change colours or reorder text. Joiners and
/// variation selectors are kept only after a non-ASCII character, as in an emoji; elsewhere they
/// would be invisible.
pub(super) fn safe(text: &str) -> String {
    const JOINER: char = '\u{200d}';
    const VARIATIONS: std::ops::RangeInclusive<char> = '\u{fe00}'..='\u{fe0f}';
    let mut out = String::with_capacity(text.len());
    let mut previous = ' ';
    for c in text.chars() {
        let joins = c == JOINER || VARIATIONS.contains(&c);
        match c {
            '"' | '\'' | '\\' => out.push(c),
            c if joins && !previous.is_ascii() && previous != JOINER => out.push(c),
            c => out.extend(c.escape_debug()),
        }
        previous = c;
    }
    out
}

/// Formats bytes for display: as text if they are UTF-8, otherwise with ASCII escapes.
pub(super) fn display_bytes(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => safe(text),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}

/// Formats a value for display, and truncates a long one.
pub(super) fn display_value(value: &[u8]) -> String {
    if value.len() <= DISPLAY_BYTES {
        return display_bytes(value);
    }
    format!(
        "{}… ({} bytes; --raw prints all)",
        display_bytes(truncate(value, DISPLAY_BYTES)),
        value.len()
    )
}

/// Formats a value for a table cell.
pub(super) fn cell(value: &[u8]) -> String {
    let text = display_bytes(truncate(value, CELL_CHARS * 4));
    match text.char_indices().nth(CELL_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

pub(super) fn time(duration: Duration) -> String {
    // Milliseconds matter only in short durations.
    let rounded = if duration < Duration::from_secs(60) {
        duration
    } else {
        Duration::from_secs(duration.as_secs())
    };
    humantime::format_duration(rounded).to_string()
}

/// Formats a number of bytes, such as `1.5 GiB`.
pub(super) fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    match bytes.max(1).ilog2() / 10 {
        0 => format!("{bytes} B"),
        unit => {
            let scaled = bytes as f64 / (1_u64 << (10 * unit)) as f64;
            format!("{scaled:.1} {}", UNITS[unit as usize])
        }
    }
}

pub(super) fn ttl(ttl: Option<Ttl>) -> String {
    match ttl {
        None => "forever".to_owned(),
        Some(Ttl::Left(left)) => time(left),
        Some(Ttl::Past(past)) => format!("-{}", time(past)),
    }
}

/// Truncates a value to at most `bytes`, at a character boundary if it is UTF-8.
fn truncate(value: &[u8], bytes: usize) -> &[u8] {
    let cut = &value[..value.len().min(bytes)];
    match std::str::from_utf8(cut) {
        // The value is valid UTF-8 up to a character that the cut split.
        Err(error) if error.error_len().is_none() && cut.len() < value.len() => {
            &cut[..error.valid_up_to()]
        }
        _ => cut,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let text = display_bytes("red\x1b[31m\r\n\u{202e}\u{9b}é日\"".as_bytes());
        assert_eq!(text, "red\\u{1b}[31m\\r\\n\\u{202e}\\u{9b}é日\"");
        assert_eq!(display_bytes(b"\xff\x00\x1bA"), "\\xff\\x00\\x1bA");
    }

    #[test]
    fn emoji_sequences_are_kept() {
        let family = "\u{1f469}\u{200d}\u{1f467} \u{2764}\u{fe0f}";
        assert_eq!(safe(family), family);
        assert_eq!(safe("a\u{200d}b"), "a\\u{200d}b", "hidden in plain text");
    }

    #[test]
    fn raw_adds_a_newline_only_on_a_terminal() {
        let raw = |terminal| {
            let (mut output, written) = Output::into_memory(OutputFormat::Raw);
            output.terminal = terminal;
            output.raw(b"\xff\x1b").unwrap();
            output.finish().unwrap();
            written.take()
        };
        assert_eq!(raw(false), b"\xff\x1b");
        assert_eq!(raw(true), b"\xff\x1b\n");
    }

    #[test]
    fn table_is_aligned_and_escaped() {
        let (mut output, written) = Output::into_memory(OutputFormat::Table);
        output.terminal = true;
        output
            .table(
                &["KEY", "VALUE"],
                [
                    vec![display_bytes(b"a\n"), cell(b"1")],
                    vec![display_bytes(b"b"), cell(b"22")],
                ],
            )
            .unwrap();
        output.finish().unwrap();
        let text = String::from_utf8(written.take()).unwrap();
        assert_eq!(text, "KEY  VALUE\na\\n  1\nb    22\n");
    }

    #[test]
    fn long_value_is_truncated_at_a_character_boundary() {
        let long = "é".repeat(10_000);
        let text = display_value(long.as_bytes());
        assert!(
            text.ends_with("é… (20000 bytes; --raw prints all)"),
            "{}",
            &text[text.len() - 60..]
        );
        assert_eq!(cell(long.as_bytes()).chars().count(), CELL_CHARS + 1);
        assert_eq!(cell(b"short"), "short");
        assert!(cell(&[0xff; 500]).ends_with('…'));
    }

    #[test]
    fn durations_are_rounded_and_signed() {
        assert_eq!(time(Duration::from_millis(3_200)), "3s 200ms");
        assert_eq!(time(Duration::from_millis(3_600_500)), "1h");
        assert_eq!(ttl(Some(Ttl::Past(Duration::from_secs(3)))), "-3s");
        assert_eq!(ttl(None), "forever");
    }
}
