//! A YAML tree in which every key and value has a source location.
//!
//! A later layer replaces the whole value at its path. The tree is deliberately not printable,
//! because it may hold an inline secret.

use std::{fmt, net::Ipv6Addr, path::Path, sync::Arc};

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{MessageFormatter, Spanned, UserMessageFormatter};

use crate::error::{Place, Problem};

/// A value and its source location.
#[derive(Clone)]
pub(crate) struct Tree {
    pub(crate) place: Place,
    pub(crate) value: Value,
    /// A variable's original text, before YAML converted it.
    pub(crate) written: Option<String>,
}

#[derive(Clone)]
pub(crate) enum Value {
    /// Treated as an absent key.
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    List(Vec<Tree>),
    Map(Vec<(Key, Tree)>),
}

#[derive(Clone)]
pub(crate) struct Key {
    pub(crate) name: String,
    pub(crate) place: Place,
}

/// Where a piece of text came from.
pub(crate) enum Source<'a> {
    File(&'a Arc<Path>),
    /// All values in it share one location.
    Whole(Place),
}

impl Tree {
    pub(crate) fn parse(text: &str, source: &Source<'_>) -> Result<Self, Problem> {
        let options = serde_saphyr::options! {
            strict_booleans: true, // `no` is a country
            with_snippet: false,   // a snippet may show an inline secret
        };
        match serde_saphyr::from_str_with_options::<Spanned<SpannedValue>>(text, options) {
            Ok(parsed) => Ok(source.locate(parsed)),
            Err(error) => {
                let line = error.location().map_or(1, |location| line_of(&location));
                // The parser may find out a line later.
                let read = text.lines().enumerate().take(line as usize + 1);
                let typos = read.filter_map(|(index, text)| Some((index as u64 + 1, typo(text)?)));
                let (line, reason) = typos.last().unwrap_or_else(|| (line, reason(&error)));
                Err(Problem::new(source.place(line), reason))
            }
        }
    }

    fn new(place: Place, value: Value) -> Self {
        Self {
            place,
            value,
            written: None,
        }
    }

    pub(crate) fn null(place: Place) -> Self {
        Self::new(place, Value::Null)
    }

    pub(crate) fn text(place: Place, text: &str) -> Self {
        Self::new(place, Value::Text(text.to_owned()))
    }

    /// Returns the value of a key in a mapping, unless it is absent or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        let Value::Map(entries) = &self.value else {
            return None;
        };
        let (_, child) = entries.iter().find(|(key, _)| key.name == name)?;
        (!matches!(child.value, Value::Null)).then_some(child)
    }

    pub(crate) fn as_text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Puts `tree` at `path`, in the place of what is there. A list on the way is an error: its
    /// items have no names.
    pub(crate) fn put(&mut self, path: &[&str], tree: Self) -> Result<(), Problem> {
        let Some((name, rest)) = path.split_first() else {
            *self = tree;
            return Ok(());
        };
        if let Value::List(_) = self.value {
            let reason = format!(
                "cannot set `{name}` inside a list: set the whole list, such as `[{{…}}, {{…}}]`"
            );
            return Err(Problem::new(tree.place, reason));
        }
        if !matches!(self.value, Value::Map(_)) {
            *self = Self::new(tree.place.clone(), Value::Map(Vec::new()));
        }
        let Value::Map(entries) = &mut self.value else {
            return Ok(());
        };
        let at = position(entries, name).unwrap_or_else(|| {
            let key = Key {
                name: (*name).to_owned(),
                place: tree.place.clone(),
            };
            entries.push((key, Self::null(tree.place.clone())));
            entries.len() - 1
        });
        if rest.is_empty() {
            entries[at].0.place = tree.place.clone();
        }
        entries[at].1.put(rest, tree)
    }

    /// Puts the items of `list` before those of the list at the top-level key `name`.
    pub(crate) fn prepend(&mut self, name: &str, mut list: Self) -> Result<(), Problem> {
        if let Value::Map(entries) = &mut self.value
            && let Some((_, earlier)) = entries.iter_mut().find(|(key, _)| key.name == name)
            && let (Value::List(items), Value::List(first)) = (&mut earlier.value, &mut list.value)
        {
            first.append(items);
            *items = std::mem::take(first);
            return Ok(());
        }
        self.put(&[name], list)
    }
}

/// Finds a key, preferring an exact match. Case is ignored because variable names lose it.
fn position(entries: &[(Key, Tree)], name: &str) -> Option<usize> {
    let exact = entries.iter().position(|(key, _)| key.name == name);
    exact.or_else(|| {
        entries
            .iter()
            .position(|(key, _)| key.name.eq_ignore_ascii_case(name))
    })
}

