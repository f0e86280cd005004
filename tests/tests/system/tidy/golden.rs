//! Checks that a test reads every file in `tests/golden`.

use std::{fs, path::Path};

use super::source::{assert_none, root, sources};

#[test]
fn every_golden_file_is_compared() {
    let sources = sources();
    let mut files = Vec::new();
    collect(&root().join("tests/golden"), "", &mut files);
    assert!(files.len() > 40, "only {} files", files.len());
    files.retain(|file| {
        let named = format!("\"{file}\"");
        !sources.iter().any(|source| source.text.contains(&named))
    });
    assert_none("a golden file that nothing reads", files);
}

/// Collects the paths of all files, relative to `tests/golden`.
fn collect(dir: &Path, from: &str, files: &mut Vec<String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            collect(&entry.path(), &format!("{from}{name}/"), files);
        } else {
            files.push(format!("{from}{name}"));
        }
    }
}
