//! Tables, lists and class folders, on files that need not be images.

use std::fs;

use serde_json::json;
use tempfile::TempDir;

use super::*;

/// Each file has a size of its own.
fn files(names: &[&str]) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (size, name) in (1..).zip(names) {
        let file = folder.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, vec![0; size]).unwrap();
    }
    folder
}

fn given(root: &TempDir, paths: &[&str]) -> Result<GivenImages, IndexError> {
    let paths = paths.iter().map(|path| root.path().join(path)).collect_vec();
    GivenImages::open(&paths, &[], &Cache::none())
}

/// `labels` are names below `root`, and `pool` is left out if it is empty.
fn open(root: &TempDir, labels: &[&str], pool: &[&str]) -> Result<LabelledImages, String> {
    let pool = (!pool.is_empty()).then(|| given(root, pool).unwrap());
    let request = LabelRequest {
        paths: &labels.iter().map(|path| root.path().join(path)).collect_vec(),
        pool: pool.as_ref(),
        is_pool_named: false,
        table: &TableOptions::default(),
    };
    LabelledImages::open(&request, &Cache::none()).map_err(|error| error.to_string())
}

/// Returns `class path` for each labelled image.
fn read(root: &TempDir, table: &str, pool: &[&str]) -> Result<Vec<String>, String> {
    fs::write(root.path().join("labels"), table).unwrap();
    open(root, &["labels"], pool).map(|labelled| listed(root, &labelled))
}

fn listed(root: &TempDir, labelled: &LabelledImages) -> Vec<String> {
    let pairs = labelled.index.entries().zip(labelled.places());
    let line = |(entry, place): (crate::EntryRef<'_>, PathBuf)| {
        format!(
            "{} {}",
            entry.class_name,
            place.strip_prefix(root).unwrap().display()
        )
    };
    pairs.map(line).collect()
}

#[test]
fn every_name_of_given_images_leads_to_its_file() {
    let root = files(&["a/1.jpg", "a/deep/1.jpg", "b/1.jpg", "c/2.jpg", "c/3 x.jpg"]);
    fs::write(root.path().join("c/list.txt"), "\u{feff}2.jpg \r\r\"3 x.jpg\"\r").unwrap();
    let names = |images: &GivenImages| {
        (0..images.index.n_samples())
            .map(|sample| images.name(Sample(sample)))
            .collect_vec()
    };

    assert_eq!(
        names(&given(&root, &["a"]).unwrap()),
        ["1.jpg", "deep/1.jpg"].map(PathBuf::from)
    );

    let several = given(&root, &["b", "a", "c/list.txt", "a/1.jpg"]).unwrap();
    let expected =
        ["a/1.jpg", "a/deep/1.jpg", "b/1.jpg", "c/2.jpg", "c/3 x.jpg"].map(|name| root.path().join(name));
    assert_eq!(names(&several), expected);
    for (sample, size) in (0..5).map(Sample).zip(1..) {
        let mut bytes = Vec::new();
        several.index.read_file(sample, &mut bytes).unwrap();
        assert_eq!(bytes.len(), size);
    }

    fs::write(root.path().join("c/list.txt"), "4.jpg").unwrap();
    let refusal = given(&root, &["c/list.txt"]).unwrap_err().to_string();
    assert!(refusal.contains("names \"4.jpg\", which is no file"), "{refusal}");
}

#[test]
fn a_row_names_the_image_of_its_own_folder_or_none() {
    let root = files(&["pool/a/1.jpg", "pool/b/1.jpg", "pool/b/2.jpg", "other/1.jpg"]);
    let table = "file,class\na/1.jpg,cat\nC:\\pool\\b\\1.jpg,dog\na/2.jpg,emu\nother/1.jpg,fox\n";
    let expected = ["cat pool/a/1.jpg", "dog pool/b/1.jpg", "fox other/1.jpg"];
    assert_eq!(read(&root, table, &["pool"]).unwrap(), expected);
    assert_eq!(read(&root, table, &["pool/a", "pool/b"]).unwrap(), expected);
    assert_eq!(read(&root, table, &[]).unwrap(), ["fox other/1.jpg"]);

    let refusal = read(&root, "1.jpg,cat\n", &["pool"]).unwrap_err();
    assert!(refusal.contains("does not say which image it means"), "{refusal}");
}

