//! Ranges of data sets, and the remarks about their images.

use std::fs;

use png::{BitDepth, ColorType};

use super::*;
use crate::fixtures::png;

/// Returns a folder of 16-bit grey pictures, each a ramp between two values with one hot pixel.
fn scans(ramps: &[[u16; 2]]) -> (tempfile::TempDir, Index) {
    let dir = tempfile::tempdir().unwrap();
    for (number, [low, high]) in ramps.iter().enumerate() {
        let ramp = (0..32).map(|x| (u32::from(*low) + u32::from(high - low) * x / 31) as u16);
        let mut values: Vec<u16> = ramp.cycle().take(32 * 32).collect();
        values[500] = if low < high { u16::MAX } else { *low };
        let bytes: Vec<u8> = values.into_iter().flat_map(u16::to_be_bytes).collect();
        let file = png((32, 32), ColorType::Grayscale, BitDepth::Sixteen, &bytes);
        fs::write(dir.path().join(format!("{number:03}.png")), file).unwrap();
    }
    let index = Index::read(dir.path()).unwrap();
    (dir, index)
}

fn integer_range(ramps: &[[u16; 2]]) -> Option<[f64; 2]> {
    let measured = measure_ranges(&scans(ramps).1, &ImageRules::default()).unwrap();
    assert_eq!(measured.float, None);
    measured.integer.map(Into::into)
}

#[test]
fn range_is_that_of_the_bits_in_use_whatever_hot_pixels_and_rare_images_hold() {
    assert_eq!(integer_range(&[[300, 900], [20, 3000]]), Some([0.0, 4095.0]));
    assert_eq!(integer_range(&[[0, 4095]]), Some([0.0, 4095.0]));
    assert_eq!(integer_range(&[[0, 4096]]), Some([0.0, 8191.0]));
    assert_eq!(integer_range(&[[5000, 60_000]]), Some([0.0, 65_535.0]));
    assert_eq!(integer_range(&[[0, 1000], [65_535; 2]]), Some([0.0, 1023.0]));
    let mut many = vec![[0, 1000]; 49];
    many.push([0, 60_000]);
    assert_eq!(integer_range(&many), Some([0.0, 1023.0]));
    // Temperatures in hundredths of a kelvin.
    assert_eq!(
        integer_range(&[[29_000, 30_000], [29_500, 31_000]]),
        Some([29_000.0, 31_000.0])
    );
    assert_eq!(integer_range(&[[7, 7]]), None);
}

#[test]
fn range_of_floats_is_the_usual_one_near_their_extent() {
    let kind = ValueKind::Float;
    for ([low, high], expected) in [
        ([0.1, 0.9], [0.0, 1.0]),
        ([0.0, 1.02], [0.0, 1.0]),
        ([0.0, 0.2], [0.0, 0.25]),
        ([3.0, 250.0], [0.0, 255.0]),
        ([-1024.0, 2000.0], [-1024.0, 2000.0]),
    ] {
        let found = range(&[Extent { kind, low, high }], kind);
        assert_eq!(found.map(Into::into), Some(expected), "{low} to {high}");
    }
}

#[test]
fn nothing_is_measured_for_a_fixed_range_and_a_missing_file_is_an_error() {
    let (_dir, index) = scans(&[[0, 4000], [0, 100]]);
    let fixed = ImageRules::default().with_range("0,100".parse().unwrap());
    assert!(measure_ranges(&index, &fixed).unwrap().is_empty());
    fs::remove_file(index.locate(Sample(1))).unwrap();
    let error = measure_ranges(&index, &ImageRules::default()).unwrap_err();
    assert!(error.to_string().contains("001.png cannot be read"), "{error}");
}

