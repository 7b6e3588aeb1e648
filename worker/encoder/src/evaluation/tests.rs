//! The classifiers, on features that are worked out by hand.

mod made_up;

use itertools::Itertools;
use m2t_common::quality::evaluation::{Classifier, FeatureClassifier, Protocol};
use m2t_common::recipe::KnnSettings;
use tch::{Kind, Tensor};

use super::accuracy::places;
use super::classes::ClassEvaluator;
use super::classifiers::classify;
use super::logistic::Logistic;
use super::neighbours::{ChunkFeatures, DeviceFeatures, Neighbour, vote};
use super::probe::RidgeSums;
use crate::embedding::{ChunkLabels, Pass};
use crate::progress;

#[test]
fn the_nearest_weigh_most_and_of_equals_the_nearest_wins() {
    let settings = KnnSettings {
        k: 3,
        temperature: 0.1,
    };
    let near = |cosine, image| Neighbour { cosine, image };
    let label_of = |near: &Neighbour| near.image as u32;
    // Two of class 2 at 0.5 against one of class 1 at 0.9: exp(9) is more than twice exp(5).
    let nears = [near(0.9, 1), near(0.5, 2), near(0.5, 2)];
    assert_eq!(vote(&nears, label_of, settings), [1, 2]);
    let nears = [near(0.55, 1), near(0.5, 2), near(0.5, 2)];
    assert_eq!(vote(&nears, label_of, settings), [2, 1]);
    let nears = [near(0.5, 7), near(0.5, 3)];
    assert_eq!(vote(&nears, label_of, settings), [7, 3]);
    assert_eq!(vote(&[], label_of, settings), [0u32; 0]);
    let cold = KnnSettings {
        temperature: 1e-3,
        ..settings
    };
    assert_eq!(vote(&[near(1.0, 4), near(0.2, 5)], label_of, cold), [4, 5]);
}

#[test]
fn the_probe_is_ridge_regression() {
    // With one feature and two classes, w = cov(x, y) / (var(x) + λ·var(x)).
    let x = [0.25f64, 0.5, -0.5, -0.25];
    let rows = Tensor::from_slice(&x).view([4, 1]);
    let mut sums = RidgeSums::none(1, 2);
    sums.add(&rows.narrow(0, 0, 3), &[1, 1, 0]);
    sums.add(&rows.narrow(0, 3, 1), &[0]);
    let probe = sums.probe(0.5).unwrap();
    let variance = x.iter().map(|x| x * x).sum::<f64>() / 4.0;
    let weight = (0.75 / 4.0) / (variance * 1.5);
    let scores = probe.scores(&Tensor::from_slice(&[0.125f64]).view([1, 1]));
    let of_class_1 = scores.double_value(&[0, 1]);
    assert!((of_class_1 - (0.5 + weight * 0.125)).abs() < 1e-6, "{of_class_1}");
    assert!((scores.double_value(&[0, 0]) - (1.0 - of_class_1)).abs() < 1e-6);

    let mut broken = RidgeSums::none(1, 2);
    broken.add(&Tensor::from_slice(&[f64::NAN, 1.0]).view([2, 1]), &[0, 1]);
    assert!(broken.probe(0.5).unwrap_err().to_string().contains("not finite"));
}

#[test]
fn both_classifiers_report_progress_as_they_go_through_the_known_images() {
    const N_CHUNKS: u64 = 1280;
    let chunk = |chunk| ChunkFeatures {
        chunk,
        rows: Tensor::eye(2, tch::kind::FLOAT_CPU),
        device: tch::Device::Cpu,
        labels: ChunkLabels(vec![Some(0), Some(1)]),
    };
    let features = DeviceFeatures {
        width: 2,
        memory: (0..N_CHUNKS).map(chunk).collect(),
        held_out: vec![chunk(0)],
        // With so many, only the first chunk chooses the ridge.
        classes: [0, 1].repeat(2_100_000),
        n_held_out: 2,
    };
    let settings = KnnSettings {
        k: 3,
        temperature: 0.1,
    };

    for by in [
        FeatureClassifier::Knn(settings),
        FeatureClassifier::Probe { ridge: None },
    ] {
        let before = progress::count();
        let places = classify(by, &features, 2, Pass::alone().group).unwrap();
        assert_eq!(places, [0, 0], "{by:?}");
        assert!(progress::count() - before >= N_CHUNKS / 64, "{by:?}");
    }
}

#[test]
fn of_equal_scores_the_lower_class_counts() {
    let scores = Tensor::from_slice(&[0f32, 1.0, 1.0, 0.5, 0.0, 0.0, 0.0]).view([1, 7]);
    let places = places(&scores.repeat([7, 1]), &[0, 1, 2, 3, 4, 5, 6]);
    assert_eq!(places, [3, 0, 1, 2, 4, 5, 6]);
}

#[test]
fn regression_finds_the_shares_whatever_the_scale_of_a_feature() {
    let features = Tensor::from_slice(&[1000f32, 7.0, 1200.0, 7.0]).view([2, 2]);
    let shares = Tensor::from_slice(&[0.8f32, 0.2, 0.4, 0.6]).view([2, 2]);
    let found = Logistic::fit(features.copy(), &shares)
        .logits(&features)
        .softmax(1, Kind::Float);
    assert!(found.allclose(&shares, 0.0, 0.005, false), "{found}");
}

#[test]
fn a_light_evaluation_keeps_a_rare_class_and_gives_up_classes_to_know_several_images_of_each() {
    // The sizes of the classes, the limit, and the known images of each class that remains.
    for (sizes, limit, expected) in [(vec![30, 30, 1], 3, vec![1; 3]), (vec![5; 50], 100, vec![5; 20])] {
        let folder = tempfile::tempdir().unwrap();
        for (class, n_images) in sizes.into_iter().enumerate() {
            let class = folder.path().join(format!("class{class}"));
            std::fs::create_dir(&class).unwrap();
            for image in 0..n_images {
                std::fs::write(class.join(format!("{image}.jpg")), "never read").unwrap();
            }
        }

        let index = m2t_data::Index::read(folder.path()).unwrap();
        let protocol = Protocol {
            classifier: Classifier::Fitted(Vec::new()),
            limits: Some([limit; 2]),
            keeps_duplicates: false,
            n_folds: 0,
        };
        let known = ClassEvaluator::new(protocol, &index, &index).unwrap().memory;
        let labels = (0..known.n_chunks()).flat_map(|chunk| known.labels(chunk));
        assert_eq!(labels.counts().into_values().collect_vec(), expected);
    }
}
