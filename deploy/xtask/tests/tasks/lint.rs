//! Each linter fails a new file with a fault, and passes the same file without it.

use std::process::Command;

/// Returns whether the file passes, and all output.
fn lint(name: &str, text: &str) -> (bool, String) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join(name);
    std::fs::write(&file, text).unwrap();
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    let output = xtask.arg("lint").arg(file).output().unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), said)
}

fn assert_found(name: &str, [good, bad]: [&str; 2], words: [&str; 2]) {
    let (passes, said) = lint(name, good);
    assert!(passes, "{said}");
    if let Some((_, rest)) = said.split_once("skipped: ") {
        return println!("skipped: {}", rest.lines().next().unwrap());
    }
    let (passes, said) = lint(name, bad);
    assert!(!passes && words.iter().all(|word| said.contains(word)), "{said}");
}

#[test]
fn an_unused_import_fails() {
    let texts = ["import os\n\nprint(os.sep)\n", "import os\n"];
    assert_found("unused.py", texts, ["ruff: FAILED", "F401"]);
}

#[test]
fn an_unannotated_function_fails() {
    let texts = [
        "def twice(x: int) -> int:\n    return 2 * x\n",
        "def twice(x):\n    return 2 * x\n",
    ];
    assert_found("untyped.py", texts, ["mypy: FAILED", "no-untyped-def"]);
}

#[test]
fn an_unquoted_variable_fails() {
    let texts = ["#!/bin/sh\nls \"$1\"\n", "#!/bin/sh\nls $1\n"];
    assert_found("script", texts, ["shellcheck: FAILED", "SC2086"]);
}

#[test]
fn an_unused_variable_in_javascript_fails() {
    let texts = ["export const a = 1;\n", "const a = 1;\n"];
    assert_found("page.js", texts, ["deno: FAILED", "no-unused-vars"]);
}

#[test]
fn a_warning_of_the_compiler_fails() {
    let texts = [
        "int same(int x) { return x; }\n",
        "int same(int x) { return 1; }\n",
    ];
    for name in ["new.cpp", "new.c", "new.h"] {
        assert_found(name, texts, ["cc: FAILED", "unused-parameter"]);
    }
}