#[test]
fn a_name_that_is_both_beside_the_table_and_in_the_pool_is_refused() {
    let root = files(&["1.jpg", "new/1.jpg"]);
    let refusal = read(&root, "1.jpg,cat\n", &["new"]).unwrap_err();
    assert!(
        refusal.contains("may mean") && refusal.contains("--pool"),
        "{refusal}"
    );
}

#[test]
fn the_exports_of_label_studio_and_coco_give_each_image_its_class() {
    let root = files(&["pool/1.jpg", "pool/2.jpg", "pool/my 3.jpg", "pool/4.jpg"]);
    let labels = [("2.jpg", "dog"), ("1.jpg", "cat"), ("my 3.jpg", "emu")];
    let uploaded = |name: &str| format!("/data/upload/1/0123abcd-{}", name.replace(' ', "_"));
    let local = |name: &str| format!("/data/local-files/?d=pool/{}", name.replace(' ', "%20"));

    let choice =
        |class: &str| json!([{ "type": "choices", "from_name": "animal", "value": { "choices": [class] } }]);
    let task = |(name, class): (&str, &str)| {
        let annotations =
            json!([{ "result": choice(class) }, { "result": choice("fox"), "was_cancelled": true }]);
        json!({ "id": 1, "data": { "image": local(name), "label": "old" }, "annotations": annotations })
    };
    let short = |(name, class): (&str, &str)| json!({ "id": 4, "annotation_id": 1, "annotator": 1, "image": uploaded(name), "animal": class });
    let coco = json!({
        "images": [{ "id": 7, "file_name": "2.jpg" }, { "id": 8, "file_name": "1.jpg" }, { "id": 9, "file_name": "my 3.jpg" }, { "id": 1, "file_name": "4.jpg" }],
        "categories": [{ "id": 1, "name": "dog" }, { "id": 2, "name": "cat" }, { "id": 3, "name": "emu" }],
        "annotations": ([(7, 1), (8, 2), (8, 2), (9, 3)].map(|(image, class)| json!({ "image_id": image, "category_id": class }))),
    });
    let rows = (1..)
        .zip(labels)
        .map(|(id, (name, class))| format!("1,{class},{id},{},2.5\n", uploaded(name)))
        .join("");

    for table in [
        json!(labels.map(task)).to_string(),
        json!(labels.map(short)).to_string(),
        labels.map(short).iter().join("\n"),
        json!(BTreeMap::from(labels)).to_string(),
        format!("{coco:#}"),
        format!("annotator,choice,id,image,lead_time\n{rows}"),
    ] {
        let expected = ["cat pool/1.jpg", "dog pool/2.jpg", "emu pool/my 3.jpg"];
        assert_eq!(read(&root, &table, &["pool"]).unwrap(), expected, "{table}");
    }

    let mut two = coco;
    two["annotations"][2]["category_id"] = 1.into();
    let refusal = read(&root, &two.to_string(), &["pool"]).unwrap_err();
    assert!(refusal.contains("gives \"1.jpg\" several classes"), "{refusal}");
}

#[test]
fn two_columns_that_may_name_the_images_are_not_guessed_between() {
    let root = files(&["pool/1.jpg", "pool/2.jpg"]);
    for table in [
        "id,image,label\n1,x.jpg,cat\n2,y.jpg,dog\n",
        "id,image_id,label\n1,2,cat\n2,1,dog\n3,1,dog\n",
        "file,image,label\n1.jpg,2.jpg,cat\n2.jpg,1.jpg,dog\n",
    ] {
        let refusal = read(&root, table, &["pool"]).unwrap_err();
        assert!(refusal.contains("--image-column"), "{table}: {refusal}");
    }
}

