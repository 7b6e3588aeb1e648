//! Finds a ViT or a ConvNeXt in its files, and settles how it sees images.

use std::io;
use std::sync::Arc;

use m2t_common::recipe::{Framing, TeacherCost};

use super::content::Content;
use super::location::Location;
use super::model_config::CONFIG;
use super::processor::{SQUEEZED, StatedView, side};
use super::{ImportError, InputKind, Purpose, Request, selection, state_dicts};
use crate::backbone::family::vit::{TimmVit, Vit, VitConfig, VitDescription};
use crate::backbone::family::{Described, NamedNetwork};
use crate::backbone::{Backbone, PREFIX};
use crate::snapshot::NamedBytes;
use crate::source_tensors::{SourceTensors, take_prefix};

/// DINOv2 has positions for this size, and is used at 224 pixels.
pub(super) const LEARNT_BY_DINOV2: u32 = 518;

/// A network whose weights stay in their file until they are needed.
pub struct NamedModel {
    pub backbone: Arc<Backbone>,
    /// With the names of the graph.
    pub(super) tensors: SourceTensors,
}

pub(super) struct Found {
    pub(super) model: NamedModel,
    /// Its normalisation is known.
    pub(super) view: StatedView,
    pub(super) warnings: Vec<String>,
}

impl NamedModel {
    /// Reads the parameters in the order of the layout and with its names, in float32.
    pub fn weights(&self) -> impl Iterator<Item = io::Result<(String, NamedBytes)>> {
        let names = self
            .backbone
            .layout
            .parameters
            .iter()
            .map(|parameter| &parameter.name);
        names.map(|name| Ok((name.clone(), self.tensors[&name[PREFIX.len()..]].floats()?)))
    }

    pub(super) fn vit(&self) -> Option<&Vit> {
        match &self.backbone.named {
            Some(NamedNetwork::Vit(vit)) => Some(vit),
            _ => None,
        }
    }

    pub(super) fn cost(&self) -> TeacherCost {
        self.vit().map(Vit::cost).unwrap_or_default()
    }
}

/// Reads the network that a `config.json` describes.
pub(super) fn described(
    request: &Request,
    description: &Described,
    stated: &StatedView,
    content: Content,
) -> Result<Found, ImportError> {
    let takes_heads = matches!(description, Described::Vit(vit) if matches!(**vit, VitDescription::Timm(_)));
    if request.key.is_some() || request.prefix.is_some() || (request.heads.is_some() && !takes_heads) {
        return Err(request.refuse(&format!(
            "is a {description}, whose only option is #input= for RGB; leave out the others"
        )));
    }

    let model = read(
        request,
        description,
        content.into_tensors(request)?,
        &format!("does not fit its {CONFIG}"),
    )?;
    Ok(Found::new(request, model, stated))
}

/// Reads a file with timm's names that has no `config.json`, and returns its digest too. Returns `None` if it holds no such ViT.
pub(super) fn undescribed(
    request: &Request,
    location: &Location,
) -> Result<Option<(Found, String)>, ImportError> {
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
    let description = Described::Vit(Box::new(VitDescription::Timm(TimmVit::default())));
    let model = read(request, &description, tensors, "is no plain ViT")?;
    let mut found = Found::new(request, model, &StatedView::default());

    let file = request.file.display();
    if let Some(vit) = found.model.vit().filter(|_| !are_heads_known) {
        let heads = format!("heads={}", vit.config.n_heads());
        let advice = if request.purpose == Purpose::Import {
            format!("{file}#{heads}")
        } else {
            request.advice(&[heads])
        };
        found.warnings.push(format!(
            "{file} has no {CONFIG}, so m2t assumes a plain ViT with {advice}; give that to confirm it, or another number"
        ));
    }
    found.warnings.extend(selection.warning(request));
    Ok(Some((found, blake3)))
}

/// `misfit` says what the model is if its tensors cannot be used.
fn read(
    request: &Request,
    description: &Described,
    tensors: SourceTensors,
    misfit: &str,
) -> Result<NamedModel, ImportError> {
    let is_bgr = request.input.is_some_and(|input| input.inputs().is_bgr);
    if request.allow_extra || request.allow_missing || is_bgr {
        return Err(request.refuse(&format!(
            "is a {description}, which takes RGB and needs all its tensors; leave out the option"
        )));
    }

    let misfit = |problem| {
        request.refuse_network(
            &format!("{misfit}: {problem}"),
            "save the module with m2t_backbone.save",
        )
    };
    let (network, tensors) = description.read(tensors, request.heads).map_err(misfit)?;
    let backbone = Backbone::from_named(&network).map_err(|error| misfit(error.to_string()))?;
    Ok(NamedModel { backbone, tensors })
}

impl Found {
    /// Completes the `stated` view with what is usual in the model's family.
    fn new(request: &Request, model: NamedModel, stated: &StatedView) -> Self {
        let config = model.vit().map(|vit| &vit.config);
        let file = request.file.display();
        let mut warnings = Vec::from_iter(stated.doubt.map(|doubt| format!("{file} {doubt}")));

        let usual = if config.is_some_and(VitConfig::is_usually_signed) {
            InputKind::Signed
        } else {
            InputKind::Imagenet
        };
        let given = request.input.map(|input| input.inputs().normalisation);
        let known = given.or(stated.normalisation);
        if known.is_none() {
            warnings.push(request.assumed_input(usual));
        }

        let learnt = config.and_then(|config| side(config.image_size.as_ref()?));
        let framing = if config.is_none_or(VitConfig::usually_crops) {
            Framing::USUAL
        } else {
            SQUEEZED
        };
        let view = StatedView {
            normalisation: known.or(Some(usual.inputs().normalisation)),
            pixels: stated
                .pixels
                .or(learnt.filter(|pixels| *pixels != LEARNT_BY_DINOV2)),
            framing: stated.framing.or(Some(framing)),
            doubt: None,
        };
        Self {
            model,
            view,
            warnings,
        }
    }
}
