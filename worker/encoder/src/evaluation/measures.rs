//! Measures of an encoder's features that need no labels, on a fixed sample of the training images.
//!
//! The loss cannot tell a good encoder from a collapsed one: it is lowest when all images have the same features. The
//! measures are defined in [`m2t_common::quality`]. They change no state, and do not depend on the placement: one
//! device computes the features of a chunk, and they travel as a sum with zeros.

use anyhow::anyhow;
use m2t_common::quality::{EFFECTIVE_RANK, FEATURE_SPREAD, Measures, NOT_FINITE};
use m2t_data::loader::CenterCrop;
use tch::{Kind, Tensor};

use super::neighbours::{ChunkFeatures, on_every_device};
use crate::embedding::{Chunk, ChunkImages, Embedder, ImageSet, Pass, PassError};
use crate::model::unit;

/// Returns the features [n, d] of the `images` that can be decoded. Every device of the group must call this.
pub fn features(encoder: &dyn Embedder, images: &ImageSet, pass: Pass<'_>) -> Result<Tensor, PassError> {
    let mut chunks = Vec::new();
    pass.for_each_chunk(&[images], encoder.view(), |_, chunk, loaded| {
        let rows = encoder.embed_chunk(chunk, &loaded)?;
        chunks.push(ChunkFeatures::of(chunk, &loaded, &rows));
        Ok(())
    })?;

    Ok(on_every_device(&chunks, images.n_images(), pass.group)?.0)
}

/// Returns the measure [`m2t_common::quality::IMAGE_SPREAD`]. Every device of the group must call this.
pub fn image_spread(images: &ImageSet, view: CenterCrop, pass: Pass<'_>) -> Result<f64, PassError> {
    let pixels = features(&Thumbnails(view), images, pass)?.to_kind(Kind::Double);
    let variances = pixels.var_dim([0].as_slice(), false, false);
    Ok(variances.mean(Kind::Double).double_value(&[]).sqrt())
}

/// An encoder averages over positions, so it hardly tells images apart that differ only in noise or fine texture.
struct Thumbnails(CenterCrop);

impl Embedder for Thumbnails {
    fn view(&self) -> CenterCrop {
        self.0
    }

    fn embed_chunk(&self, _: &Chunk, loaded: &ChunkImages) -> anyhow::Result<Tensor> {
        Ok(loaded.images.adaptive_avg_pool2d([4, 4]).flatten(1, -1))
    }
}

/// For each image, the nearest tenth of the others by centred features, as [n, n] with a 1 for each neighbour.
pub struct Neighbourhoods(Tensor);

impl Neighbourhoods {
    /// Takes `features` [n, d].
    pub fn of(features: &Tensor) -> Self {
        let features = features.to_kind(Kind::Double);
        let centred = unit(&(&features - features.mean_dim(0, true, Kind::Double)));
        // No cosine is below -1, so an image is the last of its own neighbours.
        let cosines = centred.matmul(&centred.tr()).fill_diagonal_(-2.0, false);
        let k = (features.size()[0] / 10).max(1).min(features.size()[0]);
        let nearest = cosines.argsort_stable(true, 1, true).narrow(1, 0, k);
        Self(cosines.zeros_like().scatter_value(1, &nearest, 1.0))
    }

    /// Returns the share of the neighbours that `other` has too, and its standard error.
    pub fn shared_with(&self, other: &Self) -> Result<[f64; 2], PassError> {
        let n = self.0.size()[0];
        if n < 2 || other.0.size()[0] != n {
            return Err(PassError::Failed(anyhow!(
                "too few of the compared images can be decoded"
            )));
        }

        let count = |marks: &Tensor| marks.sum_dim_intlist(1, false, Kind::Double);
        let shares = count(&(&self.0 * &other.0)) / count(&self.0);
        // Most neighbours are mutual, so the shares are worth half as many independent ones.
        let error = shares.std(true).double_value(&[]) / (n as f64 / 2.0).sqrt();
        Ok([shares.mean(Kind::Double).double_value(&[]), error])
    }
}

