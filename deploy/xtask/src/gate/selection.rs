//! Which tests each tier runs, in cargo's options and nextest's filters.
//!
//! The rest of the gate is defined as all that the core does not run or skips, so no test can fall between the two.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use super::test_counts::Test;
use crate::WrongUsage;
use crate::workspace::Workspace;

/// Beside `-p CRATE`, it selects the features of the whole workspace. `tests/features/main.rs` explains why.
pub(super) const FEATURES: &str = "-pm2t-features";
/// Crates without I/O, whose tests take seconds.
pub(super) const PURE_CRATES: [&str; 4] = ["-pm2t-common", "-pm2t-proto", "-pm2t-coordinator-core", FEATURES];
/// All tests but those that start coordinators, daemons, trainers, groups of processes or a store.
pub(super) const WITHOUT_PROCESSES: &str = "!((package(m2t-tests) & kind(test) & !binary(=dependencies)) \
    | ((package(m2t) | package(m2t-trainer) | package(m2t-torch)) & kind(test)) \
    | (package(m2t-bucket) & kind(test)) \
    | (package(m2t-data) & test(/^(storage::bucket|index::source)::tests::/)))";
/// Tests of the trainer that compute on the GPU which `M2T_TEST_GPU` names. The other tests of GPUs start their own.
pub(super) const SOME_ON_GPUS: &str = "package(m2t-trainer) & (test(/^resnet18_(lars|sgd)_1rank::(float64|bfloat16)/) \
    | test(/::float32_first_step$/) | test(=warm_lars_1rank_batch::float64) \
    | test(all_but_the_blur) | test(the_search_finds_the_nearest) | test(a_step_of_bad_images) | test(images_that_cannot_be_decoded))";
pub(super) const ALL_ON_GPUS: &str = "binary(=parity) | binary(=training) | (package(m2t-trainer) & test(/^(training::(step|augment)|evaluation)::/))";

/// The test programs that the core builds, beside the unit tests of all libraries.
const CORE_PROGRAMS: [&str; 8] = [
    "cluster",
    "commands",
    "dependencies",
    "parity",
    "released",
    "schedules",
    "shell",
    "training",
];
/// Tests in those programs that compile the stand-in for GPUs, wait for long, or repeat a case at a larger size.
const NOT_IN_CORE: &str = "(binary(=training) & test(/^(cut_links|evaluation|fused_norms|gpu|gpu_faults)::/)) \
    | (binary(=parity) & test(/^resnet(50|18_(lars_2|sgd_4)ranks)/)) \
    | (binary(=commands) & test(/^(launch::|distill::(features::)?gpus_)/)) | test(every_passing_fault) | test(a_faulty_device_has_cached) | test(an_fsync_that_outlasts) | test(without_spills)";
pub(super) const LEFT_TO_CI: &str = "\
Left to CI, and to `cargo xtask test --rest`:
    the skipped tests above
    clippy, the linters and the type checker, the documentation build, licences
    tests of stand-in GPUs and NCCL, cut networks, chaos runs, services, `m2t launch` and the web page
    simulations, fuzz tests, evaluations in every placement, and parity at the published sizes
";

pub(super) fn core_targets() -> Vec<String> {
    let mut options = vec!["--workspace".to_owned(), "--lib".to_owned()];
    options.extend(CORE_PROGRAMS.map(|name| format!("--test={name}")));
    options
}

/// Returns nextest's option for the core.
pub(super) fn of_core() -> String {
    format!("--filterset=!({NOT_IN_CORE})")
}

/// Stores the filter of the rest. It names each test that the core has `skipped`, which is too long for a command line.
pub(super) fn note_rest<'a>(workspace: &Workspace, skipped: impl Iterator<Item = &'a Test>) -> Result<()> {
    let settings = format!("[profile.gate]\ndefault-filter = {:?}\n", rest(skipped));
    Ok(fs::write(file_of_rest(workspace), settings)?)
}

/// Returns nextest's option for the rest.
pub(super) fn of_rest(workspace: &Workspace) -> Result<String, WrongUsage> {
    let file = file_of_rest(workspace);
    if !file.is_file() {
        return Err(WrongUsage(
            "--rest runs what `cargo xtask test` has left; run that first, or use --all".to_owned(),
        ));
    }
    Ok(format!("--tool-config-file=xtask:{}", file.display()))
}

fn rest<'a>(skipped: impl Iterator<Item = &'a Test>) -> String {
    let programs = CORE_PROGRAMS.map(|name| format!("binary(={name})")).join(" | ");
    let mut filter = format!("!(kind(lib) | kind(proc-macro) | {programs}) | {NOT_IN_CORE}");
    for Test { program, name } in skipped {
        filter += &format!(" | (binary_id(={program}) & test(={name}))");
    }
    filter
}

fn file_of_rest(workspace: &Workspace) -> PathBuf {
    workspace.target.join("rest-of-gate.toml")
}
