//! Reports that compare runs.

use std::ops::Range;

use m2t_common::quality::evaluation::Outcomes;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use m2t_common::Step;
use m2t_common::recipe::schedule::Stretch;

/// Replaces the evaluations of a run by one at step 40, in which the images of `right` are correct, among 400.
fn evaluate(run: &Path, method: &str, images: &str, right: Range<u64>) {
    let results = Vec::from_iter((0..400).map(|image| (None::<()>, right.contains(&image))));
    let n_correct = right.end - right.start;
    let line = json!({
        "step": 40, "epoch": 4, "generation": 1, "encoder": "teacher", "method": method,
        "top1": n_correct as f64 / 400.0, "top5": 1.0, "n_correct": n_correct, "n_correct5": 400,
        "n_images": 400, "n_memory": 100, "seconds": 1.0, "outcomes": Outcomes::new(images.to_owned(), &results),
    });
    fs::write(run.join("evaluations.jsonl"), format!("{line}\n")).unwrap();
}

/// Creates runs of 40 steps, each with its name and keys.
fn made_runs(runs: &[(&str, &str)]) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    for (name, keys) in runs {
        made_run(&root.path().join(name), 40, keys);
    }
    root
}

/// Returns what the command printed, and the data of its page. All words but options are names within `root`.
fn report(root: &TempDir, words: &str) -> (String, Value) {
    let path = |name: &str| root.path().join(name).display().to_string();
    let words = words.split(' ').chain(["--to", "page.html"]);
    let words = words.map(|word| {
        if word.starts_with("--") {
            word.to_owned()
        } else {
            path(word)
        }
    });

    let said = call(&words.collect_vec().iter().map(String::as_str).collect_vec()).unwrap();
    (said, data(path("page.html")))
}