/// Returns the measures of `features` [n, d].
pub fn of_features(features: &Tensor) -> Result<Measures, PassError> {
    let features = features.to_kind(Kind::Double);
    if features.size()[0] < 2 {
        return Err(PassError::Failed(anyhow!("fewer than two images can be decoded")));
    }
    let is_finite = features.isfinite().all_dim(1, false); // [n]
    let not_finite = is_finite.logical_not().mean(Kind::Double).double_value(&[]);
    if not_finite > 0.0 {
        return Ok(Measures::from([(NOT_FINITE.to_owned(), not_finite)]));
    }

    let rank = effective_rank(&features).map_err(|error| PassError::Failed(error.into()))?;
    Ok(Measures::from([
        (FEATURE_SPREAD.to_owned(), spread(&features)),
        (EFFECTIVE_RANK.to_owned(), rank),
    ]))
}

/// Returns the measure [`FEATURE_SPREAD`] of `features` [n, d].
pub fn spread(features: &Tensor) -> f64 {
    let variances = unit(features).var_dim([0].as_slice(), false, false); // [d]
    variances.sum(Kind::Double).double_value(&[]).sqrt()
}

/// Returns 0 if all features are zero.
fn effective_rank(features: &Tensor) -> Result<f64, tch::TchError> {
    // The smaller of the two products has the squares of the singular values, and is much cheaper to decompose.
    let size = features.size();
    let products = if size[0] < size[1] {
        features.matmul(&features.tr())
    } else {
        features.tr().matmul(features)
    };
    let singular = products.f_linalg_eigvalsh("L")?.clamp_min(0.0).sqrt();

    let total = singular.sum(Kind::Double).double_value(&[]);
    if total == 0.0 {
        return Ok(0.0);
    }
    let entropy = (singular / total).special_entr().sum(Kind::Double);
    Ok(entropy.double_value(&[]).exp())
}

#[cfg(test)]
mod tests {
    use tch::Device;

    use super::*;

    fn spread_and_rank(features: &Tensor) -> [f64; 2] {
        let measures = of_features(features).unwrap();
        [measures[FEATURE_SPREAD], measures[EFFECTIVE_RANK]]
    }

    #[test]
    fn orthogonal_features_have_full_rank_and_equal_ones_no_spread() {
        let options = (Kind::Float, Device::Cpu);
        for (features, expected) in [
            (Tensor::eye(4, options) * 3.0, [0.75f64.sqrt(), 4.0]),
            (Tensor::eye_m(2, 9, options), [0.5f64.sqrt(), 2.0]),
            (Tensor::ones([9, 4], options), [0.0, 1.0]),
            (Tensor::zeros([9, 4], options), [0.0, 0.0]),
        ] {
            let found = spread_and_rank(&features);
            assert!(
                (0..2).all(|i| (found[i] - expected[i]).abs() < 1e-5),
                "{found:?} {expected:?}"
            );
        }
    }

    #[test]
    fn encoders_that_are_equally_close_seldom_differ_by_two_standard_errors() {
        tch::manual_seed(0);
        let noise = |rows: i64| Tensor::randn([rows, 16], tch::kind::FLOAT_CPU);
        let mut n_told = 0;
        for trial in 0..200 {
            let n = [20, 50, 100, 300][trial % 4];
            let classes = Tensor::randint(5, [n], tch::kind::INT64_CPU);
            let teacher = noise(5).index_select(0, &classes) * (trial % 3) as f64 + noise(n);
            let teachers = Neighbourhoods::of(&teacher);
            let near = |noisiness: f64| Neighbourhoods::of(&(&teacher + noise(n) * noisiness));
            let [one, other, far] = [1.0, 1.0, 30.0].map(|by| teachers.shared_with(&near(by)).unwrap());
            n_told += i32::from((one[0] - other[0]).abs() > 2.0 * one[1].hypot(other[1]));
            assert!(
                n < 100 || one[0] - far[0] > 2.0 * one[1].hypot(far[1]),
                "{one:?} {far:?}"
            );
            // Neither the origin nor the scale counts.
            let same =
                teachers.shared_with(&Neighbourhoods::of(&(teacher.to_kind(Kind::Double) * 4.0 + 8.0)));
            assert!(same.unwrap()[0] > 0.999);
        }
        assert!(n_told <= 14, "{n_told} of 200");
    }

    #[test]
    fn features_that_are_not_finite_have_only_that_measure() {
        let features = Tensor::from_slice(&[1.0, f32::NAN, 0.0, 1.0]).view([2, 2]);
        let expected = Measures::from([(NOT_FINITE.to_owned(), 0.5)]);
        assert_eq!(of_features(&features).unwrap(), expected);
    }
}
