//! Counts and reports the outcome of every item read. The `-o json` format is a stable interface.

use std::{collections::BTreeMap, io};

use indicatif::HumanCount;
use serde::Serialize;

use super::SkipReason;
use crate::cli::output::{Output, OutputFormat, safe};

#[derive(Debug, Default, Serialize)]
pub(super) struct ImportReport {
    pub(super) read: u64,
    /// With `dry_run`, the entries that would be written.
    pub(super) written: u64,
    /// Entries that the cluster already had.
    pub(super) unchanged: u64,
    skipped: BTreeMap<String, u64>,
    /// Imported keys that verification did not find.
    pub(super) missing: u64,
    dry_run: bool,
    /// The time zone assumed for timestamps without one.
    time_zone: Option<String>,
    /// Whether an entry of the source could not be imported.
    #[serde(skip)]
    has_losses: bool,
}

impl ImportReport {
    pub(super) fn new(dry_run: bool, time_zone: Option<String>) -> Self {
        Self {
            dry_run,
            time_zone,
            ..Self::default()
        }
    }

    pub(super) fn skip(&mut self, why: &SkipReason) {
        *self.skipped.entry(why.name().to_owned()).or_default() += 1;
        self.has_losses |= why.is_loss();
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.has_losses && self.missing == 0
    }

    /// `1,234 read, 1,230 written, 4 skipped (3 expired, 1 list)`
    pub(super) fn summary(&self) -> String {
        let written = if self.dry_run {
            "to be written"
        } else {
            "written"
        };
        let mut text = format!(
            "{} read, {} {written}",
            HumanCount(self.read),
            HumanCount(self.written)
        );
        if self.unchanged > 0 {
            text += &format!(", {} unchanged", HumanCount(self.unchanged));
        }
        let skipped: u64 = self.skipped.values().sum();
        if skipped > 0 {
            let reasons = self.skipped.iter();
            let reasons: Vec<String> = reasons
                .map(|(name, count)| format!("{} {}", HumanCount(*count), safe(name)))
                .collect();
            text += &format!(", {} skipped ({})", HumanCount(skipped), reasons.join(", "));
        }
        text
    }

    pub(super) fn print(&self, output: &mut Output) -> io::Result<()> {
        match output.format {
            OutputFormat::Json | OutputFormat::Jsonl => return output.object(self),
            OutputFormat::Raw => return output.line(&self.written.to_string()),
            OutputFormat::Table => output.line(&self.summary())?,
        }
        if let Some(zone) = &self.time_zone {
            output.line(&format!("times without a zone were read as {}", safe(zone)))?;
        }
        match (self.dry_run, self.missing) {
            (true, _) => output.line("nothing was changed"),
            (false, 0) => match self.written + self.unchanged {
                0 => output.line("no keys were imported"),
                1 => output.line("verified 1 imported key"),
                keys => output.line(&format!("verified {} imported keys", HumanCount(keys))),
            },
            (false, missing) => output.line(&format!(
                "{} imported keys are missing: run the import again",
                HumanCount(missing)
            )),
        }
    }
}
