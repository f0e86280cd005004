//! Fuzzes the configuration. Paths in the input are replaced, so that no file is opened.

use std::{path::Path, sync::Arc};

use percent_encoding::percent_decode_str;

use crate::{
    error::{ConfigError, Place},
    layers::{self, Overrides},
    sections,
    tree::{Source, Tree, Value},
};

/// The value of the variable `SECRET`.
const SECRET: &str = "canary-5f1d8c0be3a7429c";
const MISSING_FILE: &str = "/nonexistent/holdfast-fuzz";

/// Loads a configuration file, or one variable per line if the input starts with `HOLDFAST__`.
/// Returns whether the configuration is valid.
pub fn config(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    if text.contains(SECRET) {
        return false;
    }
    let mut environment =
        layers::Environment::from([("SECRET".to_owned(), Some(SECRET.to_owned()))]);
    let tree = if text.starts_with("HOLDFAST__") {
        let variables = text.lines().filter_map(|line| line.split_once('='));
        environment
            .extend(variables.map(|(name, value)| (name.to_owned(), Some(value.to_owned()))));
        layers::stack(None, &environment, &Overrides::default())
    } else {
        let file: Arc<Path> = Arc::from(Path::new("holdfastd.yaml"));
        Tree::parse(&text, &Source::File(&file)).map_err(|problem| ConfigError {
            problems: vec![problem],
        })
    };
    let config = tree.and_then(|mut tree| {
        replace_paths(&mut tree, false);
        sections::read(tree, &environment, false)
    });
    assert!(!format!("{config:?}").contains(SECRET), "a secret is shown");
    match config {
        Ok(config) => {
            assert!(config.needs_restart_for(&config).is_empty());
            // The index of literal prefixes must find the policy that a linear search finds.
            for policy in config.policies.iter().take(16) {
                let key = policy.pattern.as_str().as_bytes();
                let mut policies = config.policies.iter();
                let first = policies.position(|policy| policy.pattern.matches(key));
                assert_eq!(config.policies.position(key), first);
            }
            true
        }
        Err(ConfigError { problems }) => {
            assert!(!problems.is_empty());
            let lines = 1 + text.matches(['\n', '\r']).count() as u64;
            for problem in problems {
                let is_past_end = matches!(problem.place, Place::Line(_, line) if line > lines + 1);
                assert!(!is_past_end && !problem.reason.is_empty(), "{problem}");
            }
            false
        }
    }
}

/// `has_paths` tells whether the tree is inside a section that names files.
fn replace_paths(tree: &mut Tree, has_paths: bool) {
    if let Value::Text(text) = &tree.value
        && names_certificate(text)
    {
        *tree = Tree::text(tree.place.clone(), MISSING_FILE);
    }
    // A variable's original text can stand in for its parsed value.
    tree.written.take_if(|text| names_certificate(text));
    match &mut tree.value {
        Value::List(items) => {
            for item in items {
                replace_paths(item, has_paths);
            }
        }
        Value::Map(entries) => {
            for (key, value) in entries {
                let name = key.name.to_ascii_lowercase();
                if has_paths && ["file", "ca", "cert", "key"].contains(&&*name) {
                    *value = Tree::text(value.place.clone(), MISSING_FILE);
                }
                replace_paths(value, has_paths || name == "secrets" || name == "tls");
            }
        }
        _ => {}
    }
}

/// Returns whether the text may be a PostgreSQL URL that names a certificate or key file.
fn names_certificate(text: &str) -> bool {
    let text = percent_decode_str(text).decode_utf8_lossy();
    ["sslrootcert", "sslcert", "sslkey"]
        .iter()
        .any(|option| text.contains(option))
}

#[cfg(test)]
mod tests {
    use holdfast_proto::fuzz::replay;

    #[test]
    fn seeds() {
        // Unoptimized, the YAML parser needs 45 KiB of stack for each level of nesting.
        let thread = std::thread::Builder::new().stack_size(8 << 20);
        let replaying = thread.spawn(|| replay("config", super::config)).unwrap();
        replaying.join().unwrap();
    }
}
