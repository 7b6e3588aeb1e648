//! Generated documentation of the programs: reference pages, shell completions and man pages.
//!
//! A test fails if a page in `docs/` differs from what the code gives. With `M2T_WRITE_REFERENCE`, which
//! `cargo xtask reference` sets, it writes the page instead.

mod json;
mod recipe;
mod shared_options;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use m2t_common::protocol::status::Status;
use serde_json::Value;
use testbed::{Binaries, Process};

use crate::fixture::assert_says;

fn said(program: &str, arguments: &[&str]) -> String {
    let mut process = Process::start(
        program,
        Command::new(Binaries::get().path(program)).args(arguments),
    );
    process.expect_exit(0);
    process.output()
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn assert_current(name: &str, page: &str) {
    assert_file_is(&format!("docs/{name}.md"), page);
}

fn assert_file_is(name: &str, page: &str) {
    let path = root().join(name);
    let page = format!("{}\n", page.trim_end());
    if std::env::var_os("M2T_WRITE_REFERENCE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|shown| shown == page);
    assert!(is_current, "{name} is not current; run cargo xtask reference");
}

/// Replaces the text of each command that the page of `m2t` has word for word by a link. The name alone does not tell,
/// because both programs have a `doctor` of their own.
fn with_links(of_trainer: &str, of_m2t: &str) -> String {
    let mut sections = Vec::new();
    for section in of_trainer.trim_end().split("\n\n## ") {
        // The heading and the usage name the program.
        if of_m2t.contains(&section.replacen("m2t-trainer", "m2t", 2)) {
            let heading = section.lines().next().unwrap();
            let name = heading.trim_matches('`').trim_start_matches("m2t-trainer ");
            sections.push(format!(
                "{heading}\n\nThe same as [`m2t {name}`](m2t.md#m2t-{name})."
            ));
        } else {
            sections.push(section.to_owned());
        }
    }
    sections.join("\n\n## ")
}

/// Leaves out the examples of each command. The page begins with the common ones, and points to `--help` for the others.
fn without_examples(page: &str) -> String {
    let (head, commands) = page.split_once("\n## ").unwrap();

    let mut kept = String::new();
    let mut is_example = false;
    for line in commands.split_inclusive('\n') {
        is_example =
            matches!(line, "Examples:\n" | "Example:\n") || (is_example && line.starts_with([' ', '\n']));
        if !is_example {
            kept.push_str(line);
        }
    }

    format!("{head}\n## {}", kept.replace("```text\n```\n\n", ""))
}

/// Replaces the closing notes of a command by a reference, if an earlier command has the same ones.
fn with_notes_once(page: &str) -> String {
    let mut first_with = BTreeMap::new();
    let mut sections = Vec::new();
    for section in page.split("\n## ") {
        let name = section.lines().next().unwrap();
        let (before, notes) = section.rsplit_once("```text\n").unwrap();

        let first = *first_with.entry(notes).or_insert(name);
        if first == name {
            sections.push(section.to_owned());
        } else {
            sections.push(format!("{before}The notes on {first} apply.\n"));
        }
    }
    sections.join("\n## ")
}

#[test]
fn the_pages_of_the_programs_are_those_of_the_code() {
    let page = |program: &str| said(program, &["__describe", "page"]);
    let of_m2t = page("m2t");

    let pages = [
        ("m2t-coordinator", page("m2t-coordinator")),
        ("m2t-worker", page("m2t-worker")),
        ("m2t-trainer", with_links(&page("m2t-trainer"), &of_m2t)),
        ("m2t", with_notes_once(&without_examples(&of_m2t))),
    ];
    for (program, page) in pages {
        assert_current(program, &shared_options::described_once(&page));
    }
}

#[test]
fn the_pages_of_recipes_and_of_json_are_those_of_the_code() {
    assert_current("recipe", &recipe::page().unwrap());
    assert_file_is(
        "deploy/config/defaults.toml",
        &recipe::file_of_defaults().unwrap(),
    );
    assert_current("json", &json::page(root()).unwrap());
}

/// The example must survive a round trip, so a field that is added, renamed or removed fails the test.
#[test]
fn the_status_has_the_fields_that_its_page_names() {
    let example: Value = serde_json::from_str(json::STATUS).unwrap();
    let read: Status = serde_json::from_value(example.clone()).unwrap();
    assert_eq!(serde_json::to_value(&read).unwrap(), example);
    let mut names = BTreeSet::new();
    collect(&example, &mut names);
    let documented: BTreeSet<String> = json::names_of_status(root())
        .unwrap()
        .into_iter()
        .map(|(_, name)| name)
        .collect();
    // The page describes the parts of ranges and the names of measures where they are used.
    for name in ["start", "end", "effective_rank", "feature_spread"] {
        assert!(names.remove(name), "{name}");
    }
    // An evaluation has these only in evaluations.jsonl.
    for name in ["outcomes", "shuffled_images", "correct", "folders", "influences"] {
        assert!(names.insert(name.to_owned()), "{name}");
    }
    assert_eq!(names, documented);
}

fn collect(value: &Value, names: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                names.insert(name.clone());
                collect(value, names);
            }
        }
        Value::Array(values) => values.iter().for_each(|value| collect(value, names)),
        _ => {}
    }
}

#[test]
fn completions_and_man_pages_are_of_every_program() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().to_str().unwrap();
    said("m2t", &["completions", "zsh", "--to", dir]);
    let files = ["_m2t", "_m2t-coordinator", "_m2t-worker", "_m2t-trainer"];
    let of_zsh = files.map(|file| std::fs::read_to_string(folder.path().join(file)).unwrap());

    let [of_bash, of_fish] = ["bash", "fish"].map(|shell| said("m2t", &["completions", shell]));
    for script in [of_bash, of_fish, of_zsh.concat()] {
        assert_says(
            &script,
            "m2t-coordinator & min-devices & m2t-worker & devices & m2t-trainer & readmit",
        );
    }

    said("m2t", &["man", dir]);
    for file in [
        "m2t.1",
        "m2t-data-synth.1",
        "m2t-status.1",
        "m2t-coordinator.1",
        "m2t-trainer-knn.1",
    ] {
        assert!(folder.path().join(file).is_file(), "{file}");
    }
    for file in ["_m2t", "m2t-knn.1"] {
        let text = std::fs::read_to_string(folder.path().join(file)).unwrap();
        assert!(text.contains("temperature"), "{file} lacks an option of m2t knn");
    }
}

#[test]
fn the_help_lists_every_command() {
    let help = said("m2t", &["--help"]);
    assert!(help.contains("\nCommands:\n To train\n  train "), "{help}");
    assert!(help.contains("Examples:\n  m2t train photos/"), "{help}");
    let page = include_str!("../../docs/m2t.md");
    let names: Vec<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("## `m2t ")?.strip_suffix('`'))
        .collect();
    assert!(names.len() > 20, "{names:?}");
    for name in names {
        assert!(help.contains(&format!("\n  {name} ")), "{name}");
    }
}
