//! The setting `cluster.max_feature_level`.

use holdfast_raft::MaxFeatureLevel;

use super::{refusals::refused, *};

#[test]
fn limit_is_reloadable_and_off_by_default() {
    let unlimited = load("");
    let held = load("cluster: {max_feature_level: 20}\n");
    assert_eq!(unlimited.max_feature_level, MaxFeatureLevel::Unlimited);
    assert_eq!(held.max_feature_level, MaxFeatureLevel::Level(20));
    assert!(held.needs_restart_for(&unlimited).is_empty());
}

#[test]
fn file_holds_the_level_until_it_says_none() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("level");
    let yaml = format!("cluster: {{max_feature_level: {{file: {path:?}}}}}\n");
    let missing = load(&yaml);
    assert_eq!(missing.max_feature_level, MaxFeatureLevel::Present);
    assert!(missing.files.contains(&path));
    for (text, limit) in [
        ("20", MaxFeatureLevel::Level(20)),
        ("\u{feff}20\r\n", MaxFeatureLevel::Level(20)),
        ("", MaxFeatureLevel::Present),
        ("none\n", MaxFeatureLevel::Unlimited),
    ] {
        std::fs::write(&path, text).unwrap();
        assert_eq!(load(&yaml).max_feature_level, limit, "{text:?}");
    }
    std::fs::write(&path, "0.1.2").unwrap();
    refused(&yaml, 1, "must be a feature level");
}

#[test]
fn impossible_limit_is_refused_with_its_cause() {
    for (settings, cause) in [
        ("max_feature_level: 0", "from 20 to"),
        ("max_feature_level: 0.1.2", "must be a feature level"),
        ("max_feature_level: [20]", "must be a feature level"),
        ("max_feature_level: {}", "needs `file`"),
        (
            "max_feature_level: 19",
            "this release needs feature level 20",
        ),
    ] {
        refused(&format!("cluster: {{{settings}}}\n"), 1, cause);
    }
}
