//! Finds which modules of a crate each of its modules uses, outside test code.

use std::collections::{BTreeMap, BTreeSet};

use super::source::{Source, is_word};

/// The segments of a path, from the crate's root.
pub(super) type ItemPath = Vec<String>;

/// Returns each pair of a module and another module whose item it names. A name that a module only
/// imports or re-exports counts for the module that defines it.
pub(super) fn module_dependencies(src: &str, sources: &[Source]) -> BTreeSet<(ItemPath, ItemPath)> {
    let mut named: BTreeMap<ItemPath, Vec<ItemPath>> = BTreeMap::new();
    for source in sources {
        let Some(file) = source.path.strip_prefix(src).filter(|_| !source.is_test()) else {
            continue;
        };
        let segments = file.trim_end_matches(".rs").split('/');
        let segments = segments.filter(|segment| !["lib", "mod"].contains(segment));
        let module: ItemPath = segments.map(str::to_owned).collect();
        let lines = source.non_test_code().map(|(_, line)| line + "\n");
        let paths = paths_in(&lines.collect::<String>(), &module);
        named.insert(module, paths);
    }
    let mut dependencies = BTreeSet::new();
    for (module, paths) in &named {
        for path in paths {
            dependencies.insert((module.clone(), defining_module(path, &named)));
        }
    }
    dependencies
}

/// Returns the paths in a module's code that begin with `crate`, `super` or `self`, with groups expanded.
pub(super) fn paths_in(code: &str, module: &[String]) -> Vec<ItemPath> {
    let mut paths = Vec::new();
    for root in ["crate::", "super::", "self::"] {
        for (at, _) in code.match_indices(root) {
            let before = &code[..at];
            if !before.ends_with(|last| is_word(last) || last == ':') && !before.ends_with("(in ") {
                expand(&code[at..], module.to_vec(), &mut paths);
            }
        }
    }
    paths
}

/// Adds the paths of the `use` tree at the start of `text`, and returns the text after it.
fn expand<'a>(mut text: &'a str, mut path: ItemPath, paths: &mut Vec<ItemPath>) -> &'a str {
    loop {
        if let Some(mut group) = text.strip_prefix('{') {
            loop {
                group = group.trim_start_matches([',', ' ', '\n']);
                if let Some(rest) = group.strip_prefix('}') {
                    return rest;
                }
                let rest = expand(group, path.clone(), paths);
                // Skips an `as` or a `*`.
                group = &rest[rest.find([',', '}']).expect("a group ends")..];
            }
        }
        let (word, rest) = text.split_at(text.find(|next| !is_word(next)).unwrap_or(text.len()));
        match word {
            "crate" => path.clear(),
            "super" => _ = path.pop(),
            "self" | "" => {}
            name => path.push(name.to_owned()),
        }
        let Some(next) = rest.strip_prefix("::") else {
            paths.push(path);
            return rest;
        };
        text = next;
    }
}

fn defining_module(path: &[String], named: &BTreeMap<ItemPath, Vec<ItemPath>>) -> ItemPath {
    let is_module = |length: &usize| named.contains_key(&path[..*length]);
    let length = (0..=path.len()).rfind(is_module);
    let (module, rest) = path.split_at(length.expect("the crate's root is a module"));
    let is_origin =
        |other: &&ItemPath| other.last() == rest.first() && other[..] != path[..=module.len()];
    let origin = rest
        .first()
        .and_then(|_| named[module].iter().find(is_origin));
    origin.map_or_else(|| module.to_vec(), |origin| defining_module(origin, named))
}

#[test]
fn dependencies_follow_groups_and_reexports() {
    let source = |path: &str, text: &str| Source {
        path: format!("src/{path}"),
        text: text.to_owned(),
    };
    let sources = [
        source("lib.rs", "pub use self::c::Exported;"),
        source(
            "a/mod.rs",
            "use crate::{\n    Exported as _,\n    b::{self, *},\n};",
        ),
        source("a/x.rs", "fn f() { super::y::g(d, e) }"),
        source("a/y.rs", "#[cfg(test)]\nuse super::x;"),
        source("b.rs", ""),
        source("c.rs", "pub(in crate::a) struct Exported;"),
    ];
    let found = module_dependencies("src/", &sources).into_iter();
    let found = found.map(|(from, to)| format!("{}>{}", from.join("/"), to.join("/")));
    assert_eq!(Vec::from_iter(found), [">c", "a>b", "a>c", "a/x>a/y"]);
}
