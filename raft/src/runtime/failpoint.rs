//! Named points around the durable steps of storage, at which `tests/crash` cuts the power. They
//! exist only in this crate's unit tests.

/// Marks a crash point. A test in `tests/crash` must list and reach it.
macro_rules! failpoint {
    ($name:literal) => {
        #[cfg(test)]
        $crate::runtime::failpoint::mark($name);
    };
}

pub(crate) use failpoint;

/// The file that receives the marks, in a process whose system calls are being recorded.
#[cfg(test)]
pub(crate) static JOURNAL: std::sync::OnceLock<std::fs::File> = std::sync::OnceLock::new();

/// Writes `text` with one system call, which gives it a position among the process's disk writes.
#[cfg(test)]
pub(crate) fn mark(text: &str) {
    if let Some(mut journal) = JOURNAL.get() {
        std::io::Write::write_all(&mut journal, text.as_bytes()).expect("the journal is writable");
    }
}
