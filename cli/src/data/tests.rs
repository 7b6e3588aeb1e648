//! Exit codes and output of `m2t data check` and `m2t data arrange`.

use std::fs;
use std::path::Path;

use clap::Parser;
use m2t_common::recipe::sampler::Sample;
use m2t_data::Index;
use m2t_data::synth::{Synth, generate};

use super::*;

#[derive(Parser)]
enum Tool {
    Check(CheckOptions),
    Arrange(ArrangeOptions),
}

fn call(arguments: &[&str]) -> (ExitCode, String) {
    let mut out = Vec::new();
    let code = match Tool::try_parse_from([&["data"], arguments].concat()).unwrap() {
        Tool::Check(options) => check(&options, &mut out),
        Tool::Arrange(options) => arrange(options, &mut out),
    };
    (code.or_else(refused).unwrap(), String::from_utf8(out).unwrap())
}

/// Gives a refusal the exit code that `main` gives it.
pub(super) fn refused(error: anyhow::Error) -> anyhow::Result<ExitCode> {
    error.downcast::<UsageError>().map(|_| ExitCode::from(2))
}

pub(super) fn is(code: ExitCode, number: u8) -> bool {
    format!("{code:?}") == format!("{:?}", ExitCode::from(number))
}

/// Creates a training folder of 2 classes with 3 images each.
fn data_set(dir: &Path) -> String {
    generate(&Synth {
        classes: 2,
        train_per_class: 3,
        val_per_class: 1,
        pixels: 16,
        ..Synth::new(dir.join("set"))
    })
    .unwrap();
    dir.join("set/train").to_str().unwrap().to_owned()
}

#[test]
fn a_check_tells_what_is_there_and_ends_by_what_it_found() {
    let dir = tempfile::tempdir().unwrap();
    let train = data_set(dir.path());
    let (code, said) = call(&["check", &train, "--threads", "2"]);
    assert!(is(code, 0), "{said}");
    assert!(
        said.contains("6 images of 2 classes") && said.ends_with("every image decodes\n"),
        "{said}"
    );

    let index = Index::read(train.as_ref()).unwrap();
    fs::write(index.locate(Sample(4)), "text").unwrap();
    let damaged = index.entry(Sample(4)).path();
    let damaged = damaged.to_str().unwrap();
    let (code, said) = call(&["check", &train]);
    assert!(is(code, 1), "{said}");
    let line = format!("damaged      {damaged}: the content is not JPEG, PNG, WebP, BMP, TIFF, GIF or PNM\n");
    assert!(
        said.contains(&line) && said.contains("run.replaced_limit"),
        "{said}"
    );
    let (code, said) = call(&["check", &train, "--json"]);
    let report: serde_json::Value = serde_json::from_str(&said).unwrap();
    assert!(is(code, 1));
    assert_eq!(report["damaged"][0]["path"], damaged);
    assert_eq!(report["n_samples"], 6);

    let (code, said) = call(&["check", dir.path().join("nowhere").to_str().unwrap()]);
    assert!(is(code, 2) && said.is_empty());
}

#[test]
fn check_lists_duplicates_and_leaks_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let train = data_set(dir.path());
    let index = Index::read(train.as_ref()).unwrap();
    let original = index.locate(Sample(0));
    let leak = dir.path().join("set/test/other/<b>.jpg");
    fs::create_dir_all(leak.parent().unwrap()).unwrap();
    fs::copy(&original, &leak).unwrap();
    fs::copy(index.locate(Sample(1)), original.with_file_name("z.jpg")).unwrap();

    assert!(!call(&["check", &train, "--json"]).1.contains("pairs"));
    let (code, said) = call(&["check", &train, "--duplicates"]);
    assert!(
        is(code, 0) && said.contains("train: 7 images, 1 duplicate\n") && said.contains("z.jpg"),
        "{said}"
    );

    let [table, page] = ["pairs.csv", "pairs.html"].map(|name| dir.path().join(name).display().to_string());
    let line = [
        "check",
        &train,
        "--duplicates",
        "--json",
        "--to",
        &table,
        "--page",
        &page,
    ];
    let report: serde_json::Value = serde_json::from_str(&call(&line).1).unwrap();
    assert_eq!(
        [0, 1, 2].map(|split| &report["duplicates"]["splits"][split]["n_leaks"]),
        [0, 0, 1]
    );
    let row = format!(
        "\n1,leak,1,true,{},{}\n2,duplicate,",
        leak.display(),
        original.display()
    );
    assert!(fs::read_to_string(&table).unwrap().contains(&row));
    let html = fs::read_to_string(&page).unwrap();
    assert!(html.matches("<img").count() == 4 && html.contains("&lt;b>.jpg"));

    fs::write(&table, "mine").unwrap();
    assert!(is(call(&line).0, 2), "an edited table is not replaced");
}

#[test]
fn an_arrangement_lies_beside_the_flat_folder_and_ends_by_what_it_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let index = Index::read(data_set(dir.path()).as_ref()).unwrap();
    let flat = dir.path().join("val");
    fs::create_dir(&flat).unwrap();
    let mut labels = String::new();
    for (number, entry) in index.entries().enumerate() {
        let name = format!("ILSVRC2012_val_{number:08}.JPEG");
        fs::copy(index.root().join(entry.path()), flat.join(&name)).unwrap();
        labels += &format!("{name} {}\n", entry.class_name);
    }
    let file = dir.path().join("labels");
    fs::write(&file, &labels).unwrap();
    let arguments = [
        "arrange",
        flat.to_str().unwrap(),
        "--labels",
        file.to_str().unwrap(),
    ];

    assert!(!Index::read(&flat).unwrap().has_labels());
    let (code, said) = call(&arguments);
    assert!(
        is(code, 0) && said.contains("2 classes, 6 images arranged, 0 already present"),
        "{said}"
    );
    let arranged = Index::read(&dir.path().join("val-arranged")).unwrap();
    assert!(arranged.classes().eq(index.classes()));
    assert_eq!(arranged.n_samples(), 6);

    fs::write(flat.join("more.jpg"), "").unwrap();
    let (code, said) = call(&arguments);
    assert!(
        is(code, 1) && said.contains("without a label, not arranged: 1: more.jpg"),
        "{said}"
    );
    fs::write(&file, labels.replace(" ", " ../")).unwrap();
    assert!(is(call(&arguments).0, 2));
    assert!(Tool::try_parse_from(["data", "arrange", "x", "--labels", "y", "--move", "--copy"]).is_err());
}