impl Source<'_> {
    pub(crate) fn place(&self, line: u64) -> Place {
        match self {
            Self::File(path) => Place::Line(Arc::clone(path), line),
            Self::Whole(place) => place.clone(),
        }
    }

    /// Converts a deserialized value, giving it and its children their locations.
    fn locate(&self, parsed: Spanned<SpannedValue>) -> Tree {
        let entry = |(key, tree): (Spanned<String>, Spanned<SpannedValue>)| {
            let (place, name) = (self.place(line_of(&key.referenced)), key.value);
            (Key { name, place }, self.locate(tree))
        };
        let place = self.place(line_of(&parsed.referenced));
        let value = match parsed.value {
            SpannedValue::Scalar(value) => value,
            SpannedValue::List(items) => {
                Value::List(items.into_iter().map(|item| self.locate(item)).collect())
            }
            SpannedValue::Map(entries) => Value::Map(entries.into_iter().map(entry).collect()),
        };
        Tree::new(place, value)
    }
}

/// The first line is 1, also of what has no place at all, such as an empty file.
fn line_of(location: &serde_saphyr::Location) -> u64 {
    location.line().max(1)
}

fn reason(error: &serde_saphyr::Error) -> String {
    match error.without_snippet() {
        serde_saphyr::Error::DuplicateMappingKey { key: Some(key), .. } => {
            format!("duplicate key `{key}`")
        }
        serde_saphyr::Error::DuplicateMappingKey { key: None, .. } => "duplicate key".to_owned(),
        error => {
            let message = UserMessageFormatter.format_message(error).into_owned();
            format!("not valid YAML: {message}")
        }
    }
}

/// Describes a mistake in a line for which the parser's own message does not name the cause.
fn typo(line: &str) -> Option<String> {
    if let Some(address) = bare_ipv6(line) {
        return Some(format!(
            "YAML reads `{address}` as a list: put it in quotes, as `\"{address}\"`"
        ));
    }
    let space = u32::from(foreign_space(line)?);
    Some(format!(
        "YAML reads U+{space:04X}, a no-break or other special space, as text: replace it with an ordinary space"
    ))
}

/// Returns a space that is not ASCII where YAML needs a separator: in the indentation, or after `:`, `-` or `,`.
fn foreign_space(line: &str) -> Option<char> {
    let syntax = line.split(['#', '"', '\'']).next()?;
    syntax.char_indices().find_map(|(index, character)| {
        let is_foreign = character.is_whitespace() && !character.is_ascii();
        let is_separator = || {
            let before = syntax[..index].trim_ascii_end();
            before.is_empty() || before.ends_with([':', '-', ','])
        };
        (is_foreign && is_separator()).then_some(character)
    })
}

/// An IPv6 address and its port in a line, in no quotes: `[::1]:7400`.
pub(crate) fn bare_ipv6(line: &str) -> Option<&str> {
    line.match_indices('[').find_map(|(start, _)| {
        // Stopping at the next bracket of either kind keeps the search linear.
        let end = start + 1 + line[start + 1..].find(['[', ']'])?;
        line[end..].strip_prefix("]:")?;
        line[start + 1..end].parse::<Ipv6Addr>().ok()?;
        let port = line[end + 2..]
            .bytes()
            .take_while(u8::is_ascii_digit)
            .count();
        let is_quoted = line[..start].ends_with(['"', '\'']);
        (port > 0 && !is_quoted).then(|| &line[start..end + 2 + port])
    })
}

/// A deserialized value whose children have line numbers.
enum SpannedValue {
    Scalar(Value),
    List(Vec<Spanned<Self>>),
    Map(Vec<(Spanned<String>, Spanned<Self>)>),
}

impl<'de> Deserialize<'de> for SpannedValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SpannedValueVisitor)
    }
}

struct SpannedValueVisitor;

impl<'de> Visitor<'de> for SpannedValueVisitor {
    type Value = SpannedValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<SpannedValue, E> {
        Ok(SpannedValue::Scalar(Value::Null))
    }

    fn visit_none<E>(self) -> Result<SpannedValue, E> {
        Ok(SpannedValue::Scalar(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<SpannedValue, E> {
        Ok(SpannedValue::Scalar(Value::Bool(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<SpannedValue, E> {
        Ok(SpannedValue::Scalar(Value::Integer(value.into())))
    }

    fn visit_u64<E>(self, value: u64) -> Result<SpannedValue, E> {
        Ok(SpannedValue::Scalar(Value::Integer(value.into())))
    }

    fn visit_i128<E>(self, value: i128) -> Result<SpannedValue, E> {
        Ok(SpannedValue::Scalar(Value::Integer(value)))
    }

    fn visit_f64<E>(self, value: f64) -> Result<SpannedValue, E> {
        Ok(SpannedValue::Scalar(Value::Float(value)))
    }

    fn visit_str<E>(self, value: &str) -> Result<SpannedValue, E> {
        Ok(SpannedValue::Scalar(Value::Text(value.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<SpannedValue, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(SpannedValue::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<SpannedValue, A::Error> {
        let mut map = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            map.push(entry);
        }
        Ok(SpannedValue::Map(map))
    }
}
