//! Distributions of the drawn parameters, and views of unusual pictures.

mod pillow;

use std::collections::BTreeMap;

use super::resize::{AxisResize, Resizer};
use super::*;
use crate::fixtures::gradient;
use crate::simd::SimdLevel;

fn key(sample: u64, view: usize) -> ViewKey {
    ViewKey {
        seed: 1,
        epoch: 2,
        sample: Sample(sample),
        view,
    }
}

fn drawn(augment: &Augment, size: (u32, u32), view: usize) -> Vec<ViewParameters> {
    (0..4_000)
        .map(|sample| ViewParameters::draw(augment, size, key(sample, view)))
        .collect()
}

fn share(views: &[ViewParameters], is: impl Fn(&ViewParameters) -> bool) -> f64 {
    views.iter().filter(|view| is(view)).count() as f64 / views.len() as f64
}

#[test]
fn operations_are_drawn_with_their_probabilities() {
    for (view, blur, solarize) in [(0, 1.0, 0.0), (1, 0.1, 0.2)] {
        let views = drawn(&Augment::default(), (300, 200), view);
        let near = |is: fn(&ViewParameters) -> bool, p: f64| {
            let found = share(&views, is);
            assert!((found - p).abs() < 0.03, "view {view}: {found}, expected {p}");
        };
        near(|view| view.jitter.len() == 4, 0.8);
        near(|view| view.jitter.is_empty(), 0.2);
        near(
            |view| matches!(view.jitter.first(), Some(Jitter::Hue(_))),
            0.8 / 4.0,
        );
        near(|view| view.grayscale, 0.2);
        near(|view| view.flip, 0.5);
        near(|view| view.blur_sigma.is_some(), blur);
        near(|view| view.solarize, solarize);
        near(
            |view| view.blur_sigma.is_none_or(|sigma| (0.1..2.0).contains(&sigma)),
            1.0,
        );
    }
}

#[test]
fn factors_stay_in_their_ranges() {
    let mut extremes: BTreeMap<&str, [f64; 2]> = BTreeMap::new();
    for operation in drawn(&Augment::default(), (300, 200), 0)
        .iter()
        .flat_map(|view| &view.jitter)
    {
        let (name, value) = match *operation {
            Jitter::Brightness(value) => ("brightness", value),
            Jitter::Contrast(value) => ("contrast", value),
            Jitter::Saturation(value) => ("saturation", value),
            Jitter::Hue(value) => ("hue", value),
        };
        let [low, high] = extremes.entry(name).or_insert([value, value]);
        (*low, *high) = (low.min(value), high.max(value));
    }
    for (name, low, high) in [
        ("brightness", 0.6, 1.4),
        ("contrast", 0.6, 1.4),
        ("saturation", 0.8, 1.2),
        ("hue", -0.1, 0.1),
    ] {
        let found = extremes[name];
        assert!(found[0] >= low && found[1] <= high, "{name}: {found:?}");
        assert!(
            found[0] < low + 0.01 && found[1] > high - 0.01,
            "{name}: {found:?}"
        );
    }
}

#[test]
fn crops_have_the_area_and_ratio_asked_for() {
    let (width, height) = (500, 375);
    let boxes: Vec<_> = drawn(&Augment::default(), (width, height), 0)
        .iter()
        .map(|view| view.crop)
        .collect();
    for part in &boxes {
        assert!(
            part.left + part.width <= width && part.top + part.height <= height,
            "{part:?}"
        );
        let area = f64::from(part.width * part.height) / f64::from(width * height);
        let ratio = f64::from(part.width) / f64::from(part.height);
        assert!(
            (0.079..=1.0).contains(&area) && (0.74..1.35).contains(&ratio),
            "{part:?}"
        );
    }
    // Large crops fit less often. A simulation of the published code gives a mean of 0.4323.
    let mean_area = boxes
        .iter()
        .map(|part| f64::from(part.width * part.height))
        .sum::<f64>()
        / boxes.len() as f64
        / f64::from(width * height);
    assert!((0.415..0.45).contains(&mean_area), "{mean_area}");
    assert!(
        boxes.iter().any(|part| part.left == 0) && boxes.iter().any(|part| part.left + part.width == width)
    );
}

#[test]
fn pictures_too_thin_for_a_crop_give_their_centre() {
    let crop = |size| ViewParameters::draw(&Augment::default(), size, key(0, 0)).crop;
    let part = |top, left, height, width| CropBox {
        top,
        left,
        height,
        width,
    };
    assert_eq!(crop((2_000, 3)), part(0, 998, 3, 4));
    assert_eq!(crop((3, 2_000)), part(998, 0, 4, 3));
    assert_eq!(crop((1, 1)), part(0, 0, 1, 1));
}

