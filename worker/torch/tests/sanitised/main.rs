//! The CPU's convolutions under AddressSanitizer, with the vectors of this processor.

use std::process::Command;

#[test]
fn a_thousand_shapes_stay_within_their_memory_and_near_float64() {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("shapes");
    let flags = "-std=c++17 -O1 -march=native -fsanitize=address -Icpp -DM2T_CONVOLUTIONS=convolutions_plain";
    let compiled = Command::new("sh")
        .arg("-c")
        .arg(format!(
            "${{CXX:-c++}} {flags} cpp/convolutions.cpp tests/sanitised/shapes.cpp -o \"$0\""
        ))
        .arg(&program)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .status();
    assert!(compiled.unwrap().success());
    // The check for leaks needs ptrace, which containers may forbid.
    let output = Command::new(program)
        .env("ASAN_OPTIONS", "detect_leaks=0")
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let error: f64 = String::from_utf8(output.stdout).unwrap().parse().unwrap();
    println!("the largest error is {error:.1e}");
    assert!(error > 0.0 && error < 1e-5, "{error}");
}
