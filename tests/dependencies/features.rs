//! All commands of `cargo xtask` select the same features of a dependency, so that they compile it only once.

use std::collections::BTreeSet;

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

/// Returns what each set of cargo's `options` selects that the whole workspace does not.
fn deviations(options: &[String]) -> Vec<String> {
    let all = selected("--workspace");
    let mut found = Vec::new();
    for options in options {
        let own = selected(options);
        found.extend(
            own.difference(&all)
                .map(|line| format!("{options} selects {line}")),
        );
    }
    found
}

fn with_features(package: &str) -> String {
    format!("-p {package} -p m2t-features")
}

#[test]
fn the_programs_and_single_crates_get_the_features_of_the_whole_workspace() {
    let mut options = Vec::from(["m2t", "m2t-common", "m2t-trainer"].map(with_features));
    options.push("--workspace --edges no-dev".to_owned());
    assert_none(&deviations(&options));
    // Checks the comparison itself.
    assert!(!deviations(&["-p m2t-common".to_owned()]).is_empty());
}

mod soak {
    use super::{assert_none, deviations, with_features};

    #[test]
    fn each_crate_gets_the_features_of_the_whole_workspace() {
        let packages = crate::edges::packages();
        let options = Vec::from_iter(packages.iter().map(|package| with_features(&package.name)));
        assert_none(&deviations(&options));
    }
}
