//! Every operation must give exactly the pixels of Pillow and torchvision.

use std::path::Path;

use serde::Deserialize;

use super::super::*;
use crate::fixtures::{references, shared};

/// A picture that was made from another by one operation.
#[derive(Deserialize)]
struct Case {
    file: String,
    from: String,
    #[serde(flatten)]
    operation: Operation,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Operation {
    ResizedCrop(BoxWritten),
    Brightness { factor: f64 },
    Contrast { factor: f64 },
    Saturation { factor: f64 },
    Hue { factor: f64 },
    GaussianBlur { sigma: f64 },
    Grayscale,
    Solarize { threshold: u8 },
    HorizontalFlip,
    VerticalFlip,
    Turn { quarters: u8 },
    Chain(Chain),
}

#[derive(Deserialize)]
struct BoxWritten {
    top: u32,
    left: u32,
    height: u32,
    width: u32,
}

#[derive(Deserialize)]
struct Chain {
    #[serde(flatten)]
    crop: BoxWritten,
    order: Vec<String>,
    brightness: f64,
    contrast: f64,
    saturation: f64,
    hue: f64,
    sigma: f64,
    grayscale: bool,
    flip: bool,
}

impl From<BoxWritten> for CropBox {
    fn from(written: BoxWritten) -> Self {
        let BoxWritten {
            top,
            left,
            height,
            width,
        } = written;
        Self {
            top,
            left,
            height,
            width,
        }
    }
}

impl From<Chain> for ViewParameters {
    fn from(chain: Chain) -> Self {
        let jitter = |name: &String| match name.as_str() {
            "brightness" => Jitter::Brightness(chain.brightness),
            "contrast" => Jitter::Contrast(chain.contrast),
            "saturation" => Jitter::Saturation(chain.saturation),
            "hue" => Jitter::Hue(chain.hue),
            other => panic!("no operation {other}"),
        };
        Self {
            jitter: chain.order.iter().map(jitter).collect(),
            crop: chain.crop.into(),
            blur_sigma: Some(chain.sigma),
            grayscale: chain.grayscale,
            flip: chain.flip,
            vertical_flip: false,
            quarter_turns: 0,
            solarize: false,
            hole: None,
        }
    }
}

impl Canvas {
    /// Returns the picture as interleaved RGB, like a decoded [`Image`].
    fn interleaved(&self) -> Vec<u8> {
        let n = self.planes().len() / 3;
        (0..n)
            .flat_map(|pixel| [0, n, 2 * n].map(|plane| self.planes()[plane + pixel]))
            .collect()
    }
}

fn whole(image: &Image) -> CropBox {
    CropBox {
        top: 0,
        left: 0,
        height: image.height,
        width: image.width,
    }
}

impl Operation {
    fn perform(self, image: &Image, canvas: &mut Canvas) {
        canvas.resized_crop(image, whole(image));
        match self {
            Self::ResizedCrop(part) => canvas.resized_crop(image, part.into()),
            Self::Brightness { factor } => canvas.jitter(Jitter::Brightness(factor)),
            Self::Contrast { factor } => canvas.jitter(Jitter::Contrast(factor)),
            Self::Saturation { factor } => canvas.jitter(Jitter::Saturation(factor)),
            Self::Hue { factor } => canvas.jitter(Jitter::Hue(factor)),
            Self::GaussianBlur { sigma } => canvas.gaussian_blur(sigma),
            Self::Grayscale => canvas.grayscale(),
            Self::Solarize { threshold } => canvas.solarize(threshold),
            Self::HorizontalFlip => canvas.flip(),
            Self::VerticalFlip => canvas.flip_vertically(),
            Self::Turn { quarters } => canvas.turn(quarters),
            Self::Chain(chain) => ViewParameters::from(chain).render(image, canvas),
        }
    }
}

fn load(folder: &Path, name: &str) -> Image {
    crate::decode::decode(&std::fs::read(folder.join(name)).unwrap()).unwrap()
}

#[test]
fn operations_are_pillows() {
    if let Some(folder) = references("augment.py") {
        compare(folder.path());
    }
    if let Some(photographs) = shared("fixtures/augment") {
        compare(&photographs);
    }
}

fn compare(folder: &Path) {
    let index = std::fs::read(folder.join("index.json")).unwrap();
    let cases: Vec<Case> = serde_json::from_slice(&index).unwrap();
    assert!(!cases.is_empty());
    for case in cases {
        let (from, expected) = (load(folder, &case.from), load(folder, &case.file));
        let mut canvas = Canvas::new(expected.width, Normalization::default());
        case.operation.perform(&from, &mut canvas);
        assert!(canvas.interleaved() == expected.pixels, "{}", case.file);
    }
}
