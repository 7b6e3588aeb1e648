//! The output of `--version`, which the programs' build scripts write to `OUT_DIR/version.txt`.
//!
//! It names what decides a program's behaviour: commit, compiler, target, profile. It omits when and where
//! the program was built, so that equal sources give equal programs. Without git, as in an unpacked archive,
//! it omits the commit.

use std::env;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Writes `OUT_DIR/version.txt` for a program built from `sources`, which are paths below the workspace's
/// root. Cargo runs the build script again when a source or the checked-out commit changes.
#[expect(clippy::print_stdout, reason = "this is how a build script speaks to cargo")]
pub fn write(sources: &[&str]) {
    let package = PathBuf::from(variable("CARGO_MANIFEST_DIR"));
    let root = package
        .ancestors()
        .find(|folder| folder.join("Cargo.lock").is_file())
        .expect("a package of the workspace lies below its Cargo.lock");
    // Cargo would run the script in every build if a path did not exist.
    let watched = sources.iter().map(|source| root.join(source));
    for path in watched.chain(heads(root)).filter(|path| path.exists()) {
        println!("cargo:rerun-if-changed={}", path.display());
    }
    let mut text = format!("{}\n", variable("CARGO_PKG_VERSION"));
    let facts = [
        ("commit", commit(root, sources)),
        ("rustc", said(Command::new(variable("RUSTC")).arg("--version"))),
        ("target", Some(variable("TARGET"))),
        ("profile", profile(Path::new(&variable("OUT_DIR")))),
    ];
    for (name, fact) in facts {
        if let Some(fact) = fact {
            let fact = fact.trim_start_matches("rustc ");
            writeln!(text, "{name:<9} {fact}").expect("a String takes what is written");
        }
    }
    let file = PathBuf::from(variable("OUT_DIR")).join("version.txt");
    fs::write(&file, text.trim_end()).expect("cargo gives build scripts a folder to write to");
}

/// Reads the profile from the folder `PROFILE/build/PACKAGE/out`. Cargo's own variable knows only two of them.
fn profile(out: &Path) -> Option<String> {
    let build = out.ancestors().find(|folder| folder.ends_with("build"))?;
    Some(build.parent()?.file_name()?.to_string_lossy().into_owned())
}

fn variable(name: &str) -> String {
    env::var(name).expect("cargo sets it for build scripts")
}

/// Returns the commit of the checkout `root`, and whether `sources` were modified since. `None` outside git,
/// and if `root` merely lies within another repository.
fn commit(root: &Path, sources: &[&str]) -> Option<String> {
    said(git(root).args(["ls-files", "--error-unmatch", "Cargo.lock"]))?;
    let commit = said(git(root).args(["rev-parse", "--short=12", "HEAD"]))?;
    let status = said(
        git(root)
            .args(["status", "--porcelain", "--untracked-files=all", "--"])
            .args(sources)
            .args(["Cargo.toml", "Cargo.lock"]),
    )?;
    Some(commit + if status.is_empty() { "" } else { " (modified)" })
}

/// Returns the files of git that change with the checked-out commit: the log of HEAD, or else HEAD and what
/// it refers to.
fn heads(root: &Path) -> Vec<PathBuf> {
    let path =
        |name: &str| said(git(root).args(["rev-parse", "--git-path", name])).map(|path| root.join(path));
    if let Some(log) = path("logs/HEAD").filter(|log| log.exists()) {
        return vec![log];
    }
    let branch = said(git(root).args(["symbolic-ref", "HEAD"]));
    let names = [Some("HEAD"), branch.as_deref(), Some("packed-refs")];
    names.into_iter().flatten().filter_map(path).collect()
}

/// Prepares a git command in `root`. It ignores the repository that a git hook may have set, and takes no
/// locks.
fn git(root: &Path) -> Command {
    let mut git = Command::new("git");
    git.arg("-C").arg(root).arg("--no-optional-locks");
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        git.env_remove(variable);
    }
    git
}

/// Returns what a command prints, or `None` if it fails.
fn said(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests;
