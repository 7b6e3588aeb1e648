//! Reading complete, partial and damaged folders.

use std::fs;

use m2t_common::recipe::load;
use m2t_common::records::ledger::MetricsGap;
use m2t_common::{Generation, Placement, Step};

use super::*;

fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        fs::write(folder.path().join(name), text).unwrap();
    }
    folder
}

fn steps(text: &str) -> (Vec<u64>, Vec<String>) {
    let folder = folder(&[(METRICS, text)]);
    let (mut steps, mut warnings) = (Vec::new(), Warnings::default());
    MetricsLine::each(folder.path(), &mut warnings, |line| steps.push(line.step)).unwrap();
    (steps, warnings.sentences().to_vec())
}

#[test]
fn whole_lines_are_read_and_others_told_of_and_skipped() {
    let (read, notes) = steps("{\"step\":1,\"loss\":4.0}\n{\"step\":2}\n");
    assert_eq!((read, notes), (vec![1, 2], vec![]));
    let (read, notes) =
        steps("{\"step\":1}\n\n{\"loss\":1}\nnonsense\n\u{0}\u{0}\n{\"step\":2}\n{\"step\":3,\"lo");
    assert_eq!(read, [1, 2]);
    assert_eq!(notes.len(), 2, "{notes:?}");
    assert!(
        notes[0].starts_with("metrics.jsonl: 3 damaged lines were skipped, the first is line 3"),
        "{notes:?}"
    );
    assert!(notes[1].contains("the last line is incomplete"), "{notes:?}");
    // A complete object counts even without its line feed.
    assert_eq!(steps("{\"step\":1}\n{\"step\":2}"), (vec![1, 2], vec![]));
}

#[test]
fn steps_only_go_on() {
    let (read, notes) = steps("{\"step\":4}\n{\"step\":4}\n{\"step\":3}\n{\"step\":5}\n");
    assert_eq!(read, [4, 5]);
    assert_eq!(
        notes,
        ["metrics.jsonl: 2 lines were skipped, because the step does not follow the previous one."]
    );
}

#[test]
fn a_run_without_a_step_is_told() {
    assert_eq!(steps("").1, ["metrics.jsonl contains no step yet."]);
    let nothing = tempfile::tempdir().unwrap();
    let mut warnings = Warnings::default();
    MetricsLine::each(nothing.path(), &mut warnings, |_| panic!("there is none")).unwrap();
    assert_eq!(
        warnings.sentences(),
        ["metrics.jsonl is missing: the run has not done a step yet."]
    );
}

#[test]
fn what_is_written_later_is_read_later() {
    let folder = folder(&[(METRICS, "{\"step\":1}\n{\"st")]);
    let path = folder.path().join(METRICS);
    let mut lines = JsonlReader::<MetricsLine>::open(&path).unwrap().unwrap();
    assert_eq!(lines.read().unwrap().unwrap().step, 1);
    assert_eq!(lines.read().unwrap(), None);
    assert!(lines.stats.is_cut);
    fs::write(&path, "{\"step\":1}\n{\"step\":2}\n").unwrap();
    assert_eq!(lines.read().unwrap().unwrap().step, 2);
    assert_eq!(lines.read().unwrap(), None);
    assert_eq!(lines.stats.warnings(METRICS), Vec::<String>::new());
}

#[test]
fn a_line_without_end_takes_bounded_memory() {
    let mut text = "{\"step\":1,\"loss_by_rank\":[".to_owned();
    text += &"1,".repeat(12 << 20);
    text += "1]}\n{\"step\":2}\n";
    let (read, notes) = steps(&text);
    assert_eq!(read, [2]);
    assert!(notes[0].contains("1 damaged line was skipped"), "{notes:?}");
}

#[test]
fn a_folder_that_is_no_run_is_refused_by_what_is_missing() {
    let empty = tempfile::tempdir().unwrap();
    let refused = require_run(empty.path()).unwrap_err().to_string();
    assert!(
        refused.contains("neither metrics.jsonl nor recipe.json"),
        "{refused}"
    );
    let missing = empty.path().join("missing");
    let refused = require_run(&missing).unwrap_err().to_string();
    assert!(refused.contains("is not a folder"), "{refused}");
    require_run(folder(&[("recipe.json", "{}")]).path()).unwrap();
}

#[test]
fn why_generations_ended_is_found_in_their_sentences() {
    let text = r#"{"at":1000,"kind":"run_begun","text":"a new run begins"}
{"at":1100,"kind":"machine_attached","text":"machine alpha attached with 2 devices"}
{"at":2000,"kind":"generation_training","text":"generation 1 trains"}
{"at":3000,"kind":"generation_ended","text":"generation 1 ended: machine beta was lost: silent for 3000 ms"}
{"at":4000,"kind":"generation_training","text":"generation 2 trains"}
{"at":5000,"kind":"draining","text":"all devices stop at the next step boundary: more devices are available"}
{"at":5100,"kind":"generation_ended","text":"generation 2 ended: it drained at step 9"}
{"at":6000,"kind":"checkpoint_complete","text":"checkpoint step-000000012 is complete and verified"}
{"at":7000,"kind":"generation_training","text":"generation 3 trains"}
{"at":7100,"kind":"draining","text":"all devices stop at the next step boundary: the coordinator was asked to stop"}
{"at":7200,"kind":"run_stopped","text":"stopped; the same command continues from step 10"}
{"at":9000,"kind":"run_finished","text":"finished at step 12; the state's digest is 0434"}
"#;
    let folder = folder(&[(EVENTS, text)]);
    let mut warnings = Warnings::default();
    let events = EventSummary::read(folder.path(), &mut warnings).unwrap();
    assert_eq!(warnings, Warnings::default());
    assert_eq!(events.span, Some((1000, 9000)));
    let ends: Vec<(u64, &str)> = events.ends.iter().map(|(g, why)| (*g, why.as_str())).collect();
    assert_eq!(
        ends,
        [
            (1, "machine beta was lost: silent for 3000 ms"),
            (2, "more devices are available"),
            (3, "the coordinator was asked to stop")
        ]
    );
    assert_eq!(events.training_since[&2], 4000);
    assert_eq!(events.state_digest.as_deref(), Some("0434"));
    assert_eq!(events.n_checkpoints, 1);
}

