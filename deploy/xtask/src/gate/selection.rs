//! Which tests each tier runs, in cargo's options and nextest's filters.
//!
//! The rest of the gate is defined as all that the core does not run or skips, so no test can fall between the two.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use super::test_counts::Test;
use crate::WrongUsage;
use crate::lint::Sources;
use crate::workspace::Workspace;

/// Beside `-p CRATE`, it selects the features of the whole workspace. `tests/features/main.rs` explains why.
pub(crate) const FEATURES: &str = "-pm2t-features";
/// Crates without I/O, whose tests take seconds.
pub(super) const PURE_CRATES: [&str; 4] = ["-pm2t-common", "-pm2t-proto", "-pm2t-coordinator-core", FEATURES];
/// All tests but those that start coordinators, daemons, trainers, groups of processes or a store.
pub(super) const WITHOUT_PROCESSES: &str = "!((package(m2t-tests) & kind(test) & !binary(=dependencies)) \
    | ((package(m2t) | package(m2t-trainer) | package(m2t-torch)) & kind(test)) \
    | (package(m2t-bucket) & kind(test)) \
    | (package(m2t-data) & test(/^(storage::bucket|index::source)::tests::/)))";
/// Tests of the trainer that compute on the GPU which `M2T_TEST_GPU` names. The other tests of GPUs start their own.
pub(super) const SOME_ON_GPUS: &str = "package(/^m2t-(encoder|trainer|training)$/) & (test(/^resnet18_(lars|sgd)_1rank::(float64|bfloat16)/) \
    | test(/::float32_first_step$/) | test(/^(warm_lars_1rank_batch|infonce_.*|clipped_.*)::float64/) | test(/^autocast_/) \
    | test(gpu_views_) | test(the_search_finds_the_nearest) | test(a_step_of_bad_images) | test(images_that_cannot_be_decoded))";
pub(super) const ALL_ON_GPUS: &str = "binary(=parity) | binary(=training) \
    | (package(/^m2t-(encoder|training)$/) & test(/^(training::(step|resident|evaluating)|evaluation)::/))";

/// The test programs that the core builds, beside the unit tests of the libraries.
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
/// Their unit tests need optimisation, and so take longer to compile than all others together.
const NOT_BUILT_IN_CORE: [&str; 2] = ["m2t-data", "m2t-pictures"];
/// Of the programs that train, the core takes one test of each kind. It leaves out slow unit tests too.
const NOT_IN_CORE: &str = "(binary(=training) & !test(/^regroup::(a_coordinator_that_is_killed|a_group_shrinks)/)) \
    | (binary(=parity) & !test(/^warm_.*::float64$/)) \
    | (binary(=commands) & !test(/^(first_hour::published|distill::mobilenet|doctor|reference|wrong)::/)) \
    | (binary(=released) & !test(/^stored::(a_stopped_run_continues_with_the_same|checkpoints_exports)/)) \
    | test(::gpus_in_float64) | test(an_fsync_that_outlasts) | test(without_spills) | test(every_instruction_set_passes) \
    | test(survive_two_faults) | test(/^training::step::tests::.*_never_was$/)";

/// Slow tests of one kind, by patterns of their names. CI runs one pattern of each row, in turn.
const IN_TURN: &[&[&str]] = &[
    // Trials of services.
    &["^trials::a_unit", "^trials::a_job"],
    // Python clients.
    &[
        "^torchvision_and_timm_load|^peers::peers_get",
        "^python::(a_step_of_a_distillation|vits_in_every_layout|any_model)",
        "^python::(mobilenets_equal|pretrained_models)|^archives::downloads",
        "^python::(onnxruntime|a_few_labels)|^peers::with_the_same_weights",
        "^python::(a_module_trains|families_train)",
    ],
    // Faults of stand-in GPUs.
    &[
        "collective_of_a_step",
        "collective_of_a_peer_recovery",
        "^gpu::kills_drains",
    ],
    // Parity at the published sizes.
    &[
        "^resnet18_sgd_4ranks_local::float64",
        "^resnet18_sgd_4ranks_global::float64",
        "^resnet50_lars_2ranks_global::float64",
    ],
    // Other builds of the CPU kernels.
    &["a_thousand_shapes_stay", "every_instruction_set_passes"],
    // Other builds of the GPU kernels.
    &[
        "kernels_for_bfloat16_fit",
        "seeded_shapes_agree_with_float64_under_sanitizers",
    ],
    // Cards of the GPU check.
    &[
        "^gpu_check::a_t4_passes",
        "^gpu_check::each_check_gives",
        "^gpu_check::the_first_runs",
    ],
    // Evaluations in several placements.
    &[
        "^evaluation::an_evaluation_changes_no_bit",
        "^evaluation::(features_that_are_kept|with_statistics_of_each_rank)",
    ],
    // Rollbacks with a mirror.
    &[
        "^verification::a_device_that_goes_wrong_for_good",
        "^verification::an_operator_takes",
    ],
    // Parity of other settings at a small width. The core has the warm starts.
    &[
        "^(byol|ending)_.*::float(64|_sum)",
        "^(history|shares|clipped)_.*::float(64|_sum)",
        "^resnet18_lars_.*::float(64|_sum)",
        "^elastic_.*::(float_sum|bfloat16)|^elastic_infonce.*::float64",
    ],
    // Real trainers that lose a machine. The core has two such tests.
    &[
        "^chaos_with_real",
        "^published::thirty_two_ranks|^a_killed_device_is_survived",
        "^regroup::a_device_killed_at_any_time|^evaluation::a_linear_head_is_the_same",
    ],
    // Sources and judges of a distillation. The core has a whole one.
    &["^distill::features::", "^distill::(storage|judged)::"],
    // Runs of ViTs and ConvNeXts, continued ones, and ones on large images.
    &[
        "^families::a_named|^continuation::method",
        "^families::pretrained|^continuation::a_distillation",
        "^inputs::(large|lists|plan)",
    ],
    // Verdicts on a run.
    &["^quality::", "^worth::"],
    // Storage that fails under real trainers.
    &[
        "^disk::a_full_disk_during",
        "^buckets::a_(bucket_gives|run_never)|^spools::",
    ],
    // The work of stand-in GPUs.
    &[
        "^gpu_counts::memory_(of_a|estimates)",
        "^gpu_counts::memory_of_(knn|the)",
        "^fused_norms::",
        "^backbones::gpus_",
        "^gpu_counts::(deterministic|distillation)|a_plan_that_was_replaced",
        "^resident::",
    ],
    // Killed machines, with other losses and on stand-in GPUs.
    &[
        "^survival::(on_gpus_against|between)",
        "^survival::(on_gpus_between|against)",
    ],
    // Elastic batches with real trainers.
    &[
        "^elastic::an_undisturbed_elastic_run",
        "^elastic::a_spare_device_takes_a_slice",
        "^elastic::verified_pretraining",
        "^elastic::a_verified_distillation",
        "^elastic::a_linear_head",
        "^elastic::a_gpu_without_memory",
    ],
    // Signals to a whole command.
    &["^published::a_signal_stops", "^first_hour::signals::"],
];

