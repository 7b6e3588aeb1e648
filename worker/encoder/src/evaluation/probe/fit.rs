//! Fits the probe to images that one device has, and cross-validates it.

use tch::{Kind, Tensor};

use super::{BLOCK, N_CHOOSING, RidgeErrors, RidgePath, RidgeProbe, RidgeSums, rounded};
use crate::model::linear;
use crate::progress;

pub struct RidgeFit<'a> {
    /// Times `scale`, these have about unit length: the features, or their coordinates along `axes`.
    rows: Tensor,
    scale: f64,
    /// [D, n]. Fewer images than features span only n axes, and no solution leaves these.
    axes: Option<Tensor>,
    classes: &'a [u32],
    sums: RidgeSums,
    ridge: f64,
}

impl<'a> RidgeFit<'a> {
    /// `features` [n, D] times `scale` have about unit length, and the probes take them so. Without a `ridge`, it chooses one.
    pub fn new(
        features: &Tensor,
        scale: f64,
        classes: &'a [u32],
        n_classes: u32,
        ridge: Option<f64>,
    ) -> anyhow::Result<Self> {
        let (n, width) = features.size2()?;
        let mut fit = Self {
            rows: features.shallow_clone(),
            scale,
            axes: None,
            classes,
            sums: RidgeSums {
                n_features: width,
                ..RidgeSums::none(width.min(n), n_classes)
            },
            ridge: 0.0,
        };
        if n < width {
            let _long = progress::long_call();
            let (axes, coordinates) = Tensor::f_linalg_qr(&rounded(&(features * scale)).tr(), "reduced")?;
            fit.rows = coordinates.tr();
            fit.scale = 1.0;
            fit.axes = Some(axes.to_kind(Kind::Float).contiguous());
        }

        for block in Vec::from_iter(0..classes.len()).chunks(2 * BLOCK as usize) {
            let (rows, classes) = fit.examples(block);
            fit.sums.add(&rows, &classes);
        }
        fit.ridge = ridge.map_or_else(|| fit.best_ridge(), Ok)?;
        Ok(fit)
    }

    /// Returns the probe of all images.
    pub fn probe(&self) -> anyhow::Result<RidgeProbe> {
        let mut probe = self.sums.probe(self.ridge)?;
        if let Some(axes) = &self.axes {
            probe.weight = linear(&probe.weight, axes, None);
        }
        Ok(probe)
    }

    /// Passes on some of the `held` images at a time, with their scores by the probe of all others.
    pub fn score_unseen(
        &mut self,
        held: &[usize],
        mut take: impl FnMut(&[usize], &Tensor),
    ) -> anyhow::Result<()> {
        let products = self.sums.products.copy();
        for block in held.chunks(2 * BLOCK as usize) {
            let (rows, classes) = self.examples(block);
            self.sums.add_products(&rows, -1.0);
            self.sums.add_to_classes(&rows, &classes, -1.0);
        }
        let probe = self.sums.probe(self.ridge)?;

        self.sums.products = products;
        for block in held.chunks(BLOCK as usize) {
            let (rows, classes) = self.examples(block);
            take(block, &probe.scores(&rows));
            self.sums.add_to_classes(&rows, &classes, 1.0);
        }
        Ok(())
    }

    fn best_ridge(&self) -> anyhow::Result<f64> {
        let path = RidgePath::new(&self.sums)?;
        let stride = self.classes.len().div_ceil(N_CHOOSING as usize);
        let mut errors = RidgeErrors::default();
        // All ridges are tried at once, so a block is smaller.
        for block in Vec::from_iter((0..self.classes.len()).step_by(stride)).chunks(BLOCK as usize / 2) {
            let (rows, classes) = self.examples(block);
            errors.add(path.errors(&rows, &classes));
        }
        Ok(errors.best_ridge())
    }

    fn examples(&self, images: &[usize]) -> (Tensor, Vec<u32>) {
        let places = Tensor::from_slice(&Vec::from_iter(images.iter().map(|image| *image as i64)));
        let classes = images.iter().map(|image| self.classes[*image]);
        (self.rows.index_select(0, &places) * self.scale, classes.collect())
    }
}
