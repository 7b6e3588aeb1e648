//! Reads the tensors that an import takes from its source, and what the source says about them.

mod encoder;
mod formats;
mod metadata;

use std::sync::Arc;

use m2t_common::network::{Model, Network};
use m2t_common::recipe::facts::EarlierRun;
use m2t_common::recipe::history::{Experiment, FirstWeights};
use m2t_common::recipe::{Framing, ImageRules, InitialBlocks, Recipe, ValueRanges, WeightsOrigin, key};
use m2t_run_files::imported::OriginalWeights;

use super::inputs::{self, Inputs};
use super::location::public_name;
use super::location::{Holder, Location};
use super::processor::Normalisation;
use super::selection::SourceKind;
use super::{ImportError, InputKind, Request, continuation, named, recognition};
use crate::health::{self, Defect, DefectKind};
use crate::source_form::{Original, SourceFiles, SourceForm};
use crate::source_tensors::{self, SourceTensors};
use crate::state_spec::StateSpec;
use metadata::ExportedRun;

#[derive(Default)]
pub(super) struct ImportSource {
    pub(super) kind: SourceKind,
    /// With m2t's names.
    pub(super) tensors: SourceTensors,
    /// Entries of the file that are not tensors, and tensors without the prefix.
    pub(super) beside: Vec<String>,
    /// What the import chose or assumed, one sentence each.
    pub(super) notes: Vec<String>,
    /// What may give the user another encoder than they expect.
    pub(super) warnings: Vec<String>,
    /// Epoch after which the file was saved.
    pub(super) epoch: Option<i64>,
    pub(super) exported_run: Option<ExportedRun>,
    /// Black and white of the images that the weights have learnt from, if m2t exported them.
    pub(super) ranges: ValueRanges,
    /// Their background and bands, as for `--set`.
    pub(super) image_sets: Vec<String>,
    /// Of the images that the weights have learnt from, if the source states it.
    pub(super) normalisation: Option<Normalisation>,
    /// Whether the file's first convolution takes blue first.
    is_bgr: bool,
    /// Side of these images, if the source states it.
    pub(super) pixels: Option<u32>,
    /// The size that the run of an export trained at, if the export has its source's.
    pub(super) trained_pixels: Option<u32>,
    /// What is wrong with the encoder. It is among the warnings.
    pub(super) defect: Option<Defect>,
    /// Digest of the file.
    pub(super) blake3: String,
    /// Digest of the tensors that decide the features of a backbone file.
    pub(super) used_blake3: Option<String>,
    /// The network, if the source brings its own.
    pub(super) backbone: Option<Arc<Network>>,
    /// Whether that is a ViT in its library's files.
    pub(super) is_published_vit: bool,
    /// The part of an image that the weights see.
    pub(super) framing: Option<Framing>,
    /// Empty for a checkpoint and for a module, whose definition has all its tensors.
    pub(super) original: Original,
    /// What came with the weights.
    pub(super) files: SourceFiles,
    /// The form of the source of the run whose checkpoint this is.
    pub(super) inherited_form: Option<SourceForm>,
    pub(super) inherited_original: Option<OriginalWeights>,
    /// These two are set by `#continue`.
    pub(super) earlier: Option<EarlierRun>,
    pub(super) lineage: Vec<String>,
    /// Present for a checkpoint.
    experiment: Option<Experiment>,
    is_random: bool,
}

impl ImportSource {
    pub(super) fn read(request: &Request, location: &Location) -> Result<Self, ImportError> {
        let mut source = Self::read_tensors(request, location)?;

        // A tensor that cannot be read is reported when it is needed.
        if source.defect.is_none() && source.kind == SourceKind::Encoder {
            let mut tensors = source.tensors.iter();
            source.defect =
                tensors.find_map(|(name, tensor)| health::of_tensor(name, &(tensor.read)().ok()?));
        }

        if request.is_random
            && source
                .defect
                .as_ref()
                .is_some_and(|own| own.kind == DefectKind::Untrained)
        {
            source.defect = None;
        }
        source
            .warnings
            .extend(source.defect.iter().map(|defect| defect.warning(&request.file)));
        Ok(source)
    }

    fn read_tensors(request: &Request, location: &Location) -> Result<Self, ImportError> {
        if request.continues && (request.is_random || !matches!(location.holder, Holder::Checkpoint(_))) {
            return Err(request
                .refuse("is not a trained run of m2t; give a run's output folder, or leave out #continue"));
        }

        let read = Self::read_recognised(request, location);
        let is_unknown = match &read {
            Ok(source) => source.model().is_err(),
            Err(error) => matches!(error, ImportError::Content(_)),
        };
        let is_described = match &location.holder {
            Holder::Model(config) => config.is_checked,
            Holder::Checkpoint(_) => true,
            Holder::Nothing => false,
        };

        // Without a configuration, only the tensors can show that the model is a ViT. A pipe cannot be read again.
        if is_unknown
            && !is_described
            && location.file.is_file()
            && let Some((found, blake3)) = named::undescribed(request, location)?
        {
            let mut source = Self {
                blake3,
                ..Self::empty(request, location)
            };
            source.add_named(request, found);
            return Ok(source);
        }
        read
    }

