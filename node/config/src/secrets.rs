//! Parses the `secrets` section: credentials for upstreams and clients.
//!
//! A secret's value goes only into `Secrets`. Errors show neither the value nor text that was
//! written in place of its source.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use holdfast_proto::input::{decode_text, expand_home};
use holdfast_upstream::secret::{Secret, Secrets};

use crate::{
    error::{Place, Problems},
    fields::{Fields, SectionKeys, check_name},
    layers::{Environment, read_bounded},
    tree::{Key, Tree, Value},
};

pub(crate) const SECRET: SectionKeys = SectionKeys::new(&["file", "env"]);
const SECRET_BYTES_MAX: u64 = 64 << 10;

/// The secrets, and the names of unreadable ones, so that each error is reported once.
#[derive(Default)]
pub(crate) struct DeclaredSecrets {
    pub(crate) known: Secrets,
    names: BTreeSet<String>,
    pub(crate) files: Vec<PathBuf>,
}

impl DeclaredSecrets {
    /// Returns whether the secret is declared, even if it cannot be read.
    pub(crate) fn is_declared(&self, name: &str) -> bool {
        self.names.contains(name)
    }
}

pub(crate) fn secrets(
    tree: Option<Tree>,
    environment: &Environment,
    problems: &Problems,
) -> DeclaredSecrets {
    let mut secrets = DeclaredSecrets::default();
    let Some(tree) = tree else { return secrets };
    for (Key { name, place }, tree) in Fields::open_any("secrets", tree, problems).rest() {
        secrets.names.insert(name.clone());
        if let Err(reason) = check_name(&name) {
            problems.add(&place, reason);
            continue;
        }
        match &tree.value {
            Value::Map(_) => {}
            Value::Null => {
                problems.add(
                    &place,
                    format!(
                        "secret `{name}` has no source: write `{{file: path}}` or `{{env: NAME}}`"
                    ),
                );
                continue;
            }
            _ => {
                let reason = format!(
                    "secret `{name}` is inline: keep it out of the configuration with `{{file: path}}` or `{{env: NAME}}`"
                );
                problems.add(&tree.place, reason);
                continue;
            }
        }
        let files = &mut secrets.files;
        if let Some(secret) = secret(&name, tree, environment, files, problems) {
            secrets.known.insert(name, secret);
        }
    }
    secrets
}

fn secret(
    name: &str,
    tree: Tree,
    environment: &Environment,
    files: &mut Vec<PathBuf>,
    problems: &Problems,
) -> Option<Secret> {
    let mut fields = Fields::open(format!("secrets.{name}"), tree, &SECRET, problems);
    let (had_file, had_env) = (fields.has("file"), fields.has("env"));
    let (file, env) = (fields.text("file"), fields.text("env"));
    if had_file == had_env {
        let which = if had_file {
            "both `file` and `env`"
        } else {
            "neither `file` nor `env`"
        };
        problems.add(
            &fields.place,
            format!("secret `{name}` has {which}: set exactly one of them"),
        );
        return None;
    }
    let (read, place) = match (file, env) {
        (Some(file), _) => {
            let path = expand_home(Path::new(&file.value));
            let read = read_file(&path);
            files.push(path);
            (read, file.place)
        }
        (_, Some(env)) => (
            match environment.get(&env.value) {
                Some(Some(text)) => Ok(text.clone()),
                Some(None) => Err(format!("variable `{}` is not UTF-8", env.value)),
                None => Err(format!("variable `{}` is not set", env.value)),
            },
            env.place,
        ),
        _ => return None,
    };
    let read = read.and_then(|text| match text.trim_end_matches(['\r', '\n']) {
        "" => Err("it is empty".to_owned()),
        // Most secrets are sent in a header.
        text if text.chars().any(|c| c.is_ascii_control() && c != '\t') => Err(
            "it contains a line break or another control character, which is not allowed in a header".to_owned(),
        ),
        text if had_file => Ok(Secret::from_line(text)),
        text => Ok(Secret::new(text)),
    });
    read.map_err(|reason| problems.add(&place, format!("secret `{name}` cannot be read: {reason}")))
        .ok()
}

/// Returns a file's text without blank lines around it.
fn read_file(path: &Path) -> Result<String, String> {
    let in_file = |reason: String| format!("`{}`: {reason}", path.display());
    let bytes = read_bounded(path, SECRET_BYTES_MAX, "64 KiB")
        .map_err(|error| in_file(error.to_string()))?;
    let text = decode_text(&bytes).map_err(|error| in_file(error.to_string()))?;
    let trimmed = text.trim_ascii();
    let mut lines = text.split(['\r', '\n', '\x0C']);
    // Several lines, or none, stay as they are for the caller to refuse.
    let line = lines.find(|line| !trimmed.is_empty() && line.trim_ascii() == trimmed);
    Ok(line.unwrap_or(trimmed).to_owned())
}

/// Reports the secrets that the setting `key` names and `secrets` does not declare.
pub(super) fn check_secrets<'t>(
    fields: &Fields<'_>,
    key: &str,
    place: &Place,
    named: impl Iterator<Item = &'t str>,
    secrets: &DeclaredSecrets,
) {
    let name = fields.full(key);
    for unknown in named.filter(|secret| !secrets.is_declared(secret)) {
        let reason = format!("`{name}`: secret `{unknown}` is not declared in `secrets`");
        fields.problems.add(place, reason);
    }
}
