//! Named points around the durable steps of storage, at which `raft/src/tests/crash` cuts the power.
//! Only those tests set the journal, so a failpoint costs the server one atomic load.

use std::{fs::File, io::Write as _, sync::OnceLock};

/// Marks a crash point. A crash test must list and reach it.
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {
        $crate::failpoint::mark($name)
    };
}

/// The file that receives the marks, in a process whose system calls are being recorded.
pub static JOURNAL: OnceLock<File> = OnceLock::new();

/// Writes `text` with one system call, which gives it a position among the process's disk writes.
#[inline]
pub fn mark(text: &str) {
    if let Some(mut journal) = JOURNAL.get() {
        let written = journal.write_all(text.as_bytes());
        written.expect("the journal is writable");
    }
}