    fn empty(request: &Request, location: &Location) -> Self {
        Self {
            is_random: request.is_random,
            files: files_of(request, &location.holder),
            notes: Vec::from_iter(location.note.clone()),
            warnings: Vec::from_iter(location.warning.clone()),
            ..Self::default()
        }
    }

    fn read_recognised(request: &Request, location: &Location) -> Result<Self, ImportError> {
        let mut source = Self::empty(request, location);
        let selection = match &location.holder {
            Holder::Checkpoint(folder) => source.add_checkpoint(request, folder)?,
            Holder::Nothing | Holder::Model(_) => source.add_file(request, location)?,
        };
        if source.backbone.is_none()
            && !matches!(location.holder, Holder::Checkpoint(_))
            && selection.taken.kind == SourceKind::Encoder
        {
            source.tensors = source_tensors::traced(std::mem::take(&mut source.tensors));
            source.original = Original::selected(source.tensors.clone(), &selection);
        }
        source.take(request, &selection)?;

        if source.backbone.is_none() {
            source.translate(request, &location.holder)?;
        }

        source.expect(request.input.map(InputKind::inputs));
        if source.is_bgr && source.backbone.is_some() {
            return Err(request.refuse(
                "is a backbone, which takes RGB; reverse the channels in the module, and save it again",
            ));
        }
        if source.is_bgr {
            inputs::reverse_channels(&mut source.tensors);
            source.files.is_bgr = true;
            let note =
                "the weights are for BGR, so the channels of the first convolution are reversed for RGB";
            source.notes.push(note.to_owned());
        }

        if request.continues {
            source.tensors = continuation::networks(std::mem::take(&mut source.tensors));
            source.kind = SourceKind::Published;
        } else if request.encoder_only || matches!(location.holder, Holder::Checkpoint(_)) {
            source.keep_teachers_encoder();
        }
        if source.kind != SourceKind::Whole {
            source.exported_run = None;
        }
        Ok(source)
    }

    /// Describes what was taken.
    pub(super) fn held(&self) -> String {
        self.earlier.as_ref().map_or_else(
            || self.kind.to_string(),
            |_| "an earlier run with its heads".to_owned(),
        )
    }

    /// Returns what a history says of these weights.
    pub(super) fn first_weights(&self, request: &Request, location: &Location) -> FirstWeights {
        let options = [
            request.key.as_ref().map(|key| format!("#key={key}")),
            request.prefix.as_ref().map(|prefix| format!("#prefix={prefix}")),
            request.heads.map(|heads| format!("#heads={heads}")),
            request.continues.then(|| "#continue".to_owned()),
        ];
        let options: String = options.into_iter().flatten().collect();
        let blake3 = self.used_blake3.as_ref().unwrap_or(&self.blake3);

        match self.experiment.clone() {
            _ if request.is_random => FirstWeights::random(blake3),
            Some(earlier) => FirstWeights::of_run(earlier, &options),
            None => FirstWeights::of_file(public_name(&location.source).as_deref(), blake3, &options),
        }
    }

    /// Returns the network, or a clause that says why it is unknown.
    pub(super) fn model(&self) -> Result<Model, String> {
        recognition::network(&self.tensors, self.kind, self.backbone.as_deref())
    }

    /// Returns what a state of `recipe` with these weights consists of. Refuses a recipe with another backbone.
    pub(super) fn spec(&self, request: &Request, recipe: &Recipe) -> Result<Arc<StateSpec>, ImportError> {
        let fits = match &self.backbone {
            Some(backbone) => backbone.is_in(&recipe.model),
            None => recipe.model.summary().is_none(),
        };
        let spec = StateSpec::of(recipe, self.backbone.as_ref())
            .ok()
            .filter(|_| fits);
        spec.ok_or_else(|| {
            request.refuse(&format!(
                "is not the {} of the recipe; give that file, or leave arch and [backbone] out of the recipe",
                recipe.model.name()
            ))
        })
    }

    /// Like [`Self::model`], with the normalisation and as they are recorded: as values of `--set`.
    pub(super) fn sets(&self) -> Result<Vec<String>, String> {
        let mut sets = self.model()?.sets();
        sets.extend(self.normalisation.into_iter().flat_map(Normalisation::sets));
        if self.is_random {
            // The run starts from the file's weights, so no rule may choose an initialisation.
            sets.extend([
                WeightsOrigin::Untrained.as_set(),
                key::initial_blocks.to(&InitialBlocks::Random),
            ]);
        }
        Ok(sets)
    }

    fn expect(&mut self, inputs: Option<Inputs>) {
        if let Some(inputs) = inputs {
            self.normalisation = Some(inputs.normalisation);
            self.is_bgr = inputs.is_bgr;
        }
    }
}

/// Returns background and bands, as for `--set`.
pub(super) fn image_sets(images: &ImageRules) -> [String; 2] {
    [
        format!("images.background={:?}", images.background),
        format!("images.bands={}", images.bands),
    ]
}

fn files_of(request: &Request, holder: &Holder) -> SourceFiles {
    let mut files = SourceFiles {
        heads: request.heads,
        ..SourceFiles::default()
    };
    if let Holder::Model(model) = holder {
        files.config.clone_from(&model.json);
        files.processor.clone_from(&model.processor);
        files.normalisation = model.view.normalisation;
        files.pixels = model.view.pixels;
        files.framing = model.view.framing;
    }
    files
}
