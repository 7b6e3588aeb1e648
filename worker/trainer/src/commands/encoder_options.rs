//! The rules by which a command reads images for the encoder of a checkpoint.
//!
//! The versions are the newest, even if the run had older ones: the command continues nothing. Ranges, bands and
//! background are the run's, because the encoder has learnt from pictures that were made with them.

use m2t_common::Recipe;
use m2t_common::recipe::{Bands, RangeSetting, ValueRanges};
use m2t_data::decode::DecodeRules;
use m2t_data::{Index, survey};

#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct RangeOption {
    /// Black and white of images with more than 8 bits, such as 0,4095; auto measures them on --data [default: those
    /// of the run; auto if it had no such images]
    #[arg(long, value_name = "BLACK,WHITE|auto", allow_hyphen_values = true)]
    range: Option<RangeSetting>,
    /// Channels that become red, green and blue, counted from 1, such as 1,2,3 [default: those of the run]
    #[arg(long, value_name = "R,G,B")]
    bands: Option<Bands>,
}

impl RangeOption {
    /// Completes the rules of a checkpoint's `recipe`. Ranges that it lacks are measured on the first of the `sets`
    /// that has such images. Logs what people should know about all of them.
    pub fn settle(self, recipe: &mut Recipe, sets: &[&Index]) -> anyhow::Result<()> {
        recipe.images = recipe.images.corrected().with_bands(self.bands);
        if let Some(range) = self.range {
            recipe.images = recipe.images.with_range(range);
            recipe.measured = ValueRanges::default();
        }
        for index in sets {
            let measured = survey::measure_ranges(index, &recipe.images)?;
            recipe.measured = recipe.measured.or(measured);
        }
        for index in sets {
            let remarks = survey::remarks(index, DecodeRules::of(recipe), "--range");
            let data = index.root().display();
            for note in remarks.notes {
                tracing::info!("{data}: {note}");
            }
            for warning in remarks.warnings {
                tracing::warn!("{data}: {warning}");
            }
        }
        Ok(())
    }
}
