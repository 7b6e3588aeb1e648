//! Compares the trainer with float64 results of the published algorithm, for several placements of the ranks.
//!
//! The cases are in `tests/fixtures/parity`, and in the folders of `M2T_PARITY_FIXTURES` (separated by
//! colons). Each case runs on one device, on one device per rank in processes connected by Gloo, and, from
//! three ranks on, in an uneven placement. Errors must stay below 1e-6, and with the exact sum all placements
//! must give the same digest. The worst error is printed. `M2T_TEST_GPU=0` runs all cases on one GPU.
//! The placements and sums of large cases take turns, as `tests/testbed/variants.rs` describes.
//! `parity/case.rs` has the format of the fixtures.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test fails by panicking, and prints its errors"
)]

#[path = "parity/case.rs"]
mod case;
#[path = "parity/device.rs"]
mod device;
#[expect(dead_code, unreachable_pub, reason = "the module is shared with other tests")]
#[path = "../../../tests/testbed/variants.rs"]
mod variants;

use std::path::{Path, PathBuf};

use case::Case;
use device::{Outcome, Ways};
use libtest_mimic::{Arguments, Failed, Trial};
use m2t_common::recipe::{CpuKernels, Dtype, Reduction};
use variants::Variants;

/// They have both kinds of block, and the published width as well as a small one.
const WITH_OWN_KERNELS: [&str; 5] = [
    "infonce_muon_2ranks_global",
    "resnet18_sgd_1rank",
    "resnet50_lars_2ranks_global",
    "warm_sgd_3ranks_global",
    "byol_lars_2ranks_local",
];
/// The cases in `tests/fixtures/whole_batch`.
const ON_THE_WHOLE_BATCH: [&str; 9] = [
    "simclr",
    "moco_v3",
    "dino",
    "swav",
    "barlow_twins",
    "vicreg",
    "lejepa",
    "infonce",
    "infonce_student",
];
const TOLERANCE: f64 = 1e-6;
const TOLERANCE_OF_FLOAT32: f64 = 1e-3;
const TOLERANCE_OF_BFLOAT16: f64 = 3e-2;
/// As a multiple of the difference between two of PyTorch's runs, which is itself one draw of the rounding.
const TOLERANCE_OF_FLOAT16: f64 = 4.0;

fn main() {
    // Must come before the first use of libtorch.
    m2t_encoder::hardware::Hardware::of_tests();
    if let Some(job) = device::job_from_parent() {
        device::be_one_of_several(&job);
        return;
    }
    let mut arguments = Arguments::from_args();
    // The devices of one case use every core, so cases do not run in parallel.
    arguments.test_threads = Some(1);
    libtest_mimic::run(&arguments, trials()).exit();
}

fn trials() -> Vec<Trial> {
    let mut trials = Vec::new();
    for path in cases() {
        let name = path
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        // The small cases have every kind of placement and sum, one of them at the published width.
        let has_float_sum = !Case::read(&path).is_large();
        if WITH_OWN_KERNELS.contains(&name.as_str()) {
            let path = path.clone();
            trials.push(Trial::test(format!("{name}::own_kernels"), move || {
                own_kernels(&path)
            }));
        }
        if name.contains("muon") {
            let path = path.clone();
            trials.push(Trial::test(format!("{name}::mixed_devices"), move || {
                mixed_devices(&path)
            }));
        }
        let (exact, float, single, mixed) = (path.clone(), path.clone(), path.clone(), path);
        trials.push(Trial::test(format!("{name}::float64"), move || float64(&exact)));
        if has_float_sum {
            trials.push(Trial::test(format!("{name}::float_sum"), move || {
                float_sum(&float)
            }));
        }
        trials.push(Trial::test(format!("{name}::float32_first_step"), move || {
            float32(&single)
        }));
        trials.push(Trial::test(format!("{name}::bfloat16_first_step"), move || {
            bfloat16(&mixed)
        }));
    }

    for name in ["autocast_sgd", "autocast_infonce_adamw"] {
        trials.push(Trial::test(format!("{name}::float16"), move || float16(name)));
    }
    for (number, name) in ON_THE_WHOLE_BATCH.into_iter().enumerate() {
        trials.push(Trial::test(format!("whole_batch_{name}::float64"), move || {
            whole_batch(number, name)
        }));
    }
    trials.push(Trial::test("whole_batch_dino::mixed_devices", || {
        mixed_devices(&fixture("whole_batch", "dino"))
    }));
    trials
}

/// A large case has only its last placement, with two devices.
fn placements(case: &Case) -> Vec<Ways> {
    let mut ways = Ways::of(case.slices().len());
    if case.is_large() {
        ways.drain(..ways.len() - 1);
    }
    ways
}

fn cases() -> Vec<PathBuf> {
    let own = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/parity");
    let more = std::env::var("M2T_PARITY_FIXTURES").unwrap_or_default();
    // A test program that was copied to another machine has no fixtures of its own.
    let own = Some(own).filter(|own| more.is_empty() || own.is_dir());
    let folders = own
        .into_iter()
        .chain(more.split(':').filter(|f| !f.is_empty()).map(PathBuf::from));
    let mut cases = Vec::new();
    for folder in folders {
        let entries =
            std::fs::read_dir(&folder).unwrap_or_else(|e| panic!("no fixtures in {}: {e}", folder.display()));
        cases.extend(
            entries
                .map(|entry| entry.unwrap().path())
                .filter(|p| p.extension().is_some_and(|e| e == "json")),
        );
    }
    cases.sort();
    assert!(!cases.is_empty(), "no parity case found");
    cases
}

