//! All commands of `cargo xtask` select the same features of a dependency, so that they compile it only once.

use std::collections::BTreeSet;

use crate::edges::packages;
use crate::root;
use crate::sources::assert_none;

/// Returns a line for each package that cargo would compile, with its features.
fn selected(options: &str) -> BTreeSet<String> {
    let mut tree = testbed::cargo();
    tree.args(["tree", "--locked", "--prefix", "none", "--format", "{p} {f}"]);
    let output = tree
        .args(options.split(' '))
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let lines = text.lines().map(|line| line.trim_end_matches(" (*)"));
    lines.map(str::to_owned).collect()
}

#[test]
fn the_programs_and_each_crate_get_the_features_of_the_whole_workspace() {
    let all = selected("--workspace");
    let others = |options: &str| {
        let own = selected(options);
        Vec::from_iter(
            own.difference(&all)
                .map(|line| format!("{options} selects {line}")),
        )
    };
    assert_none(&others("--workspace --edges no-dev"));
    for package in packages() {
        assert_none(&others(&format!("-p {} -p m2t-features", package.name)));
    }
    // Checks the comparison itself.
    assert!(!others("-p m2t-common").is_empty());
}
