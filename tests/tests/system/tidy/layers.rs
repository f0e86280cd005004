//! Checks that crates and modules depend on each other in one direction. Test code is exempt.

use std::collections::BTreeSet;

use super::{
    imports::{module_dependencies, paths_in},
    source::{Source, assert_none, crates, is_word, sources},
};

/// Each crate's sources, and a number of dependencies between its modules below which the scan is broken.
const LAYERED: [(&str, usize); 2] = [("raft/src/", 25), ("raft/store/src/", 1)];
/// The modules of other crates that a `lib.rs` imports. Cargo keeps them below all of its own.
const IMPORTED: [&str; 3] = ["runtime", "state", "storage"];

/// Siblings are compared at the top of a crate, and within each top-level module.
const DEPTH_MAX: usize = 2;
/// With fewer dependencies between the siblings in all crates, the scan is broken.
const SIBLING_DEPENDENCIES_MIN: usize = 700;

#[test]
fn crates_depend_only_on_those_below_them_in_the_map() {
    let map = Source::read("docs/dev/architecture.md");
    let rows = map.text.lines().filter(|line| line.starts_with("| [`"));
    let order: Vec<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();
    let members = server_crates();
    let listed = BTreeSet::from_iter(order.iter().map(|name| name.to_string()));
    assert_eq!(listed, members, "the map must list every crate");

    let mut violations = Vec::new();
    for (position, directory) in order.iter().enumerate() {
        let manifest = Source::read(&format!("{directory}/Cargo.toml"));
        for above in &order[..position] {
            let package = format!("holdfast-{}", above.rsplit('/').next().unwrap());
            violations.extend(manifest.find(|line| line.starts_with(&package)));
        }
    }
    assert_none("a crate depends on one above it", violations);
}

#[test]
fn sibling_modules_of_the_server_form_no_cycle() {
    let sources = sources();
    let mut edges = BTreeSet::new();
    for directory in server_crates() {
        for (from, to) in module_dependencies(&format!("{directory}/src/"), &sources) {
            let first_difference = from.iter().zip(&to).position(|(one, other)| one != other);
            if let Some(depth) = first_difference.filter(|depth| *depth < DEPTH_MAX) {
                let name = |path: &[String]| format!("{directory}::{}", path[..=depth].join("::"));
                edges.insert((name(&from), name(&to)));
            }
        }
    }
    assert!(edges.len() >= SIBLING_DEPENDENCIES_MIN, "{edges:?}");
    let cyclic = cyclic_edges(edges).into_iter();
    assert_none(
        "modules import each other; move what they share into a module below both",
        cyclic.map(|(from, to)| format!("  {from} -> {to}")),
    );
}

/// The top-level modules of these crates depend only on those below them in the table in `lib.rs`. `compat` is exempt.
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
            let module = path.trim_end_matches("/mod.rs").split('/').map(first_word);
            for path in paths_in(&code, &Vec::from_iter(module.map(str::to_owned))) {
                let to = path.first().map_or("", String::as_str);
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

/// Leaves out the tests, and the client, whose request builders and `Client` name each other.
fn server_crates() -> BTreeSet<String> {
    let mut members = BTreeSet::from_iter(crates());
    members.retain(|member| member != "client" && member != "tests");
    members
}

/// Returns the edges that lie on a cycle, or on a path between two cycles.
fn cyclic_edges<T: Ord + Clone>(mut edges: BTreeSet<(T, T)>) -> BTreeSet<(T, T)> {
    loop {
        let (starts, ends): (BTreeSet<T>, BTreeSet<T>) = edges.iter().cloned().unzip();
        let count = edges.len();
        edges.retain(|(from, to)| ends.contains(from) && starts.contains(to));
        if edges.len() == count {
            return edges;
        }
    }
}

fn first_word(text: &str) -> &str {
    &text[..text.find(|next| !is_word(next)).unwrap_or(text.len())]
}

#[test]
fn only_edges_of_a_cycle_are_reported() {
    let chain = BTreeSet::from([(1, 2), (2, 3), (3, 4), (4, 5)]);
    assert!(cyclic_edges(chain.clone()).is_empty());
    let looped = &chain | &BTreeSet::from([(4, 2)]);
    assert_eq!(
        cyclic_edges(looped),
        BTreeSet::from([(2, 3), (3, 4), (4, 2)])
    );
}
