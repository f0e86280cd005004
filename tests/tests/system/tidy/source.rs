//! Reads and searches the workspace's files. Matches lines instead of parsing, which is enough for
//! code that rustfmt has formatted.

use std::{
    fmt::{self, Display},
    fs,
    path::{Path, PathBuf},
};

/// A scan that finds fewer Rust files has searched the wrong directory.
const SOURCES_MIN: usize = 100;

/// A text file. Its path is relative to the workspace root.
#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) path: String,
    pub(super) text: String,
}

/// A line or file that breaks a rule.
#[derive(Debug)]
pub(super) struct Violation {
    path: String,
    /// Starts at 1; 0 means the whole file.
    pub(super) line: usize,
    text: String,
}

impl Source {
    pub(super) fn read(path: &str) -> Self {
        let text =
            fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
        Self {
            path: path.to_owned(),
            text,
        }
    }

    pub(super) fn is_in(&self, prefixes: &[&str]) -> bool {
        prefixes.iter().any(|prefix| self.path.starts_with(prefix))
    }

    /// Returns whether this module or one of its ancestors is declared under `#[cfg(test)]`.
    pub(super) fn is_test(&self) -> bool {
        let mut path = Path::new(&self.path);
        while let (Some(dir), Some(stem)) = (path.parent(), path.file_stem()) {
            let parents = [
                dir.join("mod.rs"),
                dir.join("lib.rs"),
                dir.with_extension("rs"),
            ];
            let declaration = format!("#[cfg(test)]\nmod {};", stem.to_string_lossy());
            if parents.iter().any(|parent| {
                fs::read_to_string(root().join(parent))
                    .is_ok_and(|text| text.contains(&declaration))
            }) {
                return true;
            }
            path = dir;
        }
        false
    }

    pub(super) fn whole(&self) -> Violation {
        Violation {
            path: self.path.clone(),
            line: 0,
            text: String::new(),
        }
    }

    /// Searches all lines, including comments.
    pub(super) fn find(&self, is_wrong: impl Fn(&str) -> bool) -> Vec<Violation> {
        self.find_in(self.lines(), is_wrong)
    }

    /// Searches the lines that are neither comments nor test code.
    pub(super) fn find_outside_tests(&self, is_wrong: impl Fn(&str) -> bool) -> Vec<Violation> {
        self.find_in(self.non_test_code(), is_wrong)
    }

    /// Returns the numbered lines of code, without `#[cfg(test)]` items.
    pub(super) fn non_test_code(&self) -> impl Iterator<Item = (usize, String)> {
        let mut test_indent = None;
        self.code().filter(move |(_, line)| {
            let text = line.trim_start();
            let indent = Some(line.len() - text.len());
            if test_indent.is_none() {
                if !text.starts_with("#[cfg(test)]") && !text.starts_with("#[cfg(all(test,") {
                    return true;
                }
                test_indent = indent;
            } else if test_indent == indent && text.ends_with([';', '}', ',']) {
                test_indent = None;
            }
            false
        })
    }

    pub(super) fn find_in(
        &self,
        lines: impl IntoIterator<Item = (usize, String)>,
        is_wrong: impl Fn(&str) -> bool,
    ) -> Vec<Violation> {
        let wrong = lines.into_iter().filter(|(_, text)| is_wrong(text));
        wrong
            .map(|(line, text)| Violation {
                path: self.path.clone(),
                line,
                text: text.trim().to_owned(),
            })
            .collect()
    }

    /// Finds the lines of code that refer to the crate `name`.
    pub(super) fn uses_crate(&self, name: &str) -> Vec<Violation> {
        let (path, import) = (format!("{name}::"), format!("use {name};"));
        self.find_in(self.code(), |line| {
            line.match_indices(&path)
                .any(|(at, _)| !line[..at].ends_with(is_word))
                || line.contains(&import)
        })
    }

    /// Returns the types that `use name::…;` imports.
    pub(super) fn imports_of(&self, name: &str) -> Vec<String> {
        let uses = self.statements(|line| {
            line.starts_with(&format!("use {name}::"))
                || line.starts_with(&format!("pub use {name}::"))
        });
        let renamed = |item: &str| item.rsplit(" as ").next().unwrap_or(item).trim().to_owned();
        let items = uses.into_iter().flat_map(|(_, text)| {
            let path = text[text.find("::").map_or(0, |at| at + 2)..].replace("::", ",");
            path.split(['{', '}', ',', ';'])
                .map(renamed)
                .collect::<Vec<_>>()
        });
        items
            .filter(|item| item.starts_with(|first: char| first.is_uppercase()))
            .collect()
    }

    /// Returns the `pub` declarations, without their bodies.
    pub(super) fn public_signatures(&self) -> Vec<(usize, String)> {
        self.statements(|line| {
            line.trim_start().starts_with("pub ") && !line.trim_start().starts_with("pub use")
        })
    }