#[test]
fn a_table_of_choose_keeps_its_draws_its_skipped_images_and_odd_names() {
    let root = files(&["pool/@1.jpg", "pool/2.jpg", "pool/3.jpg", "pool/4.jpg"]);
    let table =
        "file;class;chosen\n'@1.jpg;'=a;to learn from\n2.jpg;b;at random\n3.jpg;;to learn from\n4.jpg;c\n";
    assert_eq!(
        read(&root, table, &["pool"]).unwrap(),
        ["=a pool/@1.jpg", "b pool/2.jpg", "c pool/4.jpg"]
    );

    let labelled = open(&root, &["labels"], &["pool"]).unwrap();
    assert_eq!(labelled.draws, [Draw::Chosen, Draw::Random, Draw::Chosen]);
    assert_eq!(labelled.passed_over, [root.path().join("pool/3.jpg")]);
}

#[test]
fn folders_and_tables_join_unless_they_disagree_and_unlabelled_is_no_class() {
    let root = files(&["few/cat/1.jpg", "few/dog/1.jpg", "few/unlabeled/5.jpg"]);
    let folders = ["cat few/cat/1.jpg", "dog few/dog/1.jpg"];
    assert_eq!(listed(&root, &open(&root, &["few"], &[]).unwrap()), folders);

    fs::write(root.path().join("labels"), "cat/1.jpg,cat\n5.jpg,emu\n").unwrap();
    let joined = open(&root, &["few", "labels"], &["few"]).unwrap();
    assert_eq!(
        listed(&root, &joined),
        [folders[0], folders[1], "emu few/unlabeled/5.jpg"]
    );

    fs::write(root.path().join("labels"), "cat/1.jpg,dog\n").unwrap();
    let refusal = open(&root, &["few", "labels"], &["few"]).unwrap_err();
    assert!(refusal.contains("the classes \"cat\" and \"dog\""), "{refusal}");
}

#[test]
fn a_table_whose_paths_lead_to_other_folders_gets_a_warning() {
    let root = files(&["test/1.jpg", "test/2.jpg"]);
    for (folder, is_warned) in [("test", false), ("camera", true)] {
        fs::write(
            root.path().join("labels"),
            format!("{folder}/1.jpg,cat\n{folder}/2.jpg,dog\n"),
        )
        .unwrap();
        let notes = open(&root, &["labels"], &["test"]).unwrap().notes;
        assert_eq!(
            notes.iter().any(|(_, note)| matches!(note, Note::Warning(_))),
            is_warned,
            "{notes:?}"
        );
    }
}

#[test]
fn refuses_a_table_that_fits_the_images_of_two_folders() {
    for (table, prefix, meant, pool) in [
        ("train.csv", "", "train", "test"),
        ("labels.csv", "", "monday", "tuesday"),
        ("tables/labels.csv", "", "a/images", "b/images"),
        ("a/labels.csv", "", "a/images", "b"),
        ("labels.csv", "/data/local-files/?d=a/", "a", "b"),
        ("labels.csv", "D:\\a\\images\\", "a/images", "b/images"),
        ("Training_set.csv", "", ".hidden", "test"),
        ("labels.csv", "train/", ".hidden", "test"),
    ] {
        let names = [meant, pool].map(|folder| format!("{folder}/1.bmp"));
        let root = files(&[&names[0], &names[1], table]);
        // Both images then have the same size.
        fs::write(root.path().join(&names[1]), [1]).unwrap();
        fs::write(root.path().join(table), format!("{prefix}1.bmp,cat\n")).unwrap();

        let refusal = open(&root, &[table], &[pool]).unwrap_err();
        assert!(
            refusal.contains("may mean") && refusal.contains("--pool"),
            "{refusal}"
        );
    }
}

