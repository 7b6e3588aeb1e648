//! Measures of an encoder's features that need no labels, on a fixed sample of the training images.
//!
//! The loss cannot tell a good encoder from a collapsed one: it is lowest when all images have the same features. The
//! measures are defined in [`m2t_common::measures`]. They change no state, and do not depend on the placement: one
//! device computes the features of a chunk, and they travel as a sum with zeros.

use anyhow::anyhow;
use m2t_common::measures::{EFFECTIVE_RANK, FEATURE_SPREAD, Measures};
use m2t_torch::collective::ReduceOp;
use tch::{Device, Kind, Tensor};

use crate::embedding::{CHUNK, Encoder, ImageSet, Pass, PassError};
use crate::model::unit;

/// Measures `encoder` on `images`. Every device of the group must call this, and gets the same result.
pub fn measure(encoder: &Encoder, images: &ImageSet, pass: Pass<'_>) -> Result<Measures, PassError> {
    let (width, _) = encoder.shape();
    // The last column is 1 for an image that was decoded.
    let mut all = Tensor::zeros([images.n_images() as i64, width + 1], (Kind::Float, Device::Cpu));
    pass.for_each_chunk(&[images], encoder.view, |_, chunk, loaded| {
        let (rows, labels) = loaded.labels.known(&encoder.features(&loaded.images));
        let own = all.narrow(0, (chunk.number * CHUNK) as i64, labels.len() as i64);
        own.narrow(1, 0, width).copy_(&rows.to_device(Device::Cpu));
        let _ = own.narrow(1, width, 1).fill_(1.0);
        Ok(())
    })?;
    pass.group.all_reduce_blocking(&mut all, ReduceOp::Sum)?;
    let decoded = all.select(1, width).nonzero().squeeze_dim(1);
    of_features(&all.index_select(0, &decoded).narrow(1, 0, width))
}

/// Returns the measures of `features` [n, d].
pub fn of_features(features: &Tensor) -> Result<Measures, PassError> {
    let features = features.to_kind(Kind::Double);
    if features.size()[0] < 2 {
        return Err(PassError::Failed(anyhow!("fewer than two images can be decoded")));
    }
    if features.isfinite().all().int64_value(&[]) == 0 {
        return Err(PassError::Failed(anyhow!(
            "the encoder's features are not finite"
        )));
    }
    let rank = effective_rank(&features).map_err(|error| PassError::Failed(error.into()))?;
    Ok(Measures::from([
        (FEATURE_SPREAD.to_owned(), spread(&features)),
        (EFFECTIVE_RANK.to_owned(), rank),
    ]))
}

fn spread(features: &Tensor) -> f64 {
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
    fn features_that_are_not_finite_have_no_measures() {
        let features = Tensor::from_slice(&[1.0, f32::NAN, 0.0, 1.0]).view([2, 2]);
        assert!(
            of_features(&features)
                .unwrap_err()
                .to_string()
                .contains("not finite")
        );
    }
}
