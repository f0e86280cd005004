//! Reads typed settings from one section of the configuration tree.
//!
//! Every key is either accepted, or rejected as unsupported or unknown. Parsing continues after an
//! error, so that all errors are reported together.

use std::{fmt::Display, ops::RangeInclusive, time::Duration};

use holdfast_policy::Window;

use crate::{
    error::{Place, Problem, Problems},
    quantity::{bare_size, bare_time, parse_duration, parse_size},
    tree::{Key, Tree, Value},
};

pub(crate) const YEAR: Duration = Duration::from_secs(31_557_600);

/// The maximum of `cluster.expect`, far above any sensible number of voters.
pub(crate) const EXPECT_MAX: u64 = 64;

/// A larger size is probably a wrong unit.
pub(crate) const SIZE_MAX: u64 = 1 << 50;

/// The longest that a read may be configured to wait.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(300);
const NAME_BYTES_MAX: usize = 128;

/// The keys that a section may have.
#[derive(Debug)]
pub(crate) struct SectionKeys {
    pub(crate) built: &'static [&'static str],
    /// Reserved keys, rejected as not supported yet.
    pub(crate) not_built: &'static [&'static str],
}

/// A value and its source location.
#[derive(Debug, Clone)]
pub(crate) struct Located<T> {
    pub(crate) value: T,
    pub(crate) place: Place,
}

/// A section that is being parsed.
pub(crate) struct Fields<'p> {
    /// Its full name, empty for the whole configuration.
    pub(crate) name: String,
    pub(crate) place: Place,
    /// Whether it is a mapping or empty. If not, the error is already reported.
    pub(crate) is_section: bool,
    entries: Vec<(Key, Tree)>,
    pub(crate) problems: &'p Problems,
}

impl SectionKeys {
    /// Lists the keys of a section that has no reserved ones.
    pub(crate) const fn new(built: &'static [&'static str]) -> Self {
        Self {
            built,
            not_built: &[],
        }
    }
}

impl<T> Located<T> {
    pub(crate) fn new(value: T, place: Place) -> Self {
        Self { value, place }
    }

    pub(crate) fn is_default(&self) -> bool {
        matches!(self.place, Place::Default(_))
    }
}

impl<'p> Fields<'p> {
    /// Reports the keys that `keys` does not have.
    pub(crate) fn open(
        name: impl Into<String>,
        tree: Tree,
        keys: &SectionKeys,
        problems: &'p Problems,
    ) -> Self {
        let mut fields = Self::new(name.into(), tree, keys.built, problems);
        fields.entries.retain(|(key, _)| {
            let known = keys.built.contains(&key.name.as_str());
            if !known {
                problems.add(&key.place, refusal(&key.name, &fields.name, keys));
            }
            known
        });
        fields
    }

    /// A section whose keys are names of the user's choice.
    pub(crate) fn open_any(name: impl Into<String>, tree: Tree, problems: &'p Problems) -> Self {
        Self::new(name.into(), tree, &[], problems)
    }

    fn new(name: String, tree: Tree, known: &[&str], problems: &'p Problems) -> Self {
        let is_section = matches!(tree.value, Value::Map(_) | Value::Null);
        let entries = match tree.value {
            Value::Map(entries) => entries,
            Value::Null => Vec::new(),
            other => {
                let section = if name.is_empty() {
                    "the configuration".to_owned()
                } else {
                    format!("`{name}`")
                };
                let form = match known.first() {
                    Some(key) => format!(": write it like `{{{key}: …}}`"),
                    None => String::new(),
                };
                let reason = format!("{section} must be a mapping, not {}{form}", kind(&other));
                problems.add(&tree.place, reason);
                Vec::new()
            }
        };
        Self {
            name,
            place: tree.place,
            is_section,
            entries,
            problems,
        }
    }

    /// Returns the key's full name, for errors.
    pub(crate) fn full(&self, key: &str) -> String {
        if self.name.is_empty() {
            key.to_owned()
        } else {
            format!("{}.{key}", self.name)
        }
    }

    /// Reports a problem as the key's full name followed by `predicate`.
    pub(crate) fn report(&self, place: &Place, key: &str, predicate: &str) {
        let reason = format!("`{}` {predicate}", self.full(key));
        self.problems.add(place, reason);
    }