#[test]
fn reads_a_table_whose_name_place_or_rows_show_its_folder() {
    for (table, rows) in [
        ("Training_set.csv", "1.jpg,cat"),
        ("train/labels.csv", "1.jpg,cat"),
        ("labels.csv", "train/1.jpg,cat"),
        ("labels.csv", "1.jpg,cat\n2.jpg,dog"),
        (
            "labels.csv",
            "/data/local-files/?d=train/1.jpg,cat\n/data/local-files/?d=test/1.jpg,dog",
        ),
    ] {
        let root = files(&["train/1.jpg", "train/2.jpg", "test/1.jpg", "backup/1.jpg"]);
        fs::copy(root.path().join("train/1.jpg"), root.path().join("backup/1.jpg")).unwrap();
        fs::copy(root.path().join("train/2.jpg"), root.path().join("backup/2.jpg")).unwrap();
        fs::write(root.path().join(table), rows).unwrap();

        let labelled = open(&root, &[table], &["train"]).unwrap();
        assert_eq!(listed(&root, &labelled)[0], "cat train/1.jpg");
    }
}

#[test]
fn cvat_folders_lose_no_label_and_on_request_images_with_two_tags() {
    let root = files(&[
        "few/cat/1.jpg",
        "few/cat/2.jpg",
        "few/dog/1.jpg",
        "few/no_label/3.jpg",
    ]);
    fs::copy(
        root.path().join("few/cat/2.jpg"),
        root.path().join("few/dog/2.jpg"),
    )
    .unwrap();
    assert_eq!(open(&root, &["few"], &[]).unwrap().class_order, ["cat", "dog"]);

    let request = LabelRequest {
        paths: &[root.path().join("few")],
        pool: None,
        is_pool_named: false,
        table: &TableOptions {
            skips_multilabel: true,
            ..TableOptions::default()
        },
    };
    let labelled = LabelledImages::open(&request, &Cache::none()).unwrap();
    assert_eq!(
        listed(&root, &labelled),
        ["cat few/cat/1.jpg", "dog few/dog/1.jpg"]
    );
}

#[test]
fn a_table_of_choose_keeps_its_images_and_columns_beside_the_options_of_another() {
    let root = files(&["train/1.jpg", "test/1.jpg"]);
    let paths = ["own.csv", "chosen.csv"].map(|name| root.path().join(name));
    fs::write(&paths[0], "image,label,choice\n1.jpg,emu,dog\n").unwrap();
    fs::write(&paths[1], "file,class,chosen\ntest/1.jpg,cat,at random\n").unwrap();

    let request = LabelRequest {
        paths: &paths,
        pool: Some(&given(&root, &["train"]).unwrap()),
        is_pool_named: true,
        table: &TableOptions {
            class_column: Some("choice".to_owned()),
            ..TableOptions::default()
        },
    };
    let labelled = LabelledImages::open(&request, &Cache::none()).unwrap();
    assert_eq!(listed(&root, &labelled), ["cat test/1.jpg", "dog train/1.jpg"]);
    assert_eq!(labelled.class_order, ["dog", "cat"]);
}

#[test]
fn decomposed_accents_match_composed_ones_in_lists_paths_and_classes() {
    let root = files(&["été/cafe\u{301}.jpg", "few/ba\u{308}r/1.jpg", "few/fox/1.jpg"]);
    fs::write(root.path().join("list.txt"), "été/café.jpg").unwrap();
    assert_eq!(given(&root, &["list.txt"]).unwrap().index.n_samples(), 1);

    fs::write(root.path().join("labels"), "été/café.jpg,bär").unwrap();
    let index = open(&root, &["few", "labels"], &[]).unwrap().index;
    assert_eq!((index.n_samples(), index.n_classes()), (3, 2));
}
