//! Command lines mean what they meant: each has its exit code, and writes and deletes the same files with the same kind
//! of content.
//!
//! `interface/calls.txt` has the newest release's records. A call that differs from it needs its new record in
//! `changed_calls.txt`, and a row under Exceptions in `docs/compatibility.md`.

mod record;

use std::collections::BTreeMap;
use std::fs;

use crate::folder::{Folder, HERE_ONLY};
use crate::release::Release;
use crate::{interface, names, root};

const FILE: &str = "calls.txt";
/// They run one after the other in the folder of a release. `m2t train` and `m2t eval` also get [`HERE_ONLY`].
const CALLS: [&str; 30] = [
    "m2t data synth drawn --classes 2 --train-per-class 1 --val-per-class 1 --pixels 16",
    "m2t data pack plain packed",
    "m2t data unpack packed again",
    "m2t data decode flat/0.jpg --to seen.png",
    "m2t data arrange flat --labels classes.csv",
    "m2t data arrange flat --labels signs.csv --to signs",
    "m2t data arrange flat --labels split.csv --to split",
    "m2t data arrange flat --labels classes.csv --to moved --move",
    "m2t train -f tiny.toml --data data/train --epochs 2 --experiment-name new",
    "m2t train data/train --init encoder.safetensors --distill encoder.safetensors --epochs 1 --batch-size 12 --output auto",
    "m2t eval outputs/new --data data/train --world 2 --batch-size 12 --epochs 1",
    "m2t-coordinator token new --role viewer --state outputs/new/state",
    "m2t-coordinator token rotate --state outputs/new/state",
    "m2t export outputs/finished --to a.safetensors",
    "m2t export outputs/finished --to b.pth",
    "m2t export outputs/finished --to c.onnx --no-card",
    "m2t export outputs/finished --to d.safetensors --what all",
    "m2t export auto --to e.safetensors --best",
    "m2t import encoder.pth --to outputs/again -f tiny.toml",
    "m2t features outputs/finished --data plain --to f.safetensors",
    "m2t features outputs/finished --data plain --to g.npy",
    "m2t choose outputs/finished plain -n 2 --to chosen.csv --page chosen.html",
    "m2t predict outputs/finished unpacked --labels plain --to predicted.csv",
    "m2t metrics outputs/finished --csv h.csv",
    "m2t metrics outputs/finished --tensorboard board",
    "m2t report outputs/new",
    "m2t report outputs/new --to i.html --data data/train",
    "m2t report outputs/new --to j.html --data data/train --no-pictures",
    "m2t report outputs/new --to k.html --no-pictures --plots plots",
    "m2t report outputs/new --to printed.toml",
];
/// The other commands of `m2t`. They write no file, or those of `m2t train`, or one for each command.
const WITHOUT_CALL: &str = "audit, begin, checkpoint, checkpoint digest, checkpoint path, completions, data, data check, deadline, demo, \
                            dismiss, doctor, drain, elastic, knn, launch, man, pause, probe, readmit, recipe, recipe diff, resume, \
                            set-up, status, stop";

#[test]
fn each_call_does_what_it_did_or_is_listed_as_an_exception() {
    // The records of the newest release include the exceptions of those before it.
    let folder = prepared(Folder::of(&Release::all().pop().unwrap()));
    if std::env::var_os("M2T_STORE_NAMES").is_some() {
        let records = CALLS.map(|call| format!("$ {call}\n{}", replay(&folder, call)));
        return fs::write(interface(FILE), records.join("\n")).unwrap();
    }
    let changed = fs::read_to_string(root().join("tests/released/changed_calls.txt")).unwrap();
    let changed = BTreeMap::from_iter(records(&changed));
    let page = fs::read_to_string(root().join("docs/compatibility.md")).unwrap();
    let exceptions = page
        .split("\n## ")
        .find(|part| part.starts_with("Exceptions"))
        .unwrap();
    for call in changed.keys() {
        assert!(
            exceptions.contains(&format!("<!-- {call} -->")),
            "Exceptions has no row for {call}"
        );
    }

    let stored = fs::read_to_string(interface(FILE)).unwrap();
    let mut differences = Vec::new();
    for (call, before) in records(&stored) {
        let (expected, found) = (
            changed.get(call).copied().unwrap_or(before),
            replay(&folder, call),
        );
        if found.trim_end() != expected {
            differences.push(format!("$ {call}\n{found}but its record is\n{expected}\n"));
        }
    }
    assert!(differences.is_empty(), "\n{}", differences.join("\n"));
    assert!(records(&stored).count() > 20);
}

#[test]
fn each_command_has_a_call_or_writes_nothing_of_its_own() {
    let names = names::commands::list(&Folder::empty());
    for command in names.iter().filter_map(|name| name.strip_prefix("command m2t ")) {
        let is_called = CALLS
            .iter()
            .any(|call| call.starts_with(&format!("m2t {command} ")));
        assert!(
            is_called || WITHOUT_CALL.split(", ").any(|other| other == command),
            "add a call of {command}"
        );
    }
}

/// Adds a flat folder of images, and tables of their classes.
fn prepared(folder: Folder) -> Folder {
    // The records say which files are private.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    fs::create_dir(folder.path("flat")).unwrap();
    for (i, image) in folder.files("plain").iter().take(4).enumerate() {
        fs::copy(
            folder.path("plain").join(image),
            folder.path(&format!("flat/{i}.jpg")),
        )
        .unwrap();
    }
    for (name, header, cells) in [
        ("classes", "label", "a b a b"),
        ("signs", "label", "+ - + -"),
        ("split", "label,split", "a,train b,train a,val b,val"),
    ] {
        let rows = cells
            .split(' ')
            .enumerate()
            .map(|(i, cell)| format!("{i}.jpg,{cell}\n"));
        let table = format!("file,{header}\n{}", String::from_iter(rows));
        fs::write(folder.path(&format!("{name}.csv")), table).unwrap();
    }
    folder
}

fn replay(folder: &Folder, call: &str) -> String {
    let trains = call.starts_with("m2t train") || call.starts_with("m2t eval");
    record::of(folder, &format!("{call} {}", if trains { HERE_ONLY } else { "" }))
}

/// Returns each call with its record.
fn records(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let blocks = text.split("\n\n").filter_map(|block| block.strip_prefix("$ "));
    blocks.filter_map(|block| block.trim_end().split_once('\n'))
}
