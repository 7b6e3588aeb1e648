//! Overflow, accuracy and the order of terms. Runs on the stand-in GPU check the kernels.

use m2t_common::recipe::random::RandomStream;
use proptest::prelude::*;

use super::*;

const WIDTHS: [Width; 2] = [Width::Bits16, Width::Bits32];

fn blocks(lengths: &[i64], width: Width, n_terms: u32) -> Blocks {
    let format = Format {
        width,
        n_terms,
        divisor: n_terms,
    };
    Blocks::new(lengths, format, Device::Cpu)
}

/// Averages as a group does, each of whose devices has so many parts.
fn mean_over_devices(blocks: &Blocks, parts: &[Tensor], n_each: usize) -> Tensor {
    let maxima = parts.chunks(n_each).map(|own| blocks.largest(own).unwrap());
    let largest = maxima.reduce(|one, other| one.maximum(&other)).unwrap();
    let totals = parts
        .chunks(n_each)
        .map(|own| blocks.quantise(own, &largest).unwrap());
    let total = totals.rev().reduce(|one, other| one + other).unwrap();

    let mut mean = parts[0].empty_like();
    blocks.dequantise(&total, &largest, &mut mean).unwrap();
    mean
}

/// A tensor of 2,064 values near 1,000, and one of 16 near 0.001.
fn gradients(n_terms: u64) -> Vec<Tensor> {
    let mut random = RandomStream::new("blocks", &[n_terms]);
    let mut value = |i| random.normal() as f32 * if i < 2064 { 1e3 } else { 1e-3 };
    let parts = (0..n_terms).map(|_| Tensor::from_slice(&Vec::from_iter((0..2080).map(&mut value))));
    parts.collect()
}

#[test]
fn the_loops_give_the_bits_of_libtorchs_operations() {
    for width in WIDTHS {
        let of_loops = fused::sample(width, Device::Cpu, |blocks, pass, of| blocks.run(&[pass], of));
        assert!(of_loops.unwrap() == fused::sample(width, Device::Cpu, unfused::run).unwrap());
    }
}

#[test]
fn every_placement_gives_the_same_bits() {
    let parts = gradients(7);
    for width in WIDTHS {
        let blocks = blocks(&[2064, 16], width, 7);
        let mut alone = parts[0].empty_like();
        blocks.mean(&parts, &mut alone).unwrap();

        for n_each in 1..=7 {
            assert!(mean_over_devices(&blocks, &parts, n_each).equal(&alone));
        }
    }
}

#[test]
fn each_tensor_is_as_accurate_as_a_sum_in_float32_or_bfloat16() {
    let parts = gradients(32);
    let exact = Tensor::stack(&parts, 0).mean_dim(0, false, Kind::Double);

    for (width, kind) in [(Width::Bits16, Kind::BFloat16), (Width::Bits32, Kind::Float)] {
        let ours = mean_over_devices(&blocks(&[2064, 16], width, 32), &parts, 1);
        let terms = parts.iter().map(|part| part.to_kind(kind) / 32.0);
        let theirs = terms.reduce(|one, other| one + other).unwrap();

        for (start, length) in [(0, 2064), (2064, 16)] {
            let error = |mean: &Tensor| (mean - &exact).narrow(0, start, length).norm().double_value(&[]);
            assert!(error(&ours) < error(&theirs), "{width:?} from {start}");
        }
    }
}

#[test]
fn a_value_that_is_not_finite_makes_its_block_so() {
    for width in WIDTHS {
        for bad in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            let parts = gradients(3);
            let _ = parts[1].get(1500).fill_(bad);

            let mean = mean_over_devices(&blocks(&[2064, 16], width, 3), &parts, 2);
            let is_nan = Vec::<bool>::try_from(mean.isnan()).unwrap();
            assert!((0..2080).all(|i| is_nan[i] == (1024..2048).contains(&i)), "{bad}");
        }
    }
}

#[test]
fn a_vector_of_another_length_or_kind_is_an_error_and_not_a_crash() {
    for (length, kind) in [(16, Kind::Float), (32, Kind::Double)] {
        let part = Tensor::zeros([length], (kind, Device::Cpu));
        let error = blocks(&[32], Width::Bits16, 1).largest(&[part]).unwrap_err();
        assert!(
            error.to_string().contains("32 contiguous values of Float"),
            "{error}"
        );
    }
}

proptest! {
    /// All terms have the block's largest value, in each combination of signs in a word. An elastic run has fewer than three
    /// slices per rank, and 32 bits accept 65,536 ranks.
    #[test]
    fn no_sum_overflows(
        size in prop_oneof![proptest::num::f32::NORMAL, proptest::num::f32::SUBNORMAL, Just(f32::MAX)],
        (width, n_terms) in prop_oneof![
            (Just(Width::Bits16), prop_oneof![1..=384u32, Just(1), Just(7), Just(384)]),
            (Just(Width::Bits32), prop_oneof![1..=196_608u32, Just(1), Just(196_608)]),
        ],
    ) {
        let signs = [1.0, 1.0, 1.0, -1.0, -1.0, 1.0, -1.0, -1.0].repeat(2);
        let part = [Tensor::from_slice(&Vec::from_iter(signs.iter().map(|sign| sign * size)))];
        let blocks = blocks(&[16], width, n_terms);
        let largest = blocks.largest(&part).unwrap();
        let total = blocks.quantise(&part, &largest).unwrap().to_kind(Kind::Int64) * i64::from(n_terms);
        prop_assert!(total.abs().max().int64_value(&[]) <= i32::MAX.into());

        let mut mean = part[0].empty_like();
        blocks.dequantise(&total.to_kind(Kind::Int), &largest, &mut mean).unwrap();
        prop_assert!(mean.equal(&part[0]));
    }
}
