//! Reads the labels of YOLO as Ultralytics does: one text file per image, and `data.yaml` for classes and splits.
//!
//! ```text
//! 0 0.5 0.5 0.2 0.1             a class, and the centre, width and height of a box, as shares of the image
//! 0 0.1 0.1 0.9 0.1 0.5 0.8     a class, and the corners of a polygon or of a rotated box
//! ```

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_pictures::class_map::{Object, Shape};
use serde::Deserialize;
use serde_json::Value;

use super::found::{
    Annotation, Content, Coordinates, Format, Found, ObjectClasses, Sidecars, files_with, read_text, refusal,
    split_of, text_if_possible,
};
use crate::base::error::IndexError;
use crate::base::limits::MAX_TABLE;
use crate::names::tree::Tree;

/// Files of Darknet and of labelling tools, with one class per line.
const CLASS_LISTS: [&str; 3] = ["classes.txt", "classes.names", "obj.names"];
/// A shape may reach so far beyond the image. Larger coordinates are pixels.
const MARGIN: f64 = 0.5;

/// The keys of `data.yaml` that matter here.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Settings {
    /// A list, or a map from numbers.
    names: Value,
    /// The number of keypoints after each box, and of the values of each.
    kpt_shape: Option<[u16; 2]>,
    /// Each is a folder, a list of images, or several of these.
    train: Value,
    #[serde(alias = "validation")]
    val: Value,
    test: Value,
    #[serde(skip)]
    folder: PathBuf,
}

struct Parser<'a> {
    /// Empty if the classes have only numbers.
    names: BTreeMap<String, String>,
    n_keypoint_values: usize,
    classes: &'a mut ObjectClasses,
}

pub(super) fn read(tree: &Tree, classes: &mut ObjectClasses) -> Result<Option<Found>, IndexError> {
    let Some(files) = Sidecars::find(tree, "txt", is_like_labels)? else {
        return Ok(None);
    };

    let mut found = Found::new(Format::Yolo);
    found.unmatched = files.unmatched;
    found.unmatched.retain(|path| !is_class_list(path));

    // Merged data sets number their classes differently, so the nearest settings apply.
    let all_settings = read_settings(tree, &mut found.settings)?;
    let nearest = |(file, _): &(usize, usize)| {
        let is_around = |settings: &Settings| tree.entries[*file].path.starts_with(&settings.folder);
        all_settings.iter().position(is_around).unwrap_or(0)
    };
    for (number, pairs) in files
        .pairs
        .into_iter()
        .into_group_map_by(nearest)
        .into_iter()
        .sorted()
    {
        let settings = &all_settings[number];
        let keypoints = settings.kpt_shape.or_else(|| keypoints_above(tree, pairs[0].0));
        let mut parser = Parser {
            names: settings.class_names(),
            n_keypoint_values: keypoints.map_or(0, |[n, each]| usize::from(n) * usize::from(each)),
            classes,
        };

        let mut annotations = Vec::new();
        for (file, image) in pairs {
            let content = Content::of_file(tree, file, |text| parser.file(text))?;
            annotations.push(Annotation::new(image, file, content));
        }
        settings.apply_splits(tree, &mut annotations)?;
        found.annotations.extend(annotations);
    }
    Ok(Some(found))
}

/// Other tables of numbers, such as the poses of a camera, do not begin with a class and four shares.
fn is_like_labels(text: &str) -> bool {
    let line = text.trim_start().lines().next().unwrap_or_default();
    let numbers = line
        .split_whitespace()
        .map_while(|word| word.replace(',', ".").parse::<f64>().ok());
    match numbers.take(6).collect_vec()[..] {
        // A box in pixels is recognised, so that it is refused with advice.
        [class, _, _, _, _] => class.fract() == 0.0,
        [class, x, y, a, b, _] => class.fract() == 0.0 && a + b > 0.0 && [x, y, a, b].iter().all(is_share),
        _ => false,
    }
}

fn is_share(value: &f64) -> bool {
    (-MARGIN..=1.0 + MARGIN).contains(value)
}

fn is_class_list(path: &Path) -> bool {
    CLASS_LISTS.iter().any(|name| path.ends_with(name))
}

/// Keypoints cannot be told from the corners of a polygon, so this looks for their `data.yaml` even above the data. The user
/// may have named only `train`.
fn keypoints_above(tree: &Tree, file: usize) -> Option<[u16; 2]> {
    let file = std::path::absolute(tree.describe(&tree.entries[file])).ok()?;
    let mut folders = file.ancestors().skip(1).take(3);
    let text = folders
        .find_map(|folder| m2t_system::read_text_at_most(&folder.join("data.yaml"), MAX_TABLE).ok())?;
    parse_settings(&text).ok()?.kpt_shape
}

