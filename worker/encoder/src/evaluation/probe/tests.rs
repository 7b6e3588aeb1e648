//! The probe against solutions that are computed the long way.

use super::path::RIDGES;
use super::*;
use crate::model::unit;

/// Returns noisy features [n, width] of classes that differ along random directions.
fn noisy(n: i64, width: i64, n_classes: u32) -> (Tensor, Vec<u32>) {
    let classes: Vec<u32> = (0..n as u32).map(|i| i % n_classes).collect();
    let random = |n_rows| Tensor::randn([n_rows, width], tch::kind::DOUBLE_CPU);
    let centres = unit(&random(n_classes.into())).index_select(0, &labels(&classes));
    (unit(&(random(n) + centres * 2.0)), classes)
}

fn sums_of(rows: &Tensor, classes: &[u32], images: impl Iterator<Item = usize>) -> RidgeSums {
    let mut sums = RidgeSums::none(rows.size()[1], classes.iter().max().unwrap() + 1);
    images.for_each(|image| sums.add(&rows.narrow(0, image as i64, 1), &classes[image..=image]));
    sums
}

#[test]
fn the_errors_are_those_of_probes_fitted_without_each_image() {
    tch::manual_seed(0);
    for (width, n_classes) in [(32, 4), (4, 7)] {
        let (rows, classes) = noisy(20, width, n_classes);
        let whole = sums_of(&rows, &classes, 0..20);
        let total_variance =
            |sums: &RidgeSums| sums.moments().map(|(of, _)| of.mean_variance * of.n).unwrap();

        let mut expected = 0.0;
        for left_out in 0..20 {
            let others = sums_of(&rows, &classes, (0..20).filter(|&i| i != left_out));
            // The same penalty on the sum of squares.
            let probe = others.probe(RIDGES[5] * total_variance(&whole) / total_variance(&others));
            let target = labels(&classes[left_out..=left_out]).one_hot(n_classes.into());
            let residuals = probe.unwrap().scores(&rows.narrow(0, left_out as i64, 1)) - target;
            expected += residuals.square().sum(None).double_value(&[]);
        }
        let found = RidgePath::new(&whole).unwrap().errors(&rows, &classes).0[5] as f64 / FINENESS;
        assert!((found - expected).abs() < 1e-3, "{width}: {found} {expected}");
    }
}

#[test]
fn a_fit_and_its_folds_solve_the_normal_equations() {
    tch::manual_seed(0);
    // Fewer images than features, and more features and classes than one block.
    for (n, width, n_classes) in [(20, 32, 4), (900, 300, 290)] {
        let (rows, classes) = noisy(n, width, n_classes);
        let expected = |first: i64| {
            let known = rows.slice(0, first, n, 1);
            let targets = labels(&classes[first as usize..])
                .one_hot(n_classes.into())
                .to_kind(Kind::Double);
            let mean = known.mean_dim(0, true, None);
            let centred = known - &mean;
            let products = centred.tr().matmul(&centred);
            let penalty = Tensor::eye(width, tch::kind::DOUBLE_CPU) * products.trace() * 0.1 / width;
            let weight = (products + penalty)
                .inverse()
                .matmul(&centred.tr().matmul(&targets));
            ((&rows - mean).matmul(&weight) + targets.mean_dim(0, true, None)).to_kind(Kind::Float)
        };

        let mut fit = RidgeFit::new(&(&rows * 8.0), 0.125, &classes, n_classes, Some(0.1)).unwrap();
        let mut unseen = Vec::new();
        fit.score_unseen(&[0, 1, 2], |_, scores| unseen.push(scores.copy()))
            .unwrap();
        assert!(
            unseen[0].allclose(&expected(3).narrow(0, 0, 3), 0.0, 2e-4, false),
            "{n}"
        );
        assert!(
            fit.probe()
                .unwrap()
                .scores(&rows)
                .allclose(&expected(0), 0.0, 2e-4, false),
            "{n}"
        );
    }
}

#[test]
fn as_many_labels_as_features_get_a_stronger_ridge_than_many() {
    tch::manual_seed(0);
    let [few, many] = [36, 2000].map(|n| {
        let classes = Vec::from_iter((0..n as u32).map(|i| i % 4));
        let noise = Tensor::randn([n, 32], tch::kind::DOUBLE_CPU);
        let rows = unit(&(noise + labels(&classes).one_hot(32) * 2.0));
        let mut sums = RidgeSums::none(32, 4);
        sums.add(&rows, &classes);
        RidgePath::new(&sums)
            .unwrap()
            .errors(&rows, &classes)
            .best_ridge()
    });
    assert!(few >= 0.3 && many < few, "{few} {many}");
}
