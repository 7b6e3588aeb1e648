//! The options with which commands choose an encoder, and the rules by which they read images for it.
//!
//! Ranges, bands and background are the run's, because the encoder has learnt from pictures that were made with them.

use std::path::Path;

use m2t_common::protocol::gpu::GpuName;
use m2t_common::recipe::{Bands, EncoderKind, Framing, RangeSetting, ValueRanges};
use m2t_data::survey::Remarks;
use m2t_data::{Index, survey};
use m2t_encoder::embedding::{Choice, Encoder, Opened};
use m2t_encoder::hardware::{GpuSharing, Hardware};
use m2t_program::annotations::AnnotationArgs;
use m2t_system::n_cores;
use m2t_weights::export::ExportEncoder;

/// The refusal of `m2t.embed`, after the name of the images.
pub(super) const LACKS_RANGE: &str = "with more than 8 bits, for which the encoder has no range; give the values of black and white, as in value_range=(0, 4095)";

#[derive(Clone, Debug, Default, clap::Args)]
pub struct EncoderOptions {
    /// Take the run's best evaluated checkpoint, by its mIoU or else its k-NN accuracy, instead of its newest
    #[arg(long)]
    pub best: bool,
    /// Side of the images in pixels [default: the recipe's, or the model's]
    #[arg(long, value_parser = clap::value_parser!(u32).range(8..=4096))]
    pub pixels: Option<u32>,
    /// Black and white of images with more than 8 bits, such as 0,4095; auto measures them on --data [default: those
    /// of the run; auto if it had no such images]
    #[arg(long, value_name = "BLACK,WHITE|auto", allow_hyphen_values = true)]
    pub range: Option<RangeSetting>,
    /// Channels that become red, green and blue, counted from 1, such as 1,2,3 [default: those of the run]
    #[arg(long, value_name = "R,G,B")]
    pub bands: Option<Bands>,
    /// Threads for decoding and for tensors; `all` takes the cores that affinity and quota allow [default: the recipe's
    /// threads_per_device; for a model, all]
    #[arg(long, value_parser = threads)]
    pub threads: Option<u32>,
    /// Compute on this GPU instead of the CPU; a number or UUID
    #[arg(long, value_name = "NAME")]
    pub gpu: Option<GpuName>,
    #[command(flatten)]
    pub annotated: AnnotationArgs,
    /// Whether a range that the encoder lacks is refused, instead of measured on the images.
    #[arg(skip)]
    pub needs_given_range: bool,
}

/// An encoder, with the hardware that must stay open while it computes.
pub(super) struct CommandEncoder {
    pub(super) opened: Opened,
    pub(super) hardware: Hardware,
}

impl EncoderOptions {
    /// Opens an encoder to measure it, and sets libtorch up for it. The arguments are those of [`Choice`].
    pub(super) fn open(
        &self,
        source: &Path,
        side: Option<EncoderKind>,
        has_projector: bool,
    ) -> anyhow::Result<CommandEncoder> {
        self.open_choice(
            source,
            Choice {
                side,
                has_projector,
                ..Choice::default()
            },
        )
    }

    /// Like [`Self::open`], for commands whose output is made from the features.
    pub(super) fn open_healthy(
        &self,
        source: &Path,
        side: ExportEncoder,
        has_projector: bool,
    ) -> anyhow::Result<CommandEncoder> {
        let choice = Choice {
            side: Some(side.into()),
            has_projector,
            must_be_healthy: true,
            ..Choice::default()
        };
        self.open_choice(source, choice)
    }

    fn open_choice(&self, source: &Path, choice: Choice) -> anyhow::Result<CommandEncoder> {
        let hardware = Hardware::named(self.gpu.as_ref(), GpuSharing::Shared)?;
        m2t_torch::cuda::configure_exact()?;
        let choice = Choice {
            best: self.best,
            pixels: self.pixels,
            // A GPU would wait for fewer.
            threads: self.threads.or(self.gpu.as_ref().map(|_| n_cores())),
            device: hardware.device(),
            ..choice
        };
        // Further threads would only spin while the weights are copied.
        m2t_torch::set_threads(1);
        let opened = Encoder::open(source, choice)?;
        m2t_torch::set_threads(opened.encoder.view.threads);
        Ok(CommandEncoder { opened, hardware })
    }

