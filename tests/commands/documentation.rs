//! Runs the commands of README.md and of the reference pages, in the order of the pages and in one folder.
//!
//! A block that needs more than one machine without a GPU has a comment above it: `<!-- not run in CI: needs … -->`.

use std::path::{Path, PathBuf};

use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use crate::fixture::CommandFixture;
use crate::python::together;

const MARK: &str = "<!-- not run in CI: needs ";
/// Pages that are generated from the code.
const GENERATED: [&str; 6] = [
    "json.md",
    "m2t-coordinator.md",
    "m2t-trainer.md",
    "m2t-worker.md",
    "m2t.md",
    "recipe.md",
];

#[test]
fn the_documented_commands_work() {
    let fixture = CommandFixture::new();
    let Some(mut interpreter) = together(&fixture, "torchvision") else {
        return;
    };
    keep_to_one_core();

    // Ten classes, which just fill the pages' largest batch of 64.
    let options = "--train-per-class 7 --val-per-class 2 --pixels 32";
    testbed::copy_photographs(options, &fixture.path("photographs"));

    let mut n_blocks = 0;
    for page in pages() {
        let text = std::fs::read_to_string(&page).unwrap();
        for (number, (language, block)) in blocks(&text).into_iter().enumerate() {
            let ending = if language == "python" { "py" } else { "sh" };
            let script = format!(
                "blocks/{}-{}.{ending}",
                page.file_stem().unwrap().display(),
                number + 1
            );
            fixture.write(&script, block);
            interpreter.args(["--", ".", &script]);
            n_blocks += 1;
        }
    }
    assert!(n_blocks > 10, "only {n_blocks} blocks found");
    assert!(interpreter.status().unwrap().success(), "a block has failed");
}

/// The commands then compute with one thread. Two would spin in oneDNN's barriers while other tests have the cores.
fn keep_to_one_core() {
    let mut one = CpuSet::new();
    one.set(sched_getcpu());
    sched_setaffinity(None, &one).unwrap();
}

/// Returns the README, then the reference pages by name.
fn pages() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let reference = std::fs::read_dir(root.join("docs")).unwrap();
    let mut pages: Vec<PathBuf> = reference.map(|entry| entry.unwrap().path()).collect();
    pages.retain(|page| {
        let name = page.file_name().unwrap().to_str().unwrap();
        name.ends_with(".md") && !GENERATED.contains(&name)
    });
    pages.sort();
    pages.insert(0, root.join("README.md"));
    pages
}

/// Returns language and text of the code blocks that run in CI.
fn blocks(page: &str) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    let mut parts = page.split("```");
    let mut before = parts.next().unwrap_or_default();
    while let (Some(block), Some(after)) = (parts.next(), parts.next()) {
        let (language, text) = block.split_once('\n').unwrap();
        let is_marked = before
            .trim_end()
            .lines()
            .last()
            .is_some_and(|line| line.starts_with(MARK));
        if ["sh", "python"].contains(&language) && !is_marked {
            found.push((language, text));
        }
        before = after;
    }
    found
}
