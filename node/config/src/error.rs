//! Configuration errors and their source locations.
//!
//! An error is prefixed with `file:line`, or with the name of the variable or flag. It never
//! contains a secret.

use std::{cell::RefCell, fmt, path::Path, sync::Arc};

/// The maximum number of problems shown. More than this suggests the wrong file.
const PROBLEMS_MAX: usize = 50;

/// Where a setting came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// The setting is unset; holds its full name.
    Default(&'static str),
    /// The file as a whole.
    File(Arc<Path>),
    /// The line is counted from 1.
    Line(Arc<Path>, u64),
    Variable(Arc<str>),
    Flag(Arc<str>),
}

/// One error in a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub place: Place,
    pub reason: String,
}

/// Why a configuration cannot be used: at least one problem, a line each.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", lines(.problems))]
pub struct ConfigError {
    pub problems: Vec<Problem>,
}

/// Collects problems, so that one run of `check-config` reports them all.
#[derive(Debug, Default)]
pub(crate) struct Problems {
    found: RefCell<Vec<Problem>>,
    /// Each has the words by which a more specific problem at its place is recognized.
    provisional: RefCell<Vec<(Problem, [String; 2])>>,
}

impl ConfigError {
    /// For a setting that loads but cannot be used, such as a directory that cannot be written.
    pub fn at(place: Place, reason: impl Into<String>) -> Self {
        let problems = vec![Problem::new(place, reason)];
        Self { problems }
    }
}

impl Problem {
    pub(crate) fn new(place: Place, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { place, reason }
    }
}

impl Problems {
    pub(crate) fn add(&self, place: &Place, reason: impl Into<String>) {
        let mut problems = self.found.borrow_mut();
        if problems.len() < PROBLEMS_MAX {
            problems.push(Problem::new(place.clone(), reason));
        }
    }

    /// Reports a problem only if no other one at its place names the same setting or value.
    pub(crate) fn add_provisional(&self, problem: Problem, setting: &str, value: &str) {
        let words = [setting, value].map(|word| format!("`{word}`"));
        self.provisional.borrow_mut().push((problem, words));
    }

    /// Returns the value, or reports the error as a problem of the setting `name`.
    pub(crate) fn check<T>(
        &self,
        place: &Place,
        name: &str,
        result: Result<T, impl fmt::Display>,
    ) -> Option<T> {
        let report = |reason| self.add(place, format!("`{name}`: {reason}"));
        result.map_err(report).ok()
    }

    pub(crate) fn finish(self) -> Result<(), ConfigError> {
        let mut problems = self.found.into_inner();
        let mut provisional = self.provisional.into_inner();
        provisional.retain(|(own, words)| {
            let mut others = problems.iter().filter(|other| other.place == own.place);
            !others.any(|other| {
                words
                    .iter()
                    .any(|word| other.reason.contains(word.as_str()))
            })
        });
        problems.extend(provisional.into_iter().map(|(problem, _)| problem));
        problems.truncate(PROBLEMS_MAX);
        if problems.is_empty() {
            return Ok(());
        }
        problems.sort_by_key(|problem| match problem.place {
            Place::Line(_, line) => line,
            _ => u64::MAX,
        });
        problems.dedup();
        Err(ConfigError { problems })
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default(name) => write!(f, "{name} (default)"),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Line(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) | Self::Flag(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.reason)
    }
}

fn lines(problems: &[Problem]) -> String {
    let lines: Vec<String> = problems.iter().map(Problem::to_string).collect();
    lines.join("\n")
}
