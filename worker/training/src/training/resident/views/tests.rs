//! Compares the views of the kernels with the loader's, on the GPU that `M2T_TEST_GPU` names.

use m2t_common::recipe::{ViewKinds, Windows};
use m2t_encoder::hardware::Hardware;
use m2t_torch::norm::kernels::Element;

use super::*;

fn kernels(element: Element) -> ViewKernels {
    let Hardware::Gpu(gpu) = Hardware::of_tests() else {
        panic!("M2T_TEST_GPU names no GPU");
    };
    ViewKernels::load(&gpu.context, element).unwrap()
}

fn turned(windows: Windows) -> Augment {
    Augment {
        windows,
        vertical_flip_p: 0.5,
        quarter_turn_p: 1.0,
        ..Augment::default()
    }
}

/// A single pixel, strips, a grey image, black and white, and one that shrinks beyond the weights that a block keeps.
fn odd_images() -> Vec<Image> {
    let sizes = [
        (1, 1),
        (2, 3),
        (301, 1),
        (7, 400),
        (500, 60),
        (64, 64),
        (97, 71),
        (900, 800),
    ];
    let mut images = sizes.map(|(width, height)| noise(width, height)).to_vec();

    let mut grey = noise(45, 33);
    for pixel in grey.pixels.as_chunks_mut::<3>().0 {
        *pixel = [pixel[0]; 3];
    }
    images.push(grey);
    images.extend([0, 255].map(|level| Image {
        width: 9,
        height: 8,
        pixels: vec![level; 3 * 9 * 8],
    }));
    images
}

#[test]
#[ignore = "needs a GPU; the gate runs it on the stand-in"]
fn gpu_views_of_every_kind_window_and_odd_image_are_the_loaders() {
    let kernels = kernels(Element::Float32);
    let kinds = ViewKinds {
        large: 1,
        small: 1,
        small_pixels: 13,
        cutout: 1,
        cutout_pixels: 32,
        ..ViewKinds::default()
    };

    let images = odd_images();
    for windows in [Windows::None, Windows::Random, Windows::Tiles, Windows::Whole] {
        for view in kinds.each(&View::large(&turned(windows), 35)) {
            assert!(is_like_the_loaders(&kernels, &view, &images).unwrap(), "{view:?}");
        }
    }
}

#[test]
#[ignore = "needs a GPU; the gate runs it on the stand-in"]
fn gpu_views_of_any_size_blur_and_jitter_are_the_loaders() {
    let kernels = kernels(Element::Float32);
    let images = [(120, 90), (300, 280)].map(|(width, height)| noise(width, height));

    for (pixels, largest_sigma) in [
        (1, 2.0),
        (2, 200.0),
        (33, 200.0),
        (64, 9.0),
        (65, 0.2),
        (224, 2.0),
    ] {
        let augment = Augment {
            blur_p: [1.0, 0.5],
            blur_sigma: [0.01, largest_sigma],
            brightness: 1.5,
            contrast: if pixels == 64 { 0.0 } else { 2.0 },
            saturation: 3.0,
            hue: 0.5,
            mean: [0.0, 0.5, 1.0],
            ..turned(Windows::None)
        };
        let view = View {
            hole_area: Some([0.1, 0.9]),
            ..View::large(&augment, pixels)
        };
        assert!(is_like_the_loaders(&kernels, &view, &images).unwrap(), "{view:?}");
    }
}

#[test]
#[ignore = "needs a GPU; the gate runs it on the stand-in"]
fn gpu_views_are_rounded_to_each_type_as_by_libtorch() {
    for kernels in Element::ALL.map(kernels) {
        assert!(are_like_the_loaders(&kernels).unwrap(), "{:?}", kernels.element);
    }
}