#[test]
fn remarks_name_the_range_and_the_images_that_it_spoils() {
    let (_dir, index) = scans(&[[0, 4000], [0, 60_000], [900, 900]]);
    let images = ImageRules {
        integer_range: "0,4095".parse().unwrap(),
        ..ImageRules::default()
    };
    let remarks = remarks(
        &index,
        DecodeRules::new(&images, ValueRanges::default()),
        "--range",
    );
    assert!(
        remarks.notes[0].ends_with("images.integer_range = [0, 4095]"),
        "{remarks:?}"
    );
    let expected = [
        "1 of 3 images, such as 002.png: all of one colour",
        "1 of 3 images, such as 002.png: scaled to fewer than 16 levels",
        "1 of 3 images, such as 001.png: more than a tenth of the values lie outside",
    ];
    assert_eq!(remarks.warnings.len(), expected.len(), "{remarks:?}");
    for (warning, expected) in remarks.warnings.iter().zip(expected) {
        assert!(warning.starts_with(expected), "{warning}");
    }
}

#[test]
fn a_range_that_spoils_most_images_is_refused_unless_it_is_given() {
    let refused = |n_dark: usize, sets: &[String]| {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..12 {
            let step: u16 = if number < n_dark { 3 } else { 250 };
            let bytes = Vec::from_iter((0..256).flat_map(|x| (x * step).to_be_bytes()));
            let file = png((16, 16), ColorType::Grayscale, BitDepth::Sixteen, &bytes);
            fs::write(dir.path().join(format!("{number}.png")), file).unwrap();
        }
        let recipe = m2t_common::recipe::load("demo", sets, None, |_| unreachable!());
        refusal(&Index::read(dir.path()).unwrap(), &recipe.unwrap().recipe).unwrap()
    };
    assert!(refused(10, &[]).unwrap().contains("fewer than 16 levels"));
    assert_eq!(refused(10, &["images.integer_range=[0,65535]".to_owned()]), None);
    assert_eq!([5, 12].map(|n_dark| refused(n_dark, &[])), [None, None]);

    let measured = measure_ranges(&scans(&[[0, 4000]]).1, &ImageRules::default()).unwrap();
    let rules = DecodeRules::new(&ImageRules::default(), measured);
    let are_clipped = |ramp, n| remarks(&scans(&vec![ramp; n]).1, rules, "").are_clipped();
    assert!(are_clipped([0, 60_000], 8) && !are_clipped([0, 60_000], 1) && !are_clipped([0, 4000], 8));
}

/// Returns a greyscale TIFF file with a square page for each of `sides`.
fn tiff(sides: &[u32]) -> Vec<u8> {
    let mut file = b"II*\0".to_vec();
    for side in sides {
        let pixels = file.len() as u32 + 4;
        file.extend((pixels + side * side).to_le_bytes());
        file.extend((0..side * side).map(|x| (x * 7) as u8));
        let fields = [
            (256u16, *side),
            (257, *side),
            (258, 8),
            (262, 1),
            (273, pixels),
            (279, side * side),
        ];
        file.extend((fields.len() as u16).to_le_bytes());
        for (tag, value) in fields {
            file.extend([&tag.to_le_bytes()[..], &[4, 0, 1, 0, 0, 0], &value.to_le_bytes()].concat());
        }
    }
    file.extend([0; 4]);
    file
}

#[test]
fn stacks_of_pages_are_refused_but_pyramids_and_rare_stacks_are_not() {
    let refused = |n_odd: usize, sides: &[u32]| {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..12 {
            let file = tiff(if number < n_odd { sides } else { &[32] });
            fs::write(dir.path().join(format!("{number}.tif")), file).unwrap();
        }
        let recipe = m2t_common::recipe::load("demo", &[], None, |_| unreachable!());
        refusal(&Index::read(dir.path()).unwrap(), &recipe.unwrap().recipe).unwrap()
    };
    for sides in [[32, 32, 32], [16, 32, 8]] {
        assert!(
            refused(10, &sides)
                .unwrap()
                .contains("several pages, such as 0.tif")
        );
    }
    assert_eq!(refused(12, &[32, 16, 8]), None);
    assert_eq!(refused(3, &[32, 32]), None);
}
