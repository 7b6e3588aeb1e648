//! m2t's own kernels on the stand-in GPU, through the driver's launch, against the formulas in float64.
//!
//! Each test runs this program again on the stand-in, which gives blocks and threads a new order for every launch.
//! One more test pins the bits of the CPU's kernels.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::process::Command;

use itertools::iproduct;
use libtest_mimic::{Arguments, Trial};
use m2t_common::recipe::random::RandomStream;
use m2t_torch::cuda::{self, Context};
use m2t_torch::norm::comparison::{Case, Ending};
use m2t_torch::norm::kernels::{Element, NormKernels, Operation};
use tch::{Device, Kind, Tensor};

const STAND_IN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fake_gpu");
/// Names the test that this process is to run on the stand-in.
const ROLE: &str = "M2T_KERNELS_TEST";
const GPU: Device = Device::Cuda(0);

/// Whether a test runs under AddressSanitizer and UndefinedBehaviorSanitizer.
#[derive(Clone, Copy)]
enum Build {
    Plain,
    Sanitized,
}

const TESTS: [(&str, Build, fn()); 4] = [
    (
        "seeded_shapes_agree_with_float64_under_sanitizers",
        Build::Sanitized,
        seeded_shapes,
    ),
    ("no_bit_depends_on_the_order_of_threads", Build::Plain, any_order),
    ("hard_values_agree_with_float64", Build::Plain, hard_values),
    (
        "values_that_are_not_finite_reach_the_results",
        Build::Plain,
        not_finite,
    ),
];

/// Tests that are programs in `tests/kernels/`, with their compiler's flags.
const PROGRAMS: [(&str, &str, &str); 2] = [
    ("indices_beyond_32_bits_are_right", "huge", "-fsanitize=undefined"),
    ("results_keep_their_released_bits", "bits", "-ffp-contract=off"),
];

fn main() {
    if let Ok(name) = std::env::var(ROLE) {
        let context = Context::retain(&cuda::load().unwrap(), 0).unwrap();
        m2t_torch::set_threads(1);
        for element in Element::ALL {
            NormKernels::load(&context, element)
                .unwrap()
                .use_for(&Operation::ALL);
        }
        return TESTS.iter().find(|test| test.0 == name).unwrap().2();
    }
    let mut trials = Vec::from(TESTS.map(|(name, build, _)| {
        Trial::test(name, move || {
            succeed(on_stand_in(build).env(ROLE, name));
            Ok(())
        })
    }));
    trials.extend(PROGRAMS.map(|(name, program, flags)| {
        Trial::test(name, move || {
            let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/kernels/{program}.cpp"));
            succeed(&mut Command::new(compile(&source, program, flags)));
            Ok(())
        })
    }));
    trials.push(Trial::test("cpu_kernels_keep_their_released_bits", || {
        cpu_bits();
        Ok(())
    }));
    libtest_mimic::run(&Arguments::from_args(), trials).exit();
}

/// Links the libraries that build.rs made, so that its compiler and its flags are tested, too.
fn cpu_bits() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kernels/cpu_bits.cpp");
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("kernels-cpu_bits");

    let mut command = compiler();
    command.args(["-std=c++17", "-O1", "-L", env!("OUT_DIR")]);
    command
        .arg(source)
        .arg("-o")
        .arg(&program)
        .arg("-lm2t_kernels_plain");
    if cfg!(target_arch = "x86_64") {
        command.args(["-DM2T_X86", "-lm2t_kernels_avx2", "-lm2t_kernels_avx512"]);
    }
    succeed(&mut command);

    // `cargo xtask arm` names an emulator.
    succeed(
        Command::new("env")
            .args(std::env::var_os("M2T_EMULATOR"))
            .arg(program),
    );
}

fn on_stand_in(build: Build) -> Command {
    let mut command = Command::new(format!("{STAND_IN}/run.sh"));
    if let Build::Sanitized = build {
        let source = Path::new(STAND_IN).join("blocks.cpp");
        let blocks = compile(&source, "blocks.so", "-fsanitize=address,undefined -shared -fPIC");
        let runtime = compiler()
            .arg("-print-file-name=libasan.so")
            .output()
            .unwrap()
            .stdout;
        let runtime = String::from_utf8(runtime).unwrap();
        // The sanitizer's fixed addresses can collide with random ones. libtorch never frees its globals.
        command.args([
            "setarch",
            "-R",
            "env",
            "ASAN_OPTIONS=detect_leaks=0:alloc_dealloc_mismatch=0:quarantine_size_mb=16",
        ]);
        command.arg(format!(
            "LD_PRELOAD={} {} libfake_gpu.so",
            runtime.trim(),
            blocks.display()
        ));
    }
    command.arg(std::env::current_exe().unwrap());
    command
}

fn compiler() -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", "exec ${CXX:-c++} \"$@\"", "c++"]);
    command
}

fn compile(source: &Path, name: &str, flags: &str) -> PathBuf {
    let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("kernels-{name}"));
    let mut command = compiler();
    command
        .args(["-std=c++17", "-O1", "-fno-sanitize-recover=all"])
        .args(flags.split(' '));
    succeed(command.arg(source).arg("-o").arg(&program));
    program
}

fn succeed(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?} failed");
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

fn seeded_shapes() {
    let all: Vec<_> = iproduct!(Element::ALL, Operation::ALL, Ending::ALL).collect();
    for (seed, &(element, mut operation, ending)) in (0..1000).zip(all.iter().cycle()) {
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
