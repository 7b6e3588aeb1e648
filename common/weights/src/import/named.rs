//! Finds a ViT or a ConvNeXt in its files, and settles how it sees images.

use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::network::family::vit::{TimmVit, Vit, VitConfig};
use m2t_common::network::family::{Described, NamedNetwork, timm_architecture};
use m2t_common::network::layout::sides;
use m2t_common::recipe::Framing;
use m2t_common::{counted, some_of};
use serde_json::Value;

use super::content::Content;
use super::location::Location;
use super::model_config::CONFIG;
use super::processor::{SQUEEZED, StatedView, side};
use super::{ImportError, InputKind, Purpose, Request, selection, state_dicts};
use crate::source_form::Original;
use crate::source_tensors::{SourceTensors, take_prefix};

/// DINOv2 has positions for this size, and is used at 224 pixels.
pub(super) const LEARNT_BY_DINOV2: u32 = 518;
/// Published ViTs up to ViT-L have 64 channels per head, and wider ones have 72 to 104.
const WIDEST_WITH_USUAL_HEADS: i64 = 1024;

pub(super) struct Found {
    pub(super) network: Arc<Network>,
    /// With the names of the graph.
    pub(super) tensors: SourceTensors,
    /// Its normalisation is known.
    pub(super) view: StatedView,
    pub(super) warnings: Vec<String>,
    pub(super) original: Original,
}

pub(super) fn vit(network: &Network) -> Option<&Vit> {
    network.named()?.vit()
}

/// Reads the network that a `config.json` describes.
pub(super) fn described(
    request: &Request,
    family: Described,
    config: &Value,
    stated: &StatedView,
    content: Content,
) -> Result<Found, ImportError> {
    let takes_heads = family == Described::Vit && (config.is_null() || timm_architecture(config).is_some());
    if request.key.is_some() || request.prefix.is_some() || (request.heads.is_some() && !takes_heads) {
        return Err(request.refuse(&format!(
            "is a {family}, whose only option is #input= for RGB; leave out the others"
        )));
    }

    let original = Original::of(content.into_tensors(request)?, "");
    read(request, family, config, stated, original)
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
    let all = own.map(|(_, all)| std::mem::take(all)).unwrap_or_default();
    let request = &Request {
        heads: request.heads.or(heads_of_moco(&all, &selection.taken.prefix)),
        ..request.clone()
    };
    let original = Original::selected(all, &selection);

    let mut found = read(
        request,
        Described::Vit,
        &Value::Null,
        &StatedView::default(),
        original,
    )?;
    found.warnings.extend(selection.warning(request));
    Ok(Some((found, blake3)))
}

/// MoCo v3 gives its ViT-S the twelve heads of a ViT-B.
fn heads_of_moco(tensors: &SourceTensors, prefix: &str) -> Option<u32> {
    let is_of_moco = ["base_encoder.", "momentum_encoder."]
        .iter()
        .any(|name| prefix.ends_with(name));
    let width = tensors.get(&format!("{prefix}cls_token"))?.side(2);
    (is_of_moco && [384, 768].contains(&width)).then_some(12)
}

/// `config` is null for a file without one.
fn read(
    request: &Request,
    family: Described,
    config: &Value,
    stated: &StatedView,
    original: Original,
) -> Result<Found, ImportError> {
    let is_bgr = request.input.is_some_and(|input| input.inputs().is_bgr);
    if request.allow_extra || request.allow_missing || is_bgr {
        return Err(request.refuse(&format!(
            "is a {family}, which takes RGB and needs all its tensors; leave out the option"
        )));
    }

    let fault = match config {
        Value::Null => "is no plain ViT".to_owned(),
        _ => format!("does not fit its {CONFIG}"),
    };
    let misfit = |problem| {
        request.refuse_network(
            &format!("{fault}: {problem}"),
            "save the module with m2t_backbone.save",
        )
    };
    let tensors = take_prefix(&mut original.tensors.clone(), &original.prefix);
    let is_of_dino = config.is_null() && TimmVit::is_dinov2(&tensors);
    let (network, tensors) = family.read(config, tensors, request.heads).map_err(misfit)?;
    require_tensors(&network, &tensors).map_err(misfit)?;

    let network = Network::from_named(&network).map_err(|error| misfit(error.to_string()))?;
    let (view, mut warnings) = completed(request, &network, config, stated);
    if let Some(vit) = vit(&network)
        && !(request.heads.is_some() || is_of_dino || vit.has_heads_of(config))
    {
        if network.model.feature_width() > WIDEST_WITH_USUAL_HEADS {
            let advice = request.advice(&["heads=N".to_owned()]);
            return Err(request.refuse(&format!(
                "does not state its attention heads, and ViTs of its width differ in them; give {advice}, with 16 for a ViT-H or ViT-g"
            )));
        }
        warnings.push(assumed_heads(request, vit, config));
    }
    Ok(Found {
        network,
        tensors,
        view,
        warnings,
        original,
    })
}

fn assumed_heads(request: &Request, vit: &Vit, config: &Value) -> String {
    let file = request.file.display();
    let heads = format!("heads={}", vit.config.n_heads());
    let advice = if request.purpose == Purpose::Import {
        format!("{file}#{heads}")
    } else {
        request.advice(&[heads])
    };

    let reason = match config {
        Value::Null => format!("has no {CONFIG}"),
        _ => format!("has another width than its {CONFIG} states"),
    };
    format!(
        "{file} {reason}, so m2t assumes a plain ViT with {advice}; give that to confirm it, or another number"
    )
}

/// Fails with a clause unless the file has exactly the network's tensors, with finite values.
pub(super) fn require_tensors(network: &NamedNetwork, tensors: &SourceTensors) -> Result<(), String> {
    let shapes = network.shapes()?;
    for (name, shape) in &shapes {
        let found = tensors.get(name).ok_or_else(|| format!("it has no {name}"))?;
        if let ([_, 3, _, _], &[_, n @ (1 | 2 | 4..), _, _]) = (&shape[..], &found.shape[..]) {
            let channels = counted(n as u64, "channel");
            return Err(format!("its images have {channels}, not red, green and blue"));
        }
        if found.shape != sides(shape) {
            return Err(format!("{name} has the shape {:?}, not {shape:?}", found.shape));
        }

        let values = found
            .values()
            .map_err(|error| format!("{name} cannot be read, because {error}"))?;
        if !values.into_iter().all(f32::is_finite) {
            return Err(format!("{name} has values that are not finite"));
        }
    }

    // transformers stores an empty tensor for no registers.
    let mut unknown = Vec::from_iter(tensors.keys());
    unknown.retain(|name| !shapes.contains_key(*name) && !tensors[*name].shape.contains(&0));
    if !unknown.is_empty() {
        let names = some_of(unknown.into_iter());
        return Err(format!("it has tensors that the network does not know: {names}"));
    }
    Ok(())
}

/// Completes the `stated` view with what is usual in the model's family, and returns the warnings about it.
fn completed(
    request: &Request,
    network: &Network,
    json: &Value,
    stated: &StatedView,
) -> (StatedView, Vec<String>) {
    let config = vit(network).map(|vit| &vit.config);
    let file = request.file.display();
    let mut warnings = Vec::from_iter(stated.doubt.map(|doubt| format!("{file} {doubt}")));

    let usual = if config.is_some_and(VitConfig::is_usually_signed) && json["model_type"] != "vit_mae" {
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
    (view, warnings)
}
