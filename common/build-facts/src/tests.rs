//! Tests in small repositories, and outside any repository.

use std::fs;

use super::*;

fn in_git(root: &Path, arguments: &[&str]) {
    let author = [
        "-c",
        "user.name=a",
        "-c",
        "user.email=a@example.com",
        "-c",
        "commit.gpgsign=false",
    ];
    let output = git(root).args(author).args(arguments).output().unwrap();
    assert!(output.status.success(), "git {arguments:?}: {output:?}");
}

fn has_git() -> bool {
    let found = said(Command::new("git").arg("--version")).is_some();
    if !found {
        eprintln!("skipped: git is not installed");
    }
    found
}

fn repository(root: &Path) {
    fs::create_dir(root.join("src")).unwrap();
    for file in ["Cargo.lock", "Cargo.toml", "src/a.rs", "README.md"] {
        fs::write(root.join(file), "1").unwrap();
    }
    in_git(root, &["init", "--quiet"]);
    in_git(root, &["add", "."]);
    in_git(root, &["commit", "--quiet", "-m", "one"]);
}

#[test]
fn without_git_there_is_no_commit() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("Cargo.lock"), "").unwrap();
    assert_eq!(commit(folder.path(), &["src"]), None);
    assert!(heads(folder.path()).is_empty());
}

#[test]
fn an_archive_unpacked_in_another_repository_has_no_commit() {
    if !has_git() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    repository(folder.path());
    let inner = folder.path().join("m2t");
    fs::create_dir(&inner).unwrap();
    fs::write(inner.join("Cargo.lock"), "").unwrap();
    assert_eq!(commit(&inner, &["src"]), None);
}

#[test]
fn a_checkout_has_its_commit_and_says_when_the_sources_were_modified() {
    if !has_git() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    repository(root);
    let clean = commit(root, &["src"]).unwrap();
    assert!(
        clean.len() >= 12 && clean.bytes().all(|c| c.is_ascii_hexdigit()),
        "{clean}"
    );
    fs::write(root.join("README.md"), "2").unwrap();
    fs::write(root.join("src/tests.rs"), "2").unwrap();
    assert_eq!(commit(root, &["src"]).unwrap(), clean);
    fs::write(root.join("src/b.rs"), "2").unwrap();
    assert_eq!(commit(root, &["src"]).unwrap(), format!("{clean} (modified)"));
    in_git(root, &["add", "."]);
    let before = watched(root);
    let content = fs::read(&before[0]).unwrap();
    in_git(root, &["commit", "--quiet", "-m", "two"]);
    let next = commit(root, &["src"]).unwrap();
    assert!(next != clean && !next.contains("modified"), "{next}");
    // Cargo must watch a file that changes with each commit.
    assert_ne!(fs::read(&before[0]).unwrap(), content);
}

#[test]
fn a_repository_without_logs_is_watched_by_its_branch() {
    if !has_git() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    repository(root);
    fs::remove_dir_all(root.join(".git/logs")).unwrap();
    in_git(root, &["config", "core.logAllRefUpdates", "false"]);
    let contents =
        || -> Vec<Option<Vec<u8>>> { heads(root).iter().map(|path| fs::read(path).ok()).collect() };
    let before = contents();
    in_git(root, &["commit", "--quiet", "--allow-empty", "-m", "two"]);
    assert_ne!(contents(), before);
}

#[test]
fn the_profile_is_named_by_its_folder() {
    let out = Path::new("/build/m2t/target/dist/build/m2t-0123/out");
    assert_eq!(profile(out).as_deref(), Some("dist"));
}

#[test]
fn the_target_is_the_host_unless_the_compiler_is_given_one() {
    let of = |line: &str| target(line.split(' ').map(str::to_owned));
    assert_eq!(of("rustc --target riscv64 main.rs"), "riscv64");
    assert!(of("rustc main.rs").starts_with(env::consts::ARCH));
}
