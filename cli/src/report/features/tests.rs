//! Artificial files of features.

use std::collections::HashMap;

use safetensors::tensor::TensorView;

use super::*;

pub(in crate::report) fn file(rows: &[Vec<f32>], labels: &[i64], texts: &[(&str, &str)]) -> Vec<u8> {
    let numbers: Vec<u8> = rows
        .iter()
        .flatten()
        .flat_map(|number| number.to_le_bytes())
        .collect();
    let label_bytes: Vec<u8> = labels.iter().flat_map(|label| label.to_le_bytes()).collect();
    let width = rows.first().map_or(0, Vec::len);
    let views = [
        (
            "features",
            TensorView::new(Dtype::F32, vec![rows.len(), width], &numbers).unwrap(),
        ),
        (
            "labels",
            TensorView::new(Dtype::I64, vec![labels.len()], &label_bytes).unwrap(),
        ),
    ];
    let texts = texts
        .iter()
        .map(|(key, text)| ((*key).to_owned(), (*text).to_owned()));
    safetensors::serialize(views, Some(texts.collect::<HashMap<_, _>>())).unwrap()
}

pub(in crate::report) fn made(
    rows: impl Iterator<Item = Vec<f32>>,
    label: impl Fn(usize) -> i64,
) -> FeatureTable {
    let rows: Vec<Vec<f32>> = rows.collect();
    let labels: Vec<i64> = (0..rows.len()).map(label).collect();
    FeatureTable::parse(&file(&rows, &labels, &[])).unwrap()
}

#[test]
fn a_file_is_read_with_its_names() {
    let rows = [vec![3.0, 4.0], vec![0.0, 2.0]];
    let texts = [
        ("classes", r#"["cat","dog"]"#),
        ("files", r#"["cat/1.jpg","dog/2.jpg"]"#),
    ];
    let features = FeatureTable::parse(&file(&rows, &[0, 1], &texts)).unwrap();
    assert_eq!(features.row(0), [0.6, 0.8]);
    assert_eq!((features.class(0), features.class(1)), ("cat", "dog"));
    assert_eq!(features.files, ["cat/1.jpg", "dog/2.jpg"]);
    // Missing names are replaced by numbers.
    let features = FeatureTable::parse(&file(&rows, &[7, 3], &[("classes", "[]")])).unwrap();
    assert_eq!((features.class(0), features.class(1)), ("class 7", "class 3"));
}

#[test]
fn neighbours_are_the_most_like_and_never_the_image_itself() {
    let angles = [0.0_f32, 0.1, 0.3, 1.0, 3.0];
    let features = made(angles.iter().map(|angle| vec![angle.cos(), angle.sin()]), |_| 0);
    assert_eq!(features.neighbours(0, 3), [1, 2, 3]);
    assert_eq!(features.neighbours(2, 9), [1, 0, 3, 4]);
}

#[test]
fn images_are_spread_over_the_whole_data_set() {
    let features = made(std::iter::repeat_n(vec![1.0], 100), |_| 0);
    assert_eq!(features.spread(4), [12, 37, 62, 87]);
    assert_eq!(features.spread(1000).len(), 100);
}

#[test]
fn what_is_no_file_of_features_is_refused_by_its_fault() {
    let one = [vec![1.0, 2.0]];
    for (bytes, fault) in [
        (vec![1, 2, 3], "header"),
        (file(&[], &[], &[]), "no image"),
        (file(&one, &[1, 2], &[]), "labels"),
        (file(&[vec![f32::NAN]], &[0], &[]), "not finite"),
    ] {
        let refused = FeatureTable::parse(&bytes).err().unwrap().to_string();
        assert!(refused.to_lowercase().contains(fault), "{refused}");
    }
}