    /// Returns whether the key is set, even to an invalid value.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.entries
            .iter()
            .any(|(own, tree)| own.name == key && !matches!(tree.value, Value::Null))
    }

    /// Returns the key's location if it has no value.
    pub(crate) fn place_if_empty(&self, key: &str) -> Option<Place> {
        let (own, tree) = self.entry(key)?;
        matches!(tree.value, Value::Null).then(|| own.place.clone())
    }

    /// Returns a string without consuming it.
    pub(crate) fn peek_text(&self, key: &str) -> Option<&str> {
        self.entry(key)?.1.as_text()
    }

    /// Consumes the key if its value is the word `off`, and returns whether it was.
    pub(crate) fn take_off(&mut self, key: &str) -> bool {
        self.switch(key) == Some(false) && self.take(key).is_some()
    }

    /// Parses `on` or `off`, which some YAML dialects treat as booleans.
    pub(crate) fn switch(&self, key: &str) -> Option<bool> {
        match &self.entry(key)?.1.value {
            Value::Bool(on) => Some(*on),
            Value::Text(text) if text == "on" => Some(true),
            Value::Text(text) if text == "off" => Some(false),
            _ => None,
        }
    }

    /// Returns the key's location, or the section's if the key is absent.
    pub(crate) fn place_of(&self, key: &str) -> Place {
        let place = self.entry(key).map(|(own, _)| &own.place);
        place.unwrap_or(&self.place).clone()
    }

    pub(crate) fn take(&mut self, key: &str) -> Option<Tree> {
        let at = self.entries.iter().position(|(own, _)| own.name == key)?;
        Some(self.entries.swap_remove(at).1).filter(|tree| !matches!(tree.value, Value::Null))
    }

    /// Returns the entries that were not consumed.
    pub(crate) fn rest(self) -> impl Iterator<Item = (Key, Tree)> {
        self.entries.into_iter()
    }

    pub(crate) fn section(&mut self, key: &str, keys: &SectionKeys) -> Fields<'p> {
        let tree = self
            .take(key)
            .unwrap_or_else(|| Tree::null(self.place.clone()));
        Fields::open(self.full(key), tree, keys, self.problems)
    }

    pub(crate) fn text(&mut self, key: &str) -> Option<Located<String>> {
        let tree = self.take(key)?;
        text(tree, &self.full(key), self.problems)
    }

    /// Reads a string and converts it with `parse`.
    pub(crate) fn parsed<T, E: Display>(
        &mut self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<Located<T>> {
        let Located { value, place } = self.text(key)?;
        let value = self
            .problems
            .check(&place, &self.full(key), parse(&value))?;
        Some(Located { value, place })
    }

    pub(crate) fn duration(
        &mut self,
        key: &str,
        range: RangeInclusive<Duration>,
    ) -> Option<Duration> {
        let parse = |text: &str| {
            let duration = parse_duration(text)?;
            if range.contains(&duration) {
                return Ok(duration);
            }
            let [low, high] = [*range.start(), *range.end()].map(humantime::format_duration);
            Err(format!("must be from {low} to {high}"))
        };
        self.quantity(key, bare_time, parse)
    }

    /// Reads a duration with its location, for settings that are checked against others.
    pub(crate) fn duration_or(
        &mut self,
        key: &'static str,
        range: RangeInclusive<Duration>,
        default: Duration,
    ) -> Located<Duration> {
        let place = self.value_place(key);
        match self.duration(key, range) {
            Some(value) => Located { value, place },
            None => Located::new(default, Place::Default(key)),
        }
    }

    /// Returns the value's location, or the section's if the key is absent.
    pub(crate) fn value_place(&self, key: &str) -> Place {
        let place = self.entry(key).map(|(_, tree)| &tree.place);
        place.unwrap_or(&self.place).clone()
    }

    pub(crate) fn window(&mut self, key: &str) -> Option<Window> {
        let parse = |text: &str| {
            if text == "forever" {
                Ok(Window::Forever)
            } else {
                parse_duration(text).map(Window::For)
            }
        };
        self.quantity(key, bare_time, parse)
    }

    pub(crate) fn size(&mut self, key: &str, range: RangeInclusive<u64>) -> Option<u64> {
        let parse = |text: &str| {
            let size = parse_size(text)?;
            if range.contains(&size) {
                return Ok(size);
            }
            let (low, high) = (range.start(), range.end());
            Err(format!("must be from {low} to {high} bytes"))
        };
        self.quantity(key, bare_size, parse)
    }

    pub(crate) fn integer(
        &mut self,
        key: &str,
        range: RangeInclusive<u64>,
    ) -> Option<Located<u64>> {
        let tree = self.take(key)?;
        self.whole(tree, key, &range)
    }

    /// Reads a whole number from 1 to `max`.
    pub(crate) fn count<T: TryFrom<u64>>(&mut self, key: &str, max: u64) -> Option<T> {
        T::try_from(self.integer(key, 1..=max)?.value).ok()
    }

    /// Empty if absent.
    pub(crate) fn integers(&mut self, key: &str, range: RangeInclusive<u64>) -> Vec<Located<u64>> {
        let name = format!("{key}[]");
        self.list(key)
            .into_iter()
            .filter_map(|item| self.whole(item, &name, &range))
            .collect()
    }

    pub(crate) fn number(&mut self, key: &str, range: RangeInclusive<f64>) -> Option<f64> {
        let tree = self.take(key)?;
        let found = match tree.value {
            Value::Integer(integer) => Some(integer as f64),
            Value::Float(float) => Some(float),
            _ => None,
        };
        let found = found.filter(|number| range.contains(number));
        if found.is_none() {
            let wanted = format!("a number from {} to {}", range.start(), range.end());
            self.wrong(&tree, key, &wanted);
        }
        found
    }

    pub(crate) fn boolean(&mut self, key: &str) -> Option<bool> {
        let tree = self.take(key)?;
        if let Value::Bool(found) = tree.value {
            return Some(found);
        }
        self.wrong(&tree, key, "true or false");
        None
    }

    /// Reads one of a fixed set of words.
    pub(crate) fn choice<T: Copy>(&mut self, key: &str, choices: &[(&str, T)]) -> Option<T> {
        Some(self.located_choice(key, choices)?.value)
    }

    pub(crate) fn located_choice<T: Copy>(
        &mut self,
        key: &str,
        choices: &[(&str, T)],
    ) -> Option<Located<T>> {
        let words = || {
            let words = choices.iter().map(|(word, _)| format!("`{word}`"));
            words.collect::<Vec<_>>().join(" or ")
        };
        if matches!(self.entry(key)?.1.value, Value::List(_) | Value::Map(_)) {
            let tree = self.take(key)?;
            self.wrong(&tree, key, &words());
            return None;
        }
        self.parsed(key, |text| {
            let found = choices.iter().find(|(word, _)| *word == text);
            let found = found.map(|(_, choice)| *choice);
            found.ok_or_else(|| format!("`{text}` is not valid; expected {}", words()))
        })
    }

    /// Returns whether the key is present and has no items.
    pub(crate) fn is_empty_list(&self, key: &str) -> bool {
        self.entries.iter().any(|(own, tree)| {
            own.name == key && matches!(&tree.value, Value::List(items) if items.is_empty())
        })
    }

    /// Empty if absent.
    pub(crate) fn list(&mut self, key: &str) -> Vec<Tree> {
        let Some(tree) = self.take(key) else {
            return Vec::new();
        };
        match tree.value {
            Value::List(items) => items,
            // As variables are usually written: `a,b`.
            Value::Text(text) if matches!(tree.place, Place::Variable(_)) => text
                .split(',')
                .map(|item| Tree::text(tree.place.clone(), item.trim()))
                .collect(),
            _ => {
                self.wrong(&tree, key, "a list");
                Vec::new()
            }
        }
    }

    pub(crate) fn texts(&mut self, key: &str) -> Vec<Located<String>> {
        let name = format!("{}[]", self.full(key));
        self.list(key)
            .into_iter()
            .filter_map(|item| text(item, &name, self.problems))
            .collect()
    }

    fn entry(&self, key: &str) -> Option<&(Key, Tree)> {
        self.entries.iter().find(|(own, _)| own.name == key)
    }

    /// Reads a duration or a size. A bare number is reported as lacking its unit.
    fn quantity<T>(
        &mut self,
        key: &str,
        bare: fn(&str) -> String,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        let tree = self.take(key)?;
        let parsed = match &tree.value {
            Value::Text(text) => parse(text),
            Value::Integer(integer) => Err(bare(&integer.to_string())),
            Value::Float(float) => Err(bare(&float.to_string())),
            other => Err(format!(
                "expected a number with a unit, not {}",
                kind(other)
            )),
        };
        self.problems.check(&tree.place, &self.full(key), parsed)
    }

    fn whole(&self, tree: Tree, key: &str, range: &RangeInclusive<u64>) -> Option<Located<u64>> {
        let found = match tree.value {
            Value::Integer(integer) => u64::try_from(integer)
                .ok()
                .filter(|integer| range.contains(integer)),
            _ => None,
        };
        if found.is_none() {
            let wanted = format!("a whole number from {} to {}", range.start(), range.end());
            self.wrong(&tree, key, &wanted);
        }
        found.map(|value| Located::new(value, tree.place))
    }

    fn wrong(&self, tree: &Tree, key: &str, wanted: &str) {
        let found = match &tree.value {
            Value::Integer(integer) => integer.to_string(),
            Value::Float(float) => float.to_string(),
            other => kind(other).to_owned(),
        };
        self.report(&tree.place, key, &format!("must be {wanted}, not {found}"));
    }
}

