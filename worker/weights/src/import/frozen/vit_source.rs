//! Finds a ViT in its files, and settles how it sees images.

use m2t_common::recipe::{Framing, USUAL_PIXELS};

use super::{Frozen, FrozenNetwork, ModelView};
use crate::import::content::Content;
use crate::import::location::Location;
use crate::import::model_config::CONFIG;
use crate::import::processor::{SQUEEZED, StatedView, side};
use crate::import::tensors::{SourceTensors, take_prefix};
use crate::import::vit::{TimmVit, VitDescription};
use crate::import::{ImportError, InputKind, Request, recipe, selection, state_dicts, warnings};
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
    request: &Request,
    location: &Location,
    description: &VitDescription,
    stated: &StatedView,
    tensor: impl FnMut(NamedBytes) -> T,
) -> Result<Frozen<T>, ImportError> {
    let has_heads = request.heads.is_some() && matches!(description, VitDescription::Transformers(_));
    if request.key.is_some() || request.prefix.is_some() || has_heads {
        return Err(request.refuse("is a ViT, whose only option is #input= for RGB; leave out the others"));
    }

    let (content, blake3) = Content::read(request, &location.file)?;
    let tensors = content.into_tensors(request)?;
    let found = Found {
        description,
        stated,
        tensors,
        blake3,
    };
    found.read(request, location, &format!("does not fit its {CONFIG}"), tensor)
}

/// Reads a file with timm's names that has no `config.json`. Returns `None` if it holds no such ViT.
pub(super) fn undescribed<T>(
    request: &Request,
    location: &Location,
    tensor: impl FnMut(NamedBytes) -> T,
) -> Result<Option<Frozen<T>>, ImportError> {
    let (content, blake3) = Content::read(request, &location.file)?;
    let mut dicts = match content {
        Content::Safetensors(tensors, _) => vec![(None, tensors)],
        Content::Pth(archive) => {
            let all = state_dicts::all(archive.root()).map_err(|problem| request.refuse(&problem))?;
            let named = state_dicts::under_key(&all, request.key.as_deref()).into_iter();
            named.map(|dict| (dict.key(), dict.tensors(&archive))).collect()
        }
    };

    let candidates = dicts
        .iter()
        .flat_map(|(key, tensors)| selection::vit_candidates(tensors, key.as_deref(), request));
    let Some(selection) = selection::select(&Vec::from_iter(candidates), request)? else {
        return Ok(None);
    };
    let own = dicts.iter_mut().rfind(|(key, _)| *key == selection.taken.key);
    let tensors = own
        .map(|(_, all)| take_prefix(all, &selection.taken.prefix))
        .unwrap_or_default();

    let are_heads_known = request.heads.is_some() || TimmVit::is_dinov2(&tensors);
    let found = Found {
        description: &VitDescription::Timm(TimmVit::default()),
        stated: &StatedView::default(),
        tensors,
        blake3,
    };
    let mut model = found.read(request, location, "is no plain ViT", tensor)?;

    let file = request.file.display();
    if let Some((config, _)) = model.vit_source.as_ref().filter(|_| !are_heads_known) {
        model.warnings.push(format!(
            "{file} has no {CONFIG}, so m2t assumes a plain ViT with {}; give that to confirm it, or another number",
            request.advice(&[format!("heads={}", config.n_heads())])
        ));
    }
    model.warnings.extend(selection.warning(request));
    Ok(Some(model))
}

impl Found<'_> {
    /// `misfit` says what the model is if its tensors cannot be used.
    fn read<T>(
        self,
        request: &Request,
        location: &Location,
        misfit: &str,
        tensor: impl FnMut(NamedBytes) -> T,
    ) -> Result<Frozen<T>, ImportError> {
        let is_bgr = request.input.is_some_and(|input| input.inputs().is_bgr);
        if request.allow_extra || request.allow_missing || is_bgr {
            return Err(
                request.refuse("is a ViT, which takes RGB and needs all its tensors; leave out the option")
            );
        }

        let misfit = |problem| request.refuse_model(&format!("{misfit}: {problem}"));
        let (config, tensors) = self
            .description
            .translate(self.tensors, request.heads)
            .map_err(misfit)?;
        let vit = config.read(tensors.clone(), tensor).map_err(misfit)?;

        let stated = self.stated;
        let file = request.file.display();
        let mut warnings = Vec::from_iter(location.warning.clone());
        warnings.extend(stated.doubt.map(|doubt| format!("{file} {doubt}")));

        let usual = if config.is_usually_signed() {
            InputKind::Signed
        } else {
            InputKind::Imagenet
        };
        let given = request.input.map(|input| input.inputs().normalisation);
        let known = given.or(stated.normalisation);
        if known.is_none() {
            warnings.push(warnings::assumed_of_model(request, usual));
        }
        let normalisation = known.unwrap_or(usual.inputs().normalisation);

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
            ..ModelView::of(&recipe::of_sets(request, &normalisation.sets())?)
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
