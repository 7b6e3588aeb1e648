#![allow(unused_parens)]
//! Finds the duplicates among n images in O(n log n), however similar they all are.
//!
//! The codes of all signatures are sorted several times, each time by other bits, and only neighbours in an order are compared.
//! The closest few of each image are its candidates, which the caller confirms on their sketches.

use std::collections::HashSet;

use super::groups::Groups;
use crate::pictures::simd::{SimdLevel, kernel};
use crate::pictures::sketch::{Code, MAX_DISTANCE, Signature, Sketch};

static N_ORDERS: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| std::env::var("N_ORDERS").map_or(15, |v| v.parse().unwrap()));
/// Each code is compared with so many that follow it in an order, or with more if that makes fewer than `MIN_COMPARISONS`.
static MIN_WINDOW: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| std::env::var("MIN_WINDOW").map_or(12, |v| v.parse().unwrap()));
const MIN_COMPARISONS: usize = 1 << 19;
const N_CANDIDATES: usize = 3;
/// An image with many duplicates has no candidates outside its group, so the search is repeated between the groups.
const MAX_ROUNDS: usize = 4;
/// The most pairs that are confirmed at a time.
const BATCH: usize = 512;

/// Two images that show the same picture.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pair {
    pub images: [usize; 2],
    /// See [`Sketch::similarity`]; `None` if only their names connect them.
    pub similarity: Option<f32>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Duplicates {
    pub groups: Groups,
    /// Just enough to connect each group: one less than it has images.
    pub pairs: Vec<Pair>,
}

/// The closest images so far, with their distances, in ascending order.
#[derive(Clone, Debug, Default)]
struct Closest(Vec<(u32, usize)>);

impl Duplicates {
    pub fn none(n_images: usize) -> Self {
        Self {
            groups: Groups::new(n_images),
            pairs: Vec::new(),
        }
    }

    /// An image that cannot be decoded has no signature. `confirm` returns [`Sketch::similarity`] for each of some pairs.
    /// `progress` is called at intervals.
    pub fn search<E>(
        signatures: &[Option<Signature>],
        mut confirm: impl FnMut(&[[usize; 2]]) -> Result<Vec<Option<f32>>, E>,
        progress: impl Fn(),
    ) -> Result<Self, E> {
        let mut found = Self::none(signatures.len());
        let mut tried = HashSet::new();
        let mut images = Vec::from_iter(0..signatures.len());

        for _ in 0..MAX_ROUNDS {
            let closest = closest(signatures, &images, &found.groups.firsts(), &progress);
            let n_before = found.pairs.len();
            for batch in candidates(&closest).chunks(BATCH) {
                let mut batch = batch.to_vec();
                batch.retain(|pair| {
                    !tried.contains(pair) && found.groups.first(pair[0]) != found.groups.first(pair[1])
                });
                if batch.is_empty() {
                    continue;
                }

                for (&images, similarity) in batch.iter().zip(confirm(&batch)?) {
                    if similarity.is_some() {
                        found.add(Pair { images, similarity });
                    }
                }
                tried.extend(batch);
                progress();
            }

            if found.pairs.len() == n_before {
                break;
            }
            images.retain(|image| closest[*image].0.len() == N_CANDIDATES);
        }
        Ok(found)
    }

    pub(super) fn add(&mut self, pair: Pair) {
        if self.groups.join(pair.images) {
            self.pairs.push(pair);
        }
    }
}

/// Returns the places of the duplicates of one image among a few `others`.
pub fn duplicates_of(sketch: &Sketch, others: &[Sketch]) -> Vec<usize> {
    let signature = sketch.signature();
    let mut candidates = Vec::new();
    for (place, other) in others.iter().enumerate() {
        let distance = signature
            .distances(&other.signature())
            .into_iter()
            .fold(u32::MAX, u32::min);
        if distance <= (*MAX_DISTANCE) {
            candidates.push((distance, place));
        }
    }
    candidates.sort_unstable();

    let mut found = Vec::new();
    for (n_tried, (_, place)) in candidates.into_iter().enumerate() {
        if n_tried == found.len() + N_CANDIDATES {
            break;
        }
        if sketch.similarity(&others[place]).is_some() {
            found.push(place);
        }
    }
    found
}

/// Returns the closest of the `images` in other `groups`, for each image.
fn closest(
    signatures: &[Option<Signature>],
    images: &[usize],
    groups: &[usize],
    progress: impl Fn(),
) -> Vec<Closest> {
    let mut codes = Vec::new();
    for &image in images {
        codes.extend(
            signatures[image]
                .iter()
                .flat_map(|signature| signature.0)
                .map(|code| (code, image)),
        );
    }
    let window = (*MIN_WINDOW).max(MIN_COMPARISONS / codes.len().max(1));
    let n_orders = if window >= codes.len() { 1 } else { (*N_ORDERS) };

    let mut closest = vec![Closest::default(); signatures.len()];
    let mut keys = Vec::new();
    let mut sorted = Vec::new();
    for order in 0..n_orders {
        // The lower half of a key is the place of its code.
        keys.extend(
            (0..)
                .zip(&codes)
                .map(|(place, (code, _))| (u64::from(code.key(order)) << 32) | place),
        );
        keys.sort_unstable();
        sorted.clear();
        sorted.extend(keys.drain(..).map(|key: u64| codes[key as u32 as usize]));

        compare_neighbours(SimdLevel::best(), &sorted, window, groups, &mut closest);
        progress();
    }
    closest
}

kernel! {
    fn compare_neighbours(sorted: &[(Code, usize)], window: usize, groups: &[usize], closest: &mut [Closest]) {
        for (place, &(code, image)) in sorted.iter().enumerate() {
            for &(other_code, other) in sorted[place + 1..].iter().take(window) {
                let distance = code.distance(other_code);
                if distance <= (*MAX_DISTANCE) && groups[image] != groups[other] {
                    closest[image].offer(distance, other);
                    closest[other].offer(distance, image);
                }
            }
        }
    }
}

/// Returns the pairs, the closest first.
fn candidates(closest: &[Closest]) -> Vec<[usize; 2]> {
    let mut pairs = Vec::new();
    for (image, closest) in closest.iter().enumerate() {
        for &(distance, other) in &closest.0 {
            pairs.push((distance, [image.min(other), image.max(other)]));
        }
    }

    pairs.sort_unstable();
    pairs.dedup();
    pairs.into_iter().map(|(_, pair)| pair).collect()
}

impl Closest {
    fn offer(&mut self, distance: u32, image: usize) {
        let place = self.0.partition_point(|known| *known <= (distance, image));
        if place == N_CANDIDATES || self.0[..place].iter().any(|known| known.1 == image) {
            return;
        }

        self.0.retain(|known| known.1 != image);
        self.0.insert(place, (distance, image));
        self.0.truncate(N_CANDIDATES);
    }
}
