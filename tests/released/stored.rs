//! What a release stored opens, and its stopped runs continue and audit clean.
//!
//! Each stopped run has a twin that the release ran to its end. A continued run must have the twin's steps and evaluations, and
//! its first loss must be near the twin's, which shows that m2t reads the weights and the batch correctly. The run must also keep
//! its optimizer state, but need not be bit-identical to the twin.
//!
//! The gate takes each kind of run from the first release that stored it, and the plain run from the newest release too. The soak
//! adds all releases between them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use m2t_common::Step;
use m2t_common::protocol::manifest::{CheckpointName, STATE_FILE};
use m2t_run_files::checkpoints::CheckpointFolder;
use safetensors::SafeTensors;
use serde_json::Value;
use testbed::{Process, S3, python};

use crate::folder::{AUTOMATIC, AUTOMATIC_RUN, EVAL, Folder, HERE_ONLY};
use crate::release::Release;
use crate::root;

/// Largest relative difference that other instructions may cause in features.
const ROUNDING: f64 = 1e-4;
/// The same for the first loss of a continued run, whose images a later release may also decode better.
const SAME_STATE: f64 = 0.05;
/// Prefixes of tensor names. A tensor belongs to the first prefix that matches.
const PARTS: [&str; 4] = ["student.", "teacher.", "momentum.square.", "momentum."];
/// A step keeps about 0.9 of the momentum, and all of the weights. After a reset, about 0.2 remains at most.
const LEAST_KEPT: f64 = 0.6;
const RUNS: [&str; 4] = [
    "finished",
    "tiny",
    "finished-linear",
    "finished-linear_byol-teacher",
];

