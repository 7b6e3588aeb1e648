//! Compares outputs and gradients with libtorch's in float64.

use tch::{Device, IndexOp, Kind};

use super::*;

const METHODS: [Method; 3] = [Method::Winograd, Method::Direct, Method::Depthwise];

#[derive(Debug)]
struct Case {
    method: Method,
    x: Tensor,
    weight: Tensor,
    stride: i64,
}

impl Case {
    /// Every fortieth case is wide, and as many have many pixels.
    fn of(seed: i64, method: Method) -> Self {
        tch::manual_seed(seed);
        let draw = |least: i64, most: i64| {
            Tensor::randint_low(least, most + 1, [1], tch::kind::INT64_CPU).int64_value(&[0])
        };
        let (sides, channels) = match seed % 40 {
            0 => ([1, 6], [256, 300]),
            1 => ([30, 50], [1, 20]),
            _ => ([1, 13], [1, 75]),
        };
        let [height, width, from, to] =
            [sides, sides, channels, channels].map(|[least, most]| draw(least, most));
        let (size, stride) = match method {
            Method::Winograd => ([to, from, 3], 1),
            Method::Direct => (
                [to, from, 2 * draw(0, if from < 20 { 3 } else { 1 }) + 1],
                draw(1, 3),
            ),
            Method::Depthwise if from % 4 == 1 => ([from, 1, 7], 1),
            Method::Depthwise => ([from, 1, 2 * draw(1, 2) + 1], draw(1, 2)),
        };
        let random = |size| Tensor::randn(size, (Kind::Float, Device::Cpu));
        Self {
            method,
            // As after a ReLU.
            x: random([draw(1, 4), from, height, width]).abs(),
            weight: random([size[0], size[1], size[2], size[2]]),
            stride,
        }
    }

    /// Returns the output and both gradients.
    fn results(&self, kind: Kind, convolve: impl Fn(&Tensor, &Tensor) -> Tensor) -> Vec<Tensor> {
        let [x, weight] =
            [&self.x, &self.weight].map(|leaf| leaf.to_kind(kind).detach().set_requires_grad(true));
        let y = convolve(&x, &weight);
        tch::manual_seed(0);
        let pull = Tensor::randn(y.size(), (Kind::Float, Device::Cpu));
        let mut all = Tensor::run_backward(&[(&y * pull).sum(kind)], &[x, weight], false, false);
        all.push(y.detach());
        all
    }

    fn own(&self, kind: Kind) -> Vec<Tensor> {
        self.results(kind, |x, weight| {
            convolve(x, weight, self.stride, self.method).unwrap()
        })
    }

    fn libtorchs(&self) -> Vec<Tensor> {
        let (padding, groups) = (
            self.weight.size()[2] / 2,
            self.x.size()[1] / self.weight.size()[1],
        );
        self.results(Kind::Double, |x, weight| {
            x.conv2d(
                weight,
                None::<Tensor>,
                [self.stride; 2],
                [padding; 2],
                [1, 1],
                groups,
            )
        })
    }
}

#[test]
fn each_method_has_the_results_of_float64() {
    crate::set_threads(1);
    for (method, n_cases) in METHODS.into_iter().zip([80, 40, 40]) {
        for case in (0..n_cases).map(|seed| Case::of(seed, method)) {
            let expected = case.libtorchs();
            for (kind, bound) in [(Kind::Float, 1e-5), (Kind::Double, 1e-13)] {
                for (found, expected) in case.own(kind).iter().zip(&expected) {
                    assert_eq!(found.size(), expected.size(), "{case:?}");
                    let error = ((found - expected).norm() / expected.norm()).double_value(&[]);
                    assert!(error < bound, "{case:?} in {kind:?}: {error:e}");
                }
            }
        }
    }
}

#[test]
fn no_bit_depends_on_the_threads_or_on_the_other_images() {
    for (method, seed) in METHODS
        .into_iter()
        .flat_map(|method| [0, 1, 2].map(|seed| (method, seed)))
    {
        let mut case = Case::of(seed, method);
        case.x = Tensor::cat(&Vec::from_iter((1..9).map(|factor| &case.x * factor)), 0);
        crate::set_threads(3);
        let together = case.own(Kind::Float);
        crate::set_threads(1);
        assert_eq!(together, case.own(Kind::Float), "{case:?}");
        let alone = convolve(&case.x.i(5..6), &case.weight, case.stride, method).unwrap();
        assert_eq!(alone, together[2].i(5..6), "{case:?}");
    }
}

#[test]
fn a_value_that_is_not_finite_reaches_the_output_and_the_weights_gradient() {
    for (method, value) in METHODS
        .into_iter()
        .flat_map(|method| [f64::NAN, f64::INFINITY].map(|value| (method, value)))
    {
        for seed in 2..10 {
            let case = Case::of(seed, method);
            let _ = case.x.i((0, -1, 0, 0)).fill_(value);
            for result in &case.own(Kind::Float)[1..] {
                assert!(!result.sum(None).double_value(&[]).is_finite(), "{case:?}");
            }
        }
    }
}

#[test]
fn tensors_that_do_not_suit_the_method_are_refused() {
    let ones = |size: &[i64]| Tensor::ones(size, (Kind::Float, Device::Cpu));
    let x = ones(&[2, 4, 6, 6]);
    for (weight, stride, method) in [
        (ones(&[4, 5, 3, 3]), 1, Method::Direct),
        (ones(&[4, 4, 2, 2]), 1, Method::Direct),
        (ones(&[4, 4, 3, 1]), 1, Method::Direct),
        (ones(&[4, 4, 3, 3]), 0, Method::Direct),
        (ones(&[0, 4, 3, 3]), 1, Method::Direct),
        (ones(&[4, 4, 3]), 1, Method::Direct),
        (ones(&[4, 4, 3, 3]).to_kind(Kind::Double), 1, Method::Direct),
        (ones(&[4, 4, 3, 3]), 2, Method::Winograd),
        (ones(&[4, 4, 1, 1]), 1, Method::Winograd),
        (ones(&[8, 1, 3, 3]), 1, Method::Depthwise),
        (ones(&[4, 1, 7, 7]), 2, Method::Depthwise),
        (ones(&[4, 1, 3, 3]), 3, Method::Depthwise),
    ] {
        assert!(
            convolve(&x, &weight, stride, method).is_err(),
            "{weight:?} {stride} {method:?}"
        );
    }
}
