//! When a folder counts as complete, and what becomes of leftovers. CI tries the installation itself.

use super::*;

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn fill(folder: &Path) -> Result<()> {
    Ok(fs::create_dir_all(folder.join("lib"))?)
}

#[test]
fn a_folder_is_filled_once_and_an_older_one_replaced() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join(".thing");
    provide(&folder, "1", |draft| fill(&draft.join("old"))).unwrap();
    provide(&folder, "2", fill).unwrap();
    assert_eq!(names(&folder), ["lib", STAMP]);
    provide(&folder, "2", |_| panic!("it is complete")).unwrap();
}

#[test]
fn a_failure_leaves_neither_a_folder_nor_half_of_one() {
    let root = tempfile::tempdir().unwrap();
    let failed = provide(&root.path().join(".thing"), "1", |draft| {
        fill(draft).and(Err(anyhow::anyhow!("no network")))
    });
    assert_eq!(failed.unwrap_err().to_string(), "no network");
    assert_eq!(names(root.path()), [".thing.lock"]);
}

#[test]
fn what_an_interrupted_set_up_left_is_removed_and_nothing_else() {
    let root = tempfile::tempdir().unwrap();
    let [folder, left, kept] = [".thing", ".thing.partial/77", "kept"].map(|name| root.path().join(name));
    fill(&left).and(fill(&kept)).unwrap();
    std::os::unix::fs::symlink(&kept, &folder).unwrap();
    provide(&folder, "1", fill).unwrap();
    assert_eq!(names(root.path()), [".thing", ".thing.lock", "kept"]);
    assert_eq!(names(&kept), ["lib"], "removing follows no link");
}

#[test]
fn who_has_cuda_is_not_given_less_and_who_has_none_is_not_taken_to_have_it() {
    let (root, mut workspace) = (tempfile::tempdir().unwrap(), Workspace::find().unwrap());
    std::os::unix::fs::symlink(workspace.root.join("deploy"), root.path().join("deploy")).unwrap();
    workspace.root = root.path().to_owned();
    for (wanted, has_nccl) in [
        (Libtorch::Cpu, false),
        (Libtorch::Cuda, true),
        (Libtorch::Cpu, true),
    ] {
        let packages = libtorch_packages(&workspace, wanted).unwrap();
        assert_eq!(packages.contains("nccl"), has_nccl);
        provide(&root.path().join(".libtorch"), &packages, fill).unwrap();
    }
}

#[test]
fn cargos_own_setting_is_not_taken_for_the_users() {
    let (root, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    assert!(is_ours(&root.path().join(".libtorch/torch"), root.path()));
    assert!(!is_ours(&other.path().join(".libtorch/torch"), root.path()));
    assert!(!is_ours(&root.path().join("libtorch"), root.path()));
}

#[test]
fn the_program_runs_python_with_what_lies_beside_it() {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("python");
    // Instead of Python, a program that shows how it is run.
    write_launcher(&program, "/usr/bin/env").unwrap();
    let shown = String::from_utf8(Command::new(program).arg("A=b c").output().unwrap().stdout).unwrap();
    for line in [
        &format!("PYTHONPATH={}", folder.path().display()),
        "PYTHONNOUSERSITE=1",
        "A=b c",
    ] {
        assert!(
            shown.lines().any(|shown| shown == line),
            "{line:?} is not in {shown}"
        );
    }
}
