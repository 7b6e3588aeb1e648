//! Where the commands that label get features from: an encoder, or a file that has them already.

use std::path::Path;

use anyhow::ensure;
use itertools::Itertools;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{ImageRules, ValueRanges};
use m2t_data::decode::DecodeRules;
use m2t_data::{Index, survey};
use m2t_weights::export::ExportEncoder;
use m2t_weights::features::FeatureFile;
use m2t_weights::import::pretrained::ModelView;
use tch::{Device, Kind, Tensor};

use super::encoder_options::{CommandEncoder, EncoderOptions};
use super::features::{finite, for_each_rows};

pub(super) enum FeatureSource {
    Encoder(Box<CommandEncoder>),
    File(Box<FeatureFile>),
}

/// The features of some images, without those that have none.
pub(super) struct Rows {
    pub(super) samples: Vec<Sample>,
    /// float32 [n, D], all finite.
    pub(super) features: Tensor,
}

impl FeatureSource {
    /// `sets` are all images whose features may be asked for.
    pub(super) fn open(
        source: &Path,
        side: ExportEncoder,
        options: &EncoderOptions,
        sets: &[&Index],
    ) -> anyhow::Result<Self> {
        if let Some(file) = FeatureFile::open(source)? {
            ensure!(
                !options.best && options.pixels.is_none() && side == ExportEncoder::Teacher,
                "{} holds features that are already computed; leave out --best, --side and --pixels",
                source.display()
            );
            m2t_torch::set_threads(options.threads.unwrap_or_else(m2t_system::n_cores));
            return Ok(Self::File(Box::new(file)));
        }

        let mut own = options.open_healthy(source, side, false)?;
        options.settle(&mut own.opened, sets)?;
        Ok(Self::Encoder(Box::new(own)))
    }

    /// Returns D, the number of features.
    pub(super) fn width(&self) -> i64 {
        match self {
            Self::Encoder(own) => own.opened.encoder.shape().0,
            Self::File(file) => file.width() as i64,
        }
    }

    pub(super) fn view(&self) -> Option<&ModelView> {
        match self {
            Self::Encoder(own) => Some(&own.opened.view),
            Self::File(_) => None,
        }
    }

    /// Returns the rules by which people should see the `images`, too.
    pub(super) fn decoding(&self, images: &Index) -> anyhow::Result<DecodeRules> {
        if let Self::Encoder(own) = self {
            return Ok(own.opened.encoder.view.decoding);
        }
        let rules = ImageRules::default();
        let ranges: ValueRanges = survey::measure_ranges(images, &rules)?;
        Ok(DecodeRules::new(&rules, ranges))
    }

    /// Passes on the features of the `samples` of `index`, some at a time and in no certain order.
    pub(super) fn for_each(
        &self,
        index: &Index,
        samples: &[Sample],
        mut take: impl FnMut(Rows),
    ) -> anyhow::Result<()> {
        if samples.is_empty() {
            return Ok(());
        }
        let picked = index.pick(samples.iter().copied());
        let mut pass_on = |places: &[Sample], features: Tensor| {
            let samples = places.iter().map(|place| samples[place.0 as usize]).collect();
            let features = finite(features)?;
            take(Rows { samples, features });
            Ok(())
        };

        match self {
            Self::Encoder(own) => for_each_rows(&own.opened.encoder, &picked, pass_on),
            Self::File(file) => {
                if let Some(warning) = file.check(&picked)? {
                    tracing::warn!("{warning}");
                }
                file.for_each_block(&picked, |places, bytes| {
                    let size = [places.len() as i64, file.width() as i64];
                    pass_on(places, Tensor::from_data_size(bytes, &size, Kind::Float))
                })
            }
        }
    }

    /// Returns the features of the `samples` of `index`, in the order of the index.
    pub(super) fn rows(&self, index: &Index, samples: &[Sample]) -> anyhow::Result<Rows> {
        let mut found = samples.to_vec();
        found.sort_unstable();
        let mut features = Tensor::empty([found.len() as i64, self.width()], (Kind::Float, Device::Cpu));
        let mut is_filled = vec![false; found.len()];
        self.for_each(index, samples, |rows| {
            let places = Vec::from_iter(rows.samples.iter().flat_map(|sample| found.binary_search(sample)));
            places.iter().for_each(|place| is_filled[*place] = true);
            let places = Vec::from_iter(places.into_iter().map(|place| place as i64));
            let _ = features.index_copy_(0, &Tensor::from_slice(&places), &rows.features);
        })?;

        let filled = is_filled
            .into_iter()
            .positions(|is_filled| is_filled)
            .collect_vec();
        if filled.len() < found.len() {
            features = crate::labelling::rows_at(&features, &filled);
        }
        Ok(Rows {
            samples: filled.into_iter().map(|place| found[place]).collect(),
            features,
        })
    }
}
