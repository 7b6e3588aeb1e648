//! The programs that users get differ from the tested ones only in being optimised further.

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
fn dist_has_every_setting_of_release_but_its_lower_optimisation() {
    let dist = table("profile.dist");
    for setting in table("profile.release") {
        assert!(dist.contains(&setting), "[profile.dist] lacks {setting}");
    }
    let mut of_packages = table("profile.release.package");
    of_packages.retain(|setting| !setting.contains(".opt-level"));
    assert_eq!(table("profile.dist.package"), of_packages);
}
