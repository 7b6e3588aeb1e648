//! `cargo xtask test CRATE [FILTER]`: the arguments with which cargo builds and tests one crate.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::selection::FEATURES;
use crate::WrongUsage;
use crate::workspace::{self, Workspace};

pub(super) struct Crate {
    name: String,
    folder: PathBuf,
}

impl Crate {
    pub(super) fn find(workspace: &Workspace, typed: &str) -> Result<Self> {
        let mut tree = workspace.cargo("tree --workspace --prefix none --color never --depth 0");
        let members = Self::parse(&workspace::output(&mut tree)?);
        Ok(Self::among(members, &workspace.root, typed)?)
    }

    /// Reads a line `NAME VERSION (FOLDER)` for each crate.
    fn parse(lines: &str) -> Vec<Self> {
        let mut members = Vec::new();
        for (name, rest) in lines.lines().filter_map(|line| line.split_once(' ')) {
            let (_, folder) = rest.split_once("(/").unwrap_or_default();
            members.push(Self {
                name: name.to_owned(),
                folder: Path::new("/").join(folder.strip_suffix(')').unwrap_or(folder)),
            });
        }
        members
    }

    fn among(members: Vec<Self>, root: &Path, typed: &str) -> Result<Self, WrongUsage> {
        let mut names = Vec::new();
        for Self { name, folder } in members {
            if name == typed || name.strip_prefix("m2t-") == Some(typed) || folder == root.join(typed) {
                return Ok(Self { name, folder });
            }
            names.push(name);
        }

        Err(WrongUsage(format!(
            "{typed} is no crate of this workspace; name one of {}",
            names.join(", ")
        )))
    }

    /// Whether its tests start programs of other crates, which cargo does not build for them.
    pub(super) fn tests_all_programs(&self) -> bool {
        self.name == "m2t-tests"
    }

    /// With these settings the crate gets files of its own, so they never reach a benchmark or a package.
    pub(super) fn incremental(&self) -> Vec<String> {
        let setting = |key| format!("--config=profile.release.package.{}.{key}", self.name);
        vec![setting("incremental=true"), setting("codegen-units=256")]
    }

    /// `.cargo/rustc.sh` makes their build incremental.
    pub(super) fn unit_tests(&self, filter: Option<&str>) -> Vec<String> {
        let has = |file| self.folder.join(file).is_file();
        let is_only_a_program = has("src/main.rs") && !has("src/lib.rs");
        let targets = if is_only_a_program { "--bins" } else { "--lib" };
        self.tests(targets, filter)
    }

    pub(super) fn all_tests(&self, filter: Option<&str>) -> Vec<String> {
        let mut arguments = self.incremental();
        arguments.extend(match filter {
            Some(program) if self.has_program(program) => self.tests(&format!("--test={program}"), None),
            _ => self.tests("--tests", filter),
        });
        arguments
    }

    /// Whether the crate has a test program of this name.
    pub(super) fn has_program(&self, name: &str) -> bool {
        let files = [
            format!("tests/{name}.rs"),
            format!("tests/{name}/main.rs"),
            format!("{name}/main.rs"),
        ];
        files.iter().any(|file| self.folder.join(file).is_file())
    }

    fn tests(&self, targets: &str, filter: Option<&str>) -> Vec<String> {
        let mut arguments = Vec::from([
            format!("-p{}", self.name),
            FEATURES.to_owned(),
            targets.to_owned(),
        ]);
        arguments.extend(filter.map(str::to_owned));
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: &str =
        "m2t v0.7.0 (/my (m2t)/cli)\n\nm2t-facts v0.7.0 (proc-macro) (/my (m2t)/common/facts)\n";

    #[test]
    fn a_crate_is_found_by_its_name_or_its_folder() {
        let name = |typed| {
            Crate::among(Crate::parse(MEMBERS), Path::new("/my (m2t)"), typed).map(|found| found.name)
        };
        for typed in ["m2t-facts", "facts", "common/facts/"] {
            assert_eq!(name(typed).unwrap(), "m2t-facts");
        }
        assert_eq!(name("cli").unwrap(), "m2t");
        let refusal = name("common").unwrap_err().to_string();
        assert!(refusal.ends_with("name one of m2t, m2t-facts"), "{refusal}");
    }
}
