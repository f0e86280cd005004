//! Merges the configuration file, `HOLDFAST__SECTION__KEY` variables and flags into one tree.
//!
//! Later layers override earlier ones, in that order. The environment is passed in, never read from
//! the process.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::File,
    io::{self, Read},
    path::Path,
    sync::Arc,
};

use holdfast_proto::input::decode_text;

use crate::{
    error::{ConfigError, Place, Problem},
    tree::{Source, Tree, bare_ipv6},
};

/// The prefix of configuration variables. It must not match `HOLDFAST_PORT`, which Kubernetes sets
/// for a service named `holdfast`.
const PREFIX: &str = "HOLDFAST__";
/// The maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Environment variables. A name that is not UTF-8 is converted lossily, and such a value becomes
/// `None`.
pub(crate) type Environment = BTreeMap<String, Option<String>>;

/// Settings from the command line, which override all other layers.
#[derive(Debug, Clone, Default)]
pub struct Overrides {
    settings: Vec<Override>,
    is_development: bool,
}

#[derive(Debug, Clone)]
struct Override {
    flag: Arc<str>,
    /// Keys joined by dots.
    path: String,
    setting: Setting,
}

#[derive(Debug, Clone)]
enum Setting {
    Text(String),
    Yaml(String),
    Prepend(String),
}

impl Overrides {
    /// Sets `path`, such as `node.data_dir`, to a text exactly as it is. `flag` is what errors
    /// name.
    pub fn text(self, flag: &str, path: &str, text: impl Into<String>) -> Self {
        self.with(flag, path, Setting::Text(text.into()))
    }

    /// Sets `path` to a value written as YAML (or JSON, which is YAML).
    pub fn yaml(self, flag: &str, path: &str, yaml: impl Into<String>) -> Self {
        self.with(flag, path, Setting::Yaml(yaml.into()))
    }

    /// Puts the items of a list written as YAML before those of a top-level list, such as
    /// `policies`: they match first.
    pub fn prepend(self, flag: &str, list: &str, yaml: impl Into<String>) -> Self {
        self.with(flag, list, Setting::Prepend(yaml.into()))
    }

    /// Marks the configuration as that of `holdfastd dev`, whose data is expendable.
    pub fn for_development(mut self) -> Self {
        self.is_development = true;
        self
    }

    pub(crate) fn is_development(&self) -> bool {
        self.is_development
    }

    fn with(mut self, flag: &str, path: &str, setting: Setting) -> Self {
        self.settings.push(Override {
            flag: flag.into(),
            path: path.to_owned(),
            setting,
        });
        self
    }
}

pub(crate) fn stack(
    file: Option<&Path>,
    environment: &Environment,
    overrides: &Overrides,
) -> Result<Tree, ConfigError> {
    let mut tree = match file {
        Some(path) => parse_file(path)?,
        None => Tree::null(Place::Default("the configuration")),
    };
    let mut problems = Vec::new();
    for (name, text) in environment {
        if let Some(path) = name.strip_prefix(PREFIX) {
            let put = put_variable(&mut tree, name, path, text.as_deref());
            problems.extend(put.err());
        }
    }
    for flag in &overrides.settings {
        problems.extend(put_flag(&mut tree, flag).err());
    }
    if problems.is_empty() {
        Ok(tree)
    } else {
        Err(ConfigError { problems })
    }
}

fn parse_file(path: &Path) -> Result<Tree, ConfigError> {
    let path: Arc<Path> = path.into();
    let bytes = read_bounded(&path, FILE_BYTES_MAX, "1 MiB").map_err(|error| {
        ConfigError::at(
            Place::File(path.clone()),
            format!("cannot be read: {error}"),
        )
    })?;
    let text = decode_text(&bytes).map_err(|error| {
        ConfigError::at(Place::Line(path.clone(), error.line as u64), "is not UTF-8")
    })?;
    Tree::parse(&text, &Source::File(&path)).map_err(|problem| ConfigError {
        problems: vec![problem],
    })
}

/// Reads a file of at most `bytes_max` bytes. `limit` is how the error shows that size.
pub(crate) fn read_bounded(path: &Path, bytes_max: u64, limit: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = File::open(path)?;
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("the file is larger than {limit}")));
    }
    Ok(bytes)
}

/// Converts the variables that `Config::load` receives into a map.
pub(crate) fn environment(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Environment {
    variables
        .into_iter()
        .map(|(name, text)| (name.to_string_lossy().into_owned(), text.into_string().ok()))
        .collect()
}

fn put_variable(
    tree: &mut Tree,
    name: &str,
    path: &str,
    text: Option<&str>,
) -> Result<(), Problem> {
    let place = Place::Variable(name.into());
    let wrong = |reason: &str| Problem::new(place.clone(), reason);
    let path = path.to_ascii_lowercase();
    let mut path: Vec<String> = path.split("__").map(str::to_owned).collect();
    if path.iter().any(String::is_empty) {
        return Err(wrong(
            "does not name a configuration key; expected a name such as HOLDFAST__NODE__NAME",
        ));
    }
    let text = text.ok_or_else(|| wrong("is not UTF-8"))?;
    // A variable's name has no `-`, and servers drop headers whose name has `_`.
    if let [upstreams, _, _, headers, header] = &mut path[..]
        && upstreams == "upstreams"
        && headers == "headers"
    {
        *header = header.replace('_', "-");
    }
    // YAML would parse a leading IPv6 address as a list with trailing text.
    let value = if text.starts_with('[') && bare_ipv6(text).is_some_and(|at| text.starts_with(at)) {
        Tree::text(place, text)
    } else {
        let parsed = Tree::parse(text, &Source::Whole(place))?;
        Tree {
            written: Some(text.trim().to_owned()),
            ..parsed
        }
    };
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    tree.put(&path, value)
}

fn put_flag(tree: &mut Tree, flag: &Override) -> Result<(), Problem> {
    let (place, path) = (Place::Flag(flag.flag.clone()), &flag.path);
    let keys: Vec<&str> = path.split('.').collect();
    match &flag.setting {
        Setting::Text(text) => tree.put(&keys, Tree::text(place, text)),
        Setting::Yaml(yaml) => tree.put(&keys, Tree::parse(yaml, &Source::Whole(place))?),
        Setting::Prepend(yaml) => tree.prepend(path, Tree::parse(yaml, &Source::Whole(place))?),
    }
}
