//! Turns labels in JSON into a table: the exports of Label Studio, COCO, lists of objects, and one object of classes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use itertools::Itertools;
use serde_json::{Map, Value};

type Object = Map<String, Value>;
/// The cells of a row, by their headers.
type Record = BTreeMap<String, String>;

const IMAGE: &str = "image";
const LABEL: &str = "label";
/// What Label Studio's short export adds to each task.
const BOOKKEEPING: [&str; 6] = [
    "id",
    "annotator",
    "annotation_id",
    "created_at",
    "updated_at",
    "lead_time",
];

/// A row of the table.
pub(super) struct Entry {
    /// From 1. The header has that of the first row.
    pub(super) number: usize,
    /// For messages.
    pub(super) shown: String,
    pub(super) cells: Vec<String>,
}

/// Returns the header and the rows; `None` if `text` is not meant as JSON. The error is a sentence.
pub(super) fn entries(file: &str, text: &str) -> Result<Option<Vec<Entry>>, String> {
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
        [Value::Array(objects)] => objects.iter().map(of_object).collect(),
        lines => lines.iter().map(of_object).collect(),
    };
    let records: Vec<Record> = records.map_err(|problem| format!("the JSON of {file} {problem}"))?;

    let headers: BTreeSet<&String> = records.iter().flat_map(Record::keys).collect();
    let mut entries = vec![Entry::new(1, headers.iter().copied().cloned().collect())];
    for (number, record) in (1..).zip(&records) {
        let cells = headers
            .iter()
            .map(|header| record.get(*header).cloned().unwrap_or_default());
        entries.push(Entry::new(number, cells.collect()));
    }
    Ok(Some(entries))
}

impl Entry {
    fn new(number: usize, cells: Vec<String>) -> Self {
        Self {
            number,
            // A quote would be taken for one of CSV.
            shown: cells.join(",").replace('"', "'"),
            cells,
        }
    }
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

/// An image has the one category of its annotations, whatever their boxes are.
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
    for image in list(coco.get("images")) {
        let file = cell(&image["file_name"]);
        let classes = by_image.get(&cell(&image["id"])).into_iter().flatten();
        let class = only_class(&file, classes.copied().cloned())?;
        records.push(pair(file, class));
    }
    Ok(records)
}

fn of_object(value: &Value) -> Result<Record, String> {
    let object = value.as_object().ok_or_else(unknown_form)?;
    if let Some(Value::Object(data)) = object.get("data") {
        return of_task(data, object.get("annotations"));
    }

    let mut record = Record::new();
    for (key, value) in object {
        if object.contains_key("annotation_id") && BOOKKEEPING.contains(&key.as_str()) {
            continue;
        }

        // Label Studio writes several choices as an object.
        let text = match value.get("choices") {
            Some(choices) => only_class(
                &cell(&object.get(IMAGE).cloned().unwrap_or_default()),
                list(Some(choices)).map(cell),
            )?,
            None => cell(value),
        };
        record.insert(key.clone(), text);
    }
    Ok(record)
}

/// Reads a task of Label Studio's full export. The predictions of its models are no labels.
fn of_task(data: &Object, annotations: Option<&Value>) -> Result<Record, String> {
    let mut by_question: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for annotation in list(annotations).filter(|annotation| annotation["was_cancelled"] != true) {
        for result in list(annotation.get("result")).filter(|result| result["type"] == "choices") {
            let choices = by_question.entry(cell(&result["from_name"])).or_default();
            choices.extend(list(result["value"].get("choices")).map(cell));
        }
    }

    // A task's data may have earlier labels, which must not pass for the annotators'.
    let files = data.iter().map(|(key, value)| (key.clone(), cell(value)));
    let mut record: Record = files.filter(|(_, text)| text.contains(['/', '.'])).collect();
    let image = record.values().next().cloned().unwrap_or_default();
    for (question, choices) in by_question {
        record.insert(question, only_class(&image, choices.into_iter())?);
    }
    Ok(record)
}

/// Returns an empty text if there is none.
fn only_class(image: &str, classes: impl Iterator<Item = String>) -> Result<String, String> {
    match classes.at_most_one() {
        Ok(class) => Ok(class.unwrap_or_default()),
        Err(several) => Err(format!(
            "gives {image:?} several classes, {:?}; an image has one class, so keep one",
            several.collect_vec()
        )),
    }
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
