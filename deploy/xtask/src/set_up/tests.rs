//! Which libtorch a clone keeps, and how its Python is run. CI tries the installation itself.

use super::*;

#[test]
fn who_has_cuda_is_not_given_less_and_who_has_none_is_not_taken_to_have_it() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join(".libtorch");
    for (wanted, expected) in [
        (Variant::Cpu, Variant::Cpu),
        (Variant::Cuda13, Variant::Cuda13),
        (Variant::Cpu, Variant::Cuda13),
        (Variant::Cuda126, Variant::Cuda126),
        (Variant::Cpu, Variant::Cuda126),
    ] {
        assert_eq!(serving(&folder, wanted), expected);
        provide(&folder, &expected.packages(), |_| Ok(())).unwrap();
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
