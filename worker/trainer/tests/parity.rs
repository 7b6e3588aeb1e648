//! Compares the trainer with float64 results of the published algorithm, and of other methods in PyTorch.
//!
//! Every case in `tests/fixtures/parity` and `tests/fixtures/whole_batch` runs in float64, where errors must stay below
//! 1e-6. One case of each kind also runs in other placements, precisions and kernels. `parity/case.rs` has the format of the
//! fixtures. `M2T_PARITY_FIXTURES` names a copy of `tests/fixtures`, and `M2T_TEST_GPU=0` runs the cases on that GPU.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test fails by panicking, and prints its errors"
)]

#[path = "parity/case.rs"]
mod case;
#[path = "parity/device.rs"]
mod device;

use std::path::PathBuf;

use case::Case;
use device::Settings;
use itertools::Itertools;
use libtest_mimic::{Arguments, Trial};
use m2t_common::recipe::{CpuKernels, Dtype, Reduction};

/// The folders of the fixtures, with the beginnings of their tests' names.
const FOLDERS: [(&str, &str); 3] = [("parity", ""), ("whole_batch", "whole_batch_"), ("float16", "")];
/// These have the published width, and take many seconds each. `resnet18_sgd_1rank` represents them in the gate.
const SOAK: [&str; 5] = [
    "resnet18_lars_1rank",
    "resnet18_lars_2ranks_global",
    "resnet18_sgd_4ranks_global",
    "resnet18_sgd_4ranks_local",
    "resnet50_lars_2ranks_global",
];
/// One case for each thing that devices exchange. Their test `float64` runs in all placements.
const IN_ALL_PLACEMENTS: [&str; 7] = [
    "history_sgd_3ranks_global",
    "warm_lars_2ranks_local",
    "elastic_sgd_2ranks_global",
    "infonce_muon_2ranks_global",
    "whole_batch_dino",
    "whole_batch_infonce_student",
    "resnet18_sgd_4ranks_global",
];
/// A name, a test, and its cases.
type Further = (&'static str, fn(&Case), &'static [&'static str]);
const FURTHER_TESTS: [Further; 6] = [
    (
        "own_kernels",
        own_kernels,
        &["warm_sgd_3ranks_global", "resnet50_lars_2ranks_global"],
    ),
    (
        "mixed_devices",
        mixed_devices,
        &["infonce_muon_2ranks_global", "whole_batch_dino"],
    ),
    (
        "float_sum",
        float_sum,
        &["clipped_adamw_2ranks_global", "elastic_sgd_2ranks_global"],
    ),
    ("float32_first_step", float32, &ROUNDED),
    ("bfloat16_first_step", bfloat16, &ROUNDED),
    ("float16", float16, &["autocast_sgd", "autocast_infonce_adamw"]),
];
/// One case for each kind of layer, norm and loss.
const ROUNDED: [&str; 7] = [
    "resnet18_sgd_1rank",
    "resnet50_lars_2ranks_global",
    "dropping_vit_2ranks_global",
    "byol_lars_2ranks_local",
    "five_views_infonce_2ranks_global",
    "elastic_sgd_2ranks_global",
    "vicreg_lars_2ranks_global",
];

const TOLERANCE: f64 = 1e-6;
const TOLERANCE_OF_FLOAT32: f64 = 1e-3;
const TOLERANCE_OF_BFLOAT16: f64 = 3e-2;
/// As a multiple of the difference between two of PyTorch's runs, which is itself one draw of the rounding.
const TOLERANCE_OF_FLOAT16: f64 = 4.0;

fn main() {
    // Must come before the first use of libtorch.
    m2t_encoder::hardware::Hardware::of_tests();
    let mut arguments = Arguments::from_args();
    // libtorch's settings belong to the process.
    arguments.test_threads = Some(1);
    libtest_mimic::run(&arguments, trials()).exit();
}

fn trials() -> Vec<Trial> {
    let cases = cases();
    let in_float64 = cases.iter().filter(|(name, _)| !name.starts_with("autocast_"));
    let mut trials = Vec::from_iter(in_float64.map(|case| trial(case, "float64", float64)));

    for (kind, test, names) in FURTHER_TESTS {
        let find = |name| cases.iter().find(|case| case.0 == name).expect(name);
        trials.extend(names.iter().map(|name| trial(find(*name), kind, test)));
    }
    trials
}

fn cases() -> Vec<(String, PathBuf)> {
    let own = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");
    let root = PathBuf::from(std::env::var_os("M2T_PARITY_FIXTURES").unwrap_or_else(|| own.into()));

    let mut cases = Vec::new();
    for (folder, prefix) in FOLDERS {
        let folder = root.join(folder);
        let entries = std::fs::read_dir(&folder);
        for entry in entries.unwrap_or_else(|error| panic!("no fixtures in {}: {error}", folder.display())) {
            let path = entry.unwrap().path();
            cases.push((format!("{prefix}{}", path.file_stem().unwrap().display()), path));
        }
    }
    cases.sort();
    cases
}

fn trial(case: &(String, PathBuf), kind: &str, test: fn(&Case)) -> Trial {
    let (name, path) = case.clone();
    let module = if SOAK.contains(&&*name) { "soak::" } else { "" };
    Trial::test(format!("{module}{name}::{kind}"), move || {
        test(&Case::read(name, &path));
        Ok(())
    })
}

fn float64(case: &Case) {
    let mut placements = device::placements(case);
    if !IN_ALL_PLACEMENTS.contains(&&*case.name) {
        placements.truncate(1);
    }
    compare(case, Settings::of(case), &placements, TOLERANCE);
}

fn own_kernels(case: &Case) {
    let mut settings = Settings::of(case);
    settings.kernels = CpuKernels::M2t2;
    compare(case, settings, &last_placement(case), TOLERANCE);
}

/// The devices must end with one digest. In float64, no rounding to bfloat16 hides a difference.
fn mixed_devices(case: &Case) {
    let mut settings = Settings::of(case);
    settings.is_mixed = true;
    settings.n_steps -= 1;
    compare(case, settings, &last_placement(case), TOLERANCE);

    settings.dtype = Dtype::Float32;
    compare(case, settings, &last_placement(case), TOLERANCE_OF_BFLOAT16);
}

fn float_sum(case: &Case) {
    let mut settings = Settings::of(case);
    settings.reduction = Reduction::Float;
    compare(case, settings, &last_placement(case), TOLERANCE);
}

fn float32(case: &Case) {
    let settings = Settings::first_step(case, Dtype::Float32);
    compare(
        case,
        settings,
        &device::placements(case)[..1],
        TOLERANCE_OF_FLOAT32,
    );
}

fn bfloat16(case: &Case) {
    let settings = Settings::first_step(case, Dtype::Bfloat16);
    compare(case, settings, &device::placements(case), TOLERANCE_OF_BFLOAT16);
}

fn float16(case: &Case) {
    let mut settings = Settings::of(case);
    settings.dtype = Dtype::Float16;
    for kernels in [CpuKernels::Libtorch, CpuKernels::M2t2] {
        settings.kernels = kernels;
        compare(case, settings, &device::placements(case), TOLERANCE_OF_FLOAT16);
    }
}

/// It has several devices wherever the case has several slices.
fn last_placement(case: &Case) -> [device::Placement; 1] {
    [device::placements(case).pop().unwrap()]
}

/// Requires every device to be near the fixture, and all devices of all placements to end with one digest.
fn compare(case: &Case, settings: Settings, placements: &[device::Placement], tolerance: f64) {
    let mut digests = Vec::new();
    for placement in placements {
        for outcome in device::run(case, settings, placement) {
            let device::Outcome { error, place, digest } = outcome;
            println!("{}: {placement:?}: worst error {error:.1e} in {place}", case.name);
            assert!(error < tolerance, "{error:.1e} is not below {tolerance:.0e}");
            digests.push((placement, digest));
        }
    }

    let are_equal = digests.iter().map(|(_, digest)| digest).all_equal();
    assert!(
        are_equal,
        "the digest depends on the device or the placement: {digests:?}"
    );
}