fn fixture(folder: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/{folder}/{name}.json"))
}

fn float64(path: &Path) -> Result<(), Failed> {
    float64_in(path, placements(&Case::read(path)))
}

/// The exchange is the same for all losses, so their placements on several devices take turns.
fn whole_batch(number: usize, name: &str) -> Result<(), Failed> {
    let path = fixture("whole_batch", name);
    let mut ways = Ways::of(Case::read(&path).slices().len());
    if !Variants::asked_for().takes(number + 1, 3) {
        ways.truncate(1);
    }
    float64_in(&path, ways)
}

fn float64_in(path: &Path, placements: Vec<Ways>) -> Result<(), Failed> {
    let case = Case::read(path);
    let settings = device::Settings {
        dtype: Dtype::Float64,
        reduction: Reduction::Exact,
        kernels: CpuKernels::Libtorch,
        n_steps: case.steps(),
    };
    let mut digests = Vec::new();
    for way in placements {
        let outcome = device::run(path, settings, &way);
        print_and_check(&case, way.name(), &outcome, TOLERANCE)?;
        digests.push((way.name().to_owned(), outcome.digest));
    }
    if digests.iter().any(|(_, digest)| *digest != digests[0].1) {
        return Err(format!("the digest depends on the placement: {digests:?}").into());
    }
    Ok(())
}

/// Its last placement has several devices wherever the case has several ranks.
fn own_kernels(path: &Path) -> Result<(), Failed> {
    let case = Case::read(path);
    let settings = device::Settings {
        dtype: Dtype::Float64,
        reduction: Reduction::Exact,
        kernels: CpuKernels::M2t2,
        n_steps: case.steps(),
    };
    let way = Ways::of(case.slices().len()).pop().unwrap();
    print_and_check(&case, way.name(), &device::run(path, settings, &way), TOLERANCE)
}

/// The devices must end with one digest. In float64, no rounding to bfloat16 hides a difference.
fn mixed_devices(path: &Path) -> Result<(), Failed> {
    let case = Case::read(path);
    let way = Ways::of(case.slices().len()).pop().unwrap();
    for (dtype, tolerance) in [
        (Dtype::Float64, TOLERANCE),
        (Dtype::Float32, TOLERANCE_OF_BFLOAT16),
    ] {
        let settings = device::Settings {
            dtype,
            reduction: Reduction::Exact,
            kernels: CpuKernels::Libtorch,
            n_steps: case.steps() - 1,
        };
        print_and_check(
            &case,
            "mixed devices",
            &device::run_mixed(path, settings, &way),
            tolerance,
        )?;
    }
    Ok(())
}

fn float_sum(path: &Path) -> Result<(), Failed> {
    let case = Case::read(path);
    let settings = device::Settings {
        dtype: Dtype::Float64,
        reduction: Reduction::Float,
        kernels: CpuKernels::Libtorch,
        n_steps: case.steps(),
    };
    for way in placements(&case) {
        print_and_check(&case, way.name(), &device::run(path, settings, &way), TOLERANCE)?;
    }
    Ok(())
}

fn float32(path: &Path) -> Result<(), Failed> {
    let case = Case::read(path);
    let settings = device::Settings {
        dtype: Dtype::Float32,
        reduction: Reduction::Exact,
        kernels: CpuKernels::Libtorch,
        n_steps: 1,
    };
    let outcome = device::run(path, settings, &Ways::of(case.slices().len())[0]);
    print_and_check(&case, "float32, first step", &outcome, TOLERANCE_OF_FLOAT32)
}

fn bfloat16(path: &Path) -> Result<(), Failed> {
    let case = Case::read(path);
    let settings = device::Settings {
        dtype: Dtype::Bfloat16,
        reduction: Reduction::Exact,
        kernels: CpuKernels::Libtorch,
        n_steps: 1,
    };
    let mut digests = Vec::new();
    for way in placements(&case) {
        let outcome = device::run(path, settings, &way);
        print_and_check(&case, "bfloat16, first step", &outcome, TOLERANCE_OF_BFLOAT16)?;
        digests.push(outcome.digest);
    }
    if digests.iter().any(|digest| *digest != digests[0]) {
        return Err(format!("the digest depends on the placement: {digests:?}").into());
    }
    Ok(())
}

fn float16(name: &str) -> Result<(), Failed> {
    let path = fixture("float16", name);
    let case = Case::read(&path);

    for kernels in [CpuKernels::Libtorch, CpuKernels::M2t2] {
        let settings = device::Settings {
            dtype: Dtype::Float16,
            reduction: Reduction::Exact,
            kernels,
            n_steps: case.steps(),
        };
        let outcome = device::run(&path, settings, &Ways::of(1)[0]);
        print_and_check(&case, "float16, in spreads", &outcome, TOLERANCE_OF_FLOAT16)?;
    }
    Ok(())
}

fn print_and_check(case: &Case, way: &str, outcome: &Outcome, tolerance: f64) -> Result<(), Failed> {
    let worst = outcome.worst_step.max(outcome.worst_state);
    println!(
        "{}: {way}: worst error {worst:.1e} (steps {:.1e}, state {:.1e} at {})",
        case.name, outcome.worst_step, outcome.worst_state, outcome.worst_entry
    );
    if worst.is_nan() || worst >= tolerance {
        return Err(format!("worst error {worst:.1e} is not below {tolerance:.0e}").into());
    }
    Ok(())
}