#[test]
fn a_view_depends_on_each_part_of_its_key_and_nothing_else() {
    let draw = |key| ViewParameters::draw(&Augment::default(), (300, 200), key);
    let base = draw(key(17, 0));
    assert_eq!(base, draw(key(17, 0)));
    for other in [
        ViewKey {
            seed: 9,
            ..key(17, 0)
        },
        ViewKey {
            epoch: 9,
            ..key(17, 0)
        },
        key(18, 0),
        key(17, 1),
    ] {
        assert_ne!(base.crop, draw(other).crop, "{other:?}");
    }
    // If another picture takes this position, only the crop changes.
    let replaced = ViewParameters::draw(&Augment::default(), (90, 40), key(17, 0));
    assert_eq!(
        ViewParameters {
            crop: base.crop,
            ..replaced
        },
        base
    );
}

#[test]
fn an_operation_without_range_is_left_out() {
    let augment = Augment {
        hue: 0.0,
        saturation: 0.0,
        jitter_p: 1.0,
        ..Augment::default()
    };
    let view = ViewParameters::draw(&augment, (300, 200), key(0, 0));
    assert_eq!(view.jitter.len(), 2, "{view:?}");
}

#[test]
fn views_are_normalised_channel_by_channel() {
    let image = Image {
        width: 2,
        height: 2,
        pixels: [255, 0, 51].repeat(4),
    };
    let mut out = [0.0; 12];
    center_view(
        &image,
        Framing::USUAL,
        &mut Canvas::new(2, Normalization::default()),
        &mut out,
    );
    let expected = [(1.0 - 0.485) / 0.229, -0.456 / 0.224, (0.2 - 0.406) / 0.225];
    for (plane, expected) in out.chunks(4).zip(expected) {
        assert!(
            plane.iter().all(|value: &f32| (value - expected).abs() < 1e-6),
            "{out:?}"
        );
    }
    let plain = Augment {
        mean: [0.0; 3],
        std: [1.0; 3],
        ..Augment::default()
    };
    center_view(
        &image,
        Framing::USUAL,
        &mut Canvas::new(2, Normalization::of(&plain)),
        &mut out,
    );
    for (plane, expected) in out.chunks(4).zip([1.0, 0.0, 0.2]) {
        assert!(
            plane.iter().all(|value| (value - expected).abs() < 1e-6),
            "{out:?}"
        );
    }
}

#[test]
fn the_centre_view_is_the_resized_picture_cut() {
    // The shorter side becomes 64, the longer 96. For the 56 pixels, 4 and 20 are cut off at each end.
    let image = Image {
        width: 150,
        height: 100,
        pixels: gradient(150, 100, 0),
    };
    let mut canvas = Canvas::new(56, Normalization::default());
    canvas.resized_center(
        &image,
        CropBox::whole((image.width, image.height)),
        Framing::USUAL,
    );
    let whole = |old, new| AxisResize {
        from: 0..old,
        to: new,
        kept: 0..new,
    };
    let mut planes = [0; 3].map(|_| vec![0; 96 * 64]);
    Resizer::default().resize(
        SimdLevel::best(),
        &image,
        [&whole(150, 96), &whole(100, 64)],
        planes.each_mut().map(Vec::as_mut_slice),
    );
    for (row, line) in canvas.planes().chunks(56).enumerate() {
        let (plane, row) = (&planes[row / 56], row % 56);
        let first = (row + 4) * 96 + 20;
        assert_eq!(line, &plane[first..first + 56], "row {row}");
    }
}

#[test]
fn pictures_of_any_size_give_a_view() {
    for (width, height) in [(1, 1), (1, 900), (900, 1), (2, 3), (31, 7)] {
        let image = Image {
            width,
            height,
            pixels: gradient(width, height, 1),
        };
        for pixels in [1, 2, 8] {
            let mut canvas = Canvas::new(pixels, Normalization::default());
            let mut out = vec![f32::NAN; 3 * (pixels as usize).pow(2)];
            center_view(&image, Framing::USUAL, &mut canvas, &mut out);
            assert!(out.iter().all(|value| value.is_finite()));
            for sample in 0..20 {
                let view = ViewParameters::draw(&Augment::default(), (width, height), key(sample, 1));
                view.apply(&image, &mut canvas, &mut out);
            }
        }
    }
}

/// Odd sizes leave a remainder in the vectorised loops. The digests are those of x86-64.
#[test]
fn every_level_of_instructions_makes_the_same_bits() {
    let image = Image {
        width: 150,
        height: 101,
        pixels: gradient(150, 101, 5),
    };
    for (pixels, expected) in [(57, 4_146_463_191), (224, 1_469_172_479)] {
        for level in SimdLevel::available() {
            let mut canvas = Canvas::new(pixels, Normalization::default());
            canvas.level = level;

            let digest = (0..60).fold(0, |digest, sample| {
                let view = (sample % 2) as usize;
                let parameters = ViewParameters::draw(&Augment::default(), (150, 101), key(sample, view));
                let mut out = vec![f32::NAN; 3 * (pixels as usize).pow(2)];
                parameters.apply(&image, &mut canvas, &mut out);

                let bytes = Vec::from_iter(out.into_iter().flat_map(f32::to_le_bytes));
                crc32c::crc32c_append(digest, &bytes)
            });
            assert_eq!(digest, expected, "{level:?}, {pixels} pixels");
        }
    }
}

