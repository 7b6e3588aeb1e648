//! Hands the loader's parameters to the kernels that make views on a GPU, and compares those views with the loader's.

use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{Augment, View};
use m2t_data::augment::{BoxFilter, CropBox, Jitter, Normalization};
use m2t_data::{Canvas, Image, ViewKey, ViewParameters};
use m2t_torch::TorchError;
use m2t_torch::views::{self, Blur, HostImage, Rectangle, Scales, ViewKernels, ViewOperations, ViewTable};
use tch::{Device, Tensor};

/// The larger views of the comparison have whole and partial tiles. The smaller ones need the kernel for crops that shrink most.
const SIDES: [u32; 2] = [37, 2];
/// Their images grow, shrink, and shrink along one axis only.
const SIZES: [(u32, u32); 4] = [(20, 24), (150, 101), (30, 260), (64, 48)];
const N_VIEWS_PER_IMAGE: usize = 8;

/// Whether the kernels give the loader's bits, for generated images and views with every operation.
pub fn are_like_the_loaders(kernels: &ViewKernels) -> Result<bool, TorchError> {
    let augment = Augment {
        blur_p: [0.7, 0.3],
        blur_sigma: [0.1, 5.0],
        solarize_p: [0.3; 2],
        vertical_flip_p: 0.5,
        quarter_turn_p: 1.0,
        ..Augment::default()
    };
    let images = SIZES.map(|(width, height)| noise(width, height));

    for side in SIDES {
        let view = View {
            hole_area: Some([0.05, 0.2]),
            ..View::large(&augment, side)
        };
        if !is_like_the_loaders(kernels, &view, &images)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the kernels give the loader's bits for some views of this kind of each image.
fn is_like_the_loaders(kernels: &ViewKernels, view: &View, images: &[Image]) -> Result<bool, TorchError> {
    let normalization = Normalization::of(&view.augment);
    let uploaded = views::upload_images(&Vec::from_iter(images.iter().map(on_host)), kernels.device);
    let mut table = ViewTable::new(view.pixels);
    let mut canvas = Canvas::new(view.pixels, normalization);
    let mut values = vec![0.0; 3 * (view.pixels as usize).pow(2)];
    let mut expected = Vec::new();

    for (sample, (image, uploaded)) in (0..).map(Sample).zip(images.iter().zip(&uploaded)) {
        for number in 0..N_VIEWS_PER_IMAGE {
            let key = ViewKey {
                seed: 0,
                epoch: 0,
                sample,
                view: number,
            };
            let parameters = ViewParameters::of_view(view, (image.width, image.height), key);
            table.push(uploaded, &operations(&parameters));
            parameters.apply(image, &mut canvas, &mut values);
            expected.extend_from_slice(&values);
        }
    }

    let found = kernels.render(&table.upload(kernels.device), scales(normalization))?;
    let found = found.f_to_device(Device::Cpu)?;
    let expected = Tensor::from_slice(&expected).view_as(&found);
    Ok(found.equal(&expected.to_kind(found.kind())))
}

/// Returns an image of random colours.
fn noise(width: u32, height: u32) -> Image {
    let mut stream = RandomStream::new("noise", &[width.into(), height.into()]);
    let mut pixels = Vec::new();
    // Patches keep colours from averaging to grey when the image shrinks.
    let patches = Vec::from_iter((0..64).map(|_| stream.bits().to_le_bytes()));
    for (y, x) in itertools::iproduct!(0..height, 0..width) {
        let patch = patches[(8 * y / height * 8 + 8 * x / width) as usize];
        let grain = stream.bits().to_le_bytes();
        pixels.extend([0, 1, 2].map(|channel| patch[channel] ^ (grain[channel] % 32)));
    }
    Image {
        width,
        height,
        pixels,
    }
}

pub(super) fn on_host(image: &Image) -> HostImage<'_> {
    HostImage {
        width: image.width,
        height: image.height,
        pixels: &image.pixels,
    }
}

pub(in crate::training) fn scales(Normalization(channels): Normalization) -> Scales {
    Scales {
        mean: channels.map(|channel| channel.mean),
        per_level: channels.map(|channel| channel.per_level),
    }
}

pub(super) fn operations(view: &ViewParameters) -> ViewOperations {
    let mut jitters = [(views::Jitter::None, 0.0); 4];
    for (slot, jitter) in jitters.iter_mut().zip(&view.jitter) {
        *slot = match *jitter {
            Jitter::Brightness(factor) => (views::Jitter::Brightness, factor as f32),
            Jitter::Contrast(factor) => (views::Jitter::Contrast, factor as f32),
            Jitter::Saturation(factor) => (views::Jitter::Saturation, factor as f32),
            Jitter::Hue(turn) => (views::Jitter::Hue, Jitter::hue_shift(turn).into()),
        };
    }

    let filter = view.blur_sigma.map(|sigma| BoxFilter::for_sigma(sigma as f32));
    let blur = filter.filter(|filter| !filter.is_identity()).map(|filter| Blur {
        radius: filter.radius as u8,
        inner: filter.inner,
        outer: filter.outer,
    });

    // A quarter turn is a mirror and a transposition.
    ViewOperations {
        crop: rectangle(view.crop),
        hole: view.hole.map(rectangle).unwrap_or_default(),
        jitters,
        blur: blur.unwrap_or_default(),
        is_grey: view.grayscale,
        mirrors_x: view.flip != matches!(view.quarter_turns, 1 | 2),
        mirrors_y: view.vertical_flip != matches!(view.quarter_turns, 2 | 3),
        is_transposed: view.quarter_turns % 2 == 1,
        is_solarised: view.solarize,
    }
}

fn rectangle(part: CropBox) -> Rectangle {
    Rectangle {
        left: part.left,
        top: part.top,
        width: part.width,
        height: part.height,
    }
}

#[cfg(test)]
mod tests;