pub(super) const LEFT_TO_CI: &str = "\
Left to CI, and to `cargo xtask test --rest`:
    the skipped tests above
    clippy, the linters and the type checker, licences
    tests of stand-in GPUs and NCCL, cut networks, chaos runs, services, `m2t launch` and the web page
    the unit tests of m2t-data
    most tests of commands, of stored releases and of faulty devices
    simulations, fuzz tests, evaluations in every placement, and parity at the published sizes
";

pub(super) fn core_targets() -> Vec<String> {
    let mut options = vec!["--workspace".to_owned(), "--lib".to_owned()];
    options.extend(NOT_BUILT_IN_CORE.map(|name| format!("--exclude={name}")));
    options.extend(CORE_PROGRAMS.map(|name| format!("--test={name}")));
    options
}

/// Returns nextest's option for the core.
pub(super) fn of_core() -> String {
    format!("--filterset=!({NOT_IN_CORE})")
}

/// Returns the pattern of the slow tests whose turn it is not.
pub(super) fn out_of_turn(turn: usize) -> String {
    let mut waiting = Vec::new();
    for row in IN_TURN {
        // Variants within these tests take turns by the remainders of `turn`, so that must not choose the test too.
        let taken = turn / 60 % row.len();
        waiting.extend(row.iter().filter(|pattern| **pattern != row[taken]).copied());
    }
    waiting.join("|")
}

/// Stores the filter of the rest. It names each test that the core has `skipped`, which is too long for a command line.
pub(super) fn note_rest<'a>(workspace: &Workspace, skipped: impl Iterator<Item = &'a Test>) -> Result<()> {
    let settings = format!("[profile.gate]\ndefault-filter = {:?}\n", rest(skipped));
    Ok(fs::write(file_of_rest(workspace), settings)?)
}

/// Returns nextest's option for the rest.
pub(super) fn of_rest(workspace: &Workspace) -> Result<String> {
    let file = file_of_rest(workspace);
    let noted = fs::metadata(&file).and_then(|found| found.modified()).ok();
    if noted < Sources::find(&workspace.root, &[])?.last_change() {
        let refusal = "--rest runs what `cargo xtask test` has left, which has not run on these sources; run that first, or use --all";
        return Err(WrongUsage(refusal.to_owned()).into());
    }

    Ok(format!("--tool-config-file=xtask:{}", file.display()))
}

fn rest<'a>(skipped: impl Iterator<Item = &'a Test>) -> String {
    let programs = CORE_PROGRAMS.map(|name| format!("binary(={name})")).join(" | ");
    let not_built = NOT_BUILT_IN_CORE
        .map(|name| format!("package(={name})"))
        .join(" | ");
    let mut filter = format!("!(kind(lib) | kind(proc-macro) | {programs}) | {not_built} | {NOT_IN_CORE}");
    for Test { program, name } in skipped {
        filter += &format!(" | (binary_id(={program}) & test(={name}))");
    }
    filter
}

fn file_of_rest(workspace: &Workspace) -> PathBuf {
    workspace.target.join("rest-of-gate.toml")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slow_test_gets_its_share_of_the_turns() {
        for row in IN_TURN {
            for pattern in *row {
                let taken = (0..3600).filter(|turn| !out_of_turn(*turn).contains(pattern));
                assert_eq!(taken.count(), 3600 / row.len(), "{pattern}");
            }
        }
    }
}