#[test]
fn flips_and_turns_give_all_eight_orientations_equally_often_and_change_no_other_parameter() {
    let published = Augment::default();
    let without_up = Augment {
        vertical_flip_p: 0.5,
        quarter_turn_p: 1.0,
        ..published.clone()
    };
    let mut counts = [[0; 4]; 2];
    for sample in (0..8000).map(Sample) {
        let key = ViewKey {
            seed: 1,
            epoch: 2,
            sample,
            view: 0,
        };
        let mut view = ViewParameters::draw(&without_up, (500, 375), key);
        let is_flipped = std::mem::take(&mut view.vertical_flip);
        let quarters = std::mem::take(&mut view.quarter_turns);
        counts[usize::from(is_flipped)][usize::from(quarters)] += 1;
        assert_eq!(view, ViewParameters::draw(&published, (500, 375), key));
    }
    assert!(
        counts.as_flattened().iter().all(|n| (900..1100).contains(n)),
        "{counts:?}"
    );
}

#[test]
fn with_a_window_the_views_cover_every_tenth_of_any_shape() {
    for least_area in [0.08, 0.3, 0.5, 0.9] {
        let plain = Augment {
            crop_area: [least_area, 1.0],
            ..Augment::default()
        };
        let windowed = Augment {
            windows: m2t_common::recipe::Windows::Random,
            ..plain.clone()
        };
        assert_eq!(drawn(&windowed, (90, 90), 0), drawn(&plain, (90, 90), 0));
        assert!(CropBox::mostly_falls_back(&plain, (2000, 100)));
        assert!(!CropBox::mostly_falls_back(&plain, (100, 100)));
        assert!(!CropBox::mostly_falls_back(&windowed, (2000, 100)));

        for length in [100, 130, 150, 200, 250, 330, 500, 1000] {
            let wide = drawn(&windowed, (length, 100), 0);
            let high = drawn(&windowed, (100, length), 1);
            for middle in (0..10).map(|tenth| (2 * tenth + 1) * length / 20) {
                let covers = |start: u32, side: u32| (start..start + side).contains(&middle);
                let of_wide = share(&wide, |view| covers(view.crop.left, view.crop.width));
                let of_high = share(&high, |view| covers(view.crop.top, view.crop.height));
                assert!(
                    of_wide.min(of_high) >= 0.03,
                    "{least_area}, {middle} of {length}: {of_wide}, {of_high}"
                );
            }
        }
    }
}

#[test]
fn both_views_come_from_one_window() {
    let augment = Augment {
        windows: m2t_common::recipe::Windows::Random,
        ..Augment::default()
    };
    let [first, second] = [0, 1].map(|view| drawn(&augment, (1000, 100), view));
    assert!(
        first
            .iter()
            .zip(&second)
            .all(|(a, b)| a.crop.left.abs_diff(b.crop.left) < 134)
    );
}

#[test]
fn each_kind_of_view_has_its_crop_and_only_a_cutout_has_a_hole_of_the_mean_colour() {
    let kinds = m2t_common::recipe::ViewKinds {
        small: 1,
        cutout: 1,
        cutout_pixels: 100,
        ..Default::default()
    };
    let views = kinds.each(&View::large(&Augment::default(), 224));
    let black = Image {
        width: 200,
        height: 200,
        pixels: vec![0; 3 * 200 * 200],
    };

    let mut canvas = Canvas::new(8, Normalization::default());
    for sample in 0..50 {
        for (view, crop_area, hole_area) in [(2, 0.07..0.26, 0.0..0.001), (3, 0.24..1.01, 0.19..0.41)] {
            let drawn = ViewParameters::of_view(&views[view], (200, 200), key(sample, view));
            assert!(crop_area.contains(&(f64::from(drawn.crop.width * drawn.crop.height) / 4e4)));
            assert!(!drawn.solarize);

            canvas.set_side(views[view].pixels);
            drawn.crop(&black, &mut canvas);
            let n_pixels = canvas.planes().len() / 3;
            for (plane, mean) in canvas.planes().chunks(n_pixels).zip([124, 116, 104]) {
                let covered = Vec::from_iter(plane.iter().filter(|level| **level != 0));
                assert!(covered.iter().all(|level| **level == mean));
                assert!(hole_area.contains(&(covered.len() as f64 / n_pixels as f64)));
            }
        }
    }
}
