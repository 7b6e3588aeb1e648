//! The search for neighbours and the probe, on features that are made up.

use m2t_common::quality::evaluation::Classifier;
use m2t_torch::collective::SingleDevice;
use tch::Tensor;

use crate::embedding::{CHUNK, ChunkLabels, ImageSet};
use crate::evaluation::classifiers::classify;
use crate::evaluation::fixtures::{new_evaluator, pictures, recipe};
use crate::evaluation::neighbours::{ChunkFeatures, DeviceFeatures, NeighbourSearch};
use crate::hardware::Hardware;
use crate::model::unit;

/// Returns features that reveal the class of an image, with some noise.
fn telling(images: &ImageSet, chunk: u64) -> ChunkFeatures {
    let row = |(i, label): (usize, &u32)| {
        let mut row = [0.1 * (i % 7) as f32; 4];
        row[*label as usize] += 1.0;
        row
    };
    let labels = images.labels(chunk);
    let rows: Vec<f32> = labels.iter().enumerate().flat_map(row).collect();
    ChunkFeatures {
        chunk,
        device: tch::Device::Cpu,
        rows: unit(&Tensor::from_slice(&rows).view([-1, 4])),
        labels: ChunkLabels(labels.into_iter().map(Some).collect()),
    }
}

#[test]
fn the_search_finds_the_nearest_images_that_decode_and_the_first_of_equally_near_ones() {
    // A GPU needs two blocks of each.
    let n_images = 4300u64;
    let n_queries = 17 * CHUNK;
    // A positive query has this cosine to an image, and images of both blocks share one.
    let cosine = |image: u64| (image % 1050) as f32 / 2048.0;
    let is_damaged = |image: u64| image == 2099;
    let sign = |query: u64| if query.is_multiple_of(3) { -1f32 } else { 1.0 };
    let chunk = |chunk: u64| {
        let images = chunk * CHUNK..n_images.min((chunk + 1) * CHUNK);
        ChunkFeatures {
            chunk,
            rows: Tensor::from_slice(&images.clone().map(cosine).collect::<Vec<_>>()).view([-1, 1]),
            device: Hardware::of_tests().device(),
            labels: ChunkLabels(images.map(|image| (!is_damaged(image)).then_some(0)).collect()),
        }
    };
    let queries = |chunk: u64| ChunkFeatures {
        chunk,
        device: tch::Device::Cpu,
        rows: Tensor::from_slice(&Vec::from_iter((chunk * CHUNK..(chunk + 1) * CHUNK).map(sign)))
            .view([-1, 1]),
        labels: ChunkLabels(vec![Some(0); CHUNK as usize]),
    };
    let features = DeviceFeatures {
        width: 1,
        memory: (0..n_images.div_ceil(CHUNK)).map(chunk).collect(),
        held_out: (0..n_queries / CHUNK).map(queries).collect(),
        classes: vec![0; n_images as usize],
        n_held_out: n_queries,
    };
    let expected = (0..n_queries).map(|query| match sign(query) {
        1.0 => [1049, 3149, 4199, 1048, 2098, 3148, 4198],
        _ => [0, 1050, 2100, 3150, 4200, 1, 1051],
    });
    let mut found = Vec::new();
    NeighbourSearch::new(&features, 7, &SingleDevice::default())
        .for_each(|nearest, _| found.push(nearest.iter().map(|near| near.image).collect::<Vec<_>>()))
        .unwrap();
    assert_eq!(found, Vec::from_iter(expected));
}

#[test]
fn features_that_say_the_class_are_understood() {
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    let evaluator = new_evaluator(dir.path(), &recipe(""));
    let group = SingleDevice::default();
    let chunks = [&evaluator.memory, &evaluator.held_out]
        .map(|set| Vec::from_iter((0..set.n_chunks()).map(|chunk| telling(set, chunk))));
    let classes = evaluator
        .memory
        .index()
        .entries()
        .map(|entry| entry.class)
        .collect();
    let features = DeviceFeatures::new(chunks, classes, 81, &group).unwrap();
    let Classifier::Fitted(classifiers) = evaluator.protocol.classifier else {
        panic!("a pretraining has no head");
    };
    for by in classifiers {
        assert_eq!(classify(by, &features, 3, &group).unwrap(), [0; 81], "{by:?}");
    }
}
