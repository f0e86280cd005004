//! Checks that the top-level modules of a crate depend on each other in one direction: downwards in
//! the table in its `lib.rs`. Test code and `compat` are exempt. Only `crate::` paths are followed.

use std::collections::BTreeSet;

use super::source::{Source, assert_none, is_word, sources};

/// Each crate's sources, and a number of dependencies between its modules below which the scan is broken.
const LAYERED: [(&str, usize); 3] = [("node/src/", 25), ("raft/src/", 25), ("raft/store/src/", 1)];
/// The modules of other crates that a `lib.rs` imports. Cargo keeps them below all of its own.
const IMPORTED: [&str; 4] = ["runtime", "state", "storage", "upstream"];

#[test]
fn modules_depend_only_on_lower_layers() {
    let sources = sources();
    for (src, edges_min) in LAYERED {
        let lib = Source::read(&format!("{src}lib.rs"));
        let rows = lib.text.lines().filter(|line| line.starts_with("//! | "));
        let layers: Vec<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();
        let depth = |module: &str| layers.iter().position(|layer| *layer == module);

        let mut modules = BTreeSet::new();
        let mut edges = BTreeSet::new();
        let mut violations = BTreeSet::new();
        for source in &sources {
            let Some(path) = source.path.strip_prefix(src) else {
                continue;
            };
            let from = first_word(path);
            if ["lib", "main", "compat"].contains(&from) || source.is_test() {
                continue;
            }
            modules.insert(from);
            let code: String = source
                .non_test_code()
                .map(|(_, line)| line + "\n")
                .collect();
            for to in crate_paths(&code) {
                if to == from || to == "compat" {
                    continue;
                }
                edges.insert((from, to.to_owned()));
                let is_imported = depth(to).is_none() && IMPORTED.contains(&to);
                // A re-export at the crate root has no depth, so it cannot hide a dependency.
                if !is_imported && depth(to) <= depth(from) {
                    violations.insert(format!("  {}: crate::{to}", source.path));
                }
            }
        }
        let listed: BTreeSet<&str> = layers.iter().copied().collect();
        assert_eq!(
            listed, modules,
            "the table in {src}lib.rs must list every module"
        );
        assert!(
            edges.len() >= edges_min,
            "too few edges in {src}: {edges:?}"
        );
        assert_none(
            "a path names no module below its own in the table in lib.rs",
            violations,
        );
    }
}

/// Returns the first segment of each `crate::` path, expanding `crate::{…}` groups.
fn crate_paths(code: &str) -> Vec<&str> {
    let mut segments = Vec::new();
    for (at, prefix) in code.match_indices("crate::") {
        let rest = &code[at + prefix.len()..];
        segments.push(first_word(rest));
        let mut nesting = 0;
        for (at, character) in rest.char_indices() {
            match character {
                '{' => nesting += 1,
                '}' => nesting -= 1,
                _ => {}
            }
            if nesting == 0 {
                break;
            }
            if nesting == 1 && matches!(character, '{' | ',') {
                segments.push(first_word(rest[at + 1..].trim_start()));
            }
        }
    }
    segments.retain(|segment| !segment.is_empty());
    segments
}

fn first_word(text: &str) -> &str {
    &text[..text.find(|next| !is_word(next)).unwrap_or(text.len())]
}

#[test]
fn crate_paths_expands_groups() {
    let code = "use crate::{\n    a::{x, y},\n    b,\n};\nfn f() { crate::c::g(d, e) }";
    assert_eq!(crate_paths(code), ["a", "b", "c"]);
}