/// Returns at least one, and those of inner folders first. Adds their files to `files`.
fn read_settings(tree: &Tree, files: &mut Vec<usize>) -> Result<Vec<Settings>, IndexError> {
    let mut all = Vec::new();
    let yaml = files_with(tree, &["yaml", "yml"]).into_iter();
    for file in yaml.sorted_by_key(|file| tree.entries[*file].name() != "data.yaml") {
        let text = text_if_possible(tree, file)?.unwrap_or_default();
        let mut keys = text.lines().filter_map(|line| line.split_once(':'));
        if keys.any(|(key, _)| ["names", "nc"].contains(&key.trim_matches([' ', '"', '\'']))) {
            let settings = parse_settings(&text).map_err(refusal(tree, file))?;
            files.push(file);
            all.push(Settings {
                folder: tree.entries[file].folder().to_owned(),
                ..settings
            });
        }
    }

    if all.is_empty() {
        for file in tree.entries.iter().positions(|entry| is_class_list(&entry.path)) {
            files.push(file);
            all.push(Settings {
                names: read_text(tree, file)?.trim().lines().map(str::trim).collect(),
                folder: tree.entries[file].folder().to_owned(),
                ..Settings::default()
            });
        }
    }
    if all.is_empty() {
        all.push(Settings::default());
    }

    all.sort_by_key(|settings| std::cmp::Reverse(settings.folder.iter().count()));
    Ok(all)
}

fn parse_settings(text: &str) -> Result<Settings, String> {
    // Classes may be called `y` and `n`.
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false };
    serde_saphyr::from_str_with_options(text, options)
        .map_err(|error| format!("the YAML is invalid ({error}); correct it"))
}

impl Settings {
    fn class_names(&self) -> BTreeMap<String, String> {
        let text = |name: &Value| name.as_str().map_or_else(|| name.to_string(), str::to_owned);
        match &self.names {
            Value::Array(names) => names
                .iter()
                .enumerate()
                .map(|(number, name)| (number.to_string(), text(name)))
                .collect(),
            Value::Object(names) => names
                .iter()
                .map(|(number, name)| (number.clone(), text(name)))
                .collect(),
            _ => BTreeMap::new(),
        }
    }

    /// An image that several splits name belongs to the first of them.
    fn apply_splits(&self, tree: &Tree, annotations: &mut [Annotation]) -> Result<(), IndexError> {
        let paths: HashSet<&Path> = tree
            .entries
            .iter()
            .flat_map(|entry| entry.path.ancestors())
            .collect();
        // Paths often begin with `..`, or with the folders of another machine.
        let resolve = |written: &str| {
            let names = written
                .trim()
                .split(['/', '\\'])
                .filter(|name| !["", "."].contains(name))
                .collect_vec();
            let mut ends = (0..names.len()).map(|skipped| self.folder.join(names[skipped..].join("/")));
            ends.find_map(|path| paths.get(path.as_path()).copied())
        };

        let mut splits = HashMap::new();
        for (key, value) in [("test", &self.test), ("val", &self.val), ("train", &self.train)] {
            let split = split_of(key.as_ref());
            let written = value
                .as_array()
                .map_or(std::slice::from_ref(value), Vec::as_slice);
            for path in written.iter().filter_map(Value::as_str).filter_map(resolve) {
                splits.insert(path, split);
                if path.extension() == Some("txt".as_ref())
                    && let Some(list) = tree.entries.iter().position(|entry| entry.path == path)
                {
                    splits.extend(
                        read_text(tree, list)?
                            .lines()
                            .filter_map(resolve)
                            .map(|image| (image, split)),
                    );
                }
            }
        }

        for annotation in annotations {
            annotation.split = tree.entries[annotation.image]
                .path
                .ancestors()
                .find_map(|path| *splits.get(path)?);
        }
        Ok(())
    }
}

impl Parser<'_> {
    fn file(&mut self, text: &str) -> Result<Content, String> {
        let mut objects = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            objects.extend(
                self.line(line)
                    .map_err(|problem| format!("in line {number}, {problem}"))?,
            );
        }
        Ok(Content::Objects(objects, Coordinates::Relative))
    }

    fn line(&mut self, line: &str) -> Result<Option<Object>, String> {
        let number = |word: &str| {
            word.parse::<f64>()
                .map_err(|_| format!("\"{word:.20}\" is not a number; write lines like 0 0.5 0.5 0.2 0.1"))
        };
        let numbers: Vec<f64> = line.split_whitespace().map(number).try_collect()?;
        let Some((class, mut values)) = numbers.split_first() else {
            return Ok(None);
        };

        if values.len() == 4 + self.n_keypoint_values {
            values = &values[..4];
        }
        if let Some(value) = values.iter().find(|value| !is_share(value)) {
            return Err(format!(
                "{value:?} is not between 0 and 1; divide coordinates by the width and height of the image"
            ));
        }

        let shape = match (values, values.as_chunks()) {
            (&[x, y, width, height], _) if width >= 0.0 && height >= 0.0 => Shape::Box([
                x - width / 2.0,
                y - height / 2.0,
                x + width / 2.0,
                y + height / 2.0,
            ]),
            (_, (corners @ [_, _, _, ..], [])) => Shape::Polygons(vec![corners.to_vec()]),
            _ => {
                let advice = "write a class, and then x, y, width and height, or at least three corners";
                return Err(format!("the numbers are neither a box nor a polygon; {advice}"));
            }
        };
        Ok(Some(Object {
            class: self.class(*class)?,
            shape,
        }))
    }

    fn class(&mut self, value: f64) -> Result<u16, String> {
        if f64::from(value as u32) != value {
            return Err(format!("{value:?} is not a class; number the classes from 0"));
        }

        let number = (value as u32).to_string();
        match self.names.get(&number) {
            Some(name) => self.classes.number(name),
            None if self.names.is_empty() => self.classes.number(&number),
            None => Err(format!(
                "the class {number} has no name; number the classes from 0, or add it to their names"
            )),
        }
    }
}
