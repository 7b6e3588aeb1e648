//! Rounds of `m2t choose` and `m2t predict`.

use itertools::Itertools;

use super::*;
use crate::weights::ExportOptions;

/// Returns the cells of a table, without its header.
fn rows(folder: &TempDir, table: &str) -> Vec<Vec<String>> {
    let text = fs::read_to_string(folder.path().join(table))
        .unwrap()
        .replace('"', "");
    let cells = |line: &str| line.split(',').map(str::to_owned).collect();
    text.lines().skip(1).map(cells).collect()
}

/// Gives each image of a table of `m2t choose` its true class.
fn fill_in(folder: &TempDir, table: &str) {
    let mut text = "file,class,chosen\r\n".to_owned();
    for row in rows(folder, table) {
        let class = if row[0].contains("/dark") { "dark" } else { "light" };
        text += &format!("{},{class},{}\r\n", row[0], row[2]);
    }
    fs::write(folder.path().join(table), text).unwrap();
}

#[test]
fn rounds_of_chosen_labels_classify_the_rest_and_only_random_ones_give_an_accuracy() {
    let (folder, _) = stage();
    fs::create_dir(folder.path().join("photos")).unwrap();
    for number in 0..32 {
        let (kind, base) = [("dark", 20), ("light", 200)][number % 2];
        let mut levels =
            (0..16 * 16 * 3).map(|place| base + (number * 7 + place * place * (number + 3)) % 37);
        let file = folder.path().join(format!("photos/{kind}{number:02}.ppm"));
        fs::write(file, format!("P3 16 16 255\n{}\n", levels.join(" "))).unwrap();
    }
    let choose = |line: &str| crate::choose::write(&parse(&folder, line)).unwrap();
    let predict = |source: &str, more: &str| {
        let line = format!("{source} @photos --spread --to @all.csv --labels @first.csv {more}");
        crate::predict::write(&parse(&folder, &line)).unwrap()
    };

    choose("@run @photos -n 4 --to @first.csv");
    fill_in(&folder, "first.csv");
    let said = predict("@run", "").to_string();
    assert!(said.contains("cannot tell the accuracy"), "{said}");
    assert!(
        rows(&folder, "all.csv")
            .iter()
            .all(|row| row[0].starts_with(&row[1]))
    );

    let (_, hint) = said.split_once("  m2t choose").unwrap();
    choose(&hint.replace("random.csv", "@random.csv"));
    assert_eq!(rows(&folder, "random.csv").len(), 28);

    // A file of features stands for the encoder.
    write(&parse(&folder, "@run --data @photos --to @photos.npy")).unwrap();
    let export: ExportOptions = parse(&folder, "@photos.npy --labels @first.csv --to @model.onnx");
    assert!(
        export
            .write()
            .is_err_and(|error| error.to_string().contains("holds features"))
    );
    choose("@photos.npy @photos --labels @first.csv -n 2 --random 12 --to @second.csv");
    fill_in(&folder, "second.csv");

    let [of_run, of_file] =
        ["@run", "@photos.npy"].map(|source| serde_json::json!(predict(source, "--labels @second.csv")));
    assert_eq!([&of_run["n_labelled"], &of_run["n_checked"]], [18, 12]);
    assert_eq!(of_run["accuracy"], 1.0);
    assert_eq!(of_file, of_run);
}
