//! Turns labels in JSON into a table: the exports of Label Studio, COCO, lists of objects, and one object of classes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use itertools::Itertools;
use serde_json::{Map, Value};

use super::TableOptions;
use super::images::path_in_address;
use super::records::{ANNOTATION_ID, BOOKKEEPING, IMAGE, Record};

type Object = Map<String, Value>;

const LABEL: &str = "label";

/// Returns `None` if `text` is not meant as JSON. The error is a sentence.
pub(super) fn records(file: &str, text: &str, options: &TableOptions) -> Result<Option<Vec<Record>>, String> {
    let is_named_so = [".json", ".jsonl"]
        .iter()
        .any(|ending| file.to_lowercase().ends_with(ending));
    if !text.trim_start().starts_with(['[', '{']) {
        return Ok(None);
    }

    let values: Vec<Value> = match serde_json::Deserializer::from_str(text).into_iter().collect() {
        Ok(values) => values,
        Err(error) if is_named_so => {
            return Err(format!("{file} is damaged JSON ({error}); export it again"));
        }
        // The name of an image may begin with a bracket.
        Err(_) => return Ok(None),
    };

    let records = match &values[..] {
        // COCO is one object too, so its arm comes first.
        [Value::Object(coco)] if coco.get("images").is_some_and(Value::is_array) => of_coco(coco),
        [Value::Object(classes)] => of_classes(classes),
        [Value::Array(objects)] => of_objects(objects, options),
        lines => of_objects(lines, options),
    };
    records
        .map(Some)
        .map_err(|problem| format!("the JSON of {file} {problem}"))
}

fn of_classes(classes: &Object) -> Result<Vec<Record>, String> {
    let mut records = Vec::new();
    for (image, class) in classes {
        if class.is_array() || class.is_object() {
            return Err(unknown_form());
        }
        records.push(pair(image.clone(), cell(class)));
    }
    Ok(records)
}

/// An image has the categories of its annotations, whatever their boxes are.
fn of_coco(coco: &Object) -> Result<Vec<Record>, String> {
    let names: HashMap<String, String> = list(coco.get("categories"))
        .map(|category| (cell(&category["id"]), cell(&category["name"])))
        .collect();

    let mut by_image: HashMap<String, BTreeSet<&String>> = HashMap::new();
    for annotation in list(coco.get("annotations")) {
        let category = cell(&annotation["category_id"]);
        let name = names
            .get(&category)
            .ok_or_else(|| format!("does not name the category {category:?}; add it to \"categories\""))?;
        by_image
            .entry(cell(&annotation["image_id"]))
            .or_default()
            .insert(name);
    }

    let mut records = Vec::new();
    let mut files = HashMap::new();
    for image in list(coco.get("images")) {
        let id = cell(&image["id"]);
        let file = cell(&image["file_name"]);
        if let Some(other) = files.insert(id.clone(), file.clone())
            && other != file
        {
            return Err(format!(
                "gives {other:?} and {file:?} the same id; give each image its own"
            ));
        }

        let classes = by_image.get(&id).into_iter().flatten().copied().cloned();
        records.push(pair(file, super::to_cell(classes.collect())));
    }
    Ok(records)
}

fn of_objects(objects: &[Value], options: &TableOptions) -> Result<Vec<Record>, String> {
    if !objects
        .iter()
        .all(|object| object["data"].is_object() && object.get(ANNOTATION_ID).is_none())
    {
        return objects.iter().map(of_object).collect();
    }

    let all = objects.iter().flat_map(results).collect_vec();
    if !all.is_empty()
        && all
            .iter()
            .all(|result| super::classes_of_value(&result["value"]).is_none())
    {
        let kinds = all
            .iter()
            .map(|result| cell(&result["type"]))
            .unique()
            .collect_vec();
        return Err(format!(
            "has only answers of the types {kinds:?}; label the images with choices, a taxonomy or labelled regions"
        ));
    }

    // A choice classifies the whole image, and regions then only mark details.
    let takes_choices =
        options.class_column.is_none() && all.iter().any(|result| is_choice_for_image(result));
    let records = objects.iter().map(|task| {
        of_task(
            &task["data"],
            results(task).filter(|result| !takes_choices || is_choice_for_image(result)),
        )
    });
    Ok(records.collect())
}

fn of_object(value: &Value) -> Result<Record, String> {
    let object = value.as_object().ok_or_else(unknown_form)?;
    let mut record: Record = object
        .iter()
        .map(|(key, value)| (key.clone(), cell(value)))
        .collect();
    if object.contains_key(ANNOTATION_ID) {
        record.retain(|key, _| !BOOKKEEPING.contains(&key.as_str()));
    }
    Ok(record)
}

/// Returns the answers to a task of Label Studio's full export. The predictions of its models are no labels.
fn results(task: &Value) -> impl Iterator<Item = &Value> {
    list(task.get("annotations").or(task.get("completions")))
        .filter(|annotation| annotation["was_cancelled"] != true && annotation["skipped"] != true)
        .flat_map(|annotation| list(annotation.get("result")))
        .filter(|result| result["value"].is_object())
}

/// A choice for a region has the size of the image beside it.
fn is_choice_for_image(result: &Value) -> bool {
    result["type"] == "choices" && result.get("original_width").is_none()
}

fn of_task<'a>(data: &Value, results: impl Iterator<Item = &'a Value>) -> Record {
    let mut by_question: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for result in results {
        if let Some(classes) = super::classes_of_value(&result["value"]) {
            by_question
                .entry(cell(&result["from_name"]))
                .or_default()
                .extend(classes);
        }
    }

    // A task's data may have earlier labels, which must not pass for the annotators'.
    let fields = data.as_object().into_iter().flatten();
    let mut record: Record = fields.map(|(key, value)| (key.clone(), cell(value))).collect();
    record.retain(|key, text| key == IMAGE || text.contains("://") || path_in_address(text).is_some());

    for (question, classes) in by_question {
        record.insert(question, super::to_cell(classes));
    }
    record
}

fn pair(image: String, class: String) -> Record {
    Record::from([(IMAGE.to_owned(), image), (LABEL.to_owned(), class)])
}

fn list(value: Option<&Value>) -> impl Iterator<Item = &Value> {
    value.and_then(Value::as_array).into_iter().flatten()
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(values) if values.len() == 1 => cell(&values[0]),
        other => other.to_string(),
    }
}

fn unknown_form() -> String {
    "is no export of Label Studio, no COCO, and no list of objects; save a CSV with a column of images and one of classes"
        .to_owned()
}