/// A check, after the file or folder that it needs of a release.
type Check = (&'static str, fn(&Folder));

/// Stopped runs that train an encoder from random weights, or a head.
const PLAIN_RUNS: [Check; 5] = [
    ("printed.toml", continues_with_its_pack_and_its_printed_recipe),
    ("outputs/finished-linear", linear_evaluation_continues),
    ("views.toml", five_views_continue_with_their_online_probe),
    ("outputs/elastic", elastic_run_continues_to_its_end),
    ("outputs/timed", run_completes_its_schedule_after_its_deadline),
];
/// Stopped runs that began with weights or a teacher. Most of these are gone when the run continues.
const RUNS_WITH_SOURCES: [Check; 5] = [
    ("mirrors", automatic_run_continues_without_its_weights),
    ("distilled.toml", |folder| {
        distillation_continues(folder, "distilled");
    }),
    ("mobilenet.toml", |folder| {
        distillation_continues(folder, "mobilenet");
    }),
    (
        "backbone.safetensors",
        module_and_vit_continue_without_their_sources,
    ),
    ("streets", run_with_masks_continues),
];

#[test]
fn a_stopped_run_continues_with_the_same_command() {
    continues_with_the_same_command(&Folder::of(&Release::newest()));
}

#[test]
fn stopped_runs_of_each_kind_continue() {
    for (needed, check) in PLAIN_RUNS {
        check(&Folder::of(&Release::first_with(needed)));
    }
}

#[test]
fn stopped_runs_continue_without_their_sources() {
    for (needed, check) in RUNS_WITH_SOURCES {
        check(&Folder::of(&Release::first_with(needed)));
    }
}

/// From release 0.16 on, an evaluation has this copy. Its format is that of a checkpoint.
#[test]
fn a_stopped_linear_evaluation_continues_with_its_copy_of_the_encoder() {
    let folder = Folder::of_oldest_release();
    let stopped = "finished-linear_byol-teacher";
    let encoder = m2t_run_files::checkpoints::find(&folder.path("outputs/finished"));
    fs::rename(encoder, folder.path(&format!("outputs/{stopped}/frozen-encoder"))).unwrap();
    fs::remove_dir_all(folder.path("outputs/finished")).unwrap();

    let line = "m2t train -f linear_byol --data data/train --world 2 --batch-size 12 --epochs 30";
    let line = format!("{line} --set run.keep_checkpoints=1 --experiment-name {stopped}");
    assert_continues(&folder, &line, stopped, "finished-linear");
}

#[test]
fn a_stored_table_of_features_is_still_the_teacher_with_its_digest() {
    let samples = fs::read_dir(root().join("tests/released/teacher-features-1")).unwrap();
    let [sample] = &Vec::from_iter(samples.map(|entry| entry.unwrap()))[..] else {
        panic!("the folder has one table");
    };
    let folder = Folder::of(&Release::named("0.9.0").unwrap());
    fs::copy(sample.path(), folder.path("table")).unwrap();
    folder.run(&format!(
        "m2t train -f distilled.toml --data data/train {HERE_ONLY} --epochs 2 --distill table --output run"
    ));
    let copy = fs::read(folder.path("run").join(sample.file_name())).unwrap();
    assert_eq!(copy, fs::read(sample.path()).unwrap());
}

#[test]
fn a_mirror_restores_a_lost_folder_and_continues() {
    mirror_continues(&Release::first_with("mirrors"), Output::Lost);
}

#[test]
fn runs_packs_and_exports_of_the_first_and_the_newest_release_open() {
    for folder in [Folder::of_oldest_release(), Folder::of(&Release::newest())] {
        everything_opens(&folder);
    }
}

#[test]
fn the_python_module_reads_exports_and_metrics() {
    python_reads(&Folder::of_oldest_release());
}

mod soak {
    use super::*;

    #[test]
    fn every_release_opens_and_continues() {
        for release in Release::all() {
            let folder = Folder::of(&release);
            everything_opens(&folder);
            continues_with_the_same_command(&folder);
        }
    }

    #[test]
    fn every_kind_of_run_of_the_newest_release_continues() {
        let newest = Release::newest();
        for (_, check) in PLAIN_RUNS.into_iter().chain(RUNS_WITH_SOURCES) {
            check(&Folder::of(&newest));
        }
        python_reads(&Folder::of(&newest));
        mirror_continues(&newest, Output::Lost);
        mirror_continues(&newest, Output::Kept);
        mirror_continues(&Release::first_with("mirrors"), Output::Kept);
    }
}

fn continues_with_the_same_command(folder: &Folder) {
    assert_continues(
        folder,
        "m2t train -f tiny.toml --data data/train",
        "tiny",
        "finished",
    );
}

fn continues_with_its_pack_and_its_printed_recipe(folder: &Folder) {
    let line = "m2t train -f printed.toml --data data/pack --experiment-name tiny";
    assert_continues(folder, line, "tiny", "finished");
}

fn linear_evaluation_continues(folder: &Folder) {
    assert_continues(folder, EVAL, "finished-linear_byol-teacher", "finished-linear");
}

fn five_views_continue_with_their_online_probe(folder: &Folder) {
    assert_continues(
        folder,
        "m2t train -f views.toml --data data/train",
        "views",
        "finished-views",
    );
    assert!(
        folder
            .read("outputs/views/evaluations.jsonl")
            .contains("\"online\"")
    );
}

/// Its slices, and so its losses, depend on its devices.
fn elastic_run_continues_to_its_end(folder: &Folder) {
    assert!(folder.read("outputs/elastic/ledger.json").contains("slices"));
    let [_, n_after] = continue_tiny(folder, "elastic", "--elastic");
    assert_eq!(
        n_after,
        folder.lines("outputs/finished-elastic/metrics.jsonl").len()
    );
}

fn run_completes_its_schedule_after_its_deadline(folder: &Folder) {
    let [n_before, n_after] = continue_tiny(folder, "timed", "--time 2m");
    assert!((1..100).contains(&(n_after - n_before)));
}

/// Continues a run of `tiny.toml` that has no exact twin. Returns the number of its steps before and after.
fn continue_tiny(folder: &Folder, run: &str, options: &str) -> [usize; 2] {
    let metrics = || folder.lines(&format!("outputs/{run}/metrics.jsonl"));
    let before = metrics();
    let line = format!("m2t train -f tiny.toml --data data/train {options} --experiment-name {run}");
    folder.run(&format!("{line} {HERE_ONLY} --set run.mixed_arithmetic=allow"));

    let after = metrics();
    assert_eq!(after[..before.len()], before);
    folder.run(&format!("m2t audit outputs/{run}"));
    [before.len(), after.len()]
}

fn automatic_run_continues_without_its_weights(folder: &Folder) {
    fs::remove_file(folder.path("encoder.safetensors")).unwrap();
    let line = automatic_in(folder, AUTOMATIC_RUN);
    assert_continues(folder, &line, AUTOMATIC_RUN, "finished-automatic");
}

fn distillation_continues(folder: &Folder, name: &str) {
    fs::remove_file(folder.path("encoder.safetensors")).unwrap();
    let line = format!("m2t train -f {name}.toml --data data/train");
    assert_continues(folder, &line, name, &format!("finished-{name}"));
}

fn module_and_vit_continue_without_their_sources(folder: &Folder) {
    fs::remove_file(folder.path("backbone.safetensors")).unwrap();
    for run in ["module", "vit"] {
        let line = format!("{} --experiment-name {run}", automatic_in(folder, run));
        assert_continues(folder, &line, run, &format!("finished-{run}"));
    }
}

fn run_with_masks_continues(folder: &Folder) {
    let line =
        "m2t train streets --init encoder.safetensors --distill encoder.safetensors --experiment-name masks";
    assert_continues(folder, line, "masks", "finished-masks");
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Kept,
    Lost,
}

fn mirror_continues(release: &Release, output: Output) {
    let Some(s3) = S3::start() else { return };
    let mut folder = Folder::of(release);
    folder.variables = s3.environment();
    let mirror = s3.upload(&folder.path("mirrors/automatic"), "automatic");
    if output == Output::Lost {
        let digest = folder.digest(AUTOMATIC_RUN);
        let stopped = format!("outputs/{AUTOMATIC_RUN}");
        fs::remove_dir_all(folder.path(&stopped)).unwrap();
        folder.run(&format!("m2t-coordinator restore {mirror} --output {stopped}"));
        assert_eq!(folder.digest(AUTOMATIC_RUN), digest);
    }

    // Here the initial weights are still there, and so they are compared with the run's record of them.
    let line = format!("{AUTOMATIC} --init encoder.safetensors --mirror {mirror}");
    assert_continues(&folder, &line, AUTOMATIC_RUN, "finished-automatic");
    folder.run(&format!("m2t-coordinator restore {mirror} --output outputs/copy"));
    assert_eq!(folder.digest("copy"), folder.digest(AUTOMATIC_RUN));
    folder.run("m2t audit outputs/copy");
}

/// Returns the command of an automatic run. It names the weights by the path that they had when they were stored.
fn automatic_in(folder: &Folder, run: &str) -> String {
    let record = folder.read(&format!("outputs/{run}/init.json"));
    let record: Value = record.parse().unwrap();
    format!("{AUTOMATIC} --init {}", record["source"].as_str().unwrap())
}

fn everything_opens(folder: &Folder) {
    runs_verify_and_audit_clean_and_a_finished_one_stays_as_it_is(folder);
    a_pack_unpacks_to_the_same_files(folder);
    checkpoints_exports_and_imports_hold_the_same_encoder(folder);
}

fn runs_verify_and_audit_clean_and_a_finished_one_stays_as_it_is(folder: &Folder) {
    let line = format!("m2t train -f tiny.toml --data data/train --experiment-name finished {HERE_ONLY}");
    let sealed = folder.read("outputs/finished/metrics.jsonl");
    assert!(folder.run(&line).contains("finished"));
    assert_eq!(folder.read("outputs/finished/metrics.jsonl"), sealed);
    for run in RUNS {
        assert_eq!(folder.digest(run), folder.manifest(run)["state_digest"], "{run}");
        folder.run(&format!("m2t audit outputs/{run}"));
    }
    let all = RUNS.join(" outputs/");
    let said = folder.run(&format!("m2t report outputs/{all} --no-pictures"));
    let methods = ["k-NN accuracy", "linear probe", "linear evaluation"];
    let is_ranking = |line: &&str| methods.iter().any(|method| line.starts_with(method));
    let others = said.lines().filter(|line| !is_ranking(line));
    assert_eq!(others.count(), 1, "no part is skipped: {said}");
    // These releases did not record where the images are.
    let said = folder.run("m2t report outputs/finished --data data/train");
    assert!(!said.contains("missing"), "{said}");
    folder.run("m2t recipe diff printed.toml tiny.toml");
    folder.run("m2t metrics outputs/finished --csv again.csv");
    for ending in ["csv", "evaluations.csv"] {
        let [before, now] = ["steps", "again"].map(|name| folder.read(&format!("{name}.{ending}")));
        assert_eq!(before.lines().count(), now.lines().count());
        for (before, now) in before.lines().zip(now.lines()) {
            assert!(
                format!("{now},").starts_with(&format!("{before},")),
                "{before}\n{now}"
            );
        }
    }
}

fn a_pack_unpacks_to_the_same_files(folder: &Folder) {
    folder.run("m2t data unpack data/pack again");
    let files = folder.files("again");
    assert_eq!(files, folder.files("unpacked"));
    for file in files {
        let read = |below: &str| fs::read(folder.path(below).join(&file)).unwrap();
        assert!(read("again") == read("data/train"), "{file}");
    }
}

fn checkpoints_exports_and_imports_hold_the_same_encoder(folder: &Folder) {
    let stored = tensors(&folder.path("encoder.safetensors"));
    folder.run("m2t import encoder.safetensors --to outputs/safetensors -f printed.toml");
    folder.run("m2t import encoder.pth --to outputs/pth -f printed.toml");
    for run in ["finished", "imported", "safetensors", "pth"] {
        folder.run(&format!("m2t export outputs/{run} --to {run}.safetensors"));
        let again = tensors(&folder.path(&format!("{run}.safetensors")));
        assert!(again.keys().eq(stored.keys()), "{run}");
        // An imported run begins at step 0.
        let is_kept = |name: &&String| run == "finished" || !name.ends_with("num_batches_tracked");
        for name in stored.keys().filter(is_kept) {
            assert!(again[name] == stored[name], "{name} of {run}");
        }
    }
    folder.run("m2t features outputs/finished --data plain --to again.safetensors");
    let [before, now] =
        ["features", "again"].map(|name| tensors(&folder.path(&format!("{name}.safetensors"))));
    assert_eq!(now["labels"], before["labels"]);
    assert_near(&floats(&now["features"]), &floats(&before["features"]), ROUNDING);
    folder.run("m2t report outputs/finished --features features.safetensors --data plain");
}

fn python_reads(folder: &Folder) {
    if let Some(mut client) = python(&root().join("tests/released/client.py")) {
        client.arg("read").current_dir(folder.path(""));
        Process::start("client.py", &mut client).expect_exit(0);
    }
}

/// Continues `outputs/STOPPED` with the command `line`, and compares it with `outputs/TWIN`.
fn assert_continues(folder: &Folder, line: &str, stopped: &str, twin: &str) {
    let metrics = |run: &str| folder.lines(&format!("outputs/{run}/metrics.jsonl"));
    let before = metrics(stopped);
    let stored = state_at(folder, stopped, before.len());
    let next = before.len() + 1;
    folder.run(&format!(
        "{line} {HERE_ONLY} --set run.mixed_arithmetic=allow \
         --set run.checkpoint_every={next} --set run.keep_checkpoints=100"
    ));
    assert_keeps_state(&stored, &state_at(folder, stopped, next));

    let after = metrics(stopped);
    let expected = metrics(twin);
    assert_eq!(after[..before.len()], before, "it began anew");
    assert_eq!(after.len(), expected.len());
    let [first, of_twin] = [&after, &expected].map(|steps| [steps[before.len()]["loss"].as_f64().unwrap()]);
    assert_near(&first, &of_twin, SAME_STATE);

    let evaluations = |run: &str, fields: &[&str]| -> Vec<Value> {
        let mut lines = folder.lines(&format!("outputs/{run}/evaluations.jsonl"));
        // Releases before 0.19.0 did not evaluate this baseline.
        lines.retain(|line| line["encoder"] != "calibrated");
        let row = |line: &Value| fields.iter().map(|&field| line[field].clone()).collect();
        lines.iter().map(row).collect()
    };
    let mut counts = vec!["step", "encoder", "method", "n_memory"];
    // Release 0.1.0 read fewer formats, and stored no list of its held-out images.
    if folder.manifest(twin)["recipe"]["images"].is_object() {
        counts.push("n_images");
    }
    assert_eq!(evaluations(stopped, &counts), evaluations(twin, &counts));
    folder.run(&format!("m2t audit outputs/{stopped}"));
}

fn state_at(folder: &Folder, run: &str, step: usize) -> BTreeMap<String, Vec<u8>> {
    let checkpoints = CheckpointFolder::of(&folder.path(&format!("outputs/{run}")));
    let name = CheckpointName::new(Step(step as u64));
    tensors(&checkpoints.path(&name).join(STATE_FILE))
}

/// Projects the next step's state onto the stored one. The first loss alone would not reveal a reset optimizer.
fn assert_keeps_state(stored: &BTreeMap<String, Vec<u8>>, next: &BTreeMap<String, Vec<u8>>) {
    let mut products = BTreeMap::<_, [f64; 2]>::new();
    for (name, before) in stored {
        let Some(part) = PARTS.into_iter().find(|part| name.starts_with(part)) else {
            continue;
        };
        let [with_next, with_itself] = products.entry(part).or_default();
        for (before, after) in floats(before).into_iter().zip(floats(&next[name])) {
            *with_next += before * after;
            *with_itself += before * before;
        }
    }

    assert!(products.contains_key("momentum."), "{products:?}");
    for (part, [with_next, with_itself]) in products {
        let share = with_next / with_itself;
        assert!(share > LEAST_KEPT, "a step keeps {share} of {part}*");
    }
}

fn assert_near(found: &[f64], expected: &[f64], tolerance: f64) {
    let size = expected
        .iter()
        .fold(0.0, |size: f64, value| size.max(value.abs()));
    let is_near = |(found, expected): (&f64, &f64)| (found - expected).abs() <= tolerance * size;
    assert!(
        size > 0.0 && found.len() == expected.len() && found.iter().zip(expected).all(is_near),
        "the numbers are {found:?}, and were {expected:?}"
    );
}

/// Returns the bytes of each tensor of a safetensors file.
fn tensors(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let bytes = fs::read(path).unwrap();
    let all = SafeTensors::deserialize(&bytes).unwrap().tensors();
    all.into_iter()
        .map(|(name, view)| (name, view.data().to_vec()))
        .collect()
}

fn floats(bytes: &[u8]) -> Vec<f64> {
    let (numbers, _) = bytes.as_chunks();
    numbers
        .iter()
        .map(|&number| f32::from_le_bytes(number).into())
        .collect()
}
