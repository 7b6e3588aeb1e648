//! The exports of labelling tools. In each, the images show a cat, a dog, both, and nothing yet.
//!
//! The layouts are those that label-studio-sdk 2.1.6 writes, of CVAT's `dataset_manager/formats/cvat.py`, and of published
//! exports of Roboflow.

use serde_json::{Value, json};

use super::*;

const PETS: [&str; 4] = ["p1.jpg", "p2.jpg", "p3.jpg", "p4.jpg"];
const ANSWERS: [&[&str]; 3] = [&["cat"], &["dog"], &["cat", "dog"]];

const CVAT: &str = r#"<?xml version="1.0" encoding="utf-8"?>
<annotations>
  <version>1.1</version>
  <meta><task><labels><label><name>emu</name></label></labels></task></meta>
  <image id="0" name="p1.jpg" width="9" height="9">
    <tag label="cat &amp; kitten" source="manual">
      <attribute name="colour">black</attribute>
    </tag>
  </image>
  <image id="1" name="p2.jpg" width="9" height="9"><tag label="dog"><points label="paw"/></tag></image>
  <image id="2" name="p3.jpg" width="9" height="9"><tag label="cat"/><tag label="dog"/></image>
  <image id="3" name="p4.jpg" width="9" height="9">
  </image>
</annotations>"#;

fn skipping(column: Option<&str>) -> TableOptions {
    TableOptions {
        skips_multilabel: true,
        class_column: column.map(str::to_owned),
        ..TableOptions::default()
    }
}

/// The third image must be refused, and on request be skipped and counted.
fn check(export: &str, expected: [&str; 2]) {
    let refusal = refusal(export, &PETS);
    assert!(
        refusal.contains("--skip-multilabel to skip 1 image of 3"),
        "{export}: {refusal}"
    );

    let labels = read(export, &PETS, &skipping(None)).unwrap();
    assert_eq!(labels.classes.keys().collect_vec(), PETS[..2]);
    assert_eq!(labels.classes.values().collect_vec(), expected);
    assert!(
        labels
            .warnings
            .join("\n")
            .contains("skipped 1 image with several classes: p3.jpg")
    );
}

/// Returns JSON, JSON-MIN and CSV of tasks that were imported with an old `label`, and were all annotated.
fn label_studio(kind: &str, question: &str, values: impl Fn(&[&str]) -> Vec<Value>) -> [String; 3] {
    let mut full = Vec::new();
    let mut short = Vec::new();
    let mut csv = format!("annotation_id,annotator,{question},id,image,label,lead_time\n");
    for (id, classes) in (1..).zip(ANSWERS) {
        let image = format!("/data/upload/1/0a1b2c3d-p{id}.jpg");
        let values = values(classes);
        let results = values
            .iter()
            .map(|value| json!({ "type": kind, "from_name": question, "value": value }))
            .collect_vec();
        full.push(json!({ "data": { "image": image, "label": "old/v1.0" }, "annotations": [{ "result": results }] }));

        let answer = match (kind, classes) {
            ("choices", [class]) => json!(class),
            ("choices", _) => values[0].clone(),
            _ => json!(values),
        };
        short
            .push(json!({ "image": image, "label": "old", "id": id, question: answer, "annotation_id": id }));
        let cell = answer
            .as_str()
            .map_or(answer.to_string(), str::to_owned)
            .replace('"', "\"\"");
        csv += &format!("{id},\"1\",\"{cell}\",{id},\"{image}\",\"old\",2.5\n");
    }
    [json!(full).to_string(), json!(short).to_string(), csv]
}

#[test]
fn label_studio_answers_never_lose_to_an_imported_column() {
    let choices = |classes: &[&str]| vec![json!({ "choices": classes })];
    let boxes = |classes: &[&str]| {
        classes
            .iter()
            .map(|class| json!({ "x": 1, "rectanglelabels": [class] }))
            .collect()
    };
    let taxonomy = |classes: &[&str]| {
        vec![json!({ "taxonomy": classes.iter().map(|class| ["pet", class]).collect_vec() })]
    };

    for (question, [full, short, csv], expected) in [
        (
            "choice",
            label_studio("choices", "choice", choices),
            ["cat", "dog"],
        ),
        (
            "box",
            label_studio("rectanglelabels", "box", boxes),
            ["cat", "dog"],
        ),
        (
            "animal",
            label_studio("taxonomy", "animal", taxonomy),
            ["pet_cat", "pet_dog"],
        ),
    ] {
        check(&full, expected);
        // A task without an annotation shows which column was imported.
        check(
            &format!("{csv},,,4,/data/upload/1/0a1b2c3d-p4.jpg,old,\n"),
            expected,
        );

        for export in [short, csv] {
            let refusal = refusal(&export, &PETS);
            assert!(
                refusal.contains("two columns") && refusal.contains("--class-column"),
                "{refusal}"
            );
            let labels = read(&export, &PETS, &skipping(Some(question))).unwrap();
            assert_eq!(labels.classes.values().collect_vec(), expected);
        }
    }
}

