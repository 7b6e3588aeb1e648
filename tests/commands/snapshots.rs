//! The whole plan, summary and status on the routes of the two guides, as the files in `snapshots/` show them.
//!
//! With `M2T_WRITE_SNAPSHOTS`, the tests write those files instead.

use std::path::Path;

use itertools::Itertools;

use crate::fixture::{CommandFixture, listening_on};

/// Small, and independent of the processor.
const KEYS: &str =
    "--set channels=8 --set hidden_dim=16 --set epochs=1 --set dtype=float32 --set threads_per_device=1";
/// Marks of log lines, and of the progress lines of a slow machine.
const OF_LOG: [&str; 3] = [" INFO ", " WARN ", "/3 steps, "];

#[test]
fn your_images_prints_its_snapshot() {
    let fixture = prepared();

    let mut transcript = String::new();
    for command in [
        "m2t train set -o first",
        "m2t train set --init first --distill first -o second",
    ] {
        let output = fixture.run(
            &format!("sh merged.sh {command} -d cpu:1 --listen 127.0.0.1:0 {KEYS}"),
            0,
        );
        transcript += &section(&fixture, command, &output);
    }
    transcript += &status(&fixture, "second");

    assert_snapshot("your-images", &transcript);
}

#[test]
fn your_cluster_prints_its_snapshot() {
    let fixture = prepared();
    let command = "m2t-coordinator -f automatic --data set --machines 2 --elastic -o run";
    let mut coordinator = fixture.start(&format!(
        "sh merged.sh {command} --listen 127.0.0.1:0 --http 127.0.0.1:0 {KEYS}"
    ));
    listening_on(&coordinator);
    let mut transcript = status(&fixture, "run");

    let worker = |name| fixture.start(&format!("m2t-worker --coordinator run -d cpu:1 --name {name}"));
    let _first = worker("node1");
    coordinator.wait_for_text("1 machine with 1 device; the recipe waits for 2 machines");
    let _second = worker("node2");
    coordinator.expect_exit(0);
    transcript += &section(&fixture, command, &coordinator.output());
    transcript += &status(&fixture, "run");

    assert_snapshot("your-cluster", &transcript);
}

fn prepared() -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    // Lines from two pipes would arrive in any order.
    fixture.write("merged.sh", "exec \"$@\" 2>&1");
    fixture
}

fn status(fixture: &CommandFixture, run: &str) -> String {
    let command = format!("m2t status {run}");
    section(fixture, &command, &fixture.run(&command, 0))
}

/// Returns a command with its output, but without the log.
fn section(fixture: &CommandFixture, command: &str, output: &str) -> String {
    let folder = fixture.folder.path().canonicalize().unwrap();
    let output = output.replace(&format!("{}/", folder.display()), "");

    let is_shown = |line: &&str| !line.is_empty() && !OF_LOG.iter().any(|mark| line.contains(mark));
    format!(
        "$ {command}\n{}\n\n",
        output.lines().filter(is_shown).map(masked).join("\n")
    )
}

/// Hides what differs between runs: certificates, addresses and measured values.
fn masked(line: &str) -> String {
    if let Some((before, _)) = line.split_once("certificate ") {
        return format!("{before}certificate #");
    }

    let is_measured = line.starts_with("features ");
    let varies = |word: &str| word.contains("127.0.0.1") || (is_measured && word.contains('.'));
    line.split(' ')
        .map(|word| if varies(word) { "#" } else { word })
        .join(" ")
}

fn assert_snapshot(name: &str, transcript: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("commands/snapshots/{name}.txt"));
    let transcript = format!("{}\n", transcript.trim_end());
    if std::env::var_os("M2T_WRITE_SNAPSHOTS").is_some() {
        std::fs::write(&file, &transcript).unwrap();
    }

    assert!(
        std::fs::read_to_string(&file).unwrap() == transcript,
        "{name}.txt differs; set M2T_WRITE_SNAPSHOTS=1 to accept this output:\n{transcript}"
    );
}