/// Checks the name of a node, secret or upstream, which appears in URLs, metrics and variables.
pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() {
        Err("the name is empty".to_owned())
    } else if name.len() > NAME_BYTES_MAX {
        Err(format!("the name is longer than {NAME_BYTES_MAX} bytes"))
    } else if name.bytes().all(is_allowed) {
        Ok(())
    } else {
        Err(format!(
            "`{name}` is not a valid name: use only letters, digits, `-`, `_` and `.`"
        ))
    }
}

/// Reads a string. A number or a boolean is an error, but is returned as text: if quotes would not
/// make it valid, the caller's error about it says more.
pub(crate) fn text(tree: Tree, name: &str, problems: &Problems) -> Option<Located<String>> {
    let found = kind(&tree.value);
    let reason = || format!("`{name}` must be a string, not {found}");
    let unquoted = match tree.value {
        Value::Text(value) => return Some(Located::new(value, tree.place)),
        Value::Integer(integer) => integer.to_string(),
        Value::Float(float) => format!("{float:?}"),
        Value::Bool(boolean) => boolean.to_string(),
        Value::Null | Value::List(_) | Value::Map(_) => {
            problems.add(&tree.place, reason());
            return None;
        }
    };
    // YAML gave the variable another type, but this setting wants its original string.
    if let Some(written) = tree.written {
        return Some(Located::new(written, tree.place));
    }
    let problem = Problem::new(tree.place.clone(), reason() + ": put it in quotes");
    problems.add_provisional(problem, name.trim_end_matches("[]"), &unquoted);
    Some(Located::new(unquoted, tree.place))
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "nothing",
        Value::Bool(_) => "true or false",
        Value::Integer(_) | Value::Float(_) => "a number",
        Value::Text(_) => "a string",
        Value::List(_) => "a list",
        Value::Map(_) => "a mapping",
    }
}

