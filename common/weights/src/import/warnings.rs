//! Warnings about weights that may get other values than they were trained on. Such an encoder loses much of its
//! accuracy, and nothing else shows why.

use std::ops::Range;

use itertools::{Itertools, iproduct};
use m2t_common::network::tensors::floats;
use m2t_common::recipe::{EncoderStatistics, Recipe};

use super::names::OWN_STEMS;
use super::processor::Normalisation;
use super::source::{ImportSource, image_sets};
use super::{ImportError, InputKind, Request, recipe};

/// Largest difference of two normalisations that is only rounding.
const ROUNDING: f64 = 1e-4;
/// Standard deviation of the values of photographs, which lie between 0 and 1.
const DEVIATION: f64 = 0.26;
/// Correlation of two neighbouring pixels of a photograph, and of two channels of a pixel.
const OF_NEIGHBOURS: f64 = 0.95;
const OF_CHANNELS: f64 = 0.9;
/// Factor by which the estimate may be off for weights that get the right values.
const TOLERANCE: f64 = 3.0;
/// Only values from 0 to 255 deviate so much. Those of photographs do by about 65.
const OF_BYTES: f64 = 25.0;
/// Deviations of photographs with values from 0 to 1.
const OF_UNIT: Range<f64> = 0.15..0.45;
/// Values from 0 to 1 that deviate so much have no other means. Normalised scans and plain textures deviate alike, but mostly do.
const MEAN_OF_UNIT: Range<f64> = 0.01..0.99;

/// Returns these warnings after the source's own. Call it when the tensors are known to fit the recipe.
pub(super) fn all(request: &Request, source: &ImportSource, recipe: &Recipe) -> Vec<String> {
    let mut warnings = source.warnings.clone();
    if !request.is_random {
        warnings.extend(about_normalisation(request, source, recipe));
    }
    warnings.extend(about_channels(request, source, recipe));
    warnings.extend(about_matching(source, recipe));
    warnings
}

/// Refuses weights for values from 0 to 255 or from 0 to 1 if they would get an assumed normalisation. Only the user knows the exact one.
pub(super) fn refuse_other_scale(
    request: &Request,
    source: &ImportSource,
    recipe: &Recipe,
) -> Result<(), ImportError> {
    let used = Normalisation::of_recipe(&recipe.augment);
    let is_assumed =
        source.normalisation.is_none() && is_same(used, InputKind::Imagenet.inputs().normalisation);
    let has_unit_mean = || learnt_mean(source).is_some_and(|mean| MEAN_OF_UNIT.contains(&mean));
    let is_other = |deviation| deviation > OF_BYTES || (OF_UNIT.contains(&deviation) && has_unit_mean());
    if is_assumed
        && !request.is_random
        && learnt_deviation(source).is_some_and(is_other)
        && let Some(problem) = other_scale(request, source, used)
    {
        let usual = request.spelled("input=imagenet");
        return Err(ImportError::Content(format!(
            "{problem} ({usual} confirms ImageNet's)"
        )));
    }
    Ok(())
}

fn about_matching(source: &ImportSource, recipe: &Recipe) -> Option<String> {
    let norm = source
        .backbone
        .as_ref()?
        .layout
        .norms
        .iter()
        .find(|norm| norm.affine.is_none())?;
    (recipe.training.warm_start.encoder_statistics == EncoderStatistics::Matched).then(|| {
        format!(
            "the BatchNorm {:?} trains no weight and bias of its own, so matched statistics change its output; to keep it, call eval() on that \
             layer, or give --set encoder_statistics=fixed",
            &norm.name[m2t_common::network::PREFIX.len()..]
        )
    })
}

/// The new images may have other channels than the old ones, so the keys of the weights are not taken over.
fn about_channels(request: &Request, source: &ImportSource, recipe: &Recipe) -> Option<String> {
    if source.image_sets.is_empty() {
        return None;
    }

    let learnt = image_sets(&recipe::of_sets(request, &source.image_sets).ok()?.images);
    let used = image_sets(&recipe.images);
    let others = learnt.iter().filter(|set| !used.contains(set));
    let cure = others
        .map(|set| format!("--set '{}'", set.replace(' ', "")))
        .join(" ");
    (!cure.is_empty()).then(|| {
        format!(
            "the weights have learnt from images that were read in another way; if yours are of the same kind, begin \
             another run with {cure}"
        )
    })
}

fn about_normalisation(request: &Request, source: &ImportSource, recipe: &Recipe) -> Vec<String> {
    let used = Normalisation::of_recipe(&recipe.augment);
    let Some(stated) = source.normalisation else {
        let warnings = [
            assumed(request, source, recipe),
            other_scale(request, source, used),
        ];
        return warnings.into_iter().flatten().collect();
    };
    if is_same(stated, used) {
        // The user's word is checked, and the source's own is not.
        return Vec::from_iter(request.input.and_then(|_| other_scale(request, source, used)));
    }

    let cure = stated.sets().map(|set| format!("--set {}", set.replace(' ', "")));
    vec![format!(
        "the weights expect {}, but the recipe has {}; to keep the encoder's features, begin another run with {}",
        stated.sets().join(" and "),
        used.sets().join(" and "),
        cure.join(" ")
    )]
}

