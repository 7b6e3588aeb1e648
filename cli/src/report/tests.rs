//! Reports on artificial runs.

use std::path::Path;

use std::fmt::Write as _;
use std::fs;

use clap::Parser;
use m2t_common::UsageError;

use super::*;

mod comparison;
mod histories;

#[derive(Parser)]
struct Tool {
    #[command(flatten)]
    options: ReportOptions,
}

fn call(arguments: &[&str]) -> anyhow::Result<String> {
    let options = Tool::parse_from([&["report"], arguments].concat()).options;
    let mut out = Vec::new();
    run(&options, &mut out)?;
    Ok(String::from_utf8(out).unwrap())
}

fn data(page: impl AsRef<Path>) -> serde_json::Value {
    let page = fs::read_to_string(page).unwrap();
    let (_, data) = page.split_once("application/json\">").unwrap();
    // The data hold no markup.
    data.split('<').next().unwrap().parse().unwrap()
}

/// Returns the lines of each run in a chart of the page.
fn lines<'a>(data: &'a serde_json::Value, name: &str) -> &'a serde_json::Value {
    let mut charts = data["charts"].as_array().unwrap().iter();
    &charts.find(|chart| chart["name"] == name).unwrap()["lines"]
}

/// Creates the output folder of a run that lost a machine halfway.
fn made_run(folder: &Path, n_steps: u64, set: &str) {
    fs::create_dir_all(folder.join("checkpoints/step-000000040")).unwrap();
    let sets = set.split(' ').map(str::to_owned).collect_vec();
    let recipe = m2t_common::recipe::load("8x_v100_100e", &sets, None, |_| unreachable!());
    let recipe = recipe.unwrap().recipe;
    fs::write(folder.join("recipe.json"), serde_json::to_vec(&recipe).unwrap()).unwrap();
    fs::write(
        folder.join("ledger.json"),
        r#"{"n_samples":10240,"ledger":[],"replaced":[]}"#,
    )
    .unwrap();
    let mut metrics = String::new();
    for step in 1..=n_steps {
        let (loss, generation) = (4.0 / (step as f64).sqrt(), if step > n_steps / 2 { 3 } else { 1 });
        let _ = writeln!(
            metrics,
            r#"{{"step":{step},"epoch":0,"loss":{loss},"loss_by_rank":[1.0,2.0],"learning_rate":0.1,"parameter_momentum":0.99,"statistics_momentum":1.0,"gradient_norm":3.5,"images_per_second":900.0,"data_wait":0.01,"generation":{generation}}}"#
        );
    }
    fs::write(folder.join("metrics.jsonl"), metrics).unwrap();
    fs::write(
        folder.join("events.jsonl"),
        "{\"at\":1795630498748,\"kind\":\"run_begun\",\"text\":\"a new run begins\"}\n\
         {\"at\":1795630500000,\"kind\":\"generation_ended\",\"text\":\"generation 1 ended: machine <beta> was lost\"}\n\
         {\"at\":1795630575190,\"kind\":\"run_finished\",\"text\":\"finished at step 40; the state's digest is 04ab\"}\n",
    )
    .unwrap();
    let evaluation = |step: u64, top1: f64| {
        format!(
            r#"{{"step":{step},"epoch":0,"generation":1,"encoder":"teacher","method":"knn","top1":{top1},"top5":0.9,"n_correct":197,"n_correct5":335,"n_images":372,"n_memory":100,"seconds":1.0}}"#
        )
    };
    let evaluations = format!("{}\n{}\n", evaluation(20, 0.41), evaluation(40, 0.53));
    fs::write(folder.join("evaluations.jsonl"), evaluations).unwrap();
}

