//! The programs that users get are built as the tested ones are.

use crate::root;

/// Returns the lines `KEY = VALUE` of a table in the workspace's manifest.
fn table(name: &str) -> Vec<String> {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let (_, rest) = manifest.split_once(&format!("\n[{name}]\n")).unwrap();
    let lines = rest.lines().take_while(|line| !line.starts_with('['));
    let settings = lines.filter(|line| line.contains(" = ") && !line.starts_with('#'));
    settings.map(str::to_owned).collect()
}

#[test]
fn dist_has_the_settings_of_release_and_no_others() {
    assert_eq!(table("profile.dist"), ["inherits = \"release\""]);
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    assert!(!manifest.contains("[profile.dist."));
}
