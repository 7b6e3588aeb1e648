//! The exports that may need libtorch: classifiers and pretrained models.

use std::path::Path;

use anyhow::{Context, ensure};
use m2t_data::labels::class_list::ClassList;
use m2t_encoder::model::to_vec;
use m2t_weights::export::{Export, ExportScope, Exported, Head, PreparedModel, export};
use m2t_weights::features::FeatureFile;
use m2t_weights::import::pretrained::{self, ModelView};

use super::encoder_options::EncoderOptions;
use super::feature_source::FeatureSource;
use super::labels::LabelOptions;
use super::trained_head::TrainedHead;

#[derive(Clone, Debug, clap::Args)]
pub struct ExportOptions {
    #[command(flatten)]
    export: Export,
    #[command(flatten)]
    labels: LabelOptions,
    /// Learn from the images of --pool too, by spreading the labels over their neighbours
    #[arg(long, requires = "pool")]
    spread: bool,
}

impl ExportOptions {
    pub fn write(&self) -> anyhow::Result<Exported> {
        ensure!(
            !matches!(FeatureFile::open(&self.export.run), Ok(Some(_))),
            "{} holds features, and no network to export; name the run or model that computed them",
            self.export.run.display()
        );

        if pretrained::is_model(&self.export.run)? {
            return m2t_weights::export::export_model(&self.export, || self.prepare());
        }
        if self.labels.labels.is_empty() {
            // A model and a fit have warned when they opened the encoder.
            let exported = self.write_run()?;
            if let Some(defect) = &exported.defect {
                m2t_program::log::warn_user(&defect.warning(&self.export.run));
            }
            return Ok(exported);
        }
        m2t_weights::export::export_classifier(&self.export, |checkpoint| Ok(self.fit(checkpoint)?.0))
    }

    /// A linear evaluation is exported as its encoder, which ends with its head.
    fn write_run(&self) -> anyhow::Result<Exported> {
        let trained = match self.export.what {
            ExportScope::All => None,
            ExportScope::Encoder => TrainedHead::open(&self.export.run)?,
        };
        let Some(trained) = trained else {
            return Ok(export(&self.export)?);
        };

        ensure!(
            !self.export.best && !self.export.projector && self.export.side.is_none(),
            "{} has one head on one encoder; leave out --best, --side and --projector",
            self.export.run.display()
        );
        let of_encoder = Export {
            run: trained.encoder.clone(),
            side: Some(trained.side),
            pixels: self.export.pixels.or(Some(trained.pixels())),
            ..self.export.clone()
        };
        m2t_weights::export::export_classifier(&of_encoder, |_| Ok(trained.head()))
    }

    fn prepare(&self) -> anyhow::Result<PreparedModel> {
        let path = &self.export.run;
        let mut model = pretrained::read(path)?;
        model.view.pixels = self.export.pixels.unwrap_or(model.view.pixels);

        // A fit opens the model again, and then tells its warnings.
        let head = if self.labels.labels.is_empty() {
            model
                .origin
                .warnings
                .iter()
                .for_each(|warning| m2t_program::log::warn_user(warning));
            pretrained::read_head(path)?
        } else {
            let (head, view) = self.fit(path)?;
            model.view = view;
            Some(head)
        };
        Ok(PreparedModel { model, head })
    }

    /// Returns the classifier of `m2t predict` for the encoder at `path`, and how that saw the images.
    fn fit(&self, path: &Path) -> anyhow::Result<(Head, ModelView)> {
        let labels = self
            .labels
            .open(None)?
            .context("name the labelled images with --labels")?;
        labels.require_two_classes()?;

        let options = EncoderOptions {
            pixels: self.export.pixels,
            ..EncoderOptions::default()
        };
        let mut sets = vec![&labels.images.index];
        sets.extend(labels.pool.as_ref().map(|pool| &pool.index));
        let source = FeatureSource::open(path, self.export.side(), &options, &sets)?;

        let pool = labels.pool.as_ref().filter(|_| self.spread);
        let unlabelled = pool.map(|pool| labels.unlabelled(&source, pool)).transpose()?;
        let (classifier, summary) = labels.fit(&source, unlabelled.as_ref())?;

        let [weight, bias] =
            [&classifier.weight, &classifier.bias].map(|values| to_vec(&values.flatten(0, -1)));
        let index = &labels.images.index;
        let classes = if index.classes().eq(&summary.classes) {
            index.class_list()
        } else {
            ClassList::new(&Vec::from_iter(summary.classes.iter().map(String::as_str)), &[])
        };
        let head = Head::of_classes(&classes, &weight, &bias, summary.sentence());
        Ok((
            head,
            source
                .view()
                .context("a file of features has no encoder to export")?
                .clone(),
        ))
    }
}

#[cfg(test)]
mod tests;
