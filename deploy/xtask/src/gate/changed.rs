//! `cargo xtask test --changed`: the tests for the files that differ from a commit.
//!
//! A crate's tests run if it, or a crate that it depends on, has changed. Nearly every change reaches the tests of whole
//! programs too, and these take most of the gate's time. So only the nearest of them run.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;

use super::one_crate::Crate;
use super::selection::FEATURES;
use crate::WrongUsage;
use crate::lint::Linter;
use crate::workspace::{self, Workspace};

/// The crate with the tests of whole programs.
const END_TO_END: &str = "m2t-tests";
const EVERYTHING: &str = "all()";
/// The checks of the structure, and of the manual's generated pages.
const ALWAYS: &str = "binary(=dependencies) | test(/^reference::/)";
const OF_COMMANDS: &str =
    "binary(=cluster) | test(/^(automatic|calls|first_hour|names|refusals|snapshots|terminal|wrong)::/)";
const OF_CLUSTERS: &str =
    "binary(=cluster) | test(/^(regroup::a_(coordinator|group)|refusals::|stops::|chaos_with_fake)/)";
const OF_IMAGES: &str = "test(/^(buckets|first_hour::data|hostile|images|inputs|stored)::/)";
const OF_NETWORKS: &str = "test(/^(backbones|families|stored|warm_start)::/)";
const OF_PYTHON: &str = "test(/python|^peers::|^archives::|^documentation::/)";

/// The nearest tests of whole programs, by the beginning of a path. The first row that matches counts, and a path without a row
/// selects every test.
const NEAREST: &[(&str, &str)] = &[
    ("cli/", OF_COMMANDS),
    ("common/network/", OF_NETWORKS),
    ("common/coordinator-client/", OF_CLUSTERS),
    ("common/data/", OF_IMAGES),
    ("common/labels/", OF_IMAGES),
    ("common/pictures/", OF_IMAGES),
    ("common/weights/", OF_NETWORKS),
    ("common/", OF_COMMANDS),
    ("coordinator/src/page", "binary(=page)"),
    ("coordinator/", OF_CLUSTERS),
    ("proto/", OF_CLUSTERS),
    ("worker/torch/", "test(/^(gpu|regroup|stored)::/)"),
    ("worker/src/", OF_CLUSTERS),
    ("worker/", "test(/^(distill::mobilenet|gpu|regroup|stored)::/)"),
    (
        "python/m2t_backbone/",
        "test(/^python::(a_module|any_model|exporter)|^backbones::features/)",
    ),
    ("python/", OF_PYTHON),
    ("pyproject.toml", "test(wheel)"),
    ("deploy/requirements/", EVERYTHING),
    ("deploy/xtask/", "test(/^(ci_cache|cpu_time)::/)"),
    ("deploy/", "binary(=deploy)"),
    (".ci/", "test(/^ci_cache::/)"),
    (".github/", ALWAYS),
    ("ARCHITECTURE.md", ALWAYS),
    ("CHANGELOG.md", "test(each_release_has)"),
    ("README.md", "test(/^documentation::/)"),
    ("docs/", "test(/^(calls|documentation|names|snapshots)::/)"),
    ("tests/baselines/", "test(/^peers::/)"),
    ("tests/benches/", ALWAYS),
    ("tests/clients/", OF_PYTHON),
    ("tests/trials/", "test(/^trials::/)"),
];

/// C and C++ are compiled for their warnings only after a change to such a file, or to one of these paths.
const C_EXTENSIONS: [&str; 7] = ["c", "cc", "cpp", "cu", "cxx", "h", "hpp"];
const SETTINGS_OF_C: [&str; 4] = [".cargo/", ".config/", "deploy/requirements/", "deploy/xtask/"];

pub(super) struct Change {
    n_files: usize,
    affects_c: bool,
    /// The crates whose own tests all run.
    crates: BTreeSet<String>,
    /// nextest's filters for further tests.
    nearest: BTreeSet<String>,
}

impl Change {
    pub(super) fn since(workspace: &Workspace, commit: &str) -> Result<Self> {
        let files = changed_files(workspace, commit)?;
        if files.is_empty() {
            let cure = "to check earlier commits, name their base, as in --changed=origin/main";
            return Err(WrongUsage(format!("no file differs from {commit}; {cure}")).into());
        }
        Self::of(workspace, &files)
    }

    fn of(workspace: &Workspace, files: &BTreeSet<String>) -> Result<Self> {
        let members = Crate::all(workspace)?;
        let mut owners = BTreeSet::new();
        let mut nearest = BTreeSet::from([ALWAYS.to_owned()]);
        for file in files {
            owners.extend(Crate::owner(&members, &workspace.root.join(file)));
            nearest.extend(nearest_tests(&workspace.root, file));
        }

        let mut crates = BTreeSet::new();
        for owner in owners {
            crates.extend(owner.with_dependents(workspace)?);
        }
        crates.retain(|name| name != END_TO_END && !FEATURES.ends_with(&format!("-p{name}")));

        let n_files = files.len();
        Ok(Self {
            n_files,
            affects_c: files.iter().any(|file| affects_c(file)),
            crates,
            nearest,
        })
    }

    pub(super) fn filter(&self) -> String {
        let mut filters = Vec::from_iter(self.crates.iter().map(|name| format!("package(={name})")));
        filters.extend(self.nearest.iter().cloned());
        filters.join(" | ")
    }