fn titles(data: &Value, name: &str) -> Vec<String> {
    let charts = data["charts"].as_array().unwrap().iter();
    let named = charts.filter(|chart| chart["name"] == name);
    named
        .map(|chart| chart["title"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn names_the_better_run_only_if_chance_does_not_explain_its_lead_on_the_same_images() {
    let root = made_runs(&["low", "high", "close", "elsewhere"].map(|name| (name, "lr256=0.3")));
    evaluate(&root.path().join("low"), "knn", "these", 0..200);
    evaluate(&root.path().join("high"), "knn", "these", 0..300);
    evaluate(&root.path().join("close"), "knn", "these", 50..345);
    evaluate(&root.path().join("elsewhere"), "knn", "those", 0..400);

    for (runs, sentence, winners) in [
        (
            "low high",
            "high is measurably better than low (by the test images alone",
            json!([1]),
        ),
        (
            "high close",
            "high is not measurably better than close",
            json!([]),
        ),
        ("low high close", "better than low, but not than close", json!([])),
        ("low elsewhere", "not comparable", json!([])),
    ] {
        let (said, data) = report(&root, runs);
        assert!(said.contains(sentence), "{said}");
        assert_eq!(data["rankings"][0]["winners"], winners, "{runs}");
    }

    let (_, data) = report(&root, "low high elsewhere");
    assert_eq!(
        [0, 1].map(|column| data["rankings"][column]["cells"].clone()),
        [
            json!(["50.0 % (-25.0 ± 2.2 points)", "75.0 %", null]),
            json!([null, null, "100.0 %"])
        ]
    );
}

#[test]
fn the_seeds_of_all_settings_tell_how_large_a_lead_must_be() {
    let runs = [
        ("high", "lr256=0.1", 300),
        ("mid-1", "lr256=0.2 seed=1", 200),
        ("mid-2", "lr256=0.2 seed=2", 170),
        ("low-1", "lr256=0.3 seed=1", 150),
        ("low-2", "lr256=0.3 seed=2", 160),
        ("low-3", "lr256=0.3 seed=3", 155),
    ];
    let root = made_runs(&runs.map(|(name, keys, _)| (name, keys)));
    for (name, _, n_right) in runs {
        evaluate(&root.path().join(name), "knn", "these", 0..n_right);
    }

    let (said, _) = report(&root, "high mid-1 mid-2");
    assert!(
        said.contains("high is not measurably better than mid (2 seeds)"),
        "{said}"
    );
    let (said, _) = report(&root, "high mid-1 mid-2 low-1 low-2 low-3");
    assert!(
        said.contains(
            "high is measurably better than mid (2 seeds) and low (3 seeds) (by the test images and a t-test"
        ),
        "{said}"
    );

    // A setting can be compared although one of its seeds has another test set.
    evaluate(&root.path().join("low-3"), "knn", "those", 0..155);
    let (said, _) = report(&root, "high low-1 low-2 low-3");
    assert!(!said.contains("not comparable"), "{said}");
}

#[test]
fn equal_numbers_of_images_do_not_make_runs_comparable() {
    let root = made_runs(&[("one", "lr256=0.3"), ("other", "lr256=0.3")]);
    for (fingerprint, expected) in [("a", "not measurably better"), ("b", "not comparable")] {
        for (run, fingerprint) in [("one", "a"), ("other", fingerprint)] {
            let ledger =
                json!({ "n_samples": 10240, "fingerprint": fingerprint, "ledger": [], "replaced": [] });
            fs::write(root.path().join(run).join("ledger.json"), ledger.to_string()).unwrap();
        }

        let (said, _) = report(&root, "one other");
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
fn different_losses_get_their_own_charts_in_one_file() {
    let root = made_runs(&[
        ("a", "lr256=0.3"),
        ("b", "lr256=0.1"),
        ("c", "loss=infonce_student"),
    ]);
    assert_eq!(titles(&report(&root, "a b").1, "loss"), ["Loss"]);

    let (said, data) = report(&root, "a b c --plots plots");
    assert!(said.contains("the training methods differ"), "{said}");
    let titles = titles(&data, "loss");
    assert!(titles.len() == 2 && titles[1].contains("InfoNCE"), "{titles:?}");
    assert_eq!(lines(&data, "loss")[2], json!([]));

    let file = fs::read_to_string(root.path().join("plots/loss.svg")).unwrap();
    assert!(titles.iter().all(|title| file.contains(title)), "{file}");
}

#[test]
fn steps_become_epochs_images_and_seconds() {
    let root = made_runs(&[("small", "batch=256"), ("large", "batch=1024")]);
    let runs =
        ["small", "large"].map(|name| RunReport::read(&root.path().join(name), name.to_owned()).unwrap());

    assert_eq!(Axis::usual(&runs), Axis::Epochs);
    for (axis, expected) in [
        (Axis::Epochs, [0.5, 2.0]),
        (Axis::Images, [5120.0, 20480.0]),
        (Axis::Time, [5120.0 / 900.0, 20480.0 / 900.0]),
    ] {
        let scale = axis.scale(&runs).unwrap();
        for (run, expected) in expected.into_iter().enumerate() {
            assert!((scale.place(run, 20) - expected).abs() < 1e-6, "{axis:?}");
        }
    }
}

#[test]
fn a_run_without_a_teacher_has_neither_teacher_nor_student_in_its_charts() {
    let root = made_runs(&[("run", "loss=infonce_student")]);
    let file = root.path().join("run/evaluations.jsonl");
    let of_teacher = fs::read_to_string(&file).unwrap();
    fs::write(&file, of_teacher.replace("teacher", "student") + &of_teacher).unwrap();

    let (_, data) = report(&root, "run");
    let kinds = lines(&data, "accuracy")[0].as_array().unwrap().iter();
    assert_eq!(kinds.map(|line| &line["kind"]).collect_vec(), ["kNN, encoder"]);
    assert_eq!(lines(&data, "parameter_momentum")[0], json!([]));
}

#[test]
fn a_further_evaluation_leaves_the_comparison_on_shared_images_as_it_is() {
    let root = made_runs(&[("a", "lr256=0.3"), ("b", "lr256=0.1")]);
    for (run, data, n_correct) in [("a", "own", 300), ("b", "own", 200), ("a", "=x|<y>", 100)] {
        let folder = root.path().join(run);
        evaluate(&folder, "linear", data, 0..n_correct);
        let line: Value = fs::read_to_string(folder.join("evaluations.jsonl"))
            .unwrap()
            .parse()
            .unwrap();
        fs::remove_file(folder.join("evaluations.jsonl")).unwrap();

        let record = json!({
            "format": 1, "state_digest": "04ab", "data": data, "images": data, "protocol": "linear_grid", "evaluation": line,
        });
        m2t_run_files::results::add(&folder, &[serde_json::from_value(record).unwrap()]);
    }

    let (said, _) = report(&root, "a b");
    assert!(
        said.contains("(own: linear_grid): a is measurably better than b")
            && !said.contains("not comparable"),
        "{said}"
    );

    let path = |name: &str| root.path().join(name).display().to_string();
    for (file, expected) in [
        ("table.md", "| =x\\|\\<y\\>: linear_grid | own: linear_grid |\n"),
        (
            "table.md",
            "| b | 0.1 | 1 | 45.5 s | – | 50.0 |\n| a | 0.3 | 1 | 45.5 s | 25.0 | 75.0 |\n",
        ),
        ("table.csv", "seconds,'=x|<y>: linear_grid,"),
        (
            "table.tex",
            "& training time & linear\\_grid & linear\\_grid \\\\\n",
        ),
    ] {
        call(&[&path("a"), &path("b"), "--to", &path(file)]).unwrap();
        let table = fs::read_to_string(path(file)).unwrap();
        assert!(table.contains(expected), "{table}");
    }
    let refusal = call(&[&path("a"), "--to", &path("table.pdf")]).unwrap_err();
    assert!(refusal.to_string().contains(".tex"), "{refusal}");
}

#[test]
fn settings_are_compared_over_their_seeds() {
    let keys = [("base", 0.3), ("wide", 0.2), ("weak", 0.1)]
        .into_iter()
        .cartesian_product(0..3);
    let runs = keys
        .map(|((name, rate), seed)| (format!("{name}/seed{seed}"), format!("lr256={rate} seed={seed}")))
        .collect_vec();
    let root = made_runs(
        &runs
            .iter()
            .map(|(name, keys)| (name.as_str(), keys.as_str()))
            .collect_vec(),
    );
    for ((name, _), n_correct) in runs.iter().zip([300, 302, 304, 150, 250, 330, 200, 204, 208]) {
        evaluate(&root.path().join(name), "knn", "these", 0..n_correct);
    }

    let (said, _) = report(&root, &runs.iter().map(|(name, _)| name).join(" "));
    let expected = "base (3 seeds) is measurably better than weak (3 seeds), but not than wide (3 seeds)";
    assert!(said.contains(expected), "{said}");

    // The table has the mean over the seeds that have a result, and its standard error.
    evaluate(&root.path().join("weak/seed2"), "probe", "these", 0..200);
    let path = |name: &str| root.path().join(name).display().to_string();
    let folders = runs.iter().map(|(name, _)| path(name)).collect_vec();
    for (file, expected) in [
        ("table.md", "| 75.5 ± 0.3 |"),
        ("table.md", "| 50.5 ± 0.5 (n = 2) |"),
        ("table.csv", ",75.500,0.289,3"),
    ] {
        let to = path(file);
        call(
            &folders
                .iter()
                .map(String::as_str)
                .chain(["--to", &to])
                .collect_vec(),
        )
        .unwrap();
        let table = fs::read_to_string(to).unwrap();
        assert!(table.contains(expected), "{table}");
    }
}

/// Returns what the command printed, and the table.
fn table(root: &TempDir, runs: &str, file: &str) -> (String, String) {
    let words = runs.split(' ').chain([file]);
    let mut paths = words
        .map(|name| root.path().join(name).display().to_string())
        .collect_vec();
    paths.insert(paths.len() - 1, "--to".to_owned());
    let said = call(&paths.iter().map(String::as_str).collect_vec()).unwrap();
    (said, fs::read_to_string(root.path().join(file)).unwrap())
}

fn rewrite(run: &Path, file: &str, change: impl FnOnce(String) -> String) {
    fs::write(
        run.join(file),
        change(fs::read_to_string(run.join(file)).unwrap()),
    )
    .unwrap();
}

fn set_history(run: &Path, history: &Value) {
    rewrite(run, "recipe.json", |text| {
        text.replacen('{', &format!("{{\"history\":{history},"), 1)
    });
}

#[test]
fn a_lead_is_not_credited_to_the_loss_alone_if_other_keys_or_the_starts_differ() {
    let root = made_runs(&[
        ("byol", "loss=byol"),
        ("λ", "loss=simclr augment.hue=0.3 optimizer=lars"),
    ]);
    for (name, n_first, n_last) in [("byol", 100, 160), ("λ", 170, 240)] {
        let run = &root.path().join(name);
        set_history(run, &json!({"format": 2, "given": ["loss"]}));
        evaluate(run, "knn", "these", 0..n_first);
        let first = fs::read_to_string(run.join("evaluations.jsonl")).unwrap();
        evaluate(run, "knn", "these", 0..n_last);
        rewrite(run, "evaluations.jsonl", |last| {
            first.replace("\"step\":40", "\"step\":0") + &last
        });
    }

    let (said, markdown) = table(&root, "byol λ", "table.md");
    assert!(
        said.contains("but its lead over byol is 20.0 points, and was 17.5 before training"),
        "{said}"
    );
    assert!(
        said.contains("did not set, and that differ: augment.blur_p, ") && !said.contains("measurably"),
        "{said}"
    );
    assert!(
        markdown.contains("| simclr | 1 | 45.5 s | 60.0 (from 42.5) |"),
        "{markdown}"
    );
    assert!(
        markdown.contains(", augment.hue 0.3") && markdown.contains("optimizer sgd"),
        "{markdown}"
    );

    let (_, csv) = table(&root, "byol λ", "table.csv");
    assert!(
        csv.contains(",augment.hue,") && csv.contains(",45.5,60.000,,1,42.500,"),
        "{csv}"
    );
    let (_, latex) = table(&root, "byol λ", "table.tex");
    assert!(
        latex.is_ascii() && latex.contains("$\\lambda$ &") && latex.contains("Figures are in \\%"),
        "{latex}"
    );
}

#[test]
fn seeds_with_one_budget_of_time_share_a_row_whatever_their_steps() {
    let root = made_runs(&[("a-s0", "seed=0"), ("a-s1", "seed=1"), ("b", "seed=2")]);
    for (name, seconds, from) in [("a-s0", 12, 3), ("a-s1", 12, 5), ("b", 24, 3)] {
        let stretches = [Stretch::new(Step(from), Step(40))];
        set_history(
            &root.path().join(name),
            &json!({"format": 2, "time": seconds, "stretches": stretches}),
        );
    }

    let (_, csv) = table(&root, "a-s0 a-s1 b", "table.csv");
    assert!(
        csv.starts_with("name,budget,seeds,")
            && csv.contains("\na,12.0 s,2,")
            && csv.contains("\nb,24.0 s,1,"),
        "{csv}"
    );
}

#[test]
fn a_failed_or_stopped_run_is_marked_and_not_ranked() {
    let root = made_runs(&[
        ("fine", "lr256=0.1"),
        ("broken", "lr256=0.2"),
        ("early", "lr256=0.3"),
    ]);
    for (name, kind) in [("broken", "run_failed"), ("early", "run_stopped")] {
        rewrite(&root.path().join(name), "events.jsonl", |text| {
            text.replace("run_finished", kind)
        });
        evaluate(&root.path().join(name), "knn", "these", 0..390);
    }
    evaluate(&root.path().join("fine"), "knn", "these", 0..200);

    let (said, csv) = table(&root, "fine broken early", "table.csv");
    assert!(
        said.contains("not ranked: broken (failed) and early (unfinished)") && !said.contains("better"),
        "{said}"
    );
    assert!(
        [
            "fine,0.1,1,finished,",
            "broken,0.2,1,failed,",
            "early,0.3,1,unfinished,"
        ]
        .iter()
        .all(|row| csv.contains(row)),
        "{csv}"
    );
}

#[test]
fn a_network_has_no_cell_for_a_key_that_it_ignores() {
    let root = made_runs(&[
        ("narrow", "channels=8"),
        ("wide", "channels=16"),
        ("vit", "arch=vit_tiny"),
    ]);
    let (_, csv) = table(&root, "narrow wide vit", "table.csv");
    assert!(
        csv.starts_with("name,arch,channels,") && csv.contains("\nvit,vit_tiny,,1,"),
        "{csv}"
    );
}
