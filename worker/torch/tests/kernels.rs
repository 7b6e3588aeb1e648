//! m2t's own kernels on the stand-in GPU, through the driver's launch, against the formulas in float64.
//!
//! Such a test runs again on the stand-in, which gives blocks and threads a new order for every launch. The others
//! compile and run the programs in `kernels/`, which call the kernels for GPUs and CPUs directly.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use itertools::iproduct;
use m2t_common::recipe::random::RandomStream;
use m2t_torch::cuda::{self, Context};
use m2t_torch::norm::comparison::{Case, Ending};
use m2t_torch::norm::kernels::{Element, NormKernels, Operation};
use tch::{Device, Kind, Tensor};

const STAND_IN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fake_gpu/run.sh");
const GPU: Device = Device::Cuda(0);

#[test]
fn seeded_shapes_agree_with_float64() {
    // Twice each combination of element, operation and ending.
    on_stand_in(|| seeded_shapes(96));
}

#[test]
fn no_bit_depends_on_the_order_of_threads() {
    on_stand_in(any_order);
}

#[test]
fn hard_values_agree_with_float64() {
    on_stand_in(hard_values);
}

#[test]
fn values_that_are_not_finite_reach_the_results() {
    on_stand_in(not_finite);
}

#[test]
fn indices_beyond_32_bits_are_right() {
    succeed(&mut Command::new(compile(
        "huge",
        "tests/kernels/huge.cpp -fsanitize=undefined",
    )));
}

#[test]
fn results_keep_their_released_bits() {
    succeed(&mut Command::new(compile(
        "bits",
        "tests/kernels/bits.cpp -ffp-contract=off",
    )));
}

/// Links the libraries that build.rs made, so that its compiler and its flags are tested, too.
#[test]
fn cpu_kernels_keep_their_released_bits() {
    let mut arguments = "tests/kernels/cpu_bits.cpp -lm2t_kernels_plain".to_owned();
    if cfg!(target_arch = "x86_64") {
        arguments += " -DM2T_X86 -lm2t_kernels_avx2 -lm2t_kernels_avx512";
    }

    // `cargo xtask arm` names an emulator.
    let emulator = std::env::var_os("M2T_EMULATOR");
    succeed(
        Command::new("env")
            .args(emulator)
            .arg(compile("cpu_bits", &arguments)),
    );
}

mod soak {
    use super::*;

    #[test]
    fn a_thousand_shapes_of_norms_agree_with_float64_under_sanitizers() {
        if crate::is_running_again() {
            return on_stand_in(|| seeded_shapes(1000));
        }
        let blocks = compile(
            "blocks.so",
            "../../tests/fake_gpu/blocks.cpp -fsanitize=address,undefined -shared -fPIC",
        );
        let runtime = compiler().arg("-print-file-name=libasan.so").output().unwrap();
        let runtime = String::from_utf8(runtime.stdout).unwrap();

        // The sanitizer's fixed addresses can collide with random ones. libtorch never frees its globals.
        let mut command = Command::new(STAND_IN);
        command.args(["setarch", "-R", "env"]);
        command.arg("ASAN_OPTIONS=detect_leaks=0:alloc_dealloc_mismatch=0:quarantine_size_mb=16");
        command.arg(format!(
            "LD_PRELOAD={} {} libfake_gpu.so",
            runtime.trim(),
            blocks.display()
        ));
        passes_again(&mut command);
    }

    /// With the vectors of this processor.
    #[test]
    fn a_thousand_convolutions_stay_within_their_memory_and_near_float64() {
        let arguments = "cpp/convolutions.cpp tests/kernels/shapes.cpp -march=native -fsanitize=address -Icpp \
                         -DM2T_CONVOLUTIONS=convolutions_plain";
        // The check for leaks needs ptrace, which containers may forbid.
        let said = succeed(Command::new(compile("shapes", arguments)).env("ASAN_OPTIONS", "detect_leaks=0"));
        let error: f64 = said.parse().unwrap();
        assert!(error > 0.0 && error < 1e-5, "{error}");
    }
}

/// Runs the calling test again on the stand-in, where this call loads the kernels and runs `body`.
fn on_stand_in(body: fn()) {
    if !crate::is_running_again() {
        return passes_again(&mut Command::new(STAND_IN));
    }

    let context = Context::retain(&cuda::load().unwrap(), 0).unwrap();
    m2t_torch::set_threads(1);
    for element in Element::ALL {
        let kernels = NormKernels::load(&context, element).unwrap();
        kernels.use_for(&Operation::ALL);
    }
    body();
}

fn passes_again(launcher: &mut Command) {
    let said = succeed(launcher.args(crate::this_test_again()));
    assert!(said.contains(" 1 passed"), "{said}");
}

fn compiler() -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", "exec ${CXX:-c++} \"$@\"", "c++"]);
    command
}

/// Paths in `arguments` start in the folder of this crate.
fn compile(name: &str, arguments: &str) -> PathBuf {
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("kernels-{name}"));
    let mut command = compiler();
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    command.args([
        "-std=c++17",
        "-O1",
        "-fno-sanitize-recover=all",
        "-L",
        env!("OUT_DIR"),
    ]);
    succeed(command.args(arguments.split(' ')).arg("-o").arg(&program));
    program
}

/// Returns the standard output.
fn succeed(command: &mut Command) -> String {
    let output = command.stderr(Stdio::inherit()).output().unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{command:?} failed: {said}");
    said
}