    /// Returns the options that another command needs for the same encoder, each after a space.
    pub(super) fn as_words(&self, side: ExportEncoder) -> String {
        let mut words = String::new();
        if self.best {
            words += " --best";
        }
        if side != ExportEncoder::Teacher {
            words += &format!(" --side {side}");
        }
        words.extend(self.pixels.map(|pixels| format!(" --pixels {pixels}")));
        words
    }

    /// Like [`Self::settle`], but sees the images as the run's own evaluations do: reduced if they stay large enough, and with a few
    /// strips cropped like the others, as in published protocols.
    pub(super) fn settle_for_evaluation(&self, opened: &mut Opened, sets: &[&Index]) -> anyhow::Result<()> {
        let reduce_to = opened.view.images.reduce_to;
        opened.encoder.view.squeezes_strips = self.settle_on(opened, sets)?;
        if u64::from(reduce_to) >= opened.view.framing.resized_side(opened.view.pixels) {
            opened.encoder.view.decoding.reduce_to = reduce_to;
        }
        Ok(())
    }

    /// Completes the encoder's rules for images. Ranges that they lack are measured on the first of the `sets` that has
    /// such images. Logs what people should know about all of them.
    pub(super) fn settle(&self, opened: &mut Opened, sets: &[&Index]) -> anyhow::Result<()> {
        self.settle_on(opened, sets).map(drop)
    }

    /// Does [`Self::settle`], and returns whether strips are common among the images.
    fn settle_on(&self, opened: &mut Opened, sets: &[&Index]) -> anyhow::Result<bool> {
        let Opened { encoder, view, .. } = opened;
        view.images = view.images.with_bands(self.bands);
        // The features are then those of an export, and images that are read once stay out of the cache.
        view.images.reduce_to = 0;
        if let Some(range) = self.range {
            view.images = view.images.with_range(range);
            view.measured = ValueRanges::default();
        }
        for index in sets {
            let measured = view.measured.or(survey::measure_ranges(index, &view.images)?);
            if self.needs_given_range && measured != view.measured {
                m2t_common::refuse!("{} has images {LACKS_RANGE}", index.root().display());
            }
            view.measured = measured;
        }
        let rules = view.crop(encoder.view.threads).decoding;
        let all = Vec::from_iter(sets.iter().map(|index| survey::remarks(index, rules, "--range")));
        if view.images.fixed_ranges().is_empty() && all.iter().any(Remarks::are_clipped) {
            m2t_common::refuse!(
                "most images have values far outside the range that was measured on other images; give --range auto, or --range BLACK,WHITE"
            );
        }

        // A strip is always squeezed, so that no image's features depend on the others.
        encoder.view = view.crop(encoder.view.threads);
        encoder.view.squeezes_strips = true;

        // The framing is part of the model, so a classifier that is fitted to nothing but strips is exported with theirs.
        let has_strips = view.framing != Framing::WHOLE && all.iter().any(Remarks::has_strips);
        if has_strips {
            tracing::info!(
                "images more elongated than 5:2 are squeezed to a square, so that features cover all of them"
            );
            if all.iter().all(Remarks::has_only_strips) {
                view.framing = Framing::WHOLE;
            }
        }

        for (index, remarks) in sets.iter().zip(all) {
            let data = index.root().display();
            for note in remarks.notes {
                tracing::info!("{data}: {note}");
            }
            for warning in remarks.warnings {
                tracing::warn!("{data}: {warning}");
            }
        }
        Ok(has_strips)
    }
}

fn threads(typed: &str) -> Result<u32, String> {
    match typed.parse() {
        _ if typed == "all" => Ok(n_cores()),
        Ok(n_threads @ 1..=1024) => Ok(n_threads),
        _ => Err("write a number in 1..=1024, or all".to_owned()),
    }
}