    /// The compiler takes minutes for the headers of libtorch. The other linters are quick, or keep their results.
    pub(super) fn unaffected_linter(&self) -> Option<Linter> {
        (!self.affects_c).then_some(Linter::Cc)
    }

    pub(super) fn summary(&self) -> String {
        let mut text = format!("Changed files: {}. They selected:\n", self.n_files);
        for name in &self.crates {
            text += &format!("    all tests of {name}\n");
        }
        for filter in &self.nearest {
            text += &format!("    {filter}\n");
        }

        text += "Left to CI, and to `cargo xtask test --all`:\n";
        if !self.nearest.contains(EVERYTHING) {
            text += "    the other tests of whole programs in tests/, although the change may affect them\n";
            text += "    the tests of the crates that do not depend on the change\n";
        }
        if !self.affects_c {
            text += "    the warnings of C and C++, whose files have not changed\n";
        }
        text + "    the trainer's own tests on stand-in GPUs, and licences\n"
    }
}

/// Includes new and deleted files, and both names of a moved one.
fn changed_files(workspace: &Workspace, commit: &str) -> Result<BTreeSet<String>> {
    let mut merge_base = workspace.command("git", "merge-base --end-of-options HEAD");
    let Ok(base) = workspace::output(merge_base.arg(commit)) else {
        return Err(WrongUsage(format!(
            "git finds no commit {commit} here; give --changed a commit or a branch"
        ))
        .into());
    };

    let mut diff = workspace.command("git", "diff --name-only --no-renames -z");
    let mut names = workspace::output(diff.arg(base.trim()))?;
    names += &workspace::output(&mut workspace.command("git", "ls-files --others --exclude-standard -z"))?;
    Ok(names.split_terminator('\0').map(str::to_owned).collect())
}

fn affects_c(file: &str) -> bool {
    let (_, extension) = file.rsplit_once('.').unwrap_or_default();
    C_EXTENSIONS.contains(&extension) || SETTINGS_OF_C.iter().any(|start| file.starts_with(start))
}

fn nearest_tests(root: &Path, file: &str) -> Vec<String> {
    let parts = Vec::from_iter(file.trim_end_matches(".rs").split('/'));
    if let Some((_, filter)) = NEAREST.iter().find(|(start, _)| file.starts_with(start)) {
        // Tests are named after their topic, as `launch::` is after `cli/src/launch/hosts.rs`.
        let is_topic = |part: &&&str| root.join(format!("tests/commands/{part}.rs")).is_file();
        let topics = parts.iter().skip(1).filter(is_topic);
        let mut filters = Vec::from_iter(topics.map(|topic| format!("test(/^{topic}::/)")));
        filters.push((*filter).to_owned());
        return filters;
    }

    match parts[..] {
        ["tests", program, ..]
            if program != "features" && root.join(format!("tests/{program}/main.rs")).is_file() =>
        {
            vec![format!("binary(={program})")]
        }
        _ => vec![EVERYTHING.to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_a_crate_its_dependents_and_the_nearest_tests() {
        let workspace = Workspace::find().unwrap();
        for (file, crates, filter) in [
            ("cli/src/launch/deleted.rs", "m2t", "test(/^launch::/)"),
            (
                "coordinator/core/src/run.rs",
                "m2t-coordinator m2t-coordinator-core",
                OF_CLUSTERS,
            ),
            ("python/m2t/_run.py", "", OF_PYTHON),
            ("tests/page/main.rs", "", "binary(=page)"),
            ("tests/testbed/lib.rs", "", EVERYTHING),
            ("Cargo.lock", "", EVERYTHING),
        ] {
            let change = Change::of(&workspace, &BTreeSet::from([file.to_owned()])).unwrap();

            assert!(change.filter().contains(filter), "{file}");
            assert_eq!(
                change.summary().contains("may affect"),
                filter != EVERYTHING,
                "{file}"
            );
            assert_eq!(Vec::from_iter(change.crates).join(" "), crates, "{file}");
        }
        for (start, _) in NEAREST {
            assert!(workspace.root.join(start).exists(), "{start}");
        }
    }

    #[test]
    fn compiles_c_only_after_a_change_to_its_files_or_settings() {
        for file in [
            "worker/torch/cpp/shim.h",
            "tests/testbed/bad_disk.c",
            "deploy/requirements/torch.txt",
        ] {
            assert!(affects_c(file), "{file}");
        }
        for file in ["cli/src/lib.rs", "python/m2t/_run.py", "LICENSE"] {
            assert!(!affects_c(file), "{file}");
        }
    }

    #[test]
    fn finds_edited_moved_and_new_files() {
        let folder = tempfile::tempdir().unwrap();
        let mut workspace = Workspace::find().unwrap();
        workspace.root = folder.path().to_owned();
        let shell = |line| workspace::run(workspace.command("sh", "-ec").arg(line)).unwrap();
        let is_refused =
            |commit| Change::since(&workspace, commit).is_err_and(|error| error.is::<WrongUsage>());

        shell("git init -q; for name in a b c; do echo $name >$name; done; git add .");
        shell("git -c user.name=test -c user.email=test@example.com commit --no-gpg-sign -qm first");
        assert!(is_refused("HEAD") && is_refused("no-such-branch"));

        shell("echo more >>a; git mv b d; touch 'new ü'");
        let files = changed_files(&workspace, "HEAD").unwrap();
        assert_eq!(Vec::from_iter(files), ["a", "b", "d", "new ü"]);
    }
}
