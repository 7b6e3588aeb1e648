//! Finds a ViT in its files, and settles how it sees images.

use m2t_common::recipe::{Framing, USUAL_PIXELS};

use super::{Frozen, FrozenNetwork, ModelView};
use crate::import::content::Content;
use crate::import::location::Location;
use crate::import::model_config::CONFIG;
use crate::import::processor::{SQUEEZED, StatedView, side};
use crate::import::source::under_key;
use crate::import::tensors::{SourceTensors, take_prefix};
use crate::import::vit::{TimmVit, VitDescription};
use crate::import::{Import, ImportError, InputKind, recipe, selection, state_dicts, warnings};
use crate::snapshot::NamedBytes;

/// DINOv2 has positions for this size, and is used at [`USUAL_PIXELS`].
const LEARNT_BY_DINOV2: u32 = 518;

struct Found<'a> {
    description: &'a VitDescription,
    stated: &'a StatedView,
    tensors: SourceTensors,
    blake3: String,
}

/// Reads the ViT that a `config.json` describes.
pub(super) fn described<T>(
    import: &Import,
    location: &Location,
    description: &VitDescription,
    stated: &StatedView,
    tensor: impl FnMut(NamedBytes) -> T,
) -> Result<Frozen<T>, ImportError> {
    let has_heads = import.heads.is_some() && matches!(description, VitDescription::Transformers(_));
    if import.key.is_some() || import.prefix.is_some() || has_heads {
        return Err(import.refuse("is a ViT, whose only option is #input= for RGB; leave out the others"));
    }
    let (content, blake3) = Content::read(import, &location.file)?;
    let tensors = content.into_tensors(import)?;
    let found = Found {
        description,
        stated,
        tensors,
        blake3,
    };
    found.read(import, location, &format!("does not fit its {CONFIG}"), tensor)
}

/// Reads a file with timm's names that has no `config.json`. Returns `None` if it holds no such ViT.
pub(super) fn undescribed<T>(
    import: &Import,
    location: &Location,
    tensor: impl FnMut(NamedBytes) -> T,
) -> Result<Option<Frozen<T>>, ImportError> {
    let (content, blake3) = Content::read(import, &location.file)?;
    let mut dicts = match content {
        Content::Safetensors(tensors, _) => vec![(None, tensors)],
        Content::Pth(archive) => {
            let all = state_dicts::all(archive.root()).map_err(|problem| import.refuse(&problem))?;
            let named = under_key(&all, import.key.as_deref()).into_iter();
            named.map(|dict| (dict.key(), dict.tensors(&archive))).collect()
        }
    };
    let within = import.prefix.as_deref().unwrap_or_default();
    let candidates = dicts
        .iter()
        .flat_map(|(key, tensors)| selection::vit_candidates(tensors, key.as_deref(), within));
    let selected =
        selection::select(&Vec::from_iter(candidates), import).map_err(|problem| import.refuse(&problem))?;
    let Some(selection::Selection { taken, others }) = selected else {
        return Ok(None);
    };
    let own = dicts.iter_mut().rfind(|(key, _)| *key == taken.key);
    let tensors = own
        .map(|(_, all)| take_prefix(all, &taken.prefix))
        .unwrap_or_default();
    let are_heads_known = import.heads.is_some() || TimmVit::is_dinov2(&tensors);
    let found = Found {
        description: &VitDescription::Timm(TimmVit::default()),
        stated: &StatedView::default(),
        tensors,
        blake3,
    };
    let mut model = found.read(import, location, "is no plain ViT", tensor)?;
    let file = import.file.display();
    if let Some((config, _)) = model.vit_source.as_ref().filter(|_| !are_heads_known) {
        model.warnings.push(format!(
            "{file} has no {CONFIG}, so m2t assumes a plain ViT with {}; give that to confirm it, or another number",
            import.advice(&[format!("heads={}", config.n_heads())])
        ));
    }
    if !others.is_empty() {
        model.warnings.push(format!(
            "{file} holds {} encoders, and m2t takes the one {}; for another, give {}",
            others.len() + 1,
            taken.place(),
            selection::options_of(others.iter(), import)
        ));
    }
    Ok(Some(model))
}

impl Found<'_> {
    /// `misfit` says what the model is if its tensors cannot be used.
    fn read<T>(
        self,
        import: &Import,
        location: &Location,
        misfit: &str,
        tensor: impl FnMut(NamedBytes) -> T,
    ) -> Result<Frozen<T>, ImportError> {
        if import.allow_extra
            || import.allow_missing
            || import.input.is_some_and(|input| input.inputs().is_bgr)
        {
            return Err(
                import.refuse("is a ViT, which takes RGB and needs all its tensors; leave out the option")
            );
        }
        let misfit = |problem| import.refuse_model(&format!("{misfit}: {problem}"));
        let (config, tensors) = self
            .description
            .translate(self.tensors, import.heads)
            .map_err(misfit)?;
        let vit = config.read(tensors.clone(), tensor).map_err(misfit)?;
        let (stated, file) = (self.stated, import.file.display());
        let mut warnings = Vec::from_iter(location.warning.clone());
        warnings.extend(stated.doubt.map(|doubt| format!("{file} {doubt}")));
        let usual = if config.is_usually_signed() {
            InputKind::Signed
        } else {
            InputKind::Imagenet
        };
        let given = import.input.map(|input| input.inputs().normalisation);
        let normalisation = given.or(stated.normalisation).unwrap_or_else(|| {
            warnings.push(warnings::assumed_of_model(import, usual));
            usual.inputs().normalisation
        });
        let learnt = config.image_size.as_ref().and_then(side);
        let pixels = stated
            .pixels
            .or(learnt.filter(|pixels| *pixels != LEARNT_BY_DINOV2));
        let view = ModelView {
            pixels: pixels.unwrap_or(USUAL_PIXELS),
            framing: stated.framing.unwrap_or(if config.usually_crops() {
                Framing::USUAL
            } else {
                SQUEEZED
            }),
            ..ModelView::of(&recipe::of_sets(import, &normalisation.sets())?)
        };
        Ok(Frozen {
            network: FrozenNetwork::Vit(Box::new(vit)),
            view,
            blake3: self.blake3,
            states_pixels: pixels.is_some(),
            vit_source: Some((config, tensors)),
            warnings,
        })
    }
}
