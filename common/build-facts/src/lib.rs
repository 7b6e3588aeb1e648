//! The output of `--version`.
//!
//! It names what decides a program's behaviour: commit, compiler, target, profile. It omits when and where
//! the program was built, so that equal sources give equal programs. Without git, as in an unpacked archive,
//! it omits the commit.
//!
//! A macro collects these facts, because cargo compiles a whole package again after its build script has run, with its
//! library and its tests. A new commit thus costs only the `main.rs` that uses the macro.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::{Literal, TokenStream};

/// Files that every program is built from.
const MANIFESTS: [&str; 2] = ["Cargo.toml", "Cargo.lock"];
/// Files that no program is built from, as git's pathspecs.
const NOT_BUILT: [&str; 4] = [":!*/tests/*", ":!*/tests.rs", ":!*/benches/*", ":!*/fuzz/*"];

/// Expands to the text for a program built from the given paths below the workspace's root:
/// `version!("coordinator", "common")`. Use it only in a program's `main.rs`.
#[proc_macro]
pub fn version(sources: TokenStream) -> TokenStream {
    let sources = sources.to_string();
    let sources: Vec<&str> = sources.split('"').skip(1).step_by(2).collect();
    let package = PathBuf::from(variable("CARGO_MANIFEST_DIR"));
    let root = package
        .ancestors()
        .find(|folder| folder.join("Cargo.lock").is_file())
        .expect("a package of the workspace lies below its Cargo.lock");

    // Cargo compiles a crate again when a file that it includes has changed. Unused constants take no room.
    let mut code = String::new();
    for path in watched(root) {
        let path = Literal::string(&path.to_string_lossy());
        code += &format!("const _: &[u8] = include_bytes!({path});");
    }

    let text = Literal::string(&text(root, &sources));
    format!("{{ {code} {text} }}").parse().expect("the code is valid")
}

fn text(root: &Path, sources: &[&str]) -> String {
    let arguments = env::args_os().map(|word| word.to_string_lossy().into_owned());
    let facts = [
        ("commit", commit(root, sources)),
        ("rustc", said(Command::new(env!("M2T_RUSTC")).arg("--version"))),
        ("target", Some(target(arguments))),
        ("profile", profile(Path::new(env!("OUT_DIR")))),
    ];

    let mut text = variable("CARGO_PKG_VERSION");
    for (name, fact) in facts {
        if let Some(fact) = fact {
            text += &format!("\n{name:<9} {}", fact.trim_start_matches("rustc "));
        }
    }
    text
}

/// Reads the target from the compiler's arguments, which name it only if it was asked for.
fn target(arguments: impl Iterator<Item = String>) -> String {
    let named = arguments.skip_while(|word| word != "--target").nth(1);
    named.unwrap_or_else(|| env!("M2T_HOST").to_owned())
}

/// Returns the files whose change may change the text, although no source has changed.
fn watched(root: &Path) -> Vec<PathBuf> {
    let mut files = heads(root);
    files.extend(MANIFESTS.map(|name| root.join(name)));
    // `include_bytes!` takes only paths that are text.
    files.retain(|path| path.is_file() && path.to_str().is_some());
    files
}

/// Reads the profile from the folder `PROFILE/build/PACKAGE/out`. Cargo's own variable knows only two of them.
fn profile(out: &Path) -> Option<String> {
    let build = out.ancestors().find(|folder| folder.ends_with("build"))?;
    Some(build.parent()?.file_name()?.to_string_lossy().into_owned())
}

fn variable(name: &str) -> String {
    env::var(name).expect("cargo sets it for the compiler")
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
            .args(MANIFESTS)
            .args(NOT_BUILT),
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