fn is_same(one: Normalisation, other: Normalisation) -> bool {
    let [one, other] = [one, other].map(|both| both.mean.into_iter().chain(both.std));
    one.zip(other).all(|(one, other)| (one - other).abs() <= ROUNDING)
}

/// Says what is assumed of a source that states nothing, unless the recipe has the user's own values.
fn assumed(request: &Request, source: &ImportSource, recipe: &Recipe) -> Option<String> {
    let used = Normalisation::of_recipe(&recipe.augment);
    if !is_same(used, InputKind::Imagenet.inputs().normalisation) {
        return None;
    }
    if source.backbone.is_some() {
        return Some(format!(
            "the backbone {} does not state its normalisation, so m2t assumes ImageNet's; give mean and std to m2t.train or m2t_backbone.save",
            recipe.model.name()
        ));
    }
    if request.is_frozen() {
        return Some(request.assumed_input(InputKind::Imagenet));
    }

    let size = match source.pixels {
        Some(_) => String::new(),
        None => format!(
            ", and {} pixels unless --set run.weights_pixels=N says otherwise",
            m2t_common::recipe::weights_pixels(None, recipe.model.stem)
        ),
    };
    let advice = |kind: InputKind| request.advice(&[format!("input={kind}")]);
    Some(format!(
        "{} does not state its normalisation, so m2t assumes RGB with ImageNet's mean and deviation{size}; if that is wrong, \
         begin another run with {} for BGR from 0 to 255, with {} for RGB from 0 to 1, or with --set for augment.mean and \
         augment.std; {} confirms it",
        request.file.display(),
        advice(InputKind::Caffe),
        advice(InputKind::Unit),
        request.spelled("input=imagenet"),
    ))
}

fn other_scale(request: &Request, source: &ImportSource, used: Normalisation) -> Option<String> {
    let learnt = learnt_deviation(source)?;
    let given = DEVIATION * 3.0 / used.std.iter().sum::<f64>();
    if (1.0 / TOLERANCE..=TOLERANCE).contains(&(learnt / given)) {
        return None;
    }

    let kinds: &[InputKind] = match learnt {
        8.0.. => &[InputKind::Caffe, InputKind::Bytes],
        0.45.. => &[InputKind::Imagenet, InputKind::Signed],
        _ => &[InputKind::Unit],
    };
    let mut cures = kinds
        .iter()
        .map(|kind| request.advice(&[format!("input={kind}")]));
    Some(format!(
        "{} seems to expect another normalisation: by its first BatchNorm, it was trained on values with a deviation of about \
         {learnt:.2}, and photographs get about {given:.2} here; try {}",
        request.file.display(),
        cures.join(" or ")
    ))
}

fn values(source: &ImportSource, name: &str) -> Option<Vec<f64>> {
    floats(&(source.tensors.get(name)?.read)().ok()?)
}

fn stem(source: &ImportSource) -> Option<&'static str> {
    OWN_STEMS
        .into_iter()
        .find(|name| source.tensors.contains_key(*name))
}

/// Estimates the mean of the values that the encoder was trained on, as the plain image that best explains the means that the first
/// BatchNorm has recorded.
fn learnt_mean(source: &ImportSource) -> Option<f64> {
    let means = values(source, "bn1.running_mean")?;
    let filters = values(source, stem(source)?)?;
    let filters = filters.chunks_exact(filters.len().checked_div(means.len()).filter(|n| *n > 0)?);
    let sums = filters.map(|filter| filter.iter().sum::<f64>()).collect_vec();

    let product: f64 = sums.iter().zip(&means).map(|(sum, mean)| sum * mean).sum();
    Some(product / sums.iter().map(|sum| sum * sum).sum::<f64>())
}

/// Estimates the standard deviation of the values that the encoder was trained on: the variance that the first BatchNorm
/// has recorded, over that which its convolution makes of photographs with a variance of 1.
fn learnt_deviation(source: &ImportSource) -> Option<f64> {
    let variances = values(source, "bn1.running_var")?;
    // They were never measured, or were folded into the weights.
    if variances.iter().all_equal() {
        return None;
    }

    let stem = stem(source)?;
    let &[_, 3, height, width] = &source.tensors.get(stem)?.shape[..] else {
        return None;
    };
    let places = iproduct!(0..3, 0..height, 0..width).collect_vec();
    let correlation = |(one, other): (&(u8, usize, usize), &(u8, usize, usize))| {
        let distance = (one.1.abs_diff(other.1) as f64).hypot(one.2.abs_diff(other.2) as f64);
        OF_NEIGHBOURS.powf(distance) * if one.0 == other.0 { 1.0 } else { OF_CHANNELS }
    };
    let correlations = iproduct!(&places, &places).map(correlation).collect_vec();

    let variance = |filter: &[f64]| -> f64 {
        let products = iproduct!(filter, filter).zip(&correlations);
        products
            .map(|((one, other), correlation)| one * other * correlation)
            .sum()
    };
    let expected: f64 = values(source, stem)?
        .chunks_exact(places.len())
        .map(variance)
        .sum();
    Some((variances.iter().sum::<f64>() / expected).sqrt()).filter(|deviation| deviation.is_normal())
}
