//! A bounded buffer of the most recent log lines, for debug bundles.
//!
//! It holds only what was logged. Like the log, it is shared by all nodes in the process.

use std::{collections::VecDeque, io};

use parking_lot::Mutex;

const BYTES_MAX: usize = 1 << 20;
const ESCAPE: u8 = 0x1b;

static LINES: Mutex<Lines> = Mutex::new(Lines {
    lines: VecDeque::new(),
    bytes: 0,
});

/// Log lines, oldest first.
struct Lines {
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
}

/// A writer that buffers each write as one log line.
pub(crate) struct RecentLogWriter;

impl Lines {
    fn push(&mut self, line: &[u8]) {
        let line = &line[..line.len().min(BYTES_MAX)];
        self.bytes += line.len();
        self.lines.push_back(line.into());
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }

    /// Concatenates the lines without ANSI colour codes.
    fn plain(&self) -> Vec<u8> {
        let mut is_colour = false;
        let plain = self.lines.iter().flatten().filter(|byte| {
            let was_colour = is_colour;
            is_colour = match **byte {
                ESCAPE => true,
                b'm' => false,
                _ => is_colour,
            };
            !was_colour && !is_colour
        });
        plain.copied().collect()
    }
}

/// Returns the buffered log lines, oldest first.
pub fn recent() -> Vec<u8> {
    LINES.lock().plain()
}

impl io::Write for RecentLogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LINES.lock().push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_go_and_colours_are_left_out() {
        let mut lines = Lines {
            lines: VecDeque::new(),
            bytes: 0,
        };
        lines.push(b"first\n");
        lines.push(&vec![b'x'; BYTES_MAX - 24]);
        assert!(lines.plain().starts_with(b"first\nx"));
        lines.push(b"\x1b[2m2026\x1b[0m made it\n");
        let plain = lines.plain();
        assert!(!plain.starts_with(b"first") && plain.ends_with(b"x2026 made it\n"));
        assert!(lines.bytes <= BYTES_MAX);
        lines.push(&vec![b'y'; 2 * BYTES_MAX]);
        assert_eq!(lines.bytes, BYTES_MAX);
    }
}