#[test]
fn steps_follow_each_other_from_when_their_generation_trained() {
    let mut events = EventSummary {
        span: Some((1_000, 60_000)),
        ..EventSummary::default()
    };
    events.training_since.extend([(1, 10_000), (2, 30_000)]);
    let mut clock = StepClock::new(&events);
    let mut at = |step, generation, images_per_second| {
        let step = MetricsLine {
            step,
            generation,
            images_per_second: Some(images_per_second),
            ..MetricsLine::default()
        };
        clock.at(&step, 64)
    };
    assert_eq!(at(1, 1, 64.0), 11.0);
    assert_eq!(at(2, 1, 32.0), 13.0);
    assert_eq!(at(3, 2, 64.0), 31.0);
    // A step without a speed counts as instantaneous.
    assert_eq!(at(4, 2, 0.0), 31.0);
}

#[test]
fn the_later_of_two_evaluations_counts_and_impossible_ones_do_not() {
    let line = |step: u64, encoder: &str, top1: f64| {
        format!(
            r#"{{"step":{step},"epoch":1,"generation":1,"encoder":"{encoder}","method":"knn","top1":{top1},"top5":0.9,"n_correct":4,"n_correct5":9,"n_images":10,"n_memory":90,"seconds":1.2,"unknown":1}}"#
        )
    };
    let text = [
        line(20, "teacher", 0.5),
        line(10, "teacher", 0.4),
        line(20, "teacher", 0.6),
        line(20, "student", 53.0),
        line(20, "nobody", 0.5),
    ];
    let folder = folder(&[(EVALUATIONS, &text.join("\n"))]);
    let mut warnings = Warnings::default();
    let all = evaluations(folder.path(), &mut warnings).unwrap();
    let found: Vec<(u64, f64, String)> = all.iter().map(|one| (one.step.0, one.top1, kind(one))).collect();
    let teacher = || "kNN, teacher".to_owned();
    assert_eq!(found, [(10, 0.4, teacher()), (20, 0.6, teacher())]);
    assert_eq!(warnings.sentences().len(), 2, "{warnings:?}");
}

#[test]
fn a_recipe_differs_from_the_defaults_in_what_was_written() {
    let sets = ["run.online_probe=false", "lr256=0.3", "run.keep_checkpoints=5"].map(str::to_owned);
    let changed = load("8x_v100_200e", &sets, None, |_| unreachable!())
        .unwrap()
        .recipe;
    let plain = load("8x_v100_100e", &sets[..1], None, |_| unreachable!())
        .unwrap()
        .recipe;
    let record = |recipe| RecipeRecord::parse(&serde_json::to_vec(recipe).unwrap()).unwrap();
    let (changed, plain) = (record(&changed), record(&plain));
    assert_eq!(RecipeRecord::differences(&[&plain]), []);
    let differences = RecipeRecord::differences(&[&plain, &changed]);
    let keys: Vec<&str> = differences.iter().map(|one| one.key.as_str()).collect();
    assert_eq!(keys, ["epochs", "lr256", "run.keep_checkpoints"]);
    assert!(differences[0].values[0] != differences[0].values[1] && differences[2].is_operation());
    assert_eq!(differences[1].default.as_deref(), Some("0.05"));
    assert_eq!(
        differences[1].values,
        [Some("0.05".to_owned()), Some("0.3".to_owned())]
    );
}

#[test]
fn a_recipe_of_another_version_is_shown_as_it_stands() {
    let text = br#"{"name":"later","model":{"arch":"resnet9"},"training":{"world":4,"batch_per_rank":16},"new":{"key":true}}"#;
    let record = RecipeRecord::parse(text).unwrap();
    assert_eq!(record.recipe, None);
    assert_eq!(record.keys["batch"], "64");
    let keys: Vec<String> = RecipeRecord::differences(&[&record])
        .into_iter()
        .map(|one| one.key)
        .collect();
    assert_eq!(keys, ["arch", "batch", "world", "new.key"]);
}

#[test]
fn runs_are_called_by_as_much_of_their_paths_as_tells_them_apart() {
    let root = tempfile::tempdir().unwrap();
    let folders = ["a/run", "b/run", "other"].map(|name| root.path().join(name));
    for folder in &folders {
        fs::create_dir_all(folder).unwrap();
    }
    assert_eq!(names::names(&folders), ["a/run", "b/run", "other"]);
}

#[test]
fn the_ending_does_not_take_the_last_logged_step_for_the_last() {
    let mut account = RunLedger::default();
    account
        .ledger
        .extend(Generation(1), &Placement::default(), Step(5));
    account.unlogged.0.insert(MetricsGap {
        after: Step(1),
        upto: Step(5),
    });
    let folder = folder(&[
        (METRICS, "{\"step\":1,\"measures\":{\"feature_spread\":0.5}}\n"),
        (LEDGER_FILE, &serde_json::to_string(&account).unwrap()),
    ]);

    let ending = quality::Ending::read(folder.path(), "run").unwrap().to_string();
    assert!(ending.contains("last measured at step 1 of 5"), "{ending}");
}