/// Draws odd and narrow widths and those of networks, and from one row to enough for several slabs.
fn shape(random: &mut RandomStream) -> Vec<i64> {
    let mut upto = |most: u64| 1 + random.below(most).cast_signed();
    let n_channels = match upto(4) {
        1 => upto(7),
        2 => upto(150),
        3 => 4 * upto(6),
        _ => 8 * upto(20),
    };
    match upto(8) {
        1 => vec![1, n_channels],
        2 | 3 => vec![upto(70), n_channels],
        4 => vec![
            upto(3),
            n_channels,
            upto(9),
            upto(4000 / n_channels.cast_unsigned()),
        ],
        _ => vec![upto(4), n_channels, upto(7), upto(7)],
    }
}

fn assert_agrees(case: &Case, operation: Operation) {
    let deviation = case.deviation(operation, Kind::Double).unwrap();
    assert!(
        deviation.is_rounding(),
        "{operation:?} of {:?} {:?}: {deviation:?}",
        case.x.kind(),
        case.x.size()
    );
}

fn seeded_shapes(n_shapes: u32) {
    let all: Vec<_> = iproduct!(Element::ALL, Operation::ALL, Ending::ALL).collect();
    for (seed, &(element, mut operation, ending)) in (0..n_shapes).zip(all.iter().cycle()) {
        let shape = shape(&mut RandomStream::new("shapes of norms", &[seed.into()]));
        // One value has no unbiased variance.
        if operation == Operation::BatchNorm && shape.iter().product::<i64>() == shape[1] {
            operation = Operation::BlendedNorm;
        }
        let case = Case::new(&shape, ending, (element.kind(), GPU), seed);
        assert_agrees(&if seed % 5 < 2 { case.forked() } else { case }, operation);
    }
}

fn any_order() {
    for (element, operation, shape) in
        iproduct!(Element::ALL, Operation::ALL, [[3, 72, 19, 17], [5, 3, 41, 23]])
    {
        let case = Case::new(&shape, Ending::AddRelu, (element.kind(), GPU), 1);
        let [one, other] = [(); 2].map(|()| {
            let results = case.copy().run(operation).unwrap();
            Vec::from_iter(results.iter().map(|(_, tensor)| m2t_torch::bytes_of(tensor)))
        });
        assert!(one == other, "{operation:?} of {element:?} {shape:?}");
    }
}

fn hard_values() {
    for (element, operation) in iproduct!(Element::ALL, Operation::ALL) {
        let options = (element.kind(), GPU);
        let case = |shape: &[i64]| Case::new(shape, Ending::Relu, options, 2);
        // A sum of squares around the first row would lose the variance.
        let outlier = case(&[20_000, 8]);
        let _ = outlier.x.get(0).fill_(300.0);
        let constant = case(&[50, 16]);
        let _ = constant.x.select(1, 3).fill_(1.25);
        let mut channels_first = case(&[2, 8, 5, 3]);
        channels_first.x = channels_first.x.contiguous();
        let most_slabs = case(&[270_000, 1]);
        for case in [outlier, constant, channels_first, most_slabs] {
            assert_agrees(&case, operation);
        }
    }
    unaligned();
    far_from_zero();
}

/// A view that begins amid 16 bytes must take the narrow kernels.
fn unaligned() {
    let case = Case::new(&[9, 8], Ending::Nothing, (Kind::Float, GPU), 3);
    let expected = case.copy().run(Operation::Normalise).unwrap();
    let mut shifted = case.copy();
    shifted.x = Tensor::empty([73], (Kind::Float, GPU))
        .narrow(0, 1, 72)
        .view([9, 8]);
    shifted.x.copy_(&case.x);
    let found = shifted.run(Operation::Normalise).unwrap();
    assert_eq!(
        m2t_torch::bytes_of(&found[0].1),
        m2t_torch::bytes_of(&expected[0].1)
    );
}

/// Plain sums of squares in float32 would give no digit of this variance.
fn far_from_zero() {
    let mut case = Case::new(&[5000, 4], Ending::Nothing, (Kind::Float, GPU), 4);
    case.x += 10_000.0;
    let exact = case
        .x
        .to_device(Device::Cpu)
        .to_kind(Kind::Double)
        .var_dim(0, false, false);
    let results = case.run(Operation::BlendedNorm).unwrap();
    let variance = results[2].1.to_device(Device::Cpu).to_kind(Kind::Double);
    assert!(variance.allclose(&exact, 1e-5, 0.0, false), "{variance} {exact}");
}

/// A run finds a step that went wrong only by such values, so no ReLU or comparison may swallow them.
fn not_finite() {
    for (element, operation, value) in iproduct!(Element::ALL, Operation::ALL, [f64::NAN, f64::INFINITY]) {
        let is_by_batch = matches!(operation, Operation::BlendedNorm | Operation::BatchNorm);
        if value.is_infinite() && !is_by_batch {
            continue;
        }
        let case = Case::new(&[40, 8], Ending::AddRelu, (element.kind(), GPU), 5);
        let _ = case.x.get(7).get(2).fill_(value);
        let results = case.run(operation).unwrap();
        let is_finite =
            |i: usize| bool::try_from(results[i].1.to_device(Device::Cpu).isfinite().all()).unwrap();
        assert!(!is_finite(0), "{operation:?} of {element:?} with {value}");
        assert_eq!(
            is_finite(2),
            !is_by_batch,
            "{operation:?} of {element:?} with {value}"
        );
    }
}