#[test]
fn bookkeeping_never_becomes_a_class() {
    let refusal = refusal("Annotation Id,Image,Lead Time\n1,p1.jpg,2.5\n", &PETS);
    assert!(refusal.contains("no column with answers"), "{refusal}");
}

#[test]
fn json_without_classes_never_becomes_a_class() {
    for export in label_studio("rating", "stars", |_| vec![json!({ "rating": 3 })]) {
        let refusal = read(&export, &PETS, &skipping(Some("stars"))).unwrap_err();
        assert!(
            refusal.contains("rating") && refusal.contains("choices"),
            "{refusal}"
        );
    }
}

#[test]
fn refuses_a_column_of_corrections_but_not_one_of_other_facts() {
    let table = |title: &str, [a, b, c]: [&str; 3]| {
        format!("file,label,{title}\np1.jpg,{a}\np2.jpg,{b}\np3.jpg,{c}\n")
    };
    for text in [
        table("reviewed", ["cat,", "dog,", "cat,dog"]),
        table("new_label", ["0,0", "1,1", "0,1"]),
        table("corrected_label", ["cat,", "dog,", "cat,emu"]),
        table("final", ["0,0", "1,1", "0,1"]) + "p4.jpg,0,0\np5.jpg,0,0\n",
    ] {
        assert!(refusal(&text, &PETS).contains("two columns"), "{text}");
    }
    for text in [
        table("fold", ["0,0", "1,1", "0,1"]),
        table("predicted_label", ["0,0", "1,1", "0,1"]),
        table("class_id", ["0,1", "1,2", "0,1"]),
        table("class_name", ["0,cat", "1,dog", "0,cat"]),
    ] {
        assert_eq!(classes(text, &PETS), ["0", "1", "0"]);
    }
}

#[test]
fn reads_cvat_tags_or_shapes_and_refuses_other_xml() {
    for element in ["tag", "box", "skeleton"] {
        check(&CVAT.replace("tag", element), ["cat & kitten", "dog"]);
    }

    let both = CVAT.replace("<tag label=\"dog\"/>", "<box label=\"dog\"/>");
    assert!(refusal(&both, &PETS).contains("--class-column"));
    assert_eq!(
        read(&both, &PETS, &skipping(Some("tag"))).unwrap().classes["p3.jpg"],
        "cat"
    );

    assert!(refusal(&CVAT.replace("</annotations>", ""), &PETS).contains("damaged XML"));
    assert!(refusal(&CVAT.replace("image", "track"), &PETS).contains("CVAT for images"));
}

#[test]
fn reads_roboflow_tables_of_classes_and_of_boxes() {
    let one_hot =
        "filename, Unlabeled, cat, dog\np1.jpg, 0, 1, 0\np2.jpg, 0, 0, 1\np3.jpg, 0, 1, 1\np4.jpg, 1, 0, 0";
    check(one_hot, ["cat", "dog"]);

    let boxes = [(1, "cat"), (1, "cat"), (2, "dog"), (3, "cat"), (3, "dog")];
    let rows = boxes
        .map(|(image, class)| format!("p{image}.jpg,9,9,{class},1,2,3,4\n"))
        .concat();
    check(
        &format!("filename,width,height,class,xmin,ymin,xmax,ymax\n{rows}"),
        ["cat", "dog"],
    );
}

#[test]
fn reads_coco_with_the_file_names_of_label_studio() {
    let names = [
        "0a1b2c30__p1.jpg",
        "01234567__p2.jpg",
        "0a1b2c3d-p3.jpg",
        "p4.jpg",
    ];
    let images = (0..)
        .zip(names)
        .map(|(id, name)| json!({ "id": id, "file_name": format!("images/{name}") }));
    let boxes = [(0, 0), (1, 1), (2, 0), (2, 1)]
        .map(|(image, class)| json!({ "image_id": image, "category_id": class }));
    let mut coco = json!({
        "images": images.collect_vec(),
        "categories": [{ "id": 0, "name": "cat" }, { "id": 1, "name": "dog" }],
        "annotations": boxes,
    });
    check(&coco.to_string(), ["cat", "dog"]);

    coco["images"][3]["id"] = 0.into();
    assert!(refusal(&coco.to_string(), &PETS).contains("the same id"));
}

#[test]
fn skips_cells_that_list_several_classes_on_request() {
    let labels = read("p1.jpg,cat\np2.jpg,dog\np3.jpg,cat dog\n", &PETS, &skipping(None)).unwrap();
    assert_eq!(labels.classes.values().collect_vec(), ["cat", "dog"]);
}
