//! Makes the views of images that Python hands over, as paths or as pixels.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Mutex;

use m2t_common::error_chain;
use m2t_data::decode::{DecodeRules, RawLayout, ValueKind, extent};
use m2t_data::findings::{Appearance, Findings};
use m2t_data::loader::CenterCrop;
use m2t_data::{Canvas, Decoder, Image};
use m2t_system::parallel::{lock, try_map};
use serde::Deserialize;
use tch::Tensor;

use crate::encoder_options::LACKS_RANGE;
use crate::patches::{PatchView, WholeImage};

#[derive(Deserialize)]
pub(super) struct GivenImage {
    /// For messages.
    name: String,
    /// Of its part of the payload.
    n_bytes: usize,
    /// Without one, that part is the path of a file.
    layout: Option<RawLayout>,
}

pub(super) struct ViewMaker {
    crop: CenterCrop,
    /// Pictures whose memory is used again.
    spare: Mutex<Vec<Image>>,
}

impl ViewMaker {
    pub(super) fn new(crop: CenterCrop) -> Self {
        Self {
            crop,
            spare: Mutex::default(),
        }
    }

    /// Returns [n, 3, pixels, pixels], or why an image has no view.
    pub(super) fn views(&self, images: &[GivenImage], payload: &[u8]) -> Result<Tensor, String> {
        let crop = self.crop;
        let side = i64::from(crop.pixels);
        let size = 3 * (crop.pixels as usize).pow(2);
        let mut views = vec![0.0; images.len() * size];
        let places = views.chunks_exact_mut(size);
        self.each(images, payload, places, |picture, canvas, out| {
            crop.render(picture, canvas, out);
        })?;
        Ok(Tensor::from_slice(&views).view([-1, 3, side, side]))
    }

    pub(super) fn whole_images(
        &self,
        images: &[GivenImage],
        payload: &[u8],
        view: PatchView,
    ) -> Result<Vec<WholeImage>, String> {
        let places = std::iter::repeat(());
        self.each(images, payload, places, |picture, canvas, ()| {
            view.render(picture, canvas)
        })
    }

    /// Decodes the images, and returns what `render` makes of each, with one of the `places`.
    fn each<P, T: Send>(
        &self,
        images: &[GivenImage],
        mut payload: &[u8],
        places: impl Iterator<Item = P> + Send,
        render: impl Fn(&Image, &mut Canvas, P) -> T + Sync,
    ) -> Result<Vec<T>, String> {
        let crop = self.crop;
        let threads = crop.threads as usize;
        let parts = images
            .iter()
            .map(|image| (image, payload.split_off(..image.n_bytes).unwrap_or_default()));
        let contents = try_map(threads, parts, || (), |(), (image, part)| image.content(part))?;

        let rules = crop.decoding;
        let memory = || (Decoder::new(rules), Canvas::new(crop.pixels, crop.normalization));
        let places = images.iter().zip(&contents).zip(places);
        let rendered = try_map(
            threads,
            places,
            memory,
            |(decoder, canvas), ((image, bytes), out)| {
                if image.lacks_range(bytes, rules) {
                    return Err(format!("{} is an image {LACKS_RANGE}", image.name));
                }

                let mut picture = lock(&self.spare).pop().unwrap_or_default();
                let decoded = match image.layout {
                    Some(layout) => decoder.decode_raw(layout, bytes, &mut picture),
                    None => decoder.decode(bytes, &mut picture),
                };
                decoded
                    .map_err(|error| format!("{} cannot be decoded: {}", image.name, error_chain(&error)))?;

                let view = render(&picture, canvas, out);
                let appearance = Appearance::of(&picture, decoder.traits());
                lock(&self.spare).push(picture);
                Ok::<_, String>((view, appearance))
            },
        )?;

        let (views, appearances): (Vec<_>, Vec<_>) = rendered.into_iter().unzip();
        let mut findings = Findings::default();
        for (image, appearance) in images.iter().zip(appearances) {
            findings.add(image.name.as_ref(), appearance);
        }
        for warning in findings.warnings("value_range") {
            tracing::warn!("{warning}");
        }
        Ok(views)
    }
}

impl GivenImage {
    fn lacks_range(&self, bytes: &[u8], rules: DecodeRules) -> bool {
        if rules.ranges.by_key().count() == 2 {
            return false;
        }

        let values = self.layout.map_or_else(
            || extent(bytes, rules.bands),
            |raw| raw.extent(bytes, rules.bands),
        );
        values.is_some_and(|values| match values.kind {
            ValueKind::Integer => rules.ranges.integer.is_none(),
            ValueKind::Float => rules.ranges.float.is_none(),
        })
    }

    fn content<'a>(&self, part: &'a [u8]) -> Result<Cow<'a, [u8]>, String> {
        if self.layout.is_some() {
            return Ok(part.into());
        }
        let read = m2t_data::read_image_file(OsStr::from_bytes(part).as_ref(), Vec::new());
        read.map(Cow::from)
            .map_err(|error| format!("cannot read {}: {error}", self.name))
    }
}