#[test]
fn a_regroup_before_the_first_step_is_reported() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join("first");
    let to = root.path().join("page.html");
    // The only step is of generation 3.
    made_run(&folder, 1, "lr256=0.3");
    call(&[folder.to_str().unwrap(), "--to", to.to_str().unwrap()]).unwrap();
    let regroups = &data(to)["runs"][0]["regroups"];
    assert_eq!(regroups.as_array().unwrap().len(), 1);
    assert_eq!(regroups[0]["reason"], "a machine was lost");
}

#[test]
fn one_run_makes_a_page_that_needs_nothing_else() {
    let root = tempfile::tempdir().unwrap();
    let (folder, to) = (root.path().join("first"), root.path().join("page.html"));
    made_run(&folder, 40, "lr256=0.3");
    let (folder, to) = (folder.to_str().unwrap(), to.to_str().unwrap());
    let said = call(&[folder, "--to", to]).unwrap();
    assert!(said.contains("page.html"), "{said}");
    let page = fs::read_to_string(to).unwrap();
    let data = data(to);
    assert_eq!(data["runs"][0]["name"], "first");
    assert_eq!(lines(&data, "loss")[0][0]["y"][3], 2.0);
    assert_eq!(data["runs"][0]["regroups"][0]["generation"], 3);
    for text in [
        "40 of 1000 steps",
        "kNN, teacher 53.0 %",
        "a machine was lost",
        "lr256",
        "2026-11-25 18:14 UTC",
    ] {
        assert!(data.to_string().contains(text), "{text} is not in {data}");
    }
    let page = page.replace("http://www.w3.org/2000/svg", "");
    for outside in ["http:", "https:", "src=", "url(", "import ", "<link", "{{"] {
        assert!(!page.contains(outside), "{outside} is in the page");
    }
    // Only reports are replaced.
    call(&[folder, "--to", to]).unwrap();
    fs::write(to, "somebody's thesis").unwrap();
    let refused = call(&[folder, "--to", to]).unwrap_err();
    assert!(
        refused.is::<UsageError>() && refused.to_string().contains("is not replaced"),
        "{refused}"
    );
    assert_eq!(fs::read_to_string(to).unwrap(), "somebody's thesis");
}

