//! The first two principal components of features, by power iteration. A full decomposition would take a minute.

use m2t_common::recipe::random::RandomStream;

use super::features::FeatureTable;

const ROUNDS: usize = 40;

/// Images in the plane of the first two principal components.
pub(super) struct Plane {
    pub(super) points: Vec<(f64, f64)>,
    /// Share of the total variance that each component explains, 0 to 1.
    pub(super) shares: [f64; 2],
}

pub(super) fn plane(features: &FeatureTable, images: &[usize]) -> Plane {
    let row = |&image: &usize| features.row(image).iter().copied().map(f64::from).collect();
    let mut rows: Vec<Vec<f64>> = images.iter().map(row).collect(); // [N, D]
    let mean = weighted_sum(&rows, &vec![1.0 / rows.len() as f64; rows.len()]);
    rows.iter_mut().for_each(|row| add(row, -1.0, &mean));

    let total = rows.iter().map(|row| dot(row, row)).sum::<f64>() + f64::MIN_POSITIVE;
    let x = remove_component(&mut rows);
    let y = remove_component(&mut rows);
    Plane {
        shares: [dot(&x, &x) / total, dot(&y, &y) / total],
        points: x.into_iter().zip(y).collect(),
    }
}

/// Subtracts the largest component from centred rows, and returns how much of it each row had.
fn remove_component(rows: &mut [Vec<f64>]) -> Vec<f64> {
    let mut random = RandomStream::new("principal component", &[]);
    let mut scores: Vec<f64> = rows.iter().map(|_| random.normal()).collect();
    let mut direction = Vec::new();
    for _ in 0..ROUNDS {
        direction = weighted_sum(rows, &scores);
        let length = dot(&direction, &direction).sqrt() + f64::MIN_POSITIVE;
        direction.iter_mut().for_each(|x| *x /= length);
        scores = rows.iter().map(|row| dot(row, &direction)).collect();
    }

    for (row, score) in rows.iter_mut().zip(&scores) {
        add(row, -score, &direction);
    }
    scores
}

fn weighted_sum(rows: &[Vec<f64>], weights: &[f64]) -> Vec<f64> {
    let mut sum = vec![0.0; rows[0].len()];
    for (row, weight) in rows.iter().zip(weights) {
        add(&mut sum, *weight, row);
    }
    sum
}

fn add(to: &mut [f64], factor: f64, other: &[f64]) {
    to.iter_mut().zip(other).for_each(|(x, y)| *x += factor * y);
}

fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::features::tests::made;

    #[test]
    fn the_plane_is_that_of_the_two_largest_components() {
        // The images differ along three of 40 directions, most along the first.
        let n = 300;
        let spread = |i: usize, period: f64| (i as f64 * period).sin();
        let rows = (0..n).map(|i| {
            let mut row = vec![0.0_f32; 40];
            row[0] = 10.0;
            row[7] = (3.0 * spread(i, 1.0)) as f32;
            row[20] = (1.0 * spread(i, 2.3)) as f32;
            row[33] = (0.2 * spread(i, 3.1)) as f32;
            row
        });
        let features = made(rows, |_| 0);
        let images: Vec<usize> = (0..n).collect();
        let plane = plane(&features, &images);
        let [first, second] = plane.shares;
        assert!((0.86..0.92).contains(&first), "{first}");
        assert!((0.09..0.12).contains(&second), "{second}");
        // The first component is proportional to row[7], up to its sign.
        let product: f64 = (0..n).map(|i| plane.points[i].0 * spread(i, 1.0)).sum();
        let lengths: f64 = (0..n).map(|i| plane.points[i].0.powi(2)).sum::<f64>().sqrt()
            * (0..n).map(|i| spread(i, 1.0).powi(2)).sum::<f64>().sqrt();
        assert!((product / lengths).abs() > 0.99, "{}", product / lengths);
        assert_eq!(super::plane(&features, &images).points, plane.points);
    }

    #[test]
    fn one_image_and_equal_images_lie_on_one_point() {
        let features = made(std::iter::repeat_n(vec![1.0, 2.0], 3), |_| 0);
        for images in [vec![0], vec![0, 1, 2]] {
            let plane = plane(&features, &images);
            assert!(
                plane
                    .points
                    .iter()
                    .all(|at| at.0.abs() < 1e-6 && at.1.abs() < 1e-6)
            );
        }
    }
}
