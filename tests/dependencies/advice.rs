//! Advice works as printed: an option in a message exists in every command that can print the message, unless the message
//! names another command for it.
//!
//! The options come from the generated reference pages, and the messages are the string literals of the programs.

use std::collections::{BTreeMap, BTreeSet};

use crate::root;
use crate::sources::{relative, sources};

const COORDINATOR: &str = "m2t-coordinator";
const WORKER: &str = "m2t-worker";
const TRAIN: &str = "m2t train";
/// `m2t train` and `m2t launch` show what their coordinator says.
const RUNS: &[&str] = &[COORDINATOR, TRAIN, "m2t launch"];

/// The commands that print the messages of a file. The longest beginning of its path counts.
const PRINTERS: &[(&str, &[&str])] = &[
    ("common/decision", RUNS),
    ("common/network", RUNS),
    ("common/pictures", &[TRAIN, COORDINATOR]),
    ("common/program", RUNS),
    ("common/run-files", &["m2t eval", "m2t export"]),
    ("common/run-files/src/mirror_location.rs", RUNS),
    ("common/set-up", &["m2t set-up"]),
    ("common/src", RUNS),
    ("common/src/protocol/access", &[WORKER, "m2t status"]),
    ("common/src/ids.rs", &[WORKER, TRAIN]),
    ("common/trainer-client", RUNS),
    ("coordinator", RUNS),
    ("coordinator/src/tensorboard.rs", &[COORDINATOR]),
    ("coordinator/core/src/reason.rs", &[WORKER, TRAIN]),
    ("coordinator/src/args.rs", &[COORDINATOR]),
    ("coordinator/src/listeners.rs", &[COORDINATOR]),
    ("coordinator/src/security", &[COORDINATOR]),
    ("coordinator/src/security/cli.rs", &["m2t-coordinator token new"]),
    ("common/data", &[TRAIN, COORDINATOR]),
    (
        "common/data/src/index/labelled",
        &["m2t choose", "m2t export", "m2t predict"],
    ),
    ("common/labels", &["m2t data arrange"]),
    ("common/data/src/storage/archive", &["m2t data pack"]),
    ("common/data/src/tools/arrange", &["m2t data arrange"]),
    ("common/data/src/tools/masks", &["m2t data pack"]),
    ("common/data/src/tools/pack", &["m2t data pack"]),
    ("cli/src/client.rs", &["m2t status", "m2t stop", "m2t doctor"]),
    ("cli/src/commands.rs", &["m2t deadline"]),
    ("cli/src/data.rs", &["m2t data arrange"]),
    ("cli/src/data/decode.rs", &["m2t data decode"]),
    ("cli/src/data/duplicates", &["m2t data check"]),
    // It prints options to add to a run.
    ("cli/src/data/summary.rs", &[TRAIN]),
    ("cli/src/describe.rs", &["m2t completions"]),
    ("cli/src/doctor", &["m2t doctor"]),
    ("cli/src/launch", &["m2t launch"]),
    // A line of the file of hosts has options of its worker.
    ("cli/src/launch/hosts.rs", &[WORKER]),
    ("cli/src/lib.rs", &["m2t status", "m2t stop"]),
    ("cli/src/metrics", &["m2t metrics"]),
    ("cli/src/recipe.rs", &["m2t recipe"]),
    ("cli/src/report", &["m2t report"]),
    ("cli/src/set_up.rs", &["m2t set-up"]),
    ("cli/src/table", &["m2t status"]),
    ("cli/src/train", &[TRAIN]),
    ("cli/src/train/eval", &["m2t eval"]),
    ("worker/src", &[WORKER]),
    ("common/machine", &[WORKER]),
    ("common/machine/src/devices.rs", &[WORKER, TRAIN, "m2t doctor"]),
    ("common/coordinator-client", &[WORKER, TRAIN, "m2t status"]),
    // A worker sends these refusals to its coordinator.
    ("common/machine/src/survey/images.rs", RUNS),
    (
        "common/machine/src/survey/loader_speed.rs",
        &[TRAIN, "m2t doctor"],
    ),
    ("worker/torch", &[WORKER, TRAIN]),
    ("worker/encoder", RUNS),
    ("worker/tools", RUNS),
    ("worker/trainer", RUNS),
    ("worker/training", RUNS),
    ("worker/tools/src/classify.rs", &["m2t knn", "m2t probe"]),
    ("worker/tools/src/classify/", &["m2t probe"]),
    ("worker/tools/src/data_notes.rs", &["m2t features"]),
    ("worker/training/src/measure_step", &["m2t-trainer measure"]),
    ("worker/tools/src/choose", &["m2t choose"]),
    ("worker/tools/src/encoder_options.rs", &["m2t choose"]),
    (
        "worker/tools/src/feature_source.rs",
        &["m2t choose", "m2t predict"],
    ),
    ("worker/tools/src/labelling", &["m2t predict", "m2t export"]),
    ("worker/tools/src/labels", &["m2t predict"]),
    ("worker/tools/src/predict", &["m2t predict"]),
    ("worker/tools/src/weights.rs", &["m2t export"]),
    ("worker/encoder/src/embedding/open.rs", &["m2t features"]),
    ("worker/encoder/src/evaluation/masks.rs", &["m2t probe"]),
    (
        "worker/encoder/src/evaluation/grouping.rs",
        &["m2t knn", "m2t probe"],
    ),
    (
        "worker/encoder/src/evaluation/classes/splits.rs",
        &["m2t knn", "m2t probe"],
    ),
    ("common/weights", RUNS),
    ("common/weights/src/export", &["m2t export"]),
    ("common/weights/src/import.rs", &["m2t import"]),
];

/// Programs of others, whose options follow their names.
const OTHERS: [&str; 5] = ["cargo ", "dcmj2pnm ", "docker ", "pip install ", "ssh "];