#[test]
fn several_runs_are_told_apart_and_their_recipes_compared() {
    let root = tempfile::tempdir().unwrap();
    let to = root.path().join("page.html");
    for (name, set) in [("one", "lr256=0.3"), ("other", "lr256=0.1")] {
        made_run(&root.path().join(name), 40, set);
    }
    let folders = ["one", "other"].map(|name| root.path().join(name).display().to_string());
    call(&[&folders[0], &folders[1], "--to", to.to_str().unwrap()]).unwrap();
    let data = data(to);
    assert_eq!(data["runs"][1]["name"], "other");
    assert_eq!(lines(&data, "accuracy")[1][0]["y"][1], 0.53);
    assert_eq!(data["recipes"]["names"].to_string(), r#"["one","other"]"#);
    assert!(data["recipes"].to_string().contains(r#""values":["0.3","0.1"]"#));
}

#[test]
fn plots_are_written_as_svg_files() {
    let root = tempfile::tempdir().unwrap();
    let text = |name: &str| root.path().join(name).display().to_string();
    made_run(&root.path().join("long"), 5000, "lr256=0.3");
    made_run(&root.path().join("a<b>&c"), 40, "lr256=0.1");
    let report = |plots: &str| {
        call(&[
            &text("long"),
            &text("a<b>&c"),
            "--to",
            &text("page.html"),
            "--plots",
            plots,
        ])
    };
    let said = report(&text("new/plots")).unwrap();
    assert!(said.contains("wrote 8 plots"), "{said}");
    let plot = |name: &str| fs::read_to_string(root.path().join(format!("new/plots/{name}.svg"))).unwrap();
    for name in [
        "loss",
        "accuracy",
        "learning_rate",
        "parameter_momentum",
        "statistics_momentum",
        "gradient_norm",
        "images_per_second",
        "data_wait",
    ] {
        let svg = plot(name);
        assert!(
            svg.starts_with("<svg") && svg.contains("a&lt;b&gt;&amp;c"),
            "{name}: {svg}"
        );
    }
    // The short run has a point for each step, the long one for each bucket of eight. Both losses fall.
    let loss = plot("loss");
    let polylines = loss.lines().filter(|line| line.starts_with("<polyline"));
    let heights = |line: &str| -> Vec<i32> {
        let points = line.rsplit('"').nth(1).unwrap().split_whitespace();
        points
            .map(|point| point.split_once(',').unwrap().1.parse().unwrap())
            .collect()
    };
    let curves: Vec<_> = polylines.map(heights).filter(|curve| curve.len() > 2).collect();
    assert_eq!(curves.iter().map(Vec::len).collect_vec(), [625, 40]);
    assert!(
        curves
            .iter()
            .all(|curve| curve.is_sorted() && curve.first() < curve.last())
    );
    for below_file in ["page.html", "page.html/plots"] {
        assert!(report(&text(below_file)).unwrap_err().is::<UsageError>());
    }
}

#[test]
fn page_and_file_list_the_accuracies_in_the_order_of_their_evaluations() {
    let root = tempfile::tempdir().unwrap();
    let text = |name: &str| root.path().join(name).display().to_string();
    made_run(&root.path().join("run"), 40, "lr256=0.3");
    let of_teacher = fs::read_to_string(text("run/evaluations.jsonl")).unwrap();
    let of_student = of_teacher.lines().last().unwrap().replace("teacher", "student");
    fs::write(
        text("run/evaluations.jsonl"),
        format!("{of_teacher}{of_student}\n"),
    )
    .unwrap();

    call(&[
        &text("run"),
        "--to",
        &text("page.html"),
        "--plots",
        &text("plots"),
    ])
    .unwrap();

    let data = data(text("page.html"));
    let file = fs::read_to_string(text("plots/accuracy.svg")).unwrap();
    let kinds = ["kNN, teacher", "kNN, student"];
    for (i, kind) in kinds.into_iter().enumerate() {
        assert_eq!(lines(&data, "accuracy")[0][i]["kind"], kind);
    }
    assert!(kinds.map(|kind| file.find(kind).unwrap()).is_sorted(), "{file}");
}

#[test]
fn damage_is_told_and_the_rest_is_shown() {
    let root = tempfile::tempdir().unwrap();
    let (folder, to) = (root.path().join("run"), root.path().join("page.html"));
    made_run(&folder, 40, "lr256=0.3");
    fs::remove_file(folder.join("events.jsonl")).unwrap();
    fs::write(folder.join("ledger.json"), "{").unwrap();
    let metrics = fs::read_to_string(folder.join("metrics.jsonl")).unwrap();
    let metrics = metrics.replace("\"loss\":4,", "\"loss\":null,") + "{\"step\":41,\"lo";
    fs::write(folder.join("metrics.jsonl"), metrics).unwrap();
    call(&[folder.to_str().unwrap(), "--to", to.to_str().unwrap()]).unwrap();
    let page = fs::read_to_string(to).unwrap();
    for text in [
        "ledger.json was skipped",
        "events.jsonl is missing",
        "the last line is incomplete",
        "the loss of 1 steps is not finite",
        "not recorded in events.jsonl",
    ] {
        assert!(page.contains(text), "{text} is not in the page");
    }
}

#[test]
fn a_run_that_has_only_begun_and_a_folder_that_is_no_run() {
    let root = tempfile::tempdir().unwrap();
    let (folder, to) = (root.path().join("run"), root.path().join("page.html"));
    made_run(&folder, 40, "lr256=0.3");
    for file in ["metrics.jsonl", "events.jsonl", "evaluations.jsonl"] {
        fs::remove_file(folder.join(file)).unwrap();
    }
    let (run_text, to) = (folder.to_str().unwrap(), to.to_str().unwrap());
    let said = call(&[run_text, "--to", to, "--plots", run_text]).unwrap();
    assert!(said.contains("wrote 0 plots"), "{said}");
    assert_eq!(lines(&data(to), "loss")[0][0]["x"].to_string(), "[]");
    let refused = call(&[root.path().to_str().unwrap(), "--to", to]).unwrap_err();
    assert!(refused.is::<UsageError>(), "{refused}");
    let many = [run_text; 13];
    assert!(call(&many).unwrap_err().to_string().contains("13 runs"));
}

#[test]
fn features_make_a_map_and_with_the_photographs_pictures_and_their_neighbours() {
    let root = tempfile::tempdir().unwrap();
    let text = |name: &str| root.path().join(name).display().to_string();
    made_run(&root.path().join("run"), 40, "lr256=0.3");
    let set = m2t_data::synth::Synth {
        classes: 2,
        train_per_class: 10,
        val_per_class: 1,
        pixels: 32,
        ..m2t_data::synth::Synth::new(root.path().join("set"))
    };
    m2t_data::synth::generate(&set).unwrap();
    let index = m2t_data::Index::read(&root.path().join("set/train")).unwrap();
    let files: Vec<String> = index
        .entries()
        .map(|entry| entry.path().display().to_string())
        .collect();
    let classes: Vec<&str> = index.classes().collect();
    // The images of the first class, and the last one of the second, look alike.
    let rows: Vec<Vec<f32>> = (0..20_u8)
        .map(|i| {
            let turn = if (10..19).contains(&i) { 1.5_f32 } else { 0.0 } + f32::from(i) * 0.01;
            vec![turn.cos(), turn.sin(), 0.1]
        })
        .collect();
    let labels: Vec<i64> = (0..20).map(|i| i64::from(i >= 10)).collect();
    let texts = [
        ("classes", serde_json::to_string(&classes).unwrap()),
        ("files", serde_json::to_string(&files).unwrap()),
    ];
    let texts = texts.each_ref().map(|(key, text)| (*key, text.as_str()));
    let bytes = features::tests::file(&rows, &labels, &texts);
    fs::write(root.path().join("f.safetensors"), bytes).unwrap();
    let (run_text, to, file) = (text("run"), text("page.html"), text("f.safetensors"));

    call(&[
        &run_text,
        "--to",
        &to,
        "--features",
        &file,
        "--plots",
        &text("plots"),
    ])
    .unwrap();
    let map = fs::read_to_string(text("plots/features-run.svg")).unwrap();
    assert_eq!(
        map.matches("<circle").count(),
        20 + classes.len(),
        "the dots and their legend"
    );
    let view = &data(&to)["features"][0];
    assert_eq!(view["points"].as_array().unwrap().len(), 20);
    assert_eq!(view["examples"].to_string(), "[]", "no picture without --data");

    call(&[
        &run_text,
        "--to",
        &to,
        "--features",
        &file,
        "--data",
        &text("set/train"),
    ])
    .unwrap();
    let examples = &data(&to)["features"][0]["examples"];
    assert_eq!(
        examples.to_string().matches("data:image/jpeg;base64,").count(),
        8 * 6
    );
    let rows = examples.as_array().unwrap().iter();
    let n_right = rows
        .flat_map(|row| (1..6).filter(|i| row[i]["label"] == row[0]["label"]))
        .count();
    assert!(n_right > 30, "{n_right}");

    let other = text("set/val");
    let refused = call(&[&run_text, "--to", &to, "--features", &file, "--data", &other]).unwrap_err();
    assert!(
        refused.is::<UsageError>()
            && refused
                .to_string()
                .contains("2 images, but the features are of 20"),
        "{refused}"
    );
    let refused = call(&[&run_text, &run_text, "--features", &file]).unwrap_err();
    assert!(refused.is::<UsageError>(), "{refused}");
}