fn refusal(key: &str, section: &str, keys: &SectionKeys) -> String {
    let within = if section.is_empty() {
        String::new()
    } else {
        format!(" in `{section}`")
    };
    if keys.not_built.contains(&key) {
        return format!("`{key}`{within} is not supported yet; remove it");
    }
    if key.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
        return format!(
            "unknown key `{key}`{within}: replace its no-break or other special space with an ordinary one"
        );
    }
    match closest(key, keys.built.iter().copied()) {
        Some(known) => format!("unknown key `{key}`{within}: did you mean `{known}`?"),
        None => format!("unknown key `{key}`{within}"),
    }
}

/// Returns the known name of which `name` is probably a misspelling.
pub(crate) fn closest<'k>(name: &str, known: impl Iterator<Item = &'k str>) -> Option<&'k str> {
    // Bounds the cost for a huge name, which is not close to any known one.
    let prefix = name.chars().take(64).collect::<String>().to_lowercase();
    let distance = |known: &str| strsim::osa_distance(&prefix, &known.to_lowercase());
    let (distance, known) = known.map(|known| (distance(known), known)).min()?;
    (distance <= 1 + known.len() / 4).then_some(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_close_misspellings_get_a_suggestion() {
        let keys = SectionKeys {
            built: &["ttl", "ttl_jitter", "soft_timeout"],
            not_built: &["keep"],
        };
        assert_eq!(
            refusal("tll", "policy", &keys),
            "unknown key `tll` in `policy`: did you mean `ttl`?"
        );
        assert_eq!(
            refusal("soft_timeuot", "", &keys),
            "unknown key `soft_timeuot`: did you mean `soft_timeout`?"
        );
        assert_eq!(refusal("colour", "", &keys), "unknown key `colour`");
        assert!(refusal("ttl\u{a0}", "", &keys).contains("no-break"));
        assert_eq!(
            refusal("keep", "policy", &keys),
            "`keep` in `policy` is not supported yet; remove it"
        );
    }
}