/// Parts of the paths of tests and tools, of help texts, and of files whose options are arguments for other programs.
const WITHOUT_MESSAGES: [&str; 8] = [
    "test",
    "bench",
    "/build.rs",
    "fixtures",
    "help.rs",
    "demo.rs",
    "logout.rs",
    "launchers.rs",
];

/// The long options of each command.
type Options = BTreeMap<String, BTreeSet<String>>;

#[test]
fn every_option_in_a_message_exists_in_the_command_that_prints_it() {
    let options = documented_options();
    let mut n_messages = 0;
    let mut faults = Vec::new();

    for path in sources() {
        let name = relative(&path);
        let is_program = ["cli/", "common/", "coordinator/", "worker/"]
            .iter()
            .any(|top| name.starts_with(top));
        if !is_program || WITHOUT_MESSAGES.iter().any(|part| name.contains(part)) {
            continue;
        }

        for message in messages(&std::fs::read_to_string(&path).unwrap()) {
            n_messages += 1;
            let lacking = lacking(&message, printers_of(&name), &options);
            faults.extend(
                lacking
                    .into_iter()
                    .map(|lack| format!("{name}: {lack} in {message:?}")),
            );
        }
    }

    assert!(n_messages > 100, "only {n_messages} messages");
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn an_option_of_another_command_needs_its_name() {
    let options = documented_options();
    let lacks = |message| lacking(message, &["m2t knn"], &options);

    assert_eq!(lacks("name one with --set a=1"), ["m2t knn lacks --set"]);
    assert_eq!(lacks("name one with --val, or use m2t train --set a=1"), [""; 0]);
    assert_eq!(lacks("use m2t train --set a=1; then add --folds 5"), [""; 0]);
    assert_eq!(lacks("use m2t train --stay"), ["m2t train lacks --stay"]);
}

fn printers_of(path: &str) -> &'static [&'static str] {
    let rows = PRINTERS
        .iter()
        .filter(|(beginning, _)| path.starts_with(beginning));
    rows.max_by_key(|(beginning, _)| beginning.len())
        .map_or(&[], |(_, commands)| commands)
}

/// Returns a line for each command that lacks an option of `message`.
fn lacking(message: &str, printers: &[&str], options: &Options) -> Vec<String> {
    let mut lines = Vec::new();
    for clause in message.split([';', '\n']) {
        for (at, option) in options_in(clause) {
            let has = |command: &str| options[command].contains(option);
            match command_before(&clause[..at], options) {
                Some(named) if OTHERS.contains(&named) || has(named) => {}
                // A sentence may mention a command, and go on about its own options.
                _ if !printers.is_empty() && printers.iter().all(|command| has(command)) => {}
                Some(named) => lines.push(format!("{named} lacks {option}")),
                None => {
                    let command = printers.iter().find(|command| !has(command));
                    lines.push(format!("{} lacks {option}", command.unwrap_or(&"PRINTERS")));
                }
            }
        }
    }
    lines
}

/// Returns the command that `text` names last.
fn command_before<'a>(text: &str, options: &'a Options) -> Option<&'a str> {
    let names = options
        .keys()
        .map(String::as_str)
        .filter(|name| *name != "m2t")
        .chain(OTHERS);
    let found = names.filter_map(|name| Some((text.rfind(name)?, name.len(), name)));
    found.max().map(|(.., name)| name)
}

/// Returns the long options in a text, each with its position.
fn options_in(text: &str) -> Vec<(usize, &str)> {
    let is_of_name = |letter: char| letter.is_ascii_lowercase() || letter == '-';
    let mut found = Vec::new();
    for (at, _) in text.match_indices("--") {
        let option = text[at..].split(|letter| !is_of_name(letter)).next().unwrap();
        if option.len() > 3 && !option.starts_with("---") && !text[..at].ends_with(is_of_name) {
            found.push((at, option));
        }
    }
    found
}

fn documented_options() -> Options {
    let mut options = Options::new();
    for page in ["m2t", "m2t-coordinator", "m2t-worker", "m2t-trainer"] {
        let mut command = String::new();
        for line in std::fs::read_to_string(root().join(format!("docs/{page}.md")))
            .unwrap()
            .lines()
        {
            if line.starts_with('#') && line.ends_with('`') {
                line.trim_matches(['#', ' ', '`']).clone_into(&mut command);
                options.insert(command.clone(), BTreeSet::from(["--help".to_owned()]));
            } else if line == "## Shared options" {
                break;
            } else if let Some(names) = line.strip_prefix("- [Shared options](#shared-options): ") {
                let own = options.entry(command.clone()).or_default();
                own.extend(names.split(", ").map(|name| name.trim_matches('`').to_owned()));
            } else if let Some((names, _)) = line.strip_prefix("- `").and_then(|rest| rest.split_once('`')) {
                let own = options.entry(command.clone()).or_default();
                own.extend(options_in(names).into_iter().map(|(_, option)| option.to_owned()));
            }
        }
    }
    options
}

/// Returns the string literals of a source file that are sentences with options. Unit tests and examples in help texts do not count.
fn messages(source: &str) -> Vec<String> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = Vec::from_iter(code.lines().filter(|line| !line.trim_start().starts_with("//")));
    let code = lines
        .join("\n")
        .replace("'\"'", "")
        .replace("\\\\", "")
        .replace("\\\"", "'");

    let mut found = Vec::new();
    for literal in code.split('"').skip(1).step_by(2) {
        let text = String::from_iter(literal.split("\\\n").map(str::trim_start)).replace("\\n", "\n");
        if text.split(' ').count() > 2 && !text.contains("Examples:") && !options_in(&text).is_empty() {
            found.push(text);
        }
    }
    found
}
