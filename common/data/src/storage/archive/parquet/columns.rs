//! Which columns of a parquet file hold the images and their labels.

use itertools::Itertools;
use m2t_common::note::Note;
use parquet::basic::{ConvertedType, Type};
use parquet::file::metadata::FileMetaData;
use parquet::schema::types::ColumnDescPtr;

use super::Value;
use crate::base::file_names::mask_words;
use crate::storage::archive::members::class_name;
use crate::storage::archive::region::Flaw;

/// In the order in which one of several columns is chosen.
const IMAGES: [&str; 6] = ["image", "img", "jpg", "png", "webp", "pixel_values"];
const LABELS: [&str; 5] = ["label", "labels", "fine_label", "class", "cls"];

pub(crate) struct Columns {
    pub(super) image: usize,
    pub(super) name: Option<usize>,
    pub(super) label: Option<usize>,
    /// By the number in the column of labels; empty if the file does not name them.
    pub(crate) classes: Vec<String>,
    /// Names the columns of images that are left out.
    pub(crate) note: Option<Note>,
}

impl Columns {
    pub(super) fn of(file: &FileMetaData, wanted: Option<&str>) -> Result<Self, Flaw> {
        let all = file.schema_descr().columns();
        let field = |column: usize| all[column].path().parts()[0].as_str();
        let single = (0..all.len()).filter(|column| all[*column].max_rep_level() == 0);

        let images = single
            .clone()
            .filter(|column| is_binary(&all[*column]))
            .collect_vec();
        let names = images.iter().map(|column| field(*column)).collect_vec();
        if names.is_empty() {
            let names = m2t_common::some_of((0..all.len()).map(field).dedup());
            return Err(Flaw::Unsupported(format!(
                "none of its columns ({names}) holds one image in each row"
            )));
        }

        let (chosen, note) = choose_images(&names, wanted)?;
        let image = images[chosen];
        let is_name = |column: &usize| all[*column].path().parts() == [field(image), "path"];
        let name = single
            .clone()
            .filter(is_name)
            .find(|column| all[*column].physical_type() == Type::BYTE_ARRAY);

        let features = features(file);
        let names_of = |column: usize| features[field(column)]["names"].as_array();
        let labels = single.filter(|column| is_label(&all[*column])).collect_vec();
        let named = labels
            .iter()
            .copied()
            .filter(|column| names_of(*column).is_some());
        let label = choose(&labels, &LABELS, field).or(named.exactly_one().ok());
        let names = label.and_then(names_of).into_iter().flatten();
        let names = names
            .map(|name| class_name(name.as_str().unwrap_or_default()))
            .collect_vec();

        Ok(Self {
            image,
            name,
            label,
            classes: distinct(&names),
            note,
        })
    }

    /// Returns `None` for an image without a label, which `datasets` marks with -1.
    pub(super) fn class(&self, label: &Value) -> Result<Option<String>, Flaw> {
        match label {
            Value::Null | Value::Number(..0) => Ok(None),
            Value::Bytes(name) => Ok(Some(class_name(name.as_utf8()?))),
            Value::Number(number) if self.classes.is_empty() => Ok(Some(number.to_string())),
            Value::Number(number) => match self.classes.get(*number as usize) {
                Some(class) => Ok(Some(class.clone())),
                None => Err(Flaw::damaged(format!(
                    "it has the label {number}, but no name for it"
                ))),
            },
        }
    }
}

/// Returns the position of the photographs among the `names` of the columns of images, and a note on the others.
fn choose_images(names: &[&str], wanted: Option<&str>) -> Result<(usize, Option<Note>), Flaw> {
    let all = (0..names.len()).collect_vec();
    let is_photograph = |column: &usize| names.len() == 1 || mask_words(names[*column].as_ref()) == 0;
    let photographs = all.iter().copied().filter(is_photograph).collect_vec();
    let chosen = match wanted {
        Some(wanted) => choose(&all, &[wanted], |column| names[column]),
        None => {
            choose(&all, &IMAGES, |column| names[column]).or(photographs.iter().copied().exactly_one().ok())
        }
    };

    let listed = names.join(", ");
    let Some(chosen) = chosen else {
        return Err(Flaw::Unclear(format!(
            "its columns of images are {listed}; name one of them with --image-column"
        )));
    };

    let text = format!(
        "of the columns of images ({listed}), only {} is read; --image-column names another",
        names[chosen]
    );
    let note = match photographs.iter().any(|other| *other != chosen) {
        _ if names.len() == 1 || wanted.is_some() => None,
        true => Some(Note::Warning(text)),
        false => Some(Note::Info(text)),
    };
    Ok((chosen, note))
}

fn choose<'a>(columns: &[usize], usual: &[&str], field: impl Fn(usize) -> &'a str) -> Option<usize> {
    let mut pairs = usual.iter().cartesian_product(columns);
    let (_, column) = pairs.find(|(name, column)| field(**column).eq_ignore_ascii_case(name))?;
    Some(*column)
}

fn is_binary(column: &ColumnDescPtr) -> bool {
    column.physical_type() == Type::BYTE_ARRAY && column.converted_type() == ConvertedType::NONE
}

fn is_label(column: &ColumnDescPtr) -> bool {
    let is_text =
        column.physical_type() == Type::BYTE_ARRAY && column.converted_type() == ConvertedType::UTF8;
    column.path().parts().len() == 1
        && (is_text || matches!(column.physical_type(), Type::INT32 | Type::INT64))
}

/// Returns the description of the columns that `datasets` stores, or null.
fn features(file: &FileMetaData) -> serde_json::Value {
    let mut pairs = file.key_value_metadata().into_iter().flatten();
    let text = pairs
        .find(|pair| pair.key == "huggingface")
        .and_then(|pair| pair.value.as_deref());
    let about: serde_json::Value = serde_json::from_str(text.unwrap_or_default()).unwrap_or_default();
    about["info"]["features"].clone()
}

/// Adds its number to each class whose name another one has, too. ImageNet has two called `crane`.
fn distinct(names: &[String]) -> Vec<String> {
    let counts = names.iter().counts();

    let name = |(number, name): (usize, &String)| match counts[name] {
        1 => name.clone(),
        _ => format!("{name} ({number})"),
    };
    names.iter().enumerate().map(name).collect()
}