    /// Joins each line that `begins` accepts with those after it, up to a `;` or a body.
    fn statements(&self, begins: impl Fn(&str) -> bool) -> Vec<(usize, String)> {
        let code: Vec<(usize, String)> = self.code().collect();
        let starts = (0..code.len()).filter(|&at| begins(&code[at].1));
        let statements = starts.map(|start| {
            let is_import = code[start].1.contains("use ");
            let ends = |line: &str| {
                line.ends_with(';')
                    || !is_import
                        && (line.ends_with('{') || line.ends_with('}') || line.ends_with("},"))
            };
            let end = (start..code.len())
                .find(|&at| ends(code[at].1.trim_end()))
                .unwrap_or(code.len() - 1);
            (
                code[start].0,
                code[start..=end]
                    .iter()
                    .map(|(_, text)| text.as_str())
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        });
        statements.collect()
    }

    fn lines(&self) -> impl Iterator<Item = (usize, String)> {
        self.text
            .lines()
            .enumerate()
            .map(|(index, line)| (index + 1, line.to_owned()))
    }

    fn code(&self) -> impl Iterator<Item = (usize, String)> {
        self.lines()
            .filter(|(_, line)| !line.trim_start().starts_with("//"))
    }
}

impl Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "  {}", self.path),
            line => write!(f, "  {}:{line}: {}", self.path, self.text),
        }
    }
}

/// Returns the workspace root. Prefers the run-time variable, so that a binary built in another
/// checkout reads this one.
pub(super) fn root() -> PathBuf {
    let own = std::env::var("CARGO_MANIFEST_DIR")
        .unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    Path::new(&own)
        .parent()
        .expect("the tests are a member of the workspace")
        .to_owned()
}

/// Returns the directories of the workspace's members.
pub(super) fn crates() -> Vec<String> {
    let manifest = Source::read("Cargo.toml");
    let (_, members) = manifest.text.split_once("\nmembers = [").unwrap();
    let (members, _) = members.split_once(']').unwrap();
    let quoted = members.split('"').skip(1).step_by(2);
    quoted.map(str::to_owned).collect()
}

/// Returns all Rust files.
pub(super) fn sources() -> Vec<Source> {
    let sources: Vec<Source> = texts()
        .into_iter()
        .filter(|source| source.path.ends_with(".rs"))
        .collect();
    assert!(
        sources.len() > SOURCES_MIN,
        "only {} files in {}",
        sources.len(),
        root().display()
    );
    sources
}

/// Returns the text files of the root directory, the crates, `deploy`, `docs` and CI.
pub(super) fn texts() -> Vec<Source> {
    let crates = crates();
    let mut texts = Vec::new();
    for entry in fs::read_dir(root()).expect("the workspace can be read") {
        let path = entry.expect("the workspace can be read").path();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if path.is_file() && !["Cargo.lock", ".git"].contains(&name.as_str()) {
            texts.extend(text_of(&path));
        } else if crates.contains(&name)
            || ["deploy", "docs", ".cargo", ".ci", ".github"].contains(&name.as_str())
        {
            collect(&path, &mut texts);
        }
    }
    texts.sort_by(|a, b| a.path.cmp(&b.path));
    texts
}

/// Returns whether `line` contains `word` as a whole word.
pub(super) fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        !line[..at].ends_with(is_word) && !line[at + word.len()..].starts_with(is_word)
    })
}

/// Panics with `rule` and the list of violations, unless there are none.
pub(super) fn assert_none<T: Display>(rule: &str, found: impl IntoIterator<Item = T>) {
    let found: Vec<String> = found.into_iter().map(|found| found.to_string()).collect();
    assert!(found.is_empty(), "{rule}:\n{}", found.join("\n"));
}

pub(super) fn is_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

fn collect(dir: &Path, texts: &mut Vec<Source>) {
    for entry in fs::read_dir(dir).expect("a crate can be read") {
        let path = entry.expect("a crate can be read").path();
        if path.is_dir() && !is_generated(&path) {
            collect(&path, texts);
        } else {
            texts.extend(text_of(&path));
        }
    }
}

/// Returns whether a tool wrote the directory: a build, installed packages or a hidden cache.
fn is_generated(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with('.')
        || ["target", "node_modules"].contains(&&*name)
        || dir.join("pyvenv.cfg").exists()
}

/// Returns `None` unless the file is UTF-8 text.
fn text_of(path: &Path) -> Option<Source> {
    let text = fs::read_to_string(path).ok()?;
    Some(Source {
        path: path
            .strip_prefix(root())
            .ok()?
            .to_string_lossy()
            .into_owned(),
        text,
    })
}
